//! `smartup reset`: undoes what smartup did, here or on all hosts of a file.

use std::cell::RefCell;
use std::process::ExitCode;
use std::time::Duration;

use clap::Args;
use cluster::Role;
use engine::{Error, EventReporter, Host, Result, UndoneChange, UndoneHow};
use fleet::apply::HostNews;
use fleet::orchestrator::HostEnd;
use fleet::rolling::{RollingHost as _, Strategy};
use lifecycle::Membership;
use lifecycle::job::cluster::ListNodes;
use lifecycle::job::removal::ResetHost;
use lifecycle::reset::{ResetMode, check_departure, describe_change};
use serde::Serialize;
use tokio_util::sync::CancellationToken;

use super::args::ReachArgs;
use crate::exit::report_code;
use crate::local;
use crate::output::{self, MultiHostProgress};
use crate::remote::RemoteHosts;
use crate::rollout::{HostResult, SurveyedHost};

/// Revert smartup's changes on this host, or with -f on all hosts
///
/// Stops the services that smartup started, restores or removes its files, and reverts its firewall
/// rules and kernel settings. Removes the pods and data of k3s if smartup set up k3s. Files that
/// were edited since are kept and listed. Packages remain installed unless you pass --packages.
/// With -f, agent nodes are reset first, and the server that holds the VIP is reset last.
#[derive(Debug, Args)]
#[command(after_help = "Example:\n  \
    smartup reset --yes\n  \
    smartup reset --yes --packages\n  \
    smartup reset -f cluster.yaml")]
#[expect(clippy::struct_excessive_bools, reason = "each field is a flag")]
pub struct ResetCommand {
    /// Do not ask
    #[arg(long)]
    yes: bool,
    /// Remove the packages that smartup installed as well
    #[arg(long)]
    packages: bool,
    /// Also when etcd loses its quorum by it: the cluster is given up
    #[arg(long, conflicts_with = "file")]
    force: bool,
    /// The host was removed from its cluster: also keep an adopted k3s stopped, and delete its data
    #[arg(long, conflicts_with_all = ["file", "force"])]
    removed: bool,
    #[command(flatten)]
    reach: ReachArgs,
}

/// The result of a reset on one host of several.
#[derive(Debug, Serialize)]
struct ResetReport {
    undone: Vec<UndoneChange>,
}

impl ResetCommand {
    pub async fn run(self, verbose: u8) -> Result<ExitCode> {
        match self.reach.load_remote()? {
            Some(remote) => self.reset_all(&remote, verbose).await,
            None => self.reset_here(verbose).await,
        }
    }

