//! The reason why the update of a node waits.

use jiff::Timestamp;

use crate::api::Reason;

/// Reason why the update of a node waits, with the end of the wait.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WaitReason {
    /// Machine-readable reason why the update of the node waits.
    pub reason: Reason,
    /// Time when the node's wait ends, or `None` if the time is unknown.
    pub until: Option<Timestamp>,
}

impl WaitReason {
    pub fn for_reason(reason: Reason) -> Self {
        Self {
            reason,
            until: None,
        }
    }

    /// Returns a wait that ends at `until`, or at an unknown time if `until` is `None`.
    pub fn until(reason: Reason, until: Option<Timestamp>) -> Self {
        Self { reason, until }
    }
}
