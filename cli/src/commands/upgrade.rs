//! `smartup upgrade`: another version of k3s, here or on all hosts of a file.

use std::cell::RefCell;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use clap::Args;
use cluster::{K3sMirror, Role};
use engine::{Error, EventReporter, Result, RunSummary};
use fleet::orchestrator::{HostEnd, RunResults};
use fleet::protocol::ClusterNode;
use fleet::rolling::RollingHost as _;
use k3s::{NodeInfo, RunningNode, UpgradeLeg};
use lifecycle::job::cluster::ListNodes;
use lifecycle::job::upgrade::{UpgradeK3s, UpgradePhase, UpgradeResult};
use serde_json::json;

use super::apply;
use super::args::{parse_checked, parse_duration};
use super::local_run::say_how_it_ended;
use crate::output::{self, MultiHostProgress, OutputArgs, OutputFormat, ProgressDisplay};
use crate::remote::{ConnectArgs, RemoteHosts, listed_host};
use crate::rolling_upgrade::RollingUpgrade;
use crate::rollout::SurveyedHost;
use crate::signals::stop_twice;
use crate::upgrade_releases::{NewK3s, OfferedReleases};
use crate::{exit, local};

/// Run another version of k3s, on this host or on all
///
/// Servers first, one by one, the holder of the floating address as the last of them, after it has
/// given it away; then the agents. Each must be Ready in the new version, and etcd whole, before
/// the next one. Where the minor version changes, a node's pods go to the others first, within
/// their disruption budgets, and agents change one by one unless --parallel is given. Where the new
/// version does not work, the old one is put back, and the rest is left alone. Which versions go
/// together is looked at before anything. Run again, it goes on.
///
/// Over several minor versions it goes through a release of each of them by itself.
#[derive(Debug, Args)]
#[command(after_help = "Examples:\n  \
    smartup upgrade -f cluster.yaml --k3s v1.31.2+k3s1 --dry-run\n  \
    smartup upgrade -f cluster.yaml --k3s v1.31.2+k3s1\n  \
    smartup upgrade -f cluster.yaml --k3s stable\n  \
    smartup upgrade --k3s ./k3s     (this host alone)")]
#[expect(clippy::struct_excessive_bools, reason = "each is a flag of its own")]
pub struct UpgradeCommand {
    /// The new k3s: a release to download, its checksum verified (as in v1.31.2+k3s1), the newest
    /// one of a channel (stable, latest, v1.31), a binary's path, or a folder of binaries
    #[arg(long, value_name = "PATH|VERSION|CHANNEL")]
    k3s: String,
    /// Where releases are, laid out as k3s's own: URL/VERSION/k3s
    #[arg(long, value_name = "URL", value_parser = parse_checked::<K3sMirror>)]
    k3s_mirror: Option<String>,
    /// All hosts of this file, over SSH
    #[arg(short, long, value_name = "FILE")]
    file: Option<PathBuf>,
    /// Leave pods where they are, also where the minor version changes; their containers may be
    /// restarted
    #[arg(long)]
    no_drain: bool,
    /// Do not ask
    #[arg(long)]
    yes: bool,
    /// Only say what would be changed
    #[arg(long)]
    dry_run: bool,
    /// With --dry-run: exit with 3 when something would be changed
    #[arg(long, requires = "dry_run")]
    exit_code: bool,
    /// How long to wait for a host to be ready, as in 90s or 10m [default: the file's, or 10m]
    #[arg(long, value_name = "TIME", value_parser = parse_duration)]
    timeout: Option<Duration>,
    #[command(flatten)]
    connect: Option<ConnectArgs>,
    #[command(flatten)]
    output: OutputArgs,
}

impl UpgradeCommand {
    pub async fn run(self, verbose: u8) -> Result<ExitCode> {
        if !self.yes && !self.dry_run {
            output::require_terminal()?;
        }
        let remote =
            RemoteHosts::load_optional(self.file.as_deref(), self.connect.as_ref(), !self.dry_run)?
                .map(RemoteHosts::with_files)
                .transpose()?;
        let releases = OfferedReleases::of(&self.k3s, self.k3s_mirror.clone()).await?;
        match (remote, &self.file) {
            (Some(remote), Some(file)) => {
                self.upgrade_along_path(remote, file, releases, verbose)
                    .await
            }
            _ => self.upgrade_here(releases, verbose).await,
        }
    }

