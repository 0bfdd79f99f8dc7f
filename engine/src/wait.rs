//! The answer of a probe to a wait.

/// Result of a probe for something that is awaited.
#[derive(Debug)]
pub enum ProbeResult<T> {
    /// The awaited thing is there.
    Done(T),
    /// The awaited thing is missing, for this reason.
    Missing(String),
}

impl<T> ProbeResult<T> {
    /// Still missing.
    pub fn still_missing(what: impl Into<String>) -> Self {
        Self::Missing(what.into())
    }
}
