//! Uninstalls the operator from a cluster.

use host::job::operator::{DisableUpdates, ReleaseHost};
use host::operator_install::DisableResult;
use remote::rolling::{self, RollingHost as _, Strategy};
use system::{Error, EventReporter, Result};

use crate::hosts::rollout::SurveyedHost;
use crate::hosts::set::HostSet;

/// Uninstalls the operator, and reverts the changes of the operator on all hosts. The result of a
/// dry run is empty.
///
/// # Errors
/// Fails if a host is unreachable, or if a job fails.
pub async fn disable(
    hosts: &dyn HostSet,
    job: &DisableUpdates,
    reporter: &EventReporter,
) -> Result<DisableResult> {
    let surveyed = hosts.survey(hosts.all()).await?;
    let mut done = hosts
        .change_on_a_server(|_| job.clone(), reporter)
        .await?
        .unwrap_or_default();

    let release = async |host: &SurveyedHost<'_>| {
        let changes = hosts
            .change_reporting(host.spec, &ReleaseHost, reporter)
            .await?;
        let named = |change| {
            if hosts.is_local() {
                change
            } else {
                format!("{}: {change}", host.name())
            }
        };
        Ok(changes.into_iter().flatten().map(named).collect::<Vec<_>>())
    };
    let outcomes = hosts
        .rollout(Strategy::Teardown)
        .run(&surveyed, release)
        .await;

    let released = rolling::require_all(outcomes).map_err(|e| {
        if hosts.is_dry_run() {
            return e;
        }
        e.within(
            "the operator is uninstalled, but the operator's changes were not reverted on \
            some hosts",
        )
        .hint("run the same command again when the hosts are reachable")
    })?;
    done.deleted.extend(released.concat());
    if !hosts.is_local() {
        done.unreleased.clear();
    }
    require_released(done, hosts.is_dry_run())
}

/// Fails if the automatic updates of a host can still be disabled.
pub(super) fn require_released(result: DisableResult, dry_run: bool) -> Result<DisableResult> {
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
