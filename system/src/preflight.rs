//! The findings of the preflight checks, which run before the host is changed.

use config::PreflightCheck;

use crate::{Error, ErrorKind, HostOption, OptionSyntax};

/// The outcome of a preflight check: passed, warning or failed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, serde::Serialize)]
#[serde(rename_all = "lowercase")]
pub enum PreflightOutcome {
    Ok,
    /// The preflight check found a problem that does not stop the run.
    Warn,
    /// The preflight check failed. The failure stops the run unless the user ignores the check by
    /// name.
    Fail,
}

/// The result of one preflight check, with a message for the user.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PreflightFinding {
    pub check: PreflightCheck,
    pub outcome: PreflightOutcome,
    /// The error kind of a failed preflight check, which determines the exit code. Meaningful only
    /// if the outcome is [`PreflightOutcome::Fail`].
    pub kind: ErrorKind,
    pub message: String,
    /// Advice on how to resolve the problem that the preflight check found, if any.
    pub hint: Option<String>,
}

impl PreflightFinding {
    pub fn ok(check: PreflightCheck, message: impl Into<String>) -> Self {
        Self {
            check,
            outcome: PreflightOutcome::Ok,
            kind: ErrorKind::Failed,
            message: message.into(),
            hint: None,
        }
    }

    /// Creates a preflight finding with a warning, which does not stop the run.
    pub fn warn(
        check: PreflightCheck,
        message: impl Into<String>,
        hint: impl Into<String>,
    ) -> Self {
        Self {
            check,
            outcome: PreflightOutcome::Warn,
            kind: ErrorKind::Failed,
            message: message.into(),
            hint: Some(hint.into()),
        }
    }

    pub fn fail(check: PreflightCheck, error: &Error) -> Self {
        Self {
            check,
            outcome: PreflightOutcome::Fail,
            kind: error.kind,
            message: error.chain(),
            hint: error.hint.clone(),
        }
    }
}

/// The findings of all preflight checks on a host.
#[derive(Debug, Clone, Default)]
pub struct PreflightReport(pub Vec<PreflightFinding>);

impl PreflightReport {
    /// Checks that no preflight check failed, except for the checks in `ignore`.
    ///
    /// # Errors
    /// Fails with a single error that lists all remaining failures. The error has the first kind
    /// that occurs among the failures, in the order `Refused`, `Invalid`, `Failed`.
    pub fn ensure_passed(
        &self,
        syntax: OptionSyntax,
        ignore: &[PreflightCheck],
    ) -> Result<(), Error> {
        let failed: Vec<&PreflightFinding> = self
            .0
            .iter()
            .filter(|f| f.outcome == PreflightOutcome::Fail && !ignore.contains(&f.check))
            .collect();
        if failed.is_empty() {
            return Ok(());
        }

        let kind = [ErrorKind::Refused, ErrorKind::Invalid, ErrorKind::Failed]
            .into_iter()
            .find(|k| failed.iter().any(|f| f.kind == *k));
        let lines: Vec<String> = failed
            .iter()
            .map(|f| match &f.hint {
                Some(h) => format!("  {}: {}\n    hint: {h}", f.check, f.message),
                None => format!("  {}: {}", f.check, f.message),
            })
            .collect();

        let n = failed.len();
        let s = if n == 1 { "" } else { "s" };
        let mut e = Error::failed(format!(
            "{n} preflight check{s} failed, so the host was not changed:\n{}",
            lines.join("\n")
        ));
        e.kind = kind.unwrap_or(ErrorKind::Failed);

        if !failed.iter().all(|f| can_be_harmless(f.check)) {
            return Err(e.hint("fix the problems and run the command again"));
        }

        let names: Vec<&str> = failed.iter().map(|f| f.check.name()).collect();
        Err(e.hint(format!(
            "fix the problems and run the command again. If you know that a failure is harmless, \
             ignore the check with {}",
            HostOption::Ignore.with_value(syntax, &names.join(","))
        )))
    }
}

/// Returns true if the check can fail on a host that would work, for example because a router
/// answers ARP requests for every address. An error suggests an override only for such checks.
fn can_be_harmless(check: PreflightCheck) -> bool {
    matches!(
        check,
        PreflightCheck::DefaultRoute
            | PreflightCheck::NetworkOverlap
            | PreflightCheck::Memory
            | PreflightCheck::Disk
            | PreflightCheck::Selinux
            | PreflightCheck::Ports
            | PreflightCheck::Firewall
            | PreflightCheck::SourceAddress
            | PreflightCheck::KeepalivedConfig
            | PreflightCheck::Vip
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_failures_are_in_one_report_and_can_be_ignored_by_name() {
        let report = PreflightReport(vec![
            PreflightFinding::ok(PreflightCheck::Root, "yes"),
            PreflightFinding::fail(
                PreflightCheck::Ports,
                &Error::refused("port 9443 is used by nginx").hint("stop it"),
            ),
            PreflightFinding::fail(PreflightCheck::Disk, &Error::failed("full")),
            PreflightFinding::warn(PreflightCheck::Clock, "unknown", "chrony"),
        ]);
        let e = report.ensure_passed(OptionSyntax::Flag, &[]).unwrap_err();
        assert_eq!(e.kind, ErrorKind::Refused);
        assert!(
            e.message.contains("2 preflight checks")
                && e.message.contains("nginx")
                && e.message.contains("full")
                && !e.message.contains("clock"),
            "{}",
            e.message
        );
        let e = report
            .ensure_passed(OptionSyntax::Flag, &[PreflightCheck::Ports])
            .unwrap_err();
        assert_eq!(e.kind, ErrorKind::Failed);
        assert!(
            report
                .ensure_passed(
                    OptionSyntax::Flag,
                    &[PreflightCheck::Ports, PreflightCheck::Disk]
                )
                .is_ok()
        );
    }
}
