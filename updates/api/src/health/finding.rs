//! The results of single checks, and the verdict that combines them.

use std::fmt;

use derive_more::Display;

use super::snapshot::Probe;
use crate::CheckPattern;

/// Maximum number of checks that a message lists.
const MAX_LISTED_CHECKS: usize = 4;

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

/// Severity of a finding, from highest to lowest. See [`Verdict`] for the meanings.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Severity {
    Failed,
    Unknown,
    Waiting,
}

/// A check that has not passed.
#[derive(Debug, Clone, Display)]
#[display("{check}: {detail}")]
pub(super) struct Finding {
    pub(super) severity: Severity,
    pub(super) check: String,
    detail: String,
}

impl Finding {
    fn new(severity: Severity, check: impl fmt::Display, detail: impl Into<String>) -> Self {
        Self {
            severity,
            check: check.to_string(),
            detail: detail.into(),
        }
    }

    pub(super) fn failed(check: impl fmt::Display, detail: impl Into<String>) -> Self {
        Self::new(Severity::Failed, check, detail)
    }

    pub(super) fn unknown(check: impl fmt::Display, detail: impl Into<String>) -> Self {
        Self::new(Severity::Unknown, check, detail)
    }

    pub(super) fn waiting(check: impl fmt::Display, detail: impl Into<String>) -> Self {
        Self::new(Severity::Waiting, check, detail)
    }

    pub(super) fn probes_running() -> Self {
        Self::waiting(Probe::PodStart, "the probe pods have not finished")
    }

    pub(super) fn is_excluded(&self, excluded: &[CheckPattern]) -> bool {
        excluded.iter().any(|pattern| pattern.matches(&self.check))
    }
}

/// Returns a message that lists the first findings.
pub(super) fn describe(findings: &[Finding]) -> String {
    let texts: Vec<_> = findings.iter().map(ToString::to_string).collect();
    config::shorten_list(&texts, MAX_LISTED_CHECKS, "; ")
}
