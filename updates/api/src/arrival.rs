//! The controller's observations of evicted pods and of watched nodes, as input for the planner.

use jiff::Timestamp;

use crate::FailedChecks;
use crate::api::{PodMove, TestedWorkload, WorkloadName};

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Arrival {
    pub workload: WorkloadName,
    /// `None` if the replacement does not exist or is not scheduled.
    pub node: Option<String>,
    /// What the pod shows about its node.
    pub state: ArrivalState,
}

/// What the replacement of a pod shows about its node. Each message has the form `WORKLOAD: detail`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ArrivalState {
    /// The pod still has time to become ready.
    Starting(String),
    /// The pod was first seen ready at this time.
    Ready(Timestamp),
    /// The pod has failed. The move would bring the pod back to its old node.
    Failed(Box<PodMove>),
    /// The old pod cannot be evicted.
    Stayed(String),
    /// The pod is no evidence, for example because its image cannot be pulled.
    Untested(String),
}

/// The pods that a node should receive after its uncordon.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum MoveRequest {
    /// One pod of each workload that the node with this name can spare without an outage.
    Replicas(String),
    /// One pod of a workload that has failed on an updated node.
    Workload(TestedWorkload),
    /// The pods of these workloads that are not ready on other nodes.
    Stranded(Vec<WorkloadName>),
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum MoveObservation {
    /// These moves satisfy the request. Empty if there is nothing to move.
    Chosen(Vec<PodMove>),
    /// No pod may be moved now, for this reason.
    Postponed(String),
    Arrivals(Vec<Arrival>),
}

/// One run of the node checks during a watch.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Sample {
    /// Time at which the first probe pod was requested.
    pub started_at: Timestamp,
    /// Time at which the result was known.
    pub finished_at: Timestamp,
    pub result: SampleResult,
    /// A stateless workload that ran on the node during a failure.
    pub load: Option<TestedWorkload>,
}

impl Sample {
    /// Returns the checks that have not passed.
    pub fn message(&self) -> Option<&String> {
        match &self.result {
            SampleResult::Passed(message) => message.as_ref(),
            SampleResult::Unknown(message) => Some(message),
            SampleResult::Failed(checks) | SampleResult::Uncompared(checks) => {
                Some(&checks.message)
            }
        }
    }

    /// Returns true if a probe has failed in several rounds.
    pub fn has_failed(&self) -> bool {
        matches!(
            self.result,
            SampleResult::Failed(_) | SampleResult::Uncompared(_)
        )
    }
}

/// The result of a [`Sample`]. Each message lists checks as `CHECK: detail`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SampleResult {
    /// The probes passed. The message has the other checks that failed, which are only reported.
    Passed(Option<String>),
    /// The probes prove nothing about the update.
    Unknown(String),
    /// Probes failed in several rounds, and passed on another node at the same time.
    Failed(FailedChecks),
    /// Probes failed in several rounds, and no node without the update could run them.
    Uncompared(FailedChecks),
}