    async fn upgrade_here(&self, mut releases: OfferedReleases, verbose: u8) -> Result<ExitCode> {
        let path = releases
            .plan(running_nodes(local::query(ListNodes).await.ok().as_deref()).as_deref())
            .await?;
        let [leg] = &path[..] else {
            return Err(Error::refused(format!(
                "the way to k3s {} has {} parts, and each is for all servers: {}",
                releases.target,
                path.len(),
                describe_path(&path)
            ))
            .hint(
                "smartup upgrade -f FILE goes all the way; or do a part on each server, then the \
                 next one",
            ));
        };
        let new = releases.k3s(&leg.version).await?;
        let version = new.version().clone();
        if !self.yes && !self.dry_run {
            output::require_consent(&format!(
                "This replaces k3s on this host with {version}, and restarts it.\n"
            ))?;
        }
        let progress = ProgressDisplay::start(self.output.events, verbose > 0, self.dry_run);
        let done = self.this_host(new, &progress).await;
        progress.finish().await;
        if self.output.events.is_some() {
            say_how_it_ended(done.as_ref().map(|result| result.summary), self.dry_run);
        }
        let UpgradeResult { node, summary, .. } = done?;
        let RunSummary { changed, unchanged } = summary;
        let report = json!({
            "node": node,
            "k3s": version.as_str(),
            "dry_run": self.dry_run,
            "changed": changed,
            "unchanged": unchanged,
        });
        self.output.print_report(&report, |_| {
            if changed == 0 {
                format!("{node} runs k3s {version} already: nothing had to be changed.")
            } else if self.dry_run {
                format!("{node} would be upgraded to k3s {version}. Nothing was changed.")
            } else {
                format!("{node} runs k3s {version}.")
            }
        })?;
        Ok(exit::success_code(self.exit_code, changed > 0))
    }

    async fn this_host(&self, new: NewK3s, progress: &ProgressDisplay) -> Result<UpgradeResult> {
        let (version, source) = (new.version().to_string(), new.k3s_source());
        let job = |phase| UpgradeK3s {
            phase,
            role: None,
            source: source.clone(),
            version: version.clone(),
            drain: !self.no_drain,
            images: Vec::new(),
            timeout: self.timeout.unwrap_or(TIMEOUT),
        };
        let found = local::run_with(job(self.first_phase()), progress.reporter()).await?;
        if self.dry_run || found.summary.changed == 0 {
            return Ok(found);
        }
        local::run_with(job(UpgradePhase::Apply), progress.reporter()).await
    }

    fn first_phase(&self) -> UpgradePhase {
        if self.dry_run {
            UpgradePhase::DryRun
        } else {
            UpgradePhase::Check
        }
    }

    /// All hosts of the file, over all releases that are on the way.
    async fn upgrade_along_path(
        &self,
        mut remote: RemoteHosts,
        file: &Path,
        mut releases: OfferedReleases,
        verbose: u8,
    ) -> Result<ExitCode> {
        remote.stop = stop_twice()?;
        let quiet = EventReporter::default();
        let nodes = remote.run_on_a_server(|_| ListNodes, &quiet).await.ok();
        let path = releases
            .plan(running_nodes(nodes.as_deref()).as_deref())
            .await?;
        let in_words = self.speaks();
        if path.len() > 1 && in_words {
            anstream::println!("The way: {}.", describe_path(&path));
        }
        let mut agreed = self.yes;
        for (n, leg) in path.iter().enumerate() {
            let new = releases.k3s(&leg.version).await?;
            let last = n + 1 == path.len();
            if path.len() > 1 && in_words {
                anstream::println!("\nk3s {}, {} of {}:", leg.version, n + 1, path.len());
            }
            let turn = UpgradeTurn {
                leg,
                agreed,
                last,
                nodes: nodes.as_deref(),
            };
            let code = self
                .upgrade_all(&mut remote, file, new, turn, verbose)
                .await?;
            if code != ExitCode::SUCCESS || self.dry_run || last {
                return Ok(code);
            }
            agreed = true;
        }
        Ok(ExitCode::SUCCESS)
    }

    /// True if what happens is told in words, not as data.
    fn speaks(&self) -> bool {
        self.output.events.is_none()
            && matches!(self.output.output, None | Some(OutputFormat::Table))
    }

