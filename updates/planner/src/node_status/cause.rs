//! What a node contributes to the verdict on the cluster.

use jiff::{SignedDuration, Timestamp};
use updates_api::api::Reason;

/// The maximum length of a message, in characters. A node can report text of any length.
const MAX_MESSAGE_CHARS: usize = 600;

/// The status of a security fix that a node lacks. The variants are ordered from the best to the worst.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum FixStatus {
    /// Every wait of the fix ends without a person.
    Scheduled,
    /// The host's own updater installs the fix.
    HostManaged,
    /// The tool that upgrades Kubernetes installs the fix.
    ClusterManaged,
    Banned,
    /// The fix is suspect, or waits for something outside smartup.
    HeldUp,
}

/// The earliest start of an installation.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Start {
    /// The installation is in progress, or starts as soon as it is the node's turn.
    Now,
    /// The last timed wait ends at this time, within a maintenance window.
    At(Timestamp),
}

/// The wait of a scheduled fix that ends last.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum LastWait {
    OtherNodes,
    /// The node first installs a fix that an administrator has requested.
    RequestedFix,
    /// A backoff, or the recovery from a drain.
    NextAttempt,
    Delay,
    Window,
    Suspension,
    Blackout,
}

/// When a node installs a scheduled fix.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Schedule {
    /// `None` if other work goes first.
    pub start: Option<Start>,
    pub last_wait: LastWait,
}

impl Schedule {
    /// Returns the schedule with the earlier start. An unknown start comes last.
    #[must_use]
    pub fn earlier(self, other: Self) -> Self {
        std::cmp::min_by_key(self, other, |s| (s.start.is_none(), s.start, s.last_wait))
    }
}

/// Something that the user should know. Equal causes of several nodes become one finding.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Cause {
    pub reason: Option<Reason>,
    /// Details of the cause, on one line.
    pub message: String,
    /// Instructions that replace the usual remedy of the reason.
    pub remedy: Option<String>,
    /// Start of the cause. `None` if the cause counts from its first observation.
    pub since: Option<Timestamp>,
    /// Time after which the cause needs an administrator. `None` for a note. The end of a
    /// [`crate::Wait`] sets this field for its cause.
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
