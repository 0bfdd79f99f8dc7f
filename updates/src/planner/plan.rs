//! Output of the planner: the next step of each node.

use std::collections::BTreeSet;

use jiff::Timestamp;

use super::stage_gate::FailedStage;
use crate::api::{
    DownloadRequest, GroupStandings, Reason, UpdateBackoff, UpdateFailure, UpdateTransaction,
};
use crate::{CrashHold, CronJobName, UpdateItem};

/// Plan for all nodes: what is to be done, and why the rest waits.
#[derive(Debug, Default, PartialEq)]
pub struct UpdatePlan<'a> {
    /// Each node, in the input's order.
    pub nodes: Vec<(&'a str, NextStep)>,
    /// Orphaned slots. Their leases are deleted if a fresh read confirms it.
    pub unlock: Vec<u32>,
    /// Attribution of a crash; it is written before anything else.
    pub attribution: Option<CrashAttribution>,
    /// Stages whose failures keep those after them from starting.
    pub failed: Vec<FailedStage>,
    /// Standings of groups and clusters from now on, for the status.
    pub standings: GroupStandings,
    /// Nodes that will be drained as soon as it is their turn, where the spec wants pods to avoid
    /// them until then (`drain.preferNoScheduleTaint`).
    pub awaiting_drain: BTreeSet<&'a str>,
}

/// Next step for a node.
#[derive(Debug, Clone, PartialEq)]
pub enum NextStep {
    /// An action to carry out now.
    Act(PlanAction),
    /// Nothing, for this reason.
    Wait(WaitReason),
    /// Nothing: it is up to date.
    UpToDate,
}

/// Reason why nothing is done to a node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WaitReason {
    /// In one word.
    pub reason: Reason,
    /// Until when, where that is known.
    pub until: Option<Timestamp>,
    /// Place among those that wait for their turn, from 1.
    pub place: Option<usize>,
}

impl WaitReason {
    pub(super) fn for_reason(reason: Reason) -> Self {
        Self {
            reason,
            until: None,
            place: None,
        }
    }

    pub(super) fn until(reason: Reason, until: Option<Timestamp>) -> Self {
        Self {
            until,
            ..Self::for_reason(reason)
        }
    }
}

/// One step. Each can be done twice, and is done only where a fresh read finds what was decided on.
#[derive(Debug, Clone, PartialEq)]
pub enum PlanAction {
    /// Writes `spec.download`. `None` withdraws the request.
    SetDownload(Option<DownloadRequest>),
    /// Ends a download that cannot lead to an update: clears `spec.download` and sets `spec.retry`
    /// in one write.
    FailDownload {
        /// Failure of this download. `retry` can hold an older, more serious failure instead.
        failure: UpdateFailure,
        /// Backoff before the next attempt.
        retry: UpdateBackoff,
    },
    /// Starts the update: creates the Lease of the slot, applies `nodeMetadataBefore` to the node,
    /// and writes the transaction. The same write clears `spec.download`.
    Start {
        /// The slot of the lease.
        slot: u32,
        /// Transaction that is written.
        transaction: Box<UpdateTransaction>,
    },
    /// The node's lease is gone: it takes this one, before anything else happens to it.
    ReacquireSlot {
        /// The slot of the lease.
        slot: u32,
    },
    /// The transaction is written in the place of the one that is there: it is in another phase.
    SetTransaction(Box<UpdateTransaction>),
    /// The controller looks at its pods.
    ObservePods,
    /// The Job that the phase waits for is made from this `CronJob`, unless it is there already,
    /// and looked at.
    RunJob(CronJobName),
    /// The same with the Job of the transaction's Plan: its `prepare` while it downloads, its
    /// `upgrade` while it installs.
    RunPlanJob,
    /// The node takes no more pods, and that is noted as ours.
    Cordon,
    /// Pods that have to go are asked to, and looked at again.
    Evict,
    /// The node takes pods again, and the note is gone.
    Uncordon,
    /// The node's update is over: the transaction is deleted and `retry` written, at once; after a
    /// good end `nodeMetadataAfter` are put on the node.
    Finish {
        /// Backoff after a failure.
        retry: Option<UpdateBackoff>,
    },
}

/// Attribution of a crash to packages.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CrashAttribution {
    /// To be banned from now on.
    pub bans: Vec<UpdateItem>,
    /// The status' holds from now on.
    pub holds: Vec<CrashHold>,
    /// The node that taught it.
    pub node: String,
    /// For people.
    pub because: String,
}
