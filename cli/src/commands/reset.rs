//! `smartup reset`: undoes what smartup did, here or on all hosts of a file.

use std::cell::RefCell;
use std::process::ExitCode;
use std::time::Duration;

use clap::Args;
use cluster::Role;
use engine::{Error, EventReporter, Host, Result, UndoOutcome, UndoneChange};
use fleet::apply::HostNews;
use fleet::orchestrator::HostEnd;
use fleet::rolling::{RollingHost as _, Strategy};
use lifecycle::Membership;
use lifecycle::job::DryRun;
use lifecycle::job::cluster::ListNodes;
use lifecycle::job::removal::ResetHost;
use lifecycle::reset::{ResetMode, check_departure, describe_change};
use serde::Serialize;
use tokio_util::sync::CancellationToken;

use super::args::{ConfirmArgs, DryRunArgs, ReachArgs};
use super::target::Scope;
use crate::exit::report_code;
use crate::local;
use crate::output::{self, MultiHostProgress};
use crate::prompt_target;
use crate::remote::RemoteHosts;
use crate::rollout::{HostResult, SurveyedHost};

/// Uninstall k3s and revert smartup's changes to the hosts
///
/// This command resets every host in the cluster config. If smartup created the cluster, the
/// cluster and all its data are deleted. Even without -f, smartup uses `$SMARTUP_CONFIG` or
/// ./cluster.yaml if either exists.
///
/// To reset only this host, pass --local. To remove one node from a running cluster, use `smartup
/// remove`. As a safeguard, --yes never resets a whole cluster unless you also pass -f.
///
/// smartup stops the services that it started, restores or removes its files, and reverts its
/// firewall rules and kernel settings. On a host that you took over with `smartup adopt`, k3s keeps
/// running with its current binary, tokens and data. On other hosts, the pods and the k3s data are
/// deleted. Files that you have edited are kept and listed.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  # List the changes that would be reverted on this host
  smartup reset --local --dry-run

  # Reset this host, and uninstall the packages that smartup installed
  smartup reset --local --packages

  # Delete the whole cluster
  smartup reset -f cluster.yaml")]
pub struct ResetCommand {
    #[command(flatten)]
    dry_run: DryRunArgs,
    #[command(flatten)]
    confirm: ConfirmArgs,
    /// Also uninstall the packages that smartup installed
    #[arg(long)]
    packages: bool,
    /// Reset this host even if etcd loses quorum, which makes the cluster unavailable. Implies
    /// --local
    #[arg(long, conflicts_with = "file")]
    force: bool,
    /// Clean up this host after `smartup remove`. smartup deletes the k3s data, even on a host that
    /// you took over with `smartup adopt`. Implies --local
    #[arg(long, conflicts_with_all = ["file", "force"])]
    removed: bool,
    #[command(flatten)]
    reach: ReachArgs,
}

/// The result of a reset on one host of several.
#[derive(Debug, Serialize)]
struct ResetReport {
    reverted: Vec<UndoneChange>,
}

impl ResetCommand {
    pub async fn run(self, verbose: u8) -> Result<ExitCode> {
        if self.dry_run.enabled {
            return self.reach.output.print_dry_run(self.preview().await);
        }
        match self.reach.load_remote_in(self.scope())? {
            Some(remote) => self.reset_all(&remote, verbose).await,
            None => self.reset_here(verbose).await,
        }
    }

    async fn reset_all(&self, remote: &RemoteHosts, verbose: u8) -> Result<ExitCode> {
        let hosts = remote.survey(&remote.cluster.hosts).await?;
        refuse_mixed_servers(&hosts)?;
        refuse_unlisted_servers(remote, &hosts).await?;
        let names: Vec<String> = hosts.iter().map(|host| host.name().to_owned()).collect();
        if !self.confirm.yes {
            output::require_consent(
                &prompt_target::config(&remote.file),
                &format!(
                    "This reverts smartup's changes on {}: {}\nIf smartup created the cluster, the \
                     cluster and all its data are deleted.\n",
                    cluster::pluralize(names.len(), "host"),
                    names.join(", ")
                ),
            )?;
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
            undone.map(|reverted| ResetReport { reverted })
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
            anstream::eprintln!("warning: smartup has made no changes on this host");
        } else {
            if !self.force {
                check_departure(&host).await?;
            }
            if !self.confirm.yes {
                confirm_reset(&host, self.removed)?;
            }
        }
        local::run(self.job(self.local_mode()), &self.reach.output, verbose).await
    }

