//! The cordon of a node, and the pods that block the drain of a node.

use jiff::{SignedDuration, Timestamp};

use crate::api::Reason;
use crate::names::UPDATE_CORDON_REASON;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NodeCordon {
    No,
    Ours,
    /// A user or another tool cordoned the node. The operator never removes such a cordon.
    Theirs,
}

impl NodeCordon {
    /// Returns the owner of a node's cordon. `annotation` is the value of smartup's cordon
    /// annotation on the node.
    pub fn of(unschedulable: bool, annotation: Option<&String>) -> Self {
        match annotation {
            _ if !unschedulable => Self::No,
            Some(annotation) if annotation == UPDATE_CORDON_REASON => Self::Ours,
            _ => Self::Theirs,
        }
    }
}

/// A drain or a reboot of a node by another tool.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OtherMaintenance {
    pub tool: String,
    /// Time from which the node no longer counts as unavailable. `None` if the start is unknown.
    pub until: Option<Timestamp>,
}

impl OtherMaintenance {
    /// Time after which the tool has probably left its mark behind. A `Broken` node holds up other
    /// nodes for the same time.
    const MAX_DURATION: SignedDuration = SignedDuration::from_hours(24);

    /// Returns the maintenance that `tool` started at `since`. `ttl` is the tool's own time limit.
    pub fn new(tool: &str, since: Option<Timestamp>, ttl: Option<SignedDuration>) -> Self {
        let duration = ttl.map_or(Self::MAX_DURATION, |ttl| ttl.min(Self::MAX_DURATION));
        Self {
            tool: tool.to_owned(),
            until: since.and_then(|since| since.checked_add(duration).ok()),
        }
    }

    /// Returns true if the node counts as unavailable.
    pub fn is_active(&self, now: Timestamp) -> bool {
        self.until.is_none_or(|until| now < until)
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DrainObservation {
    /// Time when the controller observed the pods on the node.
    pub at: Timestamp,
    /// Last time at which the drain waited for a Job or for a starting replacement, or let a pod leave
    /// after the move of a sibling. The timeout of the drain counts from this time.
    pub progressed_at: Option<Timestamp>,
    pub blockers: Vec<PodBlocker>,
    /// Number of pods on the node that still have to be evicted or to terminate before the drain is
    /// complete.
    pub left: usize,
    /// Number of the `left` pods that are ready. A pod whose state is unknown counts as ready.
    pub ready: usize,
    /// The replacements of the evicted pods. Only a `Movable` drain observes them.
    pub arrivals: Vec<crate::Arrival>,
    /// `None` if the cluster has no Longhorn volume and no checked resource, or if this observation does
    /// not precede a cordon.
    pub resources: Option<ResourceState>,
}

/// The Longhorn volumes and `healthChecks.resources`, compared with their state before the last drain.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ResourceState {
    Recovered,
    /// No drain may start. The message names the objects.
    Recovering(String),
}

/// Obstacle to the update of a node. Each variant contains a message that identifies the obstacle.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum PodBlocker {
    /// A `PodDisruptionBudget` that allows no eviction, or a workload or resource that has not
    /// recovered from an earlier drain. The message also names the pod.
    Budget(String),
    /// A `PodDisruptionBudget` without an operator that has too few ready pods.
    ExhaustedBudget(String),
    /// A `PodDisruptionBudget` that allows no eviction even if all its pods are ready, and that belongs
    /// to no operator.
    FixedBudget(String),
    /// A pod that must not be disrupted, and therefore blocks the update of its node.
    Pod(String),
    /// A pod that cannot be evicted with the drain options in the spec, or whose replacement the API
    /// would reject. The message includes the reason.
    Unevictable(String),
    /// A workload whose recovery from an earlier drain is overdue, or a drain that would repeat an outage.
    RepeatedHarm(String),
    /// A Job for which a drain would wait.
    RunningJob(String),
    /// A condition that normally ends by itself, such as a terminating pod.
    Transient(String),
}

impl PodBlocker {
    /// Returns true if the obstacle defers the update before the cordon. The drain waits for any
    /// other obstacle. `force_reboot` is the setting `drain.forceReboot`.
    pub fn prevents_start(&self, force_reboot: bool) -> bool {
        match self {
            Self::Pod(_) => true,
            Self::Unevictable(_) | Self::RepeatedHarm(_) => !force_reboot,
            Self::Budget(_)
            | Self::ExhaustedBudget(_)
            | Self::FixedBudget(_)
            | Self::RunningJob(_)
            | Self::Transient(_) => false,
        }
    }

    /// Returns true if the obstacle is expected to prevent every drain until a person acts.
    pub fn is_lasting(&self, force_reboot: bool) -> bool {
        match self {
            Self::FixedBudget(_) | Self::Unevictable(_) | Self::RepeatedHarm(_) => !force_reboot,
            Self::Budget(_)
            | Self::ExhaustedBudget(_)
            | Self::Pod(_)
            | Self::RunningJob(_)
            | Self::Transient(_) => false,
        }
    }

    /// Returns the reason of the first obstacle, and a message that names up to three. Returns `None` if
    /// there is no obstacle.
    pub fn summarize<'a>(blockers: impl Iterator<Item = &'a Self>) -> Option<(Reason, String)> {
        const MAX_LISTED: usize = 3;

        let all: Vec<_> = blockers.collect();
        let reason = match all.first()? {
            Self::Budget(_)
            | Self::ExhaustedBudget(_)
            | Self::FixedBudget(_)
            | Self::RepeatedHarm(_) => Reason::PodDisruptionBudget,
            Self::Pod(_) => Reason::Deferred,
            Self::Unevictable(_) | Self::RunningJob(_) | Self::Transient(_) => Reason::DrainFailed,
        };
        let texts: Vec<_> = all.into_iter().map(Self::as_str).collect();
        Some((reason, config::shorten_list(&texts, MAX_LISTED, "; ")))
    }

    /// Returns the message that identifies the pod or `PodDisruptionBudget` that blocks the update.
    pub fn as_str(&self) -> &str {
        match self {
            Self::Budget(message)
            | Self::ExhaustedBudget(message)
            | Self::FixedBudget(message)
            | Self::Pod(message)
            | Self::Unevictable(message)
            | Self::RepeatedHarm(message)
            | Self::RunningJob(message)
            | Self::Transient(message) => message,
        }
    }
}
