//! Previews the installation of the operator, and describes the result.

use cluster::json::read_or_default;
use engine::{EventReporter, Result};
use lifecycle::job::DryRun;
use lifecycle::job::operator::{InstallImage, PreviewTakeover, PreviewUpdates};
use lifecycle::operator_install::{EnablePreview, EnableRequest, EnableResult};

use crate::apply::operator_setup::{describe_takeovers, preview_takeovers};
use crate::hosts::local;
use crate::hosts::remote::RemoteHosts;
use crate::hosts::rollout::SurveyedHost;

/// Checks the identity of the hosts, and predicts the changes that installing the operator would
/// make to the cluster. Without `remote`, the preview runs on this host.
///
/// # Errors
/// Fails if a host is unreachable or belongs to another cluster, or if the request is invalid.
pub async fn preview<'a>(
    remote: Option<&'a RemoteHosts>,
    request: &EnableRequest,
) -> Result<(Vec<SurveyedHost<'a>>, EnablePreview)> {
    let job = PreviewUpdates(request.clone());
    let Some(remote) = remote else {
        return Ok((Vec::new(), local::query(job).await?));
    };
    let hosts = remote.survey(&remote.cluster.hosts).await?;
    let quiet = EventReporter::default();
    let preview = remote.run_on_a_server(|_| job.clone(), &quiet).await?;
    Ok((hosts, preview))
}

/// Describes the automatic updaters that the operator would replace. Without `remote`, only this
/// host is queried.
pub async fn takeovers(remote: Option<&RemoteHosts>, preview: &EnablePreview) -> Vec<String> {
    if let Some(remote) = remote {
        return preview_takeovers(remote, &remote.cluster.hosts, &preview.spec).await;
    }
    let job: PreviewTakeover = read_or_default(&preview.spec);
    describe_takeovers([("this host", local::query(job).await)])
}

/// Returns the changes that installing the operator would make, for `--dry-run`.
///
/// # Errors
/// Fails if [`preview`] fails, or if a host cannot preview the installation of the image.
pub async fn planned_changes(
    remote: Option<&RemoteHosts>,
    request: &EnableRequest,
) -> Result<Vec<String>> {
    let (hosts, preview) = preview(remote, request).await?;
    let mut changes = Vec::new();
    if let Some(remote) = remote.filter(|_| request.manifest.is_none()) {
        let images = hosts.iter().map(async |host| {
            let job = DryRun(InstallImage::new(host.spec.runtime));
            remote.preview([host.spec], &job).await
        });
        changes = futures::future::try_join_all(images).await?.concat();
    }
    if request.manifest.is_none() {
        changes.extend(takeovers(remote, &preview).await);
    }
    changes.extend(preview.changes.into_iter().map(|change| change.description));
    Ok(changes)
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
            cluster::pluralize(done.unchanged, "object")
        ),
        n => format!(
            "Smart updates are enabled: {} applied, {} unchanged.\nJob {} is complete. {nodes}.",
            cluster::pluralize(n, "object"),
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
