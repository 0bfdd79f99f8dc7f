//! Decides whether everything that worked before the disruption of a node still works.
//!
//! A [`Snapshot`] from before the disruption becomes the baseline. A [`Comparison`] then turns
//! later snapshots into a result. This module does no I/O and reads no clock.

mod baseline;
mod comparison;
mod objects;
mod problem;
mod sample;
mod snapshot;
mod startup;
#[cfg(test)]
pub(crate) mod tests;
mod workloads;

pub(crate) use baseline::record_workload;
pub use comparison::{Comparison, Scope};
pub(crate) use objects::{failed_pod_state, is_share_manager};
pub use objects::{is_pod_ready, node_state, pod_state, workload_of};
pub(crate) use sample::sample_result;
pub use snapshot::{
    FailedQuery, NodeState, Placement, PodState, ProbeResult, ProbeResults, Snapshot, Stability,
    Workload, WorkloadSpec,
};
pub use startup::{StartStage, Startup};
pub(crate) use workloads::{failing_pods, outages};
