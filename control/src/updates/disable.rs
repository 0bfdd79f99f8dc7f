//! Uninstalls the operator from a cluster.

use engine::{EventReporter, Result};
use fleet::rolling::{self, RollingHost as _, Strategy};
use lifecycle::job::DryRun;
use lifecycle::job::operator::{DisableUpdates, ReleaseHost};
use lifecycle::operator_install::DisableResult;

use crate::hosts::local::{self, LocalRunner};
use crate::hosts::remote::RemoteHosts;
use crate::hosts::rollout::SurveyedHost;

/// Returns the changes that uninstalling the operator would make, for `--dry-run`. Without
/// `remote`, the preview runs on this host.
///
/// # Errors
/// Fails if a host is unreachable, or if a preview fails.
pub async fn planned_changes(
    remote: Option<&RemoteHosts>,
    disable: DisableUpdates,
) -> Result<Vec<String>> {
    let job = DryRun(disable);
    let Some(remote) = remote else {
        let mut changes = local::query(job).await?;
        changes.extend(local::query(DryRun(ReleaseHost)).await?);
        return Ok(changes);
    };
    let (hosts, quiet) = (&remote.cluster.hosts, EventReporter::default());
    remote.survey(hosts).await?;
    let mut changes = remote.run_on_a_server(|_| job.clone(), &quiet).await?;
    changes.extend(remote.preview(hosts, &DryRun(ReleaseHost)).await?);
    Ok(changes)
}

/// Uninstalls the operator, and reverts the changes of the operator on this host.
///
/// # Errors
/// Fails if a job fails.
pub async fn disable_locally(
    disable: DisableUpdates,
    runner: &impl LocalRunner,
) -> Result<DisableResult> {
    let mut done = runner.run(disable).await?;
    done.deleted.extend(runner.run(ReleaseHost).await?);
    Ok(done)
}

/// Uninstalls the operator, and reverts the changes of the operator on all hosts of `remote`.
///
/// # Errors
/// Fails if a host is unreachable, or if a job fails.
pub async fn disable_all(
    remote: &RemoteHosts,
    disable: &DisableUpdates,
    reporter: &EventReporter,
) -> Result<DisableResult> {
    let hosts = remote.survey(&remote.cluster.hosts).await?;
    let mut done = remote
        .run_on_a_server(|_| disable.clone(), reporter)
        .await?;
    let release = async |host: &SurveyedHost<'_>| {
        let changes = remote.call(host.spec, &ReleaseHost).await?.into_iter();
        Ok(changes
            .map(|change| format!("{}: {change}", host.name()))
            .collect::<Vec<_>>())
    };
    let outcomes = remote
        .rollout(Strategy::Teardown)
        .run(&hosts, release)
        .await;
    let released = rolling::require_all(outcomes).map_err(|e| {
        e.within(
            "the operator is uninstalled, but the operator's changes were not reverted on \
            some hosts",
        )
        .hint("run the same command again when the hosts are reachable")
    })?;
    done.deleted.extend(released.concat());
    Ok(done)
}

/// Lists the objects that uninstalling the operator deleted or kept, followed by a summary line.
pub fn describe_result(result: &DisableResult) -> String {
    let mut lines: Vec<String> = result
        .deleted
        .iter()
        .map(|object| format!("deleted: {object}"))
        .collect();
    lines.extend(result.kept.iter().map(|object| format!("kept: {object}")));
    lines.push(if result.deleted.is_empty() {
        "Smart updates are already disabled.".into()
    } else {
        "Smart updates are disabled.".into()
    });
    lines.join("\n")
}
