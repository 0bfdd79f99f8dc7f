//! The result type for polling a condition.

/// The result of one check of an awaited condition.
#[derive(Debug)]
pub enum ProbeResult<T> {
    /// The condition is met. Contains the value that the wait returns.
    Done(T),
    /// The condition is not met yet. Contains the reason.
    Missing(String),
}

impl<T> ProbeResult<T> {
    /// Returns the result for a condition that is not met yet, with the given reason.
    pub fn still_missing(reason: impl Into<String>) -> Self {
        Self::Missing(reason.into())
    }
}
