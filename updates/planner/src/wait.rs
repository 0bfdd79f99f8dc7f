//! A wait, with its cause and its end. No wait can exist without an end.

use jiff::{SignedDuration, Timestamp};
use updates_api::api::Reason;

use crate::node_status::Cause;

/// The time for which a cause that often ends by itself must last. Most reboots take far less.
pub(crate) const GRACE_PERIOD: SignedDuration = SignedDuration::from_mins(30);
/// The time for which another cluster operation, such as an upgrade or the rollout of an
/// application, may hold up updates.
pub(crate) const OPERATION_GRACE_PERIOD: SignedDuration = SignedDuration::from_hours(3);

/// The reason why a node does not act now.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Wait {
    pub reason: Reason,
    pub end: End,
    pub(crate) holds: Holds,
    /// True if the updates that need no drain can still succeed.
    pub(crate) only_drains: bool,
    /// The finding for the user, without an alarm. `None` for a routine wait, which its reason explains.
    cause: Option<Box<Cause>>,
}

/// The end of a wait.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum End {
    /// The wait ends at this time at the latest. Another wait can follow.
    At(Timestamp),
    /// The wait ends after the work of the node with this name. That node has a job, or a wait of its own.
    After(String),
    /// Only something outside smartup ends the wait. A person is called after this grace period.
    Outside(SignedDuration),
}

/// What a wait prevents.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Holds {
    /// The update and its download.
    Everything,
    /// The versions that are closest to an installation, and their download. Other versions have other waits.
    Versions,
    /// The update, but not its download.
    Start,
    /// Nothing, because only an attempt shows whether the cause has gone. That attempt is expected to fail.
    Success,
}

impl Wait {
    pub fn until(reason: Reason, at: Timestamp) -> Self {
        Self::new(reason, End::At(at))
    }

    pub(crate) fn after(reason: Reason, node: &str) -> Self {
        Self::new(reason, End::After(node.to_owned()))
    }

    /// Returns a wait that needs a person after `grace_period`. The remedy defaults to that of the reason.
    pub(crate) fn outside(reason: Reason, message: &str, grace_period: SignedDuration) -> Self {
        Self::new(reason, End::Outside(grace_period)).explained(message)
    }

    /// Returns a wait for a suspect or for an invalid spec. The overview calls a person for each of those at
    /// once, so the wait adds no finding.
    pub(crate) fn for_decision(reason: Reason) -> Self {
        Self::new(reason, End::Outside(SignedDuration::ZERO))
    }

    fn new(reason: Reason, end: End) -> Self {
        Self {
            only_drains: reason.blocks_only_drains() || reason == Reason::DrainsPaused,
            reason,
            end,
            holds: Holds::Everything,
            cause: None,
        }
    }

    /// Makes the wait appear as a finding with this message.
    pub(crate) fn explained(mut self, message: &str) -> Self {
        self.cause = Some(Box::new(Cause::new(self.reason.clone(), message)));
        self
    }

    /// Changes the finding of an explained wait, for example its remedy or its start.
    pub(crate) fn with_finding(mut self, change: impl FnOnce(&mut Cause)) -> Self {
        if let Some(cause) = &mut self.cause {
            change(cause);
        }
        self
    }

    pub(crate) fn with_remedy(self, remedy: impl Into<String>) -> Self {
        self.with_finding(|cause| cause.remedy = Some(remedy.into()))
    }

    /// Counts the grace period from `start`, instead of from the first observation.
    pub(crate) fn since(self, start: Option<Timestamp>) -> Self {
        self.with_finding(|cause| cause.since = start)
    }

    /// Returns the time at which the wait ends, if the clock ends the wait.
    pub fn end_time(&self) -> Option<Timestamp> {
        match self.end {
            End::At(at) => Some(at),
            End::After(_) | End::Outside(_) => None,
        }
    }

    /// Returns the finding. Only the end of the wait decides whether that finding calls a person.
    pub(crate) fn finding(&self) -> Option<Cause> {
        let grace_period = match self.end {
            End::Outside(grace_period) => Some(grace_period),
            End::At(_) | End::After(_) => None,
        };
        Some(Cause {
            grace_period,
            ..self.cause.as_deref()?.clone()
        })
    }
}
