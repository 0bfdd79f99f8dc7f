//! What a node contributes to the verdict on the cluster.

use jiff::{SignedDuration, Timestamp};
use updates_api::api::Reason;

/// The maximum length of a message, in characters. A node can report text of any length.
const MAX_MESSAGE_CHARS: usize = 600;

/// When a node will have a security fix. The variants are ordered from the best to the worst.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Outlook {
    /// The installation is in progress, or starts as soon as it is the node's turn.
    Now,
    /// The installation starts at this time, or in the maintenance window that opens at this time.
    At(Timestamp),
    /// Earlier node groups or upstream clusters install the fix first, at an unknown time.
    Later,
    /// The host's own updater installs the fix.
    HostManaged,
    Banned,
    /// The fix is not installed until a cause is removed.
    HeldUp,
}

/// Whether the updates that a node lacks will drain it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PendingDrain {
    /// No update is pending that the operator may install with a drain.
    No,
    /// A security fix can turn out to need a reboot after its installation.
    IfNeeded,
    /// An update or a reboot is known to need a drain.
    Yes,
}

/// Something that holds up updates. Equal causes of several nodes become one finding.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Cause {
    pub reason: Option<Reason>,
    /// Details of the cause, on one line.
    pub message: String,
    /// Instructions that replace the usual remedy of the reason.
    pub remedy: Option<String>,
    /// Start of the cause. `None` if the cause counts from its first observation.
    pub since: Option<Timestamp>,
    /// Time after which the cause needs an administrator. `None` if the cause ends by itself.
    pub grace_period: Option<SignedDuration>,
    /// True if the finding names no nodes.
    pub is_of_cluster: bool,
    /// True if the controller can observe the cause only when an update could start.
    pub lasts_until_attempt: bool,
}

impl Cause {
    /// Returns a cause that needs no administrator, with the usual remedy of `reason`.
    pub fn new(reason: impl Into<Option<Reason>>, message: &str) -> Self {
        let message = format!("{message:.MAX_MESSAGE_CHARS$}");
        Self {
            reason: reason.into(),
            message: message.replace(char::is_control, " "),
            remedy: None,
            since: None,
            grace_period: None,
            is_of_cluster: false,
            lasts_until_attempt: false,
        }
    }

    /// Makes the cause need an administrator at once if `is_needed` is true.
    #[must_use]
    pub fn needs_action(mut self, is_needed: bool) -> Self {
        self.grace_period = is_needed.then_some(SignedDuration::ZERO);
        self
    }
}