    async fn reset_all(&self, remote: &RemoteHosts, verbose: u8) -> Result<ExitCode> {
        let hosts = remote.survey(&remote.cluster.hosts).await?;
        refuse_unlisted_servers(remote, &hosts).await?;
        let names: Vec<String> = hosts.iter().map(|host| host.name().to_owned()).collect();
        if !self.yes {
            output::require_consent(&format!(
                "This undoes what smartup did on {}, with the cluster and its data: {}\n",
                cluster::pluralize(names.len(), "host"),
                names.join(", ")
            ))?;
        }
        let events = self.reach.output.events;
        let progress = RefCell::new(MultiHostProgress::new(names, events, verbose > 0));
        let job = self.job(ResetMode::Force);
        let reset = async |host: &SurveyedHost<'_>| {
            let show =
                |news: &HostNews<'_>| progress.borrow_mut().handle_news_of(host.name(), news);
            let undone = match host.reached() {
                Ok(_) => remote.run_watched(host.spec, &job, show).await,
                Err(error) => Err(error),
            };
            let end = undone
                .as_ref()
                .map_or_else(HostEnd::from_error, |_| HostEnd::Changed);
            show(&HostNews::Ended(&end));
            undone.map(|undone| ResetReport { undone })
        };
        let outcomes = remote.rollout(Strategy::Teardown).run(&hosts, reset).await;
        progress.borrow_mut().finish();
        let results = HostResult::from_outcomes(outcomes);
        let succeeded = HostResult::all_succeeded(&results);
        self.reach.output.print(Ok(results), |all| {
            HostResult::describe_all(all, ResetReport::in_words)
        })?;
        Ok(report_code(succeeded))
    }

    async fn reset_here(self, verbose: u8) -> Result<ExitCode> {
        let done = self.confirm_and_reset(verbose).await;
        self.reach.output.print(done, |all| in_words(all))?;
        Ok(ExitCode::SUCCESS)
    }

    async fn confirm_and_reset(&self, verbose: u8) -> Result<Vec<UndoneChange>> {
        let (quiet, stop) = (EventReporter::default(), CancellationToken::new());
        let host = Host::open(quiet, stop, Duration::ZERO).await?;
        if host.journal.entries().is_empty() {
            anstream::eprintln!("warning: smartup has changed nothing on this host");
        } else {
            if !self.force {
                check_departure(&host).await?;
            }
            if !self.yes {
                confirm_reset(&host)?;
            }
        }
        let mode = if self.force {
            ResetMode::Force
        } else if self.removed {
            ResetMode::Removed
        } else {
            ResetMode::KeepQuorum
        };
        local::run(self.job(mode), &self.reach.output, verbose).await
    }

    fn job(&self, mode: ResetMode) -> ResetHost {
        let packages = self.packages;
        ResetHost { packages, mode }
    }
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
    match nodes.find(|n| n.role == Role::Server && n.is_ready() && !is_listed(&n.name, &n.address))
    {
        Some(node) => Err(Error::refused(format!(
            "{} is a running server of this cluster, but cluster.yaml does not list it",
            node.name
        ))
        .hint(
            "to delete the cluster, add the server to cluster.yaml. To remove single hosts, run \
             `smartup remove -f FILE HOST`",
        )),
        None => Ok(()),
    }
}

impl ResetReport {
    fn in_words(&self) -> String {
        let count = filter_changes(&self.undone, UndoneHow::Undone).count();
        let mut text = format!("{} undone", cluster::pluralize(count, "change"));
        for kept in self.undone.iter().filter(|u| u.how == UndoneHow::Kept) {
            text.push_str("\n  kept: ");
            text.push_str(&kept.what);
        }
        text
    }
}

fn confirm_reset(host: &Host) -> Result<()> {
    let entries = host.journal.entries();
    let mut text = format!(
        "This removes this host from the cluster and reverts {}:\n",
        cluster::pluralize(entries.len(), "change")
    );
    for entry in entries.iter().rev() {
        text.push_str("  ");
        text.push_str(&describe_change(&entry.undo));
        text.push('\n');
    }
    if Membership::load()?.is_some_and(|m| m.role == Role::Server) {
        text.push_str(
            "It is a server: its etcd member stays. To take it out of a cluster that goes on: \
             smartup leave\n",
        );
    }
    output::require_consent(&text)
}

/// Describes what was undone, for people.
pub fn in_words(all: &[UndoneChange]) -> String {
    let mut text: Vec<String> = filter_changes(all, UndoneHow::Undone)
        .map(|u| u.what.clone())
        .collect();
    let kept: Vec<_> = filter_changes(all, UndoneHow::Kept)
        .map(|u| format!("  {}", u.what))
        .collect();
    if !kept.is_empty() {
        text.push("kept:".into());
        text.extend(kept);
    }
    let n = filter_changes(all, UndoneHow::Undone).count();
    text.push(format!(
        "{} undone; this host is as smartup found it{}.",
        cluster::pluralize(n, "change"),
        if filter_changes(all, UndoneHow::Kept).count() > 0 {
            ", but for what is named above"
        } else {
            ""
        }
    ));
    text.join("\n")
}

/// The changes that were undone, or those that were kept.
fn filter_changes(all: &[UndoneChange], how: UndoneHow) -> impl Iterator<Item = &UndoneChange> {
    all.iter().filter(move |u| u.how == how)
}
