//! The error type of all operations on hosts.

use std::fmt::Display;

/// The category of a failure, which determines the exit code.
#[derive(Debug, Clone, Copy, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum ErrorKind {
    /// The operation failed (exit code 1).
    Failed,
    /// The input is invalid (exit code 2).
    Invalid,
    /// The operation is possible, but was refused as unsafe (exit code 4).
    Refused,
}

impl ErrorKind {
    /// Returns the process exit code: 1 for a failure, 2 for invalid input, and 4 for a refusal.
    pub fn exit_code(self) -> u8 {
        match self {
            Self::Failed => 1,
            Self::Invalid => 2,
            Self::Refused => 4,
        }
    }
}

/// A machine-readable cause of an error, which lets callers handle specific failures.
#[derive(Debug, Clone, Copy, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ErrorReason {
    /// The Kubernetes API did not respond, or responded with 429 or a 5xx status.
    ApiUnavailable,
    /// The server cannot use its own etcd member.
    EtcdUnavailable,
    /// The host could not be reached, or the connection was lost before the job finished.
    HostUnreachable,
    /// The SSH host key is unknown. The [`Snippet`] of the hint is the `known_hosts` entry for the key.
    UnknownHostKey,
    OtherCluster,
    /// The request changes a setting that is fixed for the life of the cluster.
    ImmutableSetting,
    /// A newer version of smartup has set up the host or installed the operator.
    NewerVersion,
    /// k3s did not work with a new version or configuration, and the host attempted a rollback.
    RolledBack,
    /// The cluster has registered the name of the node with another k3s node password.
    NodePasswordRejected,
    UpdatesNotEnabled,
}

/// An error with a message, optional causes and an optional hint for the user.
///
/// # Examples
/// ```
/// use system::Error;
///
/// let error = Error::refused("cannot listen on port 6443")
///     .because("address in use")
///     .hint("stop the other service");
/// assert_eq!(error.kind.exit_code(), 4);
/// assert_eq!(error.chain(), "cannot listen on port 6443: address in use");
/// assert_eq!(error.hint.as_deref(), Some("stop the other service"));
/// ```
#[derive(Debug, thiserror::Error)]
#[error("{message}")]
pub struct Error {
    /// The category of the failure, which determines the exit code.
    pub kind: ErrorKind,
    /// The message that describes the failure and its reason. Must not contain secrets.
    pub message: String,
    /// Advice for the user on how to resolve the error, if any.
    pub hint: Option<String>,
    /// The machine-readable cause of the error, or `None` if callers do not need to distinguish
    /// this failure.
    pub reason: Option<ErrorReason>,
    snippet: Option<Box<Snippet>>,
    host_unchanged: bool,
    #[source]
    source: Option<Box<dyn std::error::Error + Send + Sync>>,
}

/// The parts of a hint that ends with text for the user to copy.
#[derive(Debug, Clone)]
pub struct Snippet {
    pub instruction: String,
    pub text: String,
}

pub type Result<T, E = Error> = std::result::Result<T, E>;

impl Error {
    pub fn failed(message: impl Into<String>) -> Self {
        Self {
            kind: ErrorKind::Failed,
            message: message.into(),
            hint: None,
            reason: None,
            snippet: None,
            host_unchanged: false,
            source: None,
        }
    }

    pub fn invalid(message: impl Into<String>) -> Self {
        Self {
            kind: ErrorKind::Invalid,
            ..Self::failed(message)
        }
    }

    pub fn refused(message: impl Into<String>) -> Self {
        Self {
            kind: ErrorKind::Refused,
            ..Self::failed(message)
        }
    }

    /// Sets the advice for the user on how to resolve the error.
    #[must_use]
    pub fn hint(mut self, hint: impl Into<String>) -> Self {
        self.hint = Some(hint.into());
        self.snippet = None;
        self
    }

    /// Sets a hint that shows `text` below `instruction`. A report on several hosts can list the texts
    /// together.
    #[must_use]
    pub fn hint_with_snippet(mut self, instruction: String, text: String) -> Self {
        self.hint = Some(format!("{instruction}\n{text}"));
        self.snippet = Some(Box::new(Snippet { instruction, text }));
        self
    }

    pub fn snippet(&self) -> Option<&Snippet> {
        self.snippet.as_deref()
    }

    /// Sets the machine-readable [`ErrorReason`] of the error, which lets callers handle this
    /// failure.
    #[must_use]
    pub fn with_reason(mut self, reason: ErrorReason) -> Self {
        self.reason = Some(reason);
        self
    }

