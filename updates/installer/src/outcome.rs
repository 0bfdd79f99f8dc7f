//! Describes the warnings and the results of installing and uninstalling the operator.

use system::{Error, Result};

use crate::life_cycle::{DisableResult, EnablePreview, EnableRequest, EnableResult};
use crate::schedule::schedule_warnings;

/// Returns the warnings to show before the user confirms the installation.
pub fn warnings(request: &EnableRequest, preview: &EnablePreview) -> Vec<String> {
    let mut warnings = schedule_warnings(&preview.spec);
    warnings.extend_from_slice(&preview.warnings);
    if request.manifest.is_none() && preview.has_custom_operator {
        warnings.push("this replaces an operator from a custom manifest, Helm or kubectl".into());
    }
    warnings
}

/// Describes the result of installing the operator, and ends with the verdict. The objects are listed
/// only if `verbose` is true.
pub fn summary(done: &EnableResult, verbose: bool) -> String {
    let mut lines = Vec::new();
    if verbose {
        lines.extend(done.changed.iter().map(|name| format!("applied: {name}")));
        lines.extend(done.deleted.iter().map(|name| format!("deleted: {name}")));
    }

    lines.push(if done.changed.is_empty() && done.deleted.is_empty() {
        "Smart updates are already enabled.".to_owned()
    } else {
        "Smart updates are enabled.".to_owned()
    });
    lines.extend(done.verdict.clone());
    lines.join("\n")
}

/// Fails if the automatic updates of a host can still be disabled.
pub fn require_released(result: DisableResult, dry_run: bool) -> Result<DisableResult> {
    if dry_run || result.unreleased.is_empty() {
        return Ok(result);
    }

    Err(Error::failed(format!(
        "the operator is uninstalled, but the host's own automatic updates can still be disabled \
         on {}, where the update agent was not running",
        result.unreleased.join(", ")
    ))
    .hint(
        "run `smartup enable-updates` and `smartup disable` again when all nodes work. Or run as root \
         on each such host: rm -f /etc/systemd/system/*.service.d/90-smartup.conf && systemctl daemon-reload",
    ))
}

/// Lists the objects that uninstalling the operator kept, followed by a summary line. The deleted
/// objects are listed only if `verbose` is true.
pub fn describe_result(result: &DisableResult, verbose: bool) -> String {
    let mut lines = Vec::new();
    if verbose {
        lines.extend(result.deleted.iter().map(|name| format!("deleted: {name}")));
    }
    lines.extend(result.kept.iter().map(|object| format!("kept: {object}")));
    lines.push(if result.deleted.is_empty() {
        "Smart updates are already disabled.".into()
    } else {
        "Smart updates are disabled. The hosts' own automatic updates can run again.".into()
    });
    lines.join("\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn summary_ends_with_the_verdict_and_lists_objects_only_if_verbose() {
        let done = EnableResult {
            changed: vec!["DaemonSet smartup-agent".into()],
            deleted: vec!["Job job-v1".into()],
            verdict: Some("demo: The verdict.".into()),
            ..EnableResult::default()
        };

        assert_eq!(
            summary(&done, false),
            "Smart updates are enabled.\ndemo: The verdict."
        );
        insta::assert_snapshot!(summary(&done, true), @"
        applied: DaemonSet smartup-agent
        deleted: Job job-v1
        Smart updates are enabled.
        demo: The verdict.
        ");
        assert_eq!(
            summary(&EnableResult::default(), false),
            "Smart updates are already enabled."
        );
    }

    #[test]
    fn a_host_without_an_update_agent_is_an_error() {
        let result = || DisableResult {
            unreleased: vec!["h2".into()],
            ..DisableResult::default()
        };

        let error = require_released(result(), false).unwrap_err();
        assert!(error.message.contains("disabled on h2"), "{error:?}");
        require_released(result(), true).unwrap();
        require_released(DisableResult::default(), false).unwrap();
    }

    #[test]
    fn deleted_objects_are_listed_only_if_verbose() {
        let result = DisableResult {
            deleted: vec!["DaemonSet smartup-agent".into()],
            kept: vec!["Namespace a".into()],
            unreleased: Vec::new(),
        };

        let brief = describe_result(&result, false);
        insta::assert_snapshot!(brief, @"
        kept: Namespace a
        Smart updates are disabled. The hosts' own automatic updates can run again.
        ");
        assert_eq!(
            describe_result(&result, true),
            format!("deleted: DaemonSet smartup-agent\n{brief}")
        );
    }
}
