//! Prepares the installation of the operator, and describes the result.

use host::job::operator::PreviewUpdates;
use host::operator_install::{EnablePreview, EnableRequest, EnableResult};
use system::{EventReporter, Result};

use crate::apply::operator_setup::preview_takeovers;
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

/// Describes the result of installing the operator. The applied objects are listed only if
/// `verbose` is true.
pub fn summary(done: &EnableResult, verbose: bool) -> String {
    let nodes = match done.nodes.len() {
        1 => "1 node reports an update status".to_owned(),
        n => format!("All {n} nodes report an update status"),
    };

    let mut lines: Vec<String> = done
        .changed
        .iter()
        .filter(|_| verbose)
        .map(|c| format!("applied: {c}"))
        .collect();
    lines.extend(done.deleted.iter().map(|g| format!("deleted: {g}")));
    lines.push(match done.changed.len() {
        0 => format!(
            "Smart updates are already enabled: {} unchanged.\n{nodes}.",
            config::pluralize(done.unchanged, "object")
        ),
        n => format!(
            "Smart updates are enabled: {} applied, {} unchanged.\nJob {} is complete. {nodes}.",
            config::pluralize(n, "object"),
            done.unchanged,
            done.job
        ),
    });
    lines.join("\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn summary_lists_applied_objects_only_if_verbose() {
        let nodes = |n: usize| (1..=n).map(|n| format!("h{n}")).collect();
        let result_with = |n| EnableResult {
            job: "job-v2".into(),
            nodes: nodes(n),
            ..EnableResult::default()
        };
        let some = EnableResult {
            changed: vec!["DaemonSet smartup-agent".into()],
            deleted: vec!["Job job-v1".into()],
            unchanged: 2,
            ..result_with(4)
        };
        let none = EnableResult {
            unchanged: 3,
            ..result_with(1)
        };
        assert!(!summary(&some, false).contains("DaemonSet"));
        insta::assert_snapshot!([some, none].map(|done| summary(&done, true)).join("\n\n"), @"
        applied: DaemonSet smartup-agent
        deleted: Job job-v1
        Smart updates are enabled: 1 object applied, 2 unchanged.
        Job job-v2 is complete. All 4 nodes report an update status.

        Smart updates are already enabled: 3 objects unchanged.
        1 node reports an update status.
        ");
    }
}
