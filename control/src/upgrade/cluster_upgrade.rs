//! Upgrades k3s on the hosts of a cluster config, through intermediate releases if necessary. Both
//! `smartup upgrade` and `smartup apply` use this module.

use std::cell::RefCell;
use std::time::Duration;

use cluster::{K3sSource, Role};
use engine::{Error, EventReporter, Result};
use fleet::orchestrator::{HostId, HostOutcome, ListedHost, Orchestrator, RunResults};
use fleet::protocol::ClusterNode;
use fleet::rolling::RollingHost as _;
use fleet::upload::{FileKind, LocalFile};
use k3s::{NodeInfo, RunningNode, UpgradeLeg};
use lifecycle::job::cluster::ListNodes;
use lifecycle::job::upgrade::{UpgradeK3s, UpgradePhase};

use crate::console::{HostProgress, ProgressOptions};
use crate::hosts::remote::{RemoteHosts, listed_host, sent_k3s};
use crate::hosts::rollout::SurveyedHost;
use crate::upgrade::rolling_upgrade::RollingUpgrade;
use crate::upgrade::upgrade_releases::OfferedReleases;

/// The options for upgrading k3s on all hosts of a cluster.
pub struct ClusterUpgrade {
    /// If true, only the first release of the upgrade path is checked, and nothing changes.
    pub dry_run: bool,
    /// If true, each node is drained before its k3s minor version changes.
    pub drain: bool,
    /// If true, each node and its workloads must work as before, or the upgrade stops.
    pub health_checks: bool,
    /// The timeout for the upgrade of each host, or `None` to use the host's `timeout` from
    /// cluster.yaml.
    pub timeout: Option<Duration>,
    /// The maximum number of agent nodes that are drained concurrently.
    pub parallel_drains: usize,
    /// The options for displaying the progress of the upgrade.
    pub progress: ProgressOptions,
}

/// The outcome on each host for the last k3s release that an upgrade attempted.
pub struct UpgradeReport {
    hosts: Vec<(ListedHost, HostOutcome)>,
    unlisted_nodes: Option<Vec<ClusterNode>>,
    /// The progress display of the upgrade, which has recorded the changes of each host.
    pub progress: Box<dyn HostProgress>,
    /// A line for the user that lists the hosts in the order of the upgrade.
    pub order: String,
    /// True if the cluster config specifies a different k3s binary than the one that the upgrade
    /// installs.
    pub config_differs: bool,
}

impl UpgradeReport {
    /// Returns the outcome of each host, and the nodes that the cluster config does not list.
    pub fn results(&self) -> RunResults<'_> {
        let hosts = self.hosts.iter().enumerate();
        RunResults {
            hosts: hosts
                .map(|(id, (host, outcome))| (id, host, Some(outcome)))
                .collect(),
            unlisted_nodes: (self.unlisted_nodes.as_ref()).map(|nodes| nodes.iter().collect()),
        }
    }
}

impl ClusterUpgrade {
    /// Upgrades k3s on the hosts of `remote`, one release of the upgrade path at a time. Calls
    /// `confirm` only for the first release, and changes nothing if `confirm` returns false.
    ///
    /// # Errors
    /// Refuses if there is no upgrade path, or if a host belongs to another cluster. The report
    /// contains the failures of single hosts.
    pub async fn run(
        &self,
        remote: &mut RemoteHosts,
        mut releases: OfferedReleases,
        confirm: impl Fn(&RemoteHosts, &[String]) -> bool,
    ) -> Result<UpgradeReport> {
        remote.stop = remote.console.stop_token()?;
        let quiet = EventReporter::default();
        let nodes = remote.run_on_a_server(|_| ListNodes, &quiet).await.ok();
        let nodes = nodes.as_deref();
        let path = releases.plan(running_nodes(nodes).as_deref()).await?;
        let announces = path.len() > 1 && !self.progress.events;
        if announces {
            remote
                .console
                .notice(&format!("Upgrade path: {}", describe_path(&path)));
        }
        for (index, leg) in path.iter().enumerate() {
            if announces {
                let (version, count) = (&leg.version, path.len());
                remote
                    .console
                    .notice(&format!("Upgrade {} of {count}: k3s {version}", index + 1));
            }
            let source = match releases.source(&leg.version)? {
                Some(K3sSource::File(binary)) => {
                    let file = LocalFile::read(&binary, FileKind::K3s)?;
                    let source = sent_k3s(&file);
                    remote.offer(file);
                    Some(source)
                }
                source => source,
            };
            let remote = &*remote;
            let confirm = |changes: &[String]| index > 0 || confirm(remote, changes);
            let report = self
                .run_leg(remote, leg, source.as_ref(), nodes, confirm)
                .await?;
            if self.dry_run || index + 1 == path.len() || !report.results().all_succeeded() {
                return Ok(report);
            }
        }
        Err(Error::failed("the upgrade path is empty"))
    }

