//! The result of the health gate, as input for the planner.

/// Result of a comparison with the baseline. Each message lists checks as `CHECK: detail`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Verdict {
    /// Everything that worked before works again.
    Passed,
    /// The observation needs more time. This state ends by itself.
    Waiting(String),
    /// There is no evidence for or against the update, for example because a query failed.
    Unknown(String),
    /// Something that worked before does not work now. The caller decides how long to wait for a
    /// recovery.
    Failed(String),
}