    async fn upgrade_all(
        &self,
        remote: &mut RemoteHosts,
        file: &Path,
        new: NewK3s,
        turn: UpgradeTurn<'_>,
        verbose: u8,
    ) -> Result<ExitCode> {
        let (version, k3s) = (new.version().clone(), new.to_wire());
        let another = remote.asks_for_another(&k3s);
        if let NewK3s::Binary(_, file) = new {
            remote.offer(file);
        }
        let remote = &*remote;
        let all = remote.survey(&remote.cluster.hosts).await?;
        let unlisted = turn.nodes.map(|nodes| unlisted_nodes(nodes, &all));
        let mut hosts = all;
        hosts.retain(|host| turn.leg.agents || host.role() == Role::Server);
        let names = hosts.iter().map(|host| host.name().to_owned()).collect();
        let progress = RefCell::new(MultiHostProgress::new(
            names,
            self.output.events,
            verbose > 0,
        ));
        let upgrade = RollingUpgrade {
            remote,
            hosts: &hosts,
            progress: &progress,
            job: |host: &SurveyedHost<'_>, phase| UpgradeK3s {
                phase,
                role: Some(host.spec.role),
                source: k3s.clone(),
                version: version.to_string(),
                drain: !self.no_drain,
                images: remote.image_archives(host.spec),
                timeout: self.timeout.unwrap_or_else(|| host.spec.timeout.get()),
            },
            // Nodes are drained one at a time, unless the user knows that the cluster has room.
            parallel_drains: (self.connect.as_ref())
                .and_then(|c| c.parallel)
                .map_or(1, usize::from),
        };
        let plan = upgrade.check(self.first_phase()).await;
        let order = plan.describe_order();
        let confirm = |changes: &[String]| {
            turn.agreed || apply::confirm_changes(changes, "smartup upgrade --dry-run")
        };
        let ends: Vec<HostEnd> = if self.dry_run {
            upgrade.report(plan)
        } else {
            upgrade.apply(plan, confirm).await
        };
        let mut progress = progress.into_inner();
        progress.finish();
        let listed: Vec<_> = hosts
            .iter()
            .map(|host| listed_host(host.spec, true))
            .collect();
        let rows = listed.iter().zip(&ends).enumerate();
        let results = RunResults {
            hosts: rows
                .map(|(id, (host, end))| (id, host, Some(end)))
                .collect(),
            unlisted_nodes: unlisted.as_ref().map(|nodes| nodes.iter().collect()),
        };
        let in_words = self.speaks();
        if !turn.last && !in_words && !self.dry_run && results.all_succeeded() {
            // Structured output contains only the report of the last or the failed version.
            return Ok(ExitCode::SUCCESS);
        }
        let code = apply::print_report(&self.output, &results, &progress, self.dry_run, file)?;
        if self.dry_run && in_words {
            anstream::println!("{order}");
        }
        if another && turn.last && code == ExitCode::SUCCESS && in_words {
            anstream::println!(
                "{} asks for another k3s: write k3s {version} there, or apply will refuse to go \
                 back.",
                file.display()
            );
        }
        Ok(apply::plan_exit_code(code, self.exit_code, &results))
    }
}

/// A part of the way, and whose turn it is to agree.
struct UpgradeTurn<'a> {
    leg: &'a UpgradeLeg,
    /// True if the user need not be asked (again).
    agreed: bool,
    /// True for the last part.
    last: bool,
    /// The nodes before the upgrade. `None` if no server could list the nodes.
    nodes: Option<&'a [NodeInfo]>,
}

/// Returns the version of each node, or `None` if a version is unknown.
fn running_nodes(nodes: Option<&[NodeInfo]>) -> Option<Vec<RunningNode>> {
    nodes?
        .iter()
        .map(|node| RunningNode::try_from(node).ok())
        .collect()
}

/// Returns the nodes that are none of `hosts`.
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

/// The way in words.
fn describe_path(path: &[UpgradeLeg]) -> String {
    path.iter()
        .map(describe_leg)
        .collect::<Vec<_>>()
        .join(", then ")
}

/// Release of one part of the way, with a note if it is for servers only.
fn describe_leg(leg: &UpgradeLeg) -> String {
    let servers = if leg.agents { "" } else { " (servers)" };
    format!("{}{servers}", leg.version)
}

/// Time limit, the same as apply's.
const TIMEOUT: Duration = Duration::from_secs(600);
