//! The results of single checks.

use std::fmt;

use derive_more::Display;
use updates_api::api::Probe;
use updates_api::{CheckPattern, FailedChecks, Fault};

const MAX_LISTED_CHECKS: usize = 4;
/// Maximum length of a message in the API, in characters.
const MAX_MESSAGE_CHARS: usize = 1024;

/// Severity of a finding, from highest to lowest. See [`updates_api::HealthResult`] for the meanings.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Severity {
    Failed(Fault),
    Unknown,
    Waiting,
}

#[derive(Debug, Clone, Display)]
#[display("{check}: {detail}")]
pub(super) struct Problem {
    pub(super) severity: Severity,
    pub(super) check: String,
    detail: String,
}

impl Problem {
    fn new(severity: Severity, check: impl fmt::Display, detail: impl Into<String>) -> Self {
        Self {
            severity,
            check: check.to_string(),
            detail: detail.into(),
        }
    }

    pub(super) fn failed(
        fault: Fault,
        check: impl fmt::Display,
        detail: impl Into<String>,
    ) -> Self {
        Self::new(Severity::Failed(fault), check, detail)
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

    pub(super) fn is_failed_daemon_set(&self) -> bool {
        self.severity == Severity::Failed(Fault::DaemonSet)
    }

    pub(super) fn is_excluded(&self, excluded: &[CheckPattern]) -> bool {
        excluded.iter().any(|pattern| pattern.matches(&self.check))
    }
}

pub(super) fn failed_checks(findings: &[Problem]) -> FailedChecks {
    FailedChecks {
        check: findings.first().map(|finding| finding.check.clone()),
        message: describe(findings),
    }
}

pub(super) fn describe(findings: &[Problem]) -> String {
    let texts: Vec<_> = findings.iter().map(ToString::to_string).collect();
    let message = config::shorten_list(&texts, MAX_LISTED_CHECKS, "; ");
    message.chars().take(MAX_MESSAGE_CHARS).collect()
}
