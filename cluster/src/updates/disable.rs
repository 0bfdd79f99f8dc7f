//! Uninstalls the operator from a cluster.

use host::job::operator::ReleaseHost;
use remote::rolling::{self, RollingHost as _, Strategy};
use system::{EventReporter, Result};
use updates_installer::life_cycle::{DisableResult, DisableUpdates};
use updates_installer::outcome::require_released;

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
