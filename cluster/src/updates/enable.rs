//! Prepares the installation of the operator, and describes the result.

use host::job::operator::PreviewUpdates;
use host::operator_install::{EnablePreview, EnableRequest, EnableResult};
use system::{EventReporter, Result};

use super::takeovers::preview_takeovers;
use crate::config::updates_config::schedule_warnings;
use crate::hosts::rollout::SurveyedHost;
use crate::hosts::set::HostSet;

/// Checks the identity of the hosts, and predicts the changes that installing the operator would
/// make to the cluster. Reports the automatic updaters that the operator would replace.
///
/// # Errors
/// Fails if a host is unreachable or belongs to another cluster, or if the request is invalid.
pub async fn prepare<'a>(
    hosts: &'a dyn HostSet,
    request: &EnableRequest,
) -> Result<(Vec<SurveyedHost<'a>>, EnablePreview)> {
    let surveyed = hosts.survey(hosts.all()).await?;
    let job = PreviewUpdates(request.clone());
    // A local `run` would handle SIGINT, which must still cancel the prompt that follows.
    let preview = match hosts.local() {
        Some(host) => hosts.call(host, &job).await?,
        None => {
            hosts
                .run_on_a_server(|_| job.clone(), &EventReporter::default())
                .await?
        }
    };

    for warning in warnings(request, &preview) {
        hosts.console.warn(&warning);
    }

    if request.manifest.is_none() {
        for takeover in preview_takeovers(hosts, hosts.all(), &preview.spec).await {
            if hosts.is_dry_run() {
                hosts.plan(takeover);
            } else {
                hosts
                    .console
                    .notice(&format!("Automatic updates: {takeover}"));
            }
        }
    }

    Ok((surveyed, preview))
}

/// Returns the warnings to show before the user confirms the installation.
pub(super) fn warnings(request: &EnableRequest, preview: &EnablePreview) -> Vec<String> {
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
}
