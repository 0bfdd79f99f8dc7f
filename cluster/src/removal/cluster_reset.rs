//! Reverts smartup's changes on all hosts of a cluster config.

use std::cell::RefCell;

use config::Role;
use host::job::removal::{ListRunningServers, ResetHost};
use host::removal::reset::ResetMode;
use k3s_safety::removal::{ServerOrigin, check_server_origins};
use remote::apply::HostActivity;
use remote::orchestrator::HostOutcome;
use remote::rolling::{RollingHost as _, Strategy};
use serde::Serialize;
use system::{Error, Result, UndoneChange};

use crate::console::ProgressOptions;
use crate::hosts::remote::RemoteHosts;
use crate::hosts::rollout::{HostResult, SurveyedHost};

/// The result for a single host in a reset of the whole cluster.
#[derive(Debug, Serialize)]
pub struct ResetReport {
    pub reverted: Vec<UndoneChange>,
}

/// Returns all hosts of the cluster config, after checking that a reset leaves no server behind
/// without etcd quorum.
///
/// # Errors
/// Returns `Refused` if a host belongs to another cluster, if the config omits a running server,
/// or if smartup added servers to a cluster that may be adopted.
pub async fn survey_for_reset(remote: &RemoteHosts) -> Result<Vec<SurveyedHost<'_>>> {
    let hosts = remote.survey(&remote.cluster.hosts).await?;
    refuse_unlisted_servers(remote, &hosts).await?;

    let origins: Vec<_> = hosts
        .iter()
        .filter(|host| host.role() == Role::Server)
        .filter_map(|host| Some((host.name(), origin_of(host)?)))
        .collect();
    check_server_origins(&origins)?;
    Ok(hosts)
}

/// Resets `hosts`, agent nodes first, and continues after a failure. If `packages` is true, also
/// uninstalls the packages that smartup installed.
///
/// # Errors
/// Fails if a dry run fails on a host.
pub async fn reset_hosts(
    remote: &RemoteHosts,
    hosts: &[SurveyedHost<'_>],
    packages: bool,
    progress: ProgressOptions,
) -> Result<Vec<HostResult<ResetReport>>> {
    let names = if remote.is_dry_run() {
        Vec::new()
    } else {
        hosts.iter().map(|host| host.name().to_owned()).collect()
    };
    let progress = RefCell::new(remote.console.host_progress(names, progress));

    let job = ResetHost {
        packages,
        mode: ResetMode::Force,
    };
    let reset = async |host: &SurveyedHost<'_>| {
        if remote.is_dry_run() {
            let reverted = remote.change(host.spec, &job).await?.unwrap_or_default();
            return Ok(ResetReport { reverted });
        }

        let show = |activity: &HostActivity<'_>| {
            progress
                .borrow_mut()
                .handle_activity_by_name(host.name(), activity);
        };
        let undone = match host.reached() {
            Ok(_) => remote.run_watched(host.spec, &job, show).await,
            Err(error) => Err(error),
        };
        let outcome = undone
            .as_ref()
            .map_or_else(HostOutcome::from_error, |_| HostOutcome::Changed);
        show(&HostActivity::Ended(&outcome));
        undone.map(|reverted| ResetReport { reverted })
    };

    let outcomes = remote.rollout(Strategy::Teardown).run(hosts, reset).await;
    progress.borrow_mut().finish();
    remote.results(outcomes)
}

/// Returns how a server became a member, or `None` if the host is not a member.
fn origin_of(server: &SurveyedHost<'_>) -> Option<ServerOrigin> {
    match &server.info {
        Err(_) => Some(ServerOrigin::Unknown),
        // A server that `smartup remove` has erased has no CA.
        Ok(info) if info.adopted => info.ca.is_some().then_some(ServerOrigin::Adopted),
        Ok(info) if info.member.as_ref()?.first => Some(ServerOrigin::First),
        Ok(_) => Some(ServerOrigin::Added),
    }
}

/// Refuses to reset servers while the cluster has a running server that cluster.yaml does not list.
/// The remaining servers could lose their quorum.
async fn refuse_unlisted_servers(remote: &RemoteHosts, hosts: &[SurveyedHost<'_>]) -> Result<()> {
    let servers = hosts.iter().filter(|host| host.role() == Role::Server);
    let (reached, unreachable): (Vec<_>, Vec<_>) = servers.partition(|server| server.info.is_ok());
    let lists = remote
        .call_all(
            reached.iter().map(|server| server.spec),
            &ListRunningServers,
        )
        .await;

    let mut running = Vec::new();
    let mut failure = None;
    for (server, list) in lists {
        match list {
            Ok(list) if list.len() > running.len() => running = list,
            Ok(_) => {}
            Err(e) => failure = Some(e.on_host(&server.host)),
        }
    }
    if running.is_empty()
        && let Some(cause) = failure
    {
        return Err(
            Error::refused("cannot verify that cluster.yaml lists every running server")
                .because(cause)
                .hint("to delete the cluster anyway, run `smartup reset --force` on each host"),
        );
    }

    running.retain(|(name, address)| {
        !hosts.iter().flat_map(|host| &host.info).any(|info| {
            info.node.as_ref().is_some_and(|node| node == name)
                || info.addresses.iter().any(|own| own.to_string() == *address)
        })
    });
    let unmatched: Vec<&str> = running.iter().map(|(name, _)| name.as_str()).collect();
    k3s_safety::removal::check_all_servers_listed(&unmatched, unreachable.len())
}
