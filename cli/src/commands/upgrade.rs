//! `smartup upgrade`: another version of k3s, here or on all hosts of a file.

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use clap::Args;
use cluster::{K3sMirror, Role};
use engine::{Error, EventReporter, Host, Result, RunSummary};
use fleet::apply::HostWork;
use fleet::orchestrator::{HostEnd, HostId, Orchestrator};
use fleet::protocol::{self, NodeJob};
use k3s::{RunningNode, UpgradeLeg};
use lifecycle::Membership;
use lifecycle::status::HostStatus;
use serde::Deserialize as _;
use serde_json::json;

use super::apply;
use super::args::{parse_checked, parse_duration};
use super::local_run::say_how_it_ended;
use crate::exit;
use crate::output::{self, OutputArgs, OutputFormat, ProgressDisplay};
use crate::remote::{ConnectArgs, RemoteHosts, parse_answer};
use crate::signals::stop_on_signal;
use crate::upgrade_releases::{NewK3s, OfferedReleases};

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
        let path = releases.plan(nodes_from_here().await.as_deref()).await?;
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
            say_how_it_ended(done.as_ref().map(|(_, summary)| *summary), self.dry_run);
        }
        let (node, RunSummary { changed, unchanged }) = done?;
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

    async fn this_host(
        &self,
        new: NewK3s,
        progress: &ProgressDisplay,
    ) -> Result<(String, RunSummary)> {
        let timeout = self.timeout.unwrap_or(TIMEOUT);
        let mut host = Host::open(progress.reporter(), stop_on_signal()?, timeout).await?;
        let _lock = lifecycle::lock_host(&host, self.dry_run)?;
        let version = new.version().clone();
        let request = lifecycle::UpgradeRequest {
            source: new.k3s_source(),
            version,
            ordered: false,
            drain: !self.no_drain,
            within_update: false,
        };
        let upgrade = lifecycle::HostUpgrade::of_this_host(&host, request).await?;
        let found = upgrade.survey_changes(&host).await?;
        let done = if self.dry_run || found.changed == 0 {
            found
        } else {
            upgrade.carry_out(&mut host, timeout).await?
        };
        Ok((host.facts.hostname.clone(), done))
    }

    /// All hosts of the file, over all releases that are on the way.
    async fn upgrade_along_path(
        &self,
        mut remote: RemoteHosts,
        file: &Path,
        mut releases: OfferedReleases,
        verbose: u8,
    ) -> Result<ExitCode> {
        let nodes = nodes_from_server(&remote).await;
        let path = releases.plan(nodes.as_deref()).await?;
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
            let turn = UpgradeTurn { leg, agreed, last };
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
        let work: Vec<HostWork> = remote
            .cluster
            .hosts
            .iter()
            .filter(|host| turn.leg.agents || host.role == Role::Server)
            .map(|host| {
                let job = protocol::UpgradeJob {
                    plan: self.dry_run,
                    role: host.role,
                    k3s: k3s.clone(),
                    version: version.to_string(),
                    drain: !self.no_drain,
                    images: remote.image_archives(host),
                    timeout_s: self
                        .timeout
                        .unwrap_or_else(|| host.timeout.get())
                        .as_secs()
                        .max(1),
                };
                remote.host_work(host, true, NodeJob::Upgrade(Box::new(job)))
            })
            .collect();
        let connect = self.connect.as_ref();
        let parallel =
            connect.map_or_else(|| ConnectArgs::default().parallel(), ConnectArgs::parallel);
        // one by one, unless the user knows that the others have room for the pods of more
        let parallel_drains = connect.and_then(|c| c.parallel).map_or(1, usize::from);
        let orchestrator = Orchestrator::new(apply::list_hosts(&work), parallel, self.dry_run)
            .rolling(parallel_drains);
        let agreed = (!self.dry_run).then_some(turn.agreed);
        let (orchestrator, hosts) = apply::conduct_hosts(
            remote,
            work,
            orchestrator,
            &self.output,
            verbose,
            agreed,
            "smartup upgrade --dry-run",
        )
        .await?;
        let in_words = self.speaks();
        if !turn.last && !in_words && !self.dry_run && orchestrator.all_ended_well() {
            // as data there is one report: the last part's, or that of the one that failed
            return Ok(ExitCode::SUCCESS);
        }
        let code = apply::print_report(&self.output, &orchestrator, &hosts, self.dry_run, file)?;
        if self.dry_run && in_words {
            anstream::println!("{}", in_order(&orchestrator));
        }
        if another && turn.last && code == ExitCode::SUCCESS && in_words {
            anstream::println!(
                "{} asks for another k3s: write k3s {version} there, or apply will refuse to go \
                 back.",
                file.display()
            );
        }
        Ok(apply::plan_exit_code(code, self.exit_code, &orchestrator))
    }
}

/// A part of the way, and whose turn it is to agree.
struct UpgradeTurn<'a> {
    leg: &'a UpgradeLeg,
    /// True if the user need not be asked (again).
    agreed: bool,
    /// True for the last part.
    last: bool,
}

/// Nodes and their releases, as one of the file's servers knows them; None where none can say.
async fn nodes_from_server(remote: &RemoteHosts) -> Option<Vec<RunningNode>> {
    let answer = remote
        .run_job_on_a_server(|_| NodeJob::Status, &EventReporter::default())
        .await;
    let told: HostStatus = parse_answer(answer).ok()?;
    let nodes = told.report["nodes"].as_array()?;
    nodes
        .iter()
        .map(|node| {
            Some(RunningNode {
                name: node["name"].as_str()?.to_owned(),
                role: Role::deserialize(&node["role"]).ok()?,
                version: node["version"].as_str()?.parse().ok()?,
            })
        })
        .collect()
}

/// The same on a server itself; an agent follows its servers, whatever they run.
async fn nodes_from_here() -> Option<Vec<RunningNode>> {
    let membership = Membership::load().ok()??;
    if membership.role == Role::Agent {
        return None;
    }
    let client = lifecycle::node_removal::admin_client(None).await.ok()?;
    let nodes = k3s::list_nodes(&client).await.ok()?;
    nodes
        .iter()
        .map(|n| RunningNode::try_from(n).ok())
        .collect()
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

/// The hosts that would be changed, in their turn.
fn in_order(orchestrator: &Orchestrator) -> String {
    let mut turns: Vec<_> = orchestrator
        .host_ends()
        .filter(|(_, _, e)| matches!(e, Some(HostEnd::WouldChange)))
        .collect();
    turns.sort_by_key(|(host, listed, _)| {
        (listed.role == Role::Agent, holds_vip(orchestrator, *host))
    });
    let names = turns.iter().map(|(host, listed, _)| {
        let note = if holds_vip(orchestrator, *host) {
            " (gives the VIP away first)"
        } else {
            ""
        };
        format!("{}{note}", listed.name)
    });
    match names.collect::<Vec<_>>().join(", ") {
        none if none.is_empty() => "No host's turn would come.".into(),
        turns => format!("In this order: {turns}."),
    }
}

/// True if the host has said that it has the VIP.
fn holds_vip(orchestrator: &Orchestrator, host: HostId) -> bool {
    orchestrator.host_state(host).is_some_and(|s| s.holds_vip)
}
