//! The result of the health gate, as input for the planner.

/// Result of a comparison with the baseline. Each message lists checks as `CHECK: detail`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum HealthResult {
    /// Everything that worked before works again.
    Passed,
    /// The observation needs more time. This state ends by itself.
    Waiting(String),
    /// There is no evidence for or against the update, for example because a query failed.
    Unknown(FailedChecks),
    /// Something that worked before does not work now. The caller decides how long to wait for a
    /// recovery.
    Failed(Fault, FailedChecks),
}

/// The description of checks that have failed or have no result.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FailedChecks {
    /// Name of the first check in `message`. `None` if the cause is not a named check.
    pub check: Option<String>,
    pub message: String,
}

impl FailedChecks {
    pub fn named(check: impl std::fmt::Display, message: impl Into<String>) -> Self {
        Self {
            check: Some(check.to_string()),
            message: message.into(),
        }
    }

    pub fn unnamed(message: impl Into<String>) -> Self {
        Self {
            check: None,
            message: message.into(),
        }
    }
}

/// The kind of a failed check. If several kinds fail, a result names the first kind in this order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Fault {
    /// A network probe ran and failed.
    Network,
    /// Another probe ran and failed. Running pods can still serve.
    Probe,
    /// The node has lost an extended resource or a CSI driver.
    Driver,
    /// A new pod does not start or cannot be created, or the node has a new taint or a new bad condition.
    Component,
    /// The pod of a `DaemonSet` fails on the node.
    DaemonSet,
    /// A pod fails that is on the node, or that can only run there.
    Application,
}