    /// Upgrades the hosts to one k3s release of the upgrade path. Without `source`, each host uses
    /// its `k3s` key in cluster.yaml.
    async fn run_leg(
        &self,
        remote: &RemoteHosts,
        leg: &UpgradeLeg,
        source: Option<&K3sSource>,
        nodes: Option<&[NodeInfo]>,
        confirm: impl FnOnce(&[String]) -> bool,
    ) -> Result<UpgradeReport> {
        let mut hosts = remote.survey(&remote.cluster.hosts).await?;
        let unlisted_nodes = nodes.map(|nodes| unlisted_nodes(nodes, &hosts));
        hosts.retain(|host| leg.agents || host.role() == Role::Server);
        let names = hosts.iter().map(|host| host.name().to_owned()).collect();
        let progress = RefCell::new(remote.console.host_progress(names, self.progress));
        let upgrade = RollingUpgrade {
            remote,
            hosts: &hosts,
            progress: &progress,
            job: |host: &SurveyedHost<'_>, phase| UpgradeK3s {
                phase,
                role: Some(host.spec.role),
                source: (source.cloned()).unwrap_or_else(|| remote.k3s_source(host.spec)),
                version: leg.version.clone(),
                drain: self.drain,
                images: remote.image_archives(host.spec),
                timeout: self.timeout.unwrap_or_else(|| host.spec.timeout.get()),
            },
            parallel_drains: self.parallel_drains,
            health_checks: self.health_checks,
        };
        let plan = upgrade.check(first_phase(self.dry_run)).await;
        let order = plan.describe_order();
        let outcomes = if self.dry_run {
            upgrade.report(plan)
        } else {
            upgrade.apply(plan, confirm).await
        };
        let mut progress = progress.into_inner();
        progress.finish();
        let listed = hosts.iter().map(|host| listed_host(host.spec, true));
        Ok(UpgradeReport {
            hosts: listed.zip(outcomes).collect(),
            unlisted_nodes,
            progress,
            order,
            config_differs: source.is_some_and(|source| remote.specifies_other_k3s(source)),
        })
    }

    /// Upgrades k3s on the existing cluster members, after `apply` or `plan` has checked all hosts
    /// and before any other change. Returns true on success. Otherwise, records the failures in
    /// `orchestrator`.
    pub async fn run_before_setup(
        &self,
        remote: &RemoteHosts,
        releases: OfferedReleases,
        orchestrator: &mut Orchestrator,
    ) -> bool {
        let failed = orchestrator
            .host_outcomes()
            .any(|(.., outcome)| matches!(outcome, Some(HostOutcome::Failed { .. })));
        if failed {
            skip_pending(
                orchestrator,
                "cannot upgrade k3s unless every host passes its preflight checks",
            );
            return false;
        }
        let members: Vec<(HostId, String)> = orchestrator
            .host_outcomes()
            .filter(|(host, ..)| orchestrator.is_member(*host))
            .map(|(host, listed, _)| (host, listed.name.clone()))
            .collect();
        let id_of = |name: &str| Some(members.iter().find(|(_, known)| known == name)?.0);
        let mut remote = remote.clone();
        let hosts = &mut remote.cluster.hosts;
        hosts.retain(|host| id_of(host.host.as_str()).is_some());
        let results: Vec<(HostId, HostOutcome)> =
            match self.run(&mut remote, releases, |_, _| true).await {
                Ok(report) if report.results().all_succeeded() => return true,
                Ok(report) => (report.hosts.into_iter())
                    .filter(|(_, outcome)| !matches!(outcome, HostOutcome::Unchanged))
                    .filter_map(|(listed, outcome)| Some((id_of(&listed.name)?, outcome)))
                    .collect(),
                Err(error) => (orchestrator.hosts_to_upgrade().into_iter())
                    .map(|host| (host, HostOutcome::from_error(&error)))
                    .collect(),
            };
        skip_pending(orchestrator, "the k3s upgrade must succeed first");
        for (host, outcome) in results {
            orchestrator.set_outcome(host, outcome);
        }
        false
    }
}

