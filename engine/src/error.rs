//! The error type of all that works on hosts.

use std::fmt::Display;

/// Kind of a failure, which decides the exit code.
#[derive(Debug, Clone, Copy, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum ErrorKind {
    /// Something did not work (exit code 1).
    Failed,
    /// The input cannot be (exit code 2).
    Invalid,
    /// The action is possible, but would do harm (exit code 4).
    Refused,
}

impl ErrorKind {
    /// The exit code of a command that ends so: 1 failed, 2 invalid input, 4 refused for safety.
    pub fn exit_code(self) -> u8 {
        match self {
            Self::Failed => 1,
            Self::Invalid => 2,
            Self::Refused => 4,
        }
    }
}

/// Failure, with its reason and what to do about it.
#[derive(Debug, thiserror::Error)]
#[error("{what}")]
pub struct Error {
    /// Kind of the failure.
    pub kind: ErrorKind,
    /// Message: what failed and why, without secrets.
    pub what: String,
    /// Advice on what to do.
    pub hint: Option<String>,
    #[source]
    source: Option<Box<dyn std::error::Error + Send + Sync>>,
}

/// A result with this crate's error.
pub type Result<T, E = Error> = std::result::Result<T, E>;

impl Error {
    /// Something did not work.
    pub fn failed(what: impl Into<String>) -> Self {
        Self {
            kind: ErrorKind::Failed,
            what: what.into(),
            hint: None,
            source: None,
        }
    }

    /// The input cannot be.
    pub fn invalid(what: impl Into<String>) -> Self {
        Self {
            kind: ErrorKind::Invalid,
            ..Self::failed(what)
        }
    }

    /// An error for what would do harm.
    pub fn refused(what: impl Into<String>) -> Self {
        Self {
            kind: ErrorKind::Refused,
            ..Self::failed(what)
        }
    }

    /// Says what to do.
    #[must_use]
    pub fn hint(mut self, hint: impl Into<String>) -> Self {
        self.hint = Some(hint.into());
        self
    }

    /// Keeps the error that led to this one.
    #[must_use]
    pub fn because(mut self, source: impl Into<Box<dyn std::error::Error + Send + Sync>>) -> Self {
        self.source = Some(source.into());
        self
    }

    /// An error of kind Failed that says where this one came up; its advice is kept.
    #[must_use]
    pub fn within(self, place: impl Into<String>) -> Self {
        let hint = self.hint.clone();
        Self {
            hint,
            ..Self::failed(place).because(self)
        }
    }

    /// The message with all its causes, `: ` between them.
    pub fn chain(&self) -> String {
        let mut text = self.what.clone();
        let mut next = std::error::Error::source(self);
        while let Some(e) = next {
            text.push_str(": ");
            text.push_str(&e.to_string());
            next = e.source();
        }
        text
    }

    /// The message with its causes and its advice, for places that show one text: a status, a list.
    pub fn chain_with_hint(&self) -> String {
        match &self.hint {
            Some(hint) => format!("{} (hint: {hint})", self.chain()),
            None => self.chain(),
        }
    }
}

impl From<cluster::InvalidInput> for Error {
    fn from(e: cluster::InvalidInput) -> Self {
        Self::invalid(e.to_string())
    }
}

impl From<templates::RenderError> for Error {
    /// Only a mistake of smartup's own can be the reason.
    fn from(e: templates::RenderError) -> Self {
        Self::failed("a template of smartup's own cannot be rendered; please report this")
            .because(e)
    }
}

/// Says what was being done when an error came up.
pub trait Context<T> {
    /// Turns any error into [`Error`] of kind Failed.
    fn context(self, what: impl Display) -> Result<T>;
}

impl<T, E: Into<Box<dyn std::error::Error + Send + Sync>>> Context<T>
    for std::result::Result<T, E>
{
    fn context(self, what: impl Display) -> Result<T> {
        self.map_err(|e| Error::failed(what.to_string()).because(e))
    }
}
