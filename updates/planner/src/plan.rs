//! Output of the planner: the next step of each node.

use std::collections::{BTreeMap, BTreeSet};

use jiff::Timestamp;
use updates_api::CronJobName;
use updates_api::MoveRequest;
use updates_api::api::Watch;
use updates_api::api::{
    DownloadRequest, Period, RolloutStatuses, UpdateBackoff, UpdateFailure, UpdateTransaction,
};

use crate::wait::Wait;

/// Result of one pass of the planner: the next action of each node, or the reason why the node
/// waits.
#[derive(Debug, Default, PartialEq)]
pub struct UpdatePlan<'a> {
    /// Name and next step of each node, in the order of the input.
    pub nodes: Vec<(&'a str, NextStep)>,
    /// Numbers of the orphaned update slots. The controller deletes the Lease of each slot after a
    /// fresh read confirms that the Lease is orphaned.
    pub unlock: Vec<u32>,
    /// New rollout status of the groups and clusters, to be written to the `UpdateManager` status.
    pub rollout_statuses: RolloutStatuses,
    /// Message that names the nodes that are `Broken`, or not ready outside an update, with their
    /// effect on other nodes. `None` if there are no such nodes.
    pub outages: Option<String>,
    /// True if no node is in maintenance, or has just gone down. Only then do the pods show what would
    /// block a later drain.
    pub is_calm: bool,
    /// Queued nodes that will be drained for their update, and that new pods should avoid until
    /// then. Empty if no rollout is in progress, or if `drain.preferNoScheduleTaint` is false.
    pub awaiting_drain: BTreeSet<&'a str>,
    /// Nodes that get the `PreferNoSchedule` taint. These are the nodes in `awaiting_drain`, unless pods must
    /// move to a specific node, or away from a version that harms them.
    pub avoided: BTreeSet<&'a str>,
    /// Nodes whose running Jobs the controller must list. Each of them either waits for Jobs, or has the action
    /// `Start`, which the controller replaces with `spec.jobWait` if a Job is running.
    pub job_checks: BTreeSet<&'a str>,
    /// Nodes that probably start within seconds. The probes of their baselines run in advance.
    pub early_probes: BTreeSet<&'a str>,
    /// Positions of the nodes that only wait in the queue, or that start now. The first node goes first.
    pub queue: Vec<usize>,
    /// Next step of each watch that has something to do, by node name.
    pub watches: BTreeMap<&'a str, WatchStep>,
}

/// An action for a watched node. The action needs no update slot.
#[derive(Debug, Clone, PartialEq)]
pub enum WatchStep {
    /// Starts or continues a sample.
    Sample {
        /// The names of up to three nodes without the update.
        references: Vec<String>,
        /// The last time at which an evicted pod became ready on the node. The drain waits for a later sample.
        arrival: Option<Timestamp>,
    },
    /// Changes the `NodeUpdate` in one write.
    Store {
        watch: Option<Box<Watch>>,
        /// Result to add to `spec.evidence`.
        period: Option<Box<Period>>,
    },
}

/// The planner's decision for a node: an action, a reason to wait, or nothing to do.
#[derive(Debug, Clone, PartialEq)]
pub enum NextStep {
    /// The controller runs this action for the node now.
    Act(PlanAction),
    /// The controller takes no action for the node, and the node waits for the contained reason.
    Wait(Wait),
    /// Every update that the node lacks is banned or excluded, so the node has nothing to do.
    Banned,
    /// The node is up to date and needs no action.
    UpToDate,
}

impl NextStep {
    pub fn wait(&self) -> Option<&Wait> {
        match self {
            Self::Wait(wait) => Some(wait),
            Self::Act(_) | Self::Banned | Self::UpToDate => None,
        }
    }

    pub fn is_start(&self) -> bool {
        matches!(self, Self::Act(PlanAction::Start { .. }))
    }
}

/// An action that the controller runs for a node. Every action is idempotent, and runs only if a
/// fresh read confirms the state that the decision was based on.
#[derive(Debug, Clone, PartialEq)]
pub enum PlanAction {
    /// Writes a download request to `spec.download` of the `NodeUpdate`. `None` withdraws the
    /// request.
    SetDownload(Option<DownloadRequest>),
    /// Ends a download that cannot lead to an update: clears `spec.download` and sets `spec.retry`
    /// in one write.
    FailDownload {
        /// Failure of this download. `retry` can hold an older, more serious failure instead.
        failure: UpdateFailure,
        /// Backoff before the next attempt to download and update, which is written to
        /// `spec.retry`.
        retry: UpdateBackoff,
    },
    /// Starts the update: creates the Lease of the slot, applies `hooks.nodeMetadata.before` to the
    /// node, and writes the transaction. The same write clears `spec.download`.
    Start {
        slot: u32,
        transaction: Box<UpdateTransaction>,
    },
    /// Acquires a new update slot for a node that lost its Lease. This action precedes all other
    /// actions on the node.
    ReacquireSlot { slot: u32 },
    /// Replaces the transaction of the node, which moves the update to another phase.
    SetTransaction(Box<UpdateTransaction>),
    /// Adds a period to `spec.evidence` of the node that the period names.
    RecordPeriod(Box<Period>),
    /// Inspects the pods on the node to find pods that block the update.
    ObservePods,
    /// Compares the node with the baseline of the transaction, or records a missing baseline.
    CheckHealth,
    /// Creates the Job of the current phase from this `CronJob` unless the Job exists, and observes
    /// the state of the Job.
    RunJob(CronJobName),
    /// Creates and observes the Job of the transaction's upgrade Plan: `prepare` in the
    /// `Downloading` phase, and `upgrade` in the `Installing` phase.
    RunPlanJob,
    /// Cordons the node, and records in an annotation that smartup owns the cordon.
    Cordon,
    /// Evicts the pods that must leave the node, and observes the remaining pods.
    Evict,
    /// Finds the pods that should move to the node.
    ChooseMoves(MoveRequest),
    /// Evicts the pods in `transaction.moves` after the taints are in place, and observes the replacements.
    MovePods,
    /// Uncordons the node, and removes smartup's cordon annotation.
    Uncordon,
    /// Ends the update: removes the transaction and sets `spec.retry` in one write. After a
    /// successful update, also applies `hooks.nodeMetadata.after` to the node.
    Finish {
        /// Backoff after a failure, or `None` if the next update needs no delay.
        retry: Option<UpdateBackoff>,
        watch: Option<Box<Watch>>,
    },
}