/// Marks every host with pending changes as not started.
fn skip_pending(orchestrator: &mut Orchestrator, reason: &str) {
    let pending: Vec<HostId> = orchestrator
        .host_outcomes()
        .filter(|(.., outcome)| {
            !matches!(
                outcome,
                Some(HostOutcome::Failed { .. } | HostOutcome::Unchanged)
            )
        })
        .map(|(host, ..)| host)
        .collect();
    for host in pending {
        orchestrator.set_outcome(host, HostOutcome::NotStarted(reason.to_owned()));
    }
}

/// Returns the upgrade phase that checks a host before any host is changed: `DryRun` for a dry run,
/// and `Check` otherwise.
pub fn first_phase(dry_run: bool) -> UpgradePhase {
    if dry_run {
        UpgradePhase::DryRun
    } else {
        UpgradePhase::Check
    }
}

/// Returns the k3s version of each node, or `None` if the node list or the version of any node is
/// unknown.
pub fn running_nodes(nodes: Option<&[NodeInfo]>) -> Option<Vec<RunningNode>> {
    nodes?
        .iter()
        .map(|node| RunningNode::try_from(node).ok())
        .collect()
}

/// Returns the nodes that match no entry of `hosts`.
fn unlisted_nodes(nodes: &[NodeInfo], hosts: &[SurveyedHost<'_>]) -> Vec<ClusterNode> {
    let is_listed = |node: &NodeInfo| {
        hosts.iter().any(|host| {
            host.node().is_some_and(|name| *name == node.name)
                || [&node.name, &node.address]
                    .iter()
                    .any(|id| id.eq_ignore_ascii_case(host.name()))
        })
    };
    let unlisted = nodes.iter().filter(|node| !is_listed(node)).cloned();
    let convert = |node: NodeInfo| ClusterNode {
        name: node.name,
        role: node.role,
        address: node.address,
        has_attributes: false,
    };
    unlisted.map(convert).collect()
}

/// Describes the releases of an upgrade path.
pub fn describe_path(path: &[UpgradeLeg]) -> String {
    let describe = |leg: &UpgradeLeg| {
        let scope = if leg.agents { "" } else { " (servers only)" };
        format!("{}{scope}", leg.version)
    };
    path.iter()
        .map(describe)
        .collect::<Vec<_>>()
        .join(", then ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failed_upgrade_skips_only_hosts_with_pending_changes() {
        let listed = (0..3).map(|n| ListedHost {
            name: format!("h{n}"),
            role: Role::Server,
            witness: false,
            selected: true,
        });
        let mut orchestrator = Orchestrator::new(listed.collect(), 8, true);
        orchestrator.set_outcome(0, HostOutcome::from_error(&Error::failed("unreachable")));
        orchestrator.set_outcome(1, HostOutcome::Unchanged);
        orchestrator.set_outcome(2, HostOutcome::WouldChange);
        skip_pending(&mut orchestrator, "reason");
        let outcomes: Vec<_> = orchestrator
            .host_outcomes()
            .map(|(.., outcome)| outcome)
            .collect();
        assert!(matches!(
            outcomes[..],
            [
                Some(HostOutcome::Failed { .. }),
                Some(HostOutcome::Unchanged),
                Some(HostOutcome::NotStarted(_))
            ]
        ));
    }
}
