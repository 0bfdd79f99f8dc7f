//! `smartup disable`: takes the maintenance operator out of the cluster.

use crate::input::read_file;
use std::path::PathBuf;
use std::process::ExitCode;

use clap::Args;
use engine::{EventReporter, Result};
use fleet::rolling::{self, RollingHost as _, Strategy};
use lifecycle::job::operator::{DisableUpdates, ReleaseHost};
use lifecycle::operator_install::DisableResult;

use super::args::ReachArgs;
use crate::local;
use crate::output::{self, ProgressDisplay};
use crate::remote::RemoteHosts;
use crate::rollout::SurveyedHost;

/// Take the maintenance operator out of the cluster
///
/// Run as root on a server, or with a cluster's file from anywhere. Halts updates and lets those
/// under way finish, for an hour at most. Then deletes the `UpdateManager` with its windows and
/// bans, what is known of the nodes, the manifest's objects, the last one first, and the labels of
/// nodes that smartup has set. The hosts update themselves as they did before.
#[derive(Debug, Args)]
#[command(after_help = "Examples:\n  smartup disable\n  smartup disable -f cluster.yaml --k3s")]
pub struct DisableCommand {
    /// The manifest that was applied
    /// [default: /usr/share/smart-updates/maintenance-operator.yaml of the server, else smartup's
    /// own]
    #[arg(long, value_name = "FILE")]
    manifest: Option<PathBuf>,
    /// Do not ask
    #[arg(long)]
    yes: bool,
    /// Stop k3s as well and disable it at boot: on this host, or with -f on every host of the file.
    /// Its data and its pods stay
    #[arg(long)]
    k3s: bool,
    /// Do not wait for nodes in the middle of an update. What has begun on a host goes on there;
    /// the node takes pods again at once
    #[arg(long)]
    now: bool,
    #[command(flatten)]
    reach: ReachArgs,
}

impl DisableCommand {
    pub async fn run(self, verbose: u8) -> Result<ExitCode> {
        let remote = self.reach.load_remote()?;
        let manifest = self.manifest.as_deref().map(read_file).transpose()?;
        if !self.yes {
            let k3s = if self.k3s { ", and stops k3s" } else { "" };
            output::require_consent(&format!(
                "This takes the maintenance operator out of the cluster, with its windows and \
                 bans{k3s}.\n"
            ))?;
        }
        let progress = ProgressDisplay::start(self.reach.output.events, verbose > 0, false);
        let now = self.now;
        let (disable, release) = (
            DisableUpdates { manifest, now },
            ReleaseHost { stop_k3s: self.k3s },
        );
        let done = match &remote {
            Some(remote) => disable_all(remote, &disable, &release, &progress.reporter()).await,
            None => disable_here(disable, release, progress.reporter()).await,
        };
        progress.finish().await;
        self.reach.output.print(done, in_words)?;
        Ok(ExitCode::SUCCESS)
    }
}

async fn disable_here(
    disable: DisableUpdates,
    release: ReleaseHost,
    reporter: EventReporter,
) -> Result<DisableResult> {
    let mut done = local::run_with(disable, reporter.clone()).await?;
    done.gone.extend(local::run_with(release, reporter).await?);
    Ok(done)
}

async fn disable_all(
    remote: &RemoteHosts,
    disable: &DisableUpdates,
    release: &ReleaseHost,
    reporter: &EventReporter,
) -> Result<DisableResult> {
    let hosts = remote.survey(&remote.cluster.hosts).await?;
    let mut done = remote
        .run_on_a_server(|_| disable.clone(), reporter)
        .await?;
    let release = async |host: &SurveyedHost<'_>| {
        let changes = remote.call(host.spec, release).await?.into_iter();
        Ok(changes
            .map(|change| format!("{}: {change}", host.name()))
            .collect::<Vec<_>>())
    };
    let outcomes = remote
        .rollout(Strategy::Teardown)
        .run(&hosts, release)
        .await;
    let released = rolling::require_all(outcomes).map_err(|e| {
        e.within("the operator is uninstalled, but some hosts were not restored")
            .hint("run the same command again when the hosts are reachable")
    })?;
    done.gone.extend(released.concat());
    Ok(done)
}

fn in_words(done: &DisableResult) -> String {
    let mut lines: Vec<String> = done.gone.iter().map(|g| format!("gone: {g}")).collect();
    lines.extend(done.kept.iter().map(|k| format!("kept: {k}")));
    lines.push(if done.gone.is_empty() {
        "Smart updates were disabled already.".into()
    } else {
        "Smart updates are disabled.".into()
    });
    lines.join("\n")
}
