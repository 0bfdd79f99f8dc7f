//! Decides whether everything that worked before the disruption of a node still works.
//!
//! A [`Snapshot`] from before the disruption becomes the [`Baseline`]. A [`Comparison`] then turns
//! later snapshots into a [`Verdict`]. This module does no I/O and reads no clock.

mod baseline;
mod comparison;
mod finding;
mod objects;
mod snapshot;
#[cfg(test)]
mod tests;
mod workloads;

pub use baseline::{Baseline, WorkloadBaseline};
pub use comparison::{Comparison, Scope};
pub use finding::Verdict;
pub use objects::{is_pod_ready, node_state, pod_state, workload_of};
pub use snapshot::{
    NodeState, Placement, PodState, Probe, ProbeResult, ProbeResults, ResourceFinding, Snapshot,
    Stability, Workload, WorkloadName, WorkloadSpec,
};
