//! The promises that a run can break.

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, strum::Display)]
pub enum Promise {
    Safe,
    Calm,
    Honest,
    Recovers,
    Undoes,
    Fair,
    Punctual,
    /// An expectation that the script itself states, such as a `baseline`.
    Script,
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Violation {
    pub promise: Promise,
    /// The broken condition, without names and times. A shrunk script keeps the condition.
    pub condition: &'static str,
    pub text: String,
}

impl Violation {
    /// Returns the promise with the condition, for example `Safe (quorum)`.
    pub fn kind(&self) -> String {
        format!("{} ({})", self.promise, self.condition)
    }
}
