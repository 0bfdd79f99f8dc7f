//! Upgrades k3s on the hosts of a cluster config or on this host, through intermediate releases if
//! necessary. Both `smartup upgrade` and `smartup apply` use this module.

use std::cell::RefCell;
use std::time::Duration;

use config::{K3sSource, Role};
use host::job::cluster::ListNodes;
use host::job::upgrade::{UpgradeK3s, UpgradePhase, UpgradeResult};
use k3s::{RunningNode, UpgradeLeg};
use kubernetes::NodeInfo;
use remote::orchestrator::{HostId, HostOutcome, ListedHost, Orchestrator, RunResults};
use remote::protocol::ClusterNode;
use remote::rolling::RollingHost as _;
use system::{Error, EventReporter, FileKind, LocalFile, Result};

use crate::console::{HostProgress, ProgressOptions};
use crate::hosts::deployment::Deployment;
use crate::hosts::remote::{listed_host, sent_k3s};
use crate::hosts::rollout::{RESUME_HINT, SurveyedHost};
use crate::hosts::runner::JobRunner;
use crate::hosts::set::HostSet;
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
    pub progress: ProgressOptions,
}

/// The outcome on each host for the last k3s release that an upgrade attempted.
pub struct UpgradeReport {
    hosts: Vec<(ListedHost, HostOutcome)>,
    unlisted_nodes: Option<Vec<ClusterNode>>,
    /// The progress display of the upgrade, which has recorded the changes of each host. `None` in
    /// a local run, which shows each step instead.
    pub progress: Option<Box<dyn HostProgress>>,
    last_result: Option<UpgradeResult>,
    /// A line for the user that lists the hosts in the order of the upgrade.
    pub order: String,
    /// True if the cluster config specifies a different k3s binary than the one that the upgrade
    /// installs.
    pub config_differs: bool,
}

impl UpgradeReport {
    /// Returns the result of the last job, which is the result of this host in a local run.
    ///
    /// # Errors
    /// Fails unless every host succeeded.
    pub fn into_result(self) -> Result<UpgradeResult> {
        for (_, outcome) in &self.hosts {
            if let HostOutcome::Failed { error, .. } = outcome {
                return Err(error.clone());
            }
        }

        let succeeded = self.results().all_succeeded();
        match self.last_result {
            Some(result) if succeeded => Ok(result),
            _ => Err(Error::failed("the upgrade was interrupted").hint(RESUME_HINT)),
        }
    }

