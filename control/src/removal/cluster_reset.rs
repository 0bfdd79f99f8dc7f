//! Reverts smartup's changes on all hosts of a cluster config.

use std::cell::RefCell;

use cluster::Role;
use engine::{Error, Result, UndoneChange};
use fleet::apply::HostActivity;
use fleet::orchestrator::HostOutcome;
use fleet::rolling::{RollingHost as _, Strategy};
use lifecycle::job::DryRun;
use lifecycle::job::cluster::ListNodes;
use lifecycle::job::removal::ResetHost;
use lifecycle::removal::reset::ResetMode;
use serde::Serialize;

use crate::console::ProgressOptions;
use crate::hosts::remote::RemoteHosts;
use crate::hosts::rollout::{HostResult, SurveyedHost};

/// The result for a single host in a reset of the whole cluster.
#[derive(Debug, Serialize)]
pub struct ResetReport {
    /// The changes by smartup that the reset has reverted or kept on the host.
    pub reverted: Vec<UndoneChange>,
}

/// Returns all hosts of the cluster config, after checking that a reset leaves no server behind
/// without etcd quorum.
///
/// # Errors
/// Returns `Refused` if a host belongs to another cluster, if the config omits a running server,
/// or if an adopted cluster has servers that smartup added.
pub async fn survey_for_reset(remote: &RemoteHosts) -> Result<Vec<SurveyedHost<'_>>> {
    let hosts = remote.survey(&remote.cluster.hosts).await?;
    refuse_mixed_servers(&hosts)?;
    refuse_unlisted_servers(remote, &hosts).await?;
    Ok(hosts)
}

/// Resets `hosts`, agent nodes first, and continues after a failure. If `packages` is true, also
/// uninstalls the packages that smartup installed.
pub async fn reset_hosts(
    remote: &RemoteHosts,
    hosts: &[SurveyedHost<'_>],
    packages: bool,
    progress: ProgressOptions,
) -> Vec<HostResult<ResetReport>> {
    let names = hosts.iter().map(|host| host.name().to_owned()).collect();
    let progress = RefCell::new(remote.console.host_progress(names, progress));
    let job = ResetHost {
        packages,
        mode: ResetMode::Force,
    };
    let reset = async |host: &SurveyedHost<'_>| {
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
    HostResult::from_outcomes(outcomes)
}

/// Returns the changes that [`reset_hosts`] would make, each with the name of its host.
///
/// # Errors
/// Fails like [`survey_for_reset`], or if the dry run fails on a host.
pub async fn preview_cluster_reset(remote: &RemoteHosts, packages: bool) -> Result<Vec<String>> {
    let hosts = survey_for_reset(remote).await?;
    let order = remote.rollout(Strategy::Teardown).batches(&hosts).concat();
    let job = DryRun(ResetHost {
        packages,
        mode: ResetMode::Force,
    });
    remote
        .preview(order.iter().map(|host| host.spec), &job)
        .await
}

/// Refuses to reset a cluster that has both adopted servers and servers that smartup added. The
/// added servers would lose their data but stay in etcd, so the adopted servers could lose quorum.
fn refuse_mixed_servers(hosts: &[SurveyedHost<'_>]) -> Result<()> {
    let (mut has_adopted, mut added) = (false, Vec::new());
    for host in hosts.iter().filter(|host| host.role() == Role::Server) {
        match &host.info {
            // A server that `smartup remove` has erased has no CA.
            Ok(info) if info.adopted => has_adopted |= info.ca.is_some(),
            Ok(info) if info.member.is_some() => added.push(host.name()),
            _ => {}
        }
    }
    if !has_adopted || added.is_empty() {
        return Ok(());
    }
    Err(Error::refused(format!(
        "cannot reset an adopted cluster that has servers which smartup added ({}): etcd could \
         lose quorum",
        added.join(", ")
    ))
    .hint("first run `smartup remove -f FILE HOST` for each server that smartup added"))
}

/// Refuses to reset servers while the cluster has a running server that cluster.yaml does not list.
/// The remaining servers could lose their quorum.
async fn refuse_unlisted_servers(remote: &RemoteHosts, hosts: &[SurveyedHost<'_>]) -> Result<()> {
    let servers = hosts.iter().filter(|host| host.role() == Role::Server);
    if servers.clone().any(|server| server.info.is_err()) {
        // An unreachable server could be any node.
        return Ok(());
    }
    let lists = remote
        .call_all(servers.map(|server| server.spec), &ListNodes)
        .await;
    let nodes = lists.into_iter().find_map(|(_, nodes)| nodes.ok());
    let is_listed = |name: &String, address: &String| {
        hosts.iter().flat_map(|host| &host.info).any(|info| {
            info.node.as_ref().is_some_and(|node| node == name)
                || info.addresses.iter().any(|own| own.to_string() == *address)
        })
    };
    let mut nodes = nodes.into_iter().flatten();
    match nodes
        .find(|n| n.role == Role::Server && n.is_running() && !is_listed(&n.name, &n.address))
    {
        Some(node) => Err(Error::refused(format!(
            "{} is a running server of this cluster, but cluster.yaml does not list it",
            node.name
        ))
        .hint(
            "to delete the whole cluster, list every running server in cluster.yaml so that none \
             is left running. To remove only one host, run `smartup remove -f FILE HOST`",
        )),
        None => Ok(()),
    }
}