    pub fn is(&self, reason: ErrorReason) -> bool {
        self.reason == Some(reason)
    }

    /// Marks the error as having occurred before the operation changed the host. The error kind is
    /// not affected.
    #[must_use]
    pub fn before_any_change(mut self) -> Self {
        self.host_unchanged = true;
        self
    }

    /// Returns true if the operation was refused, or failed before it changed the host.
    pub fn left_host_unchanged(&self) -> bool {
        self.host_unchanged || self.kind == ErrorKind::Refused
    }

    /// Builds the chain of source errors from their messages, outermost first. See
    /// [`Self::causes`].
    #[must_use]
    pub fn with_causes(self, causes: Vec<String>) -> Self {
        let innermost_first = causes.into_iter().rev().map(Self::failed);
        match innermost_first.reduce(|inner, outer| outer.because(inner)) {
            Some(source) => self.because(source),
            None => self,
        }
    }

    /// Returns the messages of all source errors, outermost first.
    pub fn causes(&self) -> Vec<String> {
        std::iter::successors(std::error::Error::source(self), |&cause| cause.source())
            .map(ToString::to_string)
            .collect()
    }

    /// Prefixes the message with the name of the host on which the error occurred.
    #[must_use]
    pub fn on_host(mut self, host: impl Display) -> Self {
        self.message = format!("{host}: {}", self.message);
        self
    }

    #[must_use]
    pub fn because(mut self, source: impl Into<Box<dyn std::error::Error + Send + Sync>>) -> Self {
        self.source = Some(source.into());
        self
    }

    /// Wraps this error in an error of kind [`ErrorKind::Failed`] with the message `context`.
    /// Preserves the hint.
    #[must_use]
    pub fn within(self, context: impl Into<String>) -> Self {
        let hint = self.hint.clone();
        Self {
            hint,
            ..Self::failed(context).because(self)
        }
    }

    /// Returns the error message and the messages of all source errors, separated by `: `.
    pub fn chain(&self) -> String {
        let mut messages = self.causes();
        messages.insert(0, self.message.clone());
        messages.join(": ")
    }

    /// Returns the message, the causes and the hint as a single string, for example for a status
    /// field or a list.
    pub fn chain_with_hint(&self) -> String {
        match &self.hint {
            Some(hint) => format!("{} (hint: {hint})", self.chain()),
            None => self.chain(),
        }
    }
}

impl Clone for Error {
    /// Copies the error. The copy keeps the messages of the sources, but not their types.
    fn clone(&self) -> Self {
        let copy = Self {
            message: self.message.clone(),
            hint: self.hint.clone(),
            snippet: self.snippet.clone(),
            source: None,
            ..*self
        };
        copy.with_causes(self.causes())
    }
}

impl From<config::InvalidInput> for Error {
    fn from(e: config::InvalidInput) -> Self {
        Self::invalid(e.to_string())
    }
}

impl From<templates::RenderError> for Error {
    /// Reports an internal error, because only a bug in smartup can cause a template to fail.
    fn from(e: templates::RenderError) -> Self {
        Self::failed(
            "internal error: cannot generate a configuration file (please report this bug)",
        )
        .because(e)
    }
}

/// An extension trait for `Result` that adds a description of the failed operation to the error.
pub trait Context<T> {
    /// Wraps any error in an [`Error`] of kind [`ErrorKind::Failed`] with the given message.
    fn context(self, message: impl Display) -> Result<T>;
}

impl<T, E: Into<Box<dyn std::error::Error + Send + Sync>>> Context<T>
    for std::result::Result<T, E>
{
    fn context(self, message: impl Display) -> Result<T> {
        self.map_err(|e| Error::failed(message.to_string()).because(e))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_copy_keeps_each_cause_separate() {
        let inner =
            Error::failed("cannot write /etc/x").because(std::io::Error::other("disk full"));
        let copy = Error::refused("setup failed").because(inner).clone();
        assert_eq!(copy.message, "setup failed");
        assert_eq!(copy.causes(), ["cannot write /etc/x", "disk full"]);
        assert_eq!(copy.chain(), "setup failed: cannot write /etc/x: disk full");
        assert_eq!(copy.kind, ErrorKind::Refused);
    }

    #[test]
    fn an_unchanged_host_does_not_change_the_exit_code() {
        assert!(!Error::failed("no route").left_host_unchanged());
        let error = Error::failed("no route").before_any_change();
        assert!(error.left_host_unchanged());
        assert_eq!(error.kind.exit_code(), 1);
    }
}
