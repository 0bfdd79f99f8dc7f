//! `smartup reset`: undoes what smartup did, here or on all hosts of a file.

use std::path::Path;
use std::process::ExitCode;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use clap::Args;
use cluster::Role;
use cluster::file::HostSpec;
use engine::{EventReporter, Host, HostLock, Result, UndoneChange, UndoneHow};
use fleet::apply::HostNews;
use fleet::orchestrator::{HostEnd, HostId};
use fleet::protocol::NodeJob;
use lifecycle::reset::{check_departure, describe_change, reset_host, undo_changes};
use serde::Serialize;

use super::args::ReachArgs;
use crate::exit::report_code;
use crate::output::{self, MultiHostProgress, ProgressDisplay};
use crate::remote::{RemoteHosts, parse_answer};
use crate::signals::stop_on_signal;
use lifecycle::Membership;

/// Revert smartup's changes on this host, or with -f on all hosts
///
/// Stops the services that smartup started, restores or removes its files, and reverts its firewall
/// rules and kernel settings. Removes the pods and data of k3s if smartup set up k3s. Files that
/// were edited since are kept and listed. Packages remain installed unless you pass --packages.
/// With -f, agent nodes are reset first and the first server last.
#[derive(Debug, Args)]
#[command(after_help = "Example:\n  \
    smartup reset --yes\n  \
    smartup reset --yes --packages\n  \
    smartup reset -f cluster.yaml")]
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
    #[command(flatten)]
    reach: ReachArgs,
}

/// Report of one host of several: what was undone, or why not.
#[derive(Debug, Serialize)]
struct ResetReport {
    host: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    error: Option<String>,
    undone: Vec<UndoneChange>,
}

impl ResetCommand {
    pub async fn run(self, verbose: u8) -> Result<ExitCode> {
        match self.reach.load_remote()? {
            Some(remote) => self.reset_all(&remote, verbose).await,
            None => self.reset_here(verbose).await,
        }
    }

    /// Agents first; then the servers one by one, the one that the file has first as the last.
    async fn reset_all(&self, remote: &RemoteHosts, verbose: u8) -> Result<ExitCode> {
        let hosts = &remote.cluster.hosts;
        let names: Vec<String> = hosts.iter().map(|h| h.host.to_string()).collect();
        if !self.yes {
            output::require_consent(&format!(
                "This undoes what smartup did on {}, with the cluster and its data: {}\n",
                cluster::pluralize(names.len(), "host"),
                names.join(", ")
            ))?;
        }
        let shown = Arc::new(Mutex::new(MultiHostProgress::new(
            names,
            self.reach.output.events,
            verbose > 0,
        )));
        let reset = async |id: HostId, host: &HostSpec| {
            let (shown, of_host) = (&shown, shown.clone());
            let reporter = EventReporter::new(move |event| {
                lock_progress(&of_host).handle_news(id, &HostNews::Event(&event));
            });
            let answer = parse_answer::<Vec<UndoneChange>>(
                remote
                    .run_job(
                        host,
                        NodeJob::Reset {
                            packages: self.packages,
                        },
                        &reporter,
                    )
                    .await,
            );
            let (end, undone) = match answer {
                Ok(undone) => (HostEnd::Changed, undone),
                Err(error) => (
                    HostEnd::Failed {
                        error,
                        unknown: false,
                    },
                    Vec::new(),
                ),
            };
            lock_progress(shown).handle_news(id, &HostNews::Ended(&end));
            ResetReport::new(host, &end, undone)
        };
        let mut reports = futures::future::join_all(
            hosts_of_role(hosts, Role::Agent).map(|(id, host)| reset(id, host)),
        )
        .await;
        for (id, host) in hosts_of_role(hosts, Role::Server).rev() {
            reports.push(reset(id, host).await);
        }
        lock_progress(&shown).finish();
        let good = reports.iter().all(|r| r.error.is_none());
        self.reach.output.print(Ok(reports), |all| {
            all.iter()
                .map(ResetReport::in_words)
                .collect::<Vec<_>>()
                .join("\n")
        })?;
        Ok(report_code(good))
    }

    async fn reset_here(self, verbose: u8) -> Result<ExitCode> {
        let progress = ProgressDisplay::start(self.reach.output.events, verbose > 0, false);
        let host = Host::open(
            progress.reporter(),
            stop_on_signal()?,
            Duration::from_secs(300),
        )
        .await?;
        let done = self.ask_and_undo(&host).await;
        drop(host);
        progress.finish().await;
        self.reach.output.print(done, |all| in_words(all))?;
        Ok(ExitCode::SUCCESS)
    }

    async fn ask_and_undo(&self, host: &Host) -> Result<Vec<UndoneChange>> {
        if host.journal.entries().is_empty() {
            host.reporter
                .warn("smartup has changed nothing on this host", None);
        } else {
            if !self.force {
                check_departure(host).await?;
            }
            if !self.yes {
                confirm_reset(host)?;
            }
        }
        if !self.force {
            return reset_host(host, self.packages).await;
        }
        let lock = HostLock::acquire(Path::new(HostLock::PATH))?;
        undo_changes(host, self.packages, &lock).await
    }
}

/// Hosts of one role, by their places in the file.
fn hosts_of_role(
    hosts: &[HostSpec],
    role: Role,
) -> impl DoubleEndedIterator<Item = (HostId, &HostSpec)> {
    hosts
        .iter()
        .enumerate()
        .filter(move |(_, h)| h.role == role)
}

fn lock_progress(hosts: &Mutex<MultiHostProgress>) -> MutexGuard<'_, MultiHostProgress> {
    hosts.lock().unwrap_or_else(PoisonError::into_inner)
}

impl ResetReport {
    fn new(host: &HostSpec, end: &HostEnd, undone: Vec<UndoneChange>) -> Self {
        let error = if let HostEnd::Failed { error, .. } = end {
            Some(error.chain())
        } else {
            None
        };
        Self {
            host: host.host.to_string(),
            error,
            undone,
        }
    }

    fn in_words(&self) -> String {
        let mut text = match &self.error {
            Some(why) => format!("{}: {why}", self.host),
            None => format!(
                "{}: {} undone",
                self.host,
                cluster::pluralize(
                    filter_changes(&self.undone, UndoneHow::Undone).count(),
                    "change"
                )
            ),
        };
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
        "This takes {} from the cluster and undoes {}:\n",
        host.facts.hostname,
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