    fn scope(&self) -> Scope {
        if self.force || self.removed {
            Scope::Local
        } else if self.confirm.yes {
            Scope::Unconfirmed
        } else {
            Scope::ConfigOrLocal
        }
    }

    fn job(&self, mode: ResetMode) -> ResetHost {
        let packages = self.packages;
        ResetHost { packages, mode }
    }

    fn local_mode(&self) -> ResetMode {
        if self.force {
            ResetMode::Force
        } else if self.removed {
            ResetMode::Removed
        } else {
            ResetMode::KeepQuorum
        }
    }

    async fn preview(&self) -> Result<Vec<String>> {
        let Some(remote) = self.reach.target.load_remote_in(self.scope(), false)? else {
            return local::query(DryRun(self.job(self.local_mode()))).await;
        };
        let hosts = remote.survey(&remote.cluster.hosts).await?;
        refuse_mixed_servers(&hosts)?;
        refuse_unlisted_servers(&remote, &hosts).await?;
        let order = remote.rollout(Strategy::Teardown).batches(&hosts).concat();
        let job = DryRun(self.job(ResetMode::Force));
        remote
            .preview(order.iter().map(|host| host.spec), &job)
            .await
    }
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

impl ResetReport {
    fn in_words(&self) -> String {
        let count = filter_changes(&self.reverted, UndoOutcome::Reverted).count();
        let mut text = format!("{} reverted", cluster::pluralize(count, "change"));
        for kept in self
            .reverted
            .iter()
            .filter(|u| u.outcome == UndoOutcome::Kept)
        {
            text.push_str("\n  kept: ");
            text.push_str(&kept.description);
        }
        text
    }
}

fn confirm_reset(host: &Host, removed: bool) -> Result<()> {
    let entries = host.journal.entries();
    let stays_member = k3s::Installation::is_adopted() && !removed;
    let effect = if stays_member {
        "keeps k3s and its data"
    } else {
        "removes this host from the cluster"
    };
    let mut text = format!(
        "This {effect} and reverts {}:\n",
        cluster::pluralize(entries.len(), "change")
    );
    for entry in entries.iter().rev() {
        text.push_str("  ");
        text.push_str(&describe_change(&entry.undo));
        text.push('\n');
    }
    if !stays_member && Membership::load()?.is_some_and(|m| m.role == Role::Server) {
        text.push_str(
            "This host is a server, and a reset does not remove its etcd member.\n\
             To remove the server from a running cluster, run `smartup leave` instead.\n",
        );
    }
    output::require_consent(&prompt_target::hosts(None), &text)
}

/// Describes what was undone, for people.
pub fn in_words(all: &[UndoneChange]) -> String {
    let mut text: Vec<String> = filter_changes(all, UndoOutcome::Reverted)
        .map(|u| u.description.clone())
        .collect();
    let kept: Vec<_> = filter_changes(all, UndoOutcome::Kept)
        .map(|u| format!("  {}", u.description))
        .collect();
    if !kept.is_empty() {
        text.push("kept:".into());
        text.extend(kept);
    }
    let reverted = filter_changes(all, UndoOutcome::Reverted).count();
    let reverted = cluster::pluralize(reverted, "change");
    text.push(match filter_changes(all, UndoOutcome::Kept).count() {
        0 => format!("Reset complete: {reverted} reverted"),
        kept => format!("Reset complete: {reverted} reverted, {kept} kept"),
    });
    text.join("\n")
}

/// The changes that were undone, or those that were kept.
fn filter_changes(all: &[UndoneChange], how: UndoOutcome) -> impl Iterator<Item = &UndoneChange> {
    all.iter().filter(move |u| u.outcome == how)
}