    /// Returns the outcome of each host, and the nodes that the cluster config does not list.
    pub fn results(&self) -> RunResults<'_> {
        let hosts = self.hosts.iter().enumerate();
        RunResults {
            hosts: hosts
                .map(|(id, (host, outcome))| (id, host, Some(outcome)))
                .collect(),
            unlisted_nodes: (self.unlisted_nodes.as_ref()).map(|nodes| nodes.iter().collect()),
            has_started: false,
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
        remote: &dyn HostSet,
        mut releases: OfferedReleases,
        confirm: impl Fn(&[String]) -> bool,
    ) -> Result<UpgradeReport> {
        let mut runner = remote.runner().clone();
        runner.stop = remote.console.stop_token()?;

        // The upgrade may be the repair of the API. Each host checks the version skew itself.
        let quiet = EventReporter::default();
        let nodes = remote.run_on_a_server(|_| ListNodes, &quiet).await.ok();
        let nodes = nodes.as_deref();
        let path = releases.plan(running_nodes(nodes).as_deref()).await?;
        if remote.is_local() && path.len() > 1 {
            return Err(Error::refused(format!(
                "cannot upgrade this host directly to k3s {}: the cluster must be upgraded in \
                 steps: {}",
                releases.target,
                describe_path(&path)
            ))
            .hint(
                "run `smartup upgrade -f cluster.yaml`, or upgrade all servers to each of these \
                 versions in order",
            ));
        }

        let announces = path.len() > 1 && !self.progress.events;
        if announces {
            remote
                .console
                .notice(&format!("Upgrade path: {}", describe_path(&path)));
        }

        for (index, leg) in path.iter().enumerate() {
            if announces {
                let version = &leg.version;
                let count = path.len();
                remote
                    .console
                    .notice(&format!("Upgrade {} of {count}: k3s {version}", index + 1));
            }

            let source = match releases.source(&leg.version)? {
                Some(K3sSource::File(binary)) => {
                    let file = LocalFile::read(&binary, FileKind::K3s)?;
                    let source = sent_k3s(&file);
                    runner.offer(file);
                    Some(source)
                }
                source => source,
            };

            let confirm = |changes: &[String]| index > 0 || confirm(changes);
            let report = self
                .run_leg(remote, &runner, leg, source.as_ref(), nodes, confirm)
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
        remote: &dyn HostSet,
        runner: &JobRunner,
        leg: &UpgradeLeg,
        source: Option<&K3sSource>,
        nodes: Option<&[NodeInfo]>,
        confirm: impl FnOnce(&[String]) -> bool,
    ) -> Result<UpgradeReport> {
        let mut hosts = runner.survey(remote.all()).await?;
        let unlisted_nodes = nodes.map(|nodes| unlisted_nodes(nodes, &hosts));
        hosts.retain(|host| leg.agents || host.role() == Role::Server);
        hosts.retain(|host| {
            host.node()
                .is_none_or(|node| leg.skipped_nodes.iter().all(|skipped| node != skipped))
        });

        let names = hosts.iter().map(|host| host.name().to_owned()).collect();
        let progress =
            (!remote.is_local()).then(|| remote.console.host_progress(names, self.progress));

        let files = remote.deployment();
        let upgrade = RollingUpgrade {
            runner,
            hosts: &hosts,
            progress: RefCell::new(progress),
            last_result: RefCell::default(),
            snapshots: RefCell::default(),
            job: |host: &SurveyedHost<'_>, phase| UpgradeK3s {
                phase,
                role: remote.config().map(|_| host.spec.role),
                source: match (source, files) {
                    (None, Some(files)) => files.k3s_source(host.spec),
                    _ => source.unwrap_or(&host.spec.k3s).clone(),
                },
                version: leg.version.clone(),
                drain: self.drain,
                images: files.map_or_else(Vec::new, |files| files.image_archives(host.spec)),
                timeout: self.timeout.unwrap_or_else(|| host.spec.timeout.get()),
            },
            parallel_drains: self.parallel_drains,
            gated: if self.health_checks {
                remote.config()
            } else {
                None
            },
        };

        let plan = upgrade.check(first_phase(self.dry_run)).await;
        let order = plan.describe_order();
        let outcomes = if self.dry_run {
            upgrade.report(plan)
        } else {
            upgrade.apply(plan, confirm).await
        };

        // A server that fails its health checks keeps the new version. A local run does not know
        // the snapshots of the other servers.
        let announces = outcomes
            .iter()
            .any(|o| matches!(o, HostOutcome::Changed | HostOutcome::Failed { .. }))
            && !remote.is_local()
            && !self.progress.events;
        let snapshot = upgrade.describe_snapshot();

        let mut progress = upgrade.progress.into_inner();
        if let Some(progress) = &mut progress {
            progress.finish();
        }
        if announces && let Some(line) = snapshot {
            remote.console.notice(&line);
        }

        let listed = hosts.iter().map(|host| listed_host(host.spec, true));
        Ok(UpgradeReport {
            hosts: listed.zip(outcomes).collect(),
            unlisted_nodes,
            progress,
            order,
            last_result: upgrade.last_result.into_inner(),
            config_differs: files
                .zip(source)
                .is_some_and(|(files, source)| files.specifies_other_k3s(source)),
        })
    }

    /// Upgrades k3s on the existing cluster members, after `apply` or `plan` has checked all hosts
    /// and before any other change. Returns true on success. Otherwise, records the failures in
    /// `orchestrator`.
    pub async fn run_before_setup(
        &self,
        remote: &Deployment,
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

        let results: Vec<(HostId, HostOutcome)> = match self.run(&remote, releases, |_| true).await
        {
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
fn first_phase(dry_run: bool) -> UpgradePhase {
    if dry_run {
        UpgradePhase::DryRun
    } else {
        UpgradePhase::Check
    }
}

/// Returns the k3s version of each node, or `None` if the node list or the version of any node is
/// unknown.
fn running_nodes(nodes: Option<&[NodeInfo]>) -> Option<Vec<RunningNode>> {
    nodes?
        .iter()
        .map(|node| RunningNode::try_from(node).ok())
        .collect()
}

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

fn describe_path(path: &[UpgradeLeg]) -> String {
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
