//! Input of the planner.

use cluster::Role;
use jiff::Timestamp;

use super::quorum_hold::EtcdState;
use crate::api::{
    ClusterReport, GroupStandings, NodeUpdateSpec, NodeUpdateStatus, UpdateManagerSpec,
    UpdateTransaction,
};
use crate::names::CORDONED_FOR;
use crate::upgrade_plan::DuePlan;
use crate::{CrashHold, NodeRequest, UpdateStage, node_status};

/// All that is looked at.
#[derive(Debug)]
pub struct PlanInput<'a> {
    /// Settings; None where they are not understood: nothing starts then, and what is under way
    /// ends as by an empty one.
    pub spec: Option<&'a UpdateManagerSpec>,
    /// The status' holds.
    pub holds: &'a [CrashHold],
    /// The status' standings.
    pub standings: &'a GroupStandings,
    /// Answers of earlier clusters, the last ones; none from those that were not asked yet.
    pub cluster_reports: &'a [ClusterReport],
    /// All nodes.
    pub nodes: &'a [NodeInput<'a>],
    /// All leases of [`crate::names::LOCK_PREFIX`].
    pub locks: &'a [SlotLease<'a>],
    /// Of this moment, where a server may be next.
    pub etcd: &'a EtcdState,
    /// Operation of smartup's that is under way on the cluster at this moment, where a server may
    /// be next: an upgrade, say.
    pub operation: Option<&'a str>,
    /// Of this moment, where the spec has blocking alerts.
    pub alerts: &'a AlertState,
}

/// A node of the cluster.
#[derive(Debug, Clone, Copy)]
pub struct NodeInput<'a> {
    /// Name, labels and `NodeUpdate`; one of a namesake that is gone is none.
    pub node: node_status::StatusInput<'a>,
    /// UID.
    pub uid: &'a str,
    /// True if its condition Ready is True.
    pub ready: bool,
    /// True if it is a server (k3s's word for a control plane node).
    pub server: bool,
    /// Owner of the cordon, if it has one.
    pub cordon: NodeCordon,
    /// Value of its [`crate::names::RUN_ANNOTATION`].
    pub run_requested: Option<Timestamp>,
    /// Observation of its pods by the controller, the last one.
    pub look: Option<&'a DrainObservation>,
    /// Observation of the Job that its phase waits for, the last one.
    pub job: Option<&'a JobObservation>,
    /// Value of its [`crate::names::REQUEST_ANNOTATION`].
    pub request: Option<&'a NodeRequest>,
    /// Plan that is due on it.
    pub plan: Option<&'a DuePlan>,
    /// Time since which the controller has seen neither its `progress` nor its `ready` change, by
    /// its own clock; not before it began to see all of the cluster. None: it sees it for the first
    /// time.
    pub quiet_since: Option<Timestamp>,
}

impl<'a> NodeInput<'a> {
    pub(super) fn name(&self) -> &'a str {
        self.node.name
    }

    pub(super) fn spec(&self) -> Option<&'a NodeUpdateSpec> {
        self.node.update.map(|u| &u.spec)
    }

    pub(super) fn status(&self) -> Option<&'a NodeUpdateStatus> {
        self.node.update?.status.as_ref()
    }

    pub(super) fn transaction(&self) -> Option<&'a UpdateTransaction> {
        self.spec()?.transaction.as_ref()
    }

    /// Returns true if the node is a server that runs the Kubernetes API. A witness runs only etcd.
    pub(super) fn runs_api(&self) -> bool {
        let labels = self.node.labels;
        let has_etcd = labels.contains_key("node-role.kubernetes.io/etcd");
        self.server && (!has_etcd || Role::runs_api(labels))
    }

    /// Stage of the node; stable as long as it has none.
    pub(super) fn update_stage(&self) -> UpdateStage {
        self.spec().map_or(UpdateStage::Stable, |spec| spec.stage)
    }
}

/// Owner of the cordon that keeps pods off a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NodeCordon {
    /// The node takes pods.
    No,
    /// Smartup, for an update.
    Ours,
    /// Somebody else, who alone takes that back.
    Theirs,
}

impl NodeCordon {
    /// Owner of a node's cordon. `why`: what the annotation of smartup's cordons says.
    pub fn of(unschedulable: bool, why: Option<&String>) -> Self {
        match why {
            _ if !unschedulable => Self::No,
            Some(why) if why == CORDONED_FOR => Self::Ours,
            _ => Self::Theirs,
        }
    }
}

/// A lease that is held for a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SlotLease<'a> {
    /// The number in its name.
    pub slot: u32,
    /// Name of the node that it is held for.
    pub node: &'a str,
    /// That node's UID: a namesake's is nobody's.
    pub uid: &'a str,
}

/// State of the alerts that block updates.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum AlertState {
    /// No blocking alert is firing.
    Quiet,
    /// Names of the alerts that are firing.
    Firing(Vec<String>),
    /// Prometheus cannot be asked, and why.
    Unknown(String),
}

/// Observation of a node's pods by the controller.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DrainObservation {
    /// Time of the observation.
    pub at: Timestamp,
    /// Pods that keep the node from being updated.
    pub blockers: Vec<PodBlocker>,
    /// Number of pods that have to go and are still there.
    pub left: usize,
}

/// Observed state of a hook Job: `preDrainJob` or `postUpdateJob`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct JobObservation {
    /// Time of the observation.
    pub at: Timestamp,
    /// State of the Job.
    pub state: JobState,
}

/// State of a Job.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum JobState {
    /// The Job has not come to its end.
    Running,
    /// The Job came to a good end.
    Done,
    /// The Job failed, or cannot be made, and why.
    Failed(String),
}

/// Obstacle to the update of a node, named so that it can be found.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum PodBlocker {
    /// A disruption budget that lets no pod go, and the pod.
    Budget(String),
    /// A pod that must not be disturbed.
    Pod(String),
    /// A pod that cannot be taken off with the spec's drain options, and why.
    Stays(String),
}

impl PodBlocker {
    /// Text that names the obstacle.
    pub(super) fn as_str(&self) -> &str {
        match self {
            Self::Budget(what) | Self::Pod(what) | Self::Stays(what) => what,
        }
    }
}
