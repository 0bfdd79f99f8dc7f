//! `smartup disable`: takes the maintenance operator out of the cluster.

use crate::input::read_file;
use std::path::PathBuf;
use std::process::ExitCode;

use clap::Args;
use cluster::Role;
use engine::{Error, Host, Result};
use fleet::protocol::NodeJob;

use super::args::ReachArgs;
use crate::output::{self, ProgressDisplay};
use crate::remote::{RemoteHosts, parse_answer};
use crate::signals::stop_on_signal;
use lifecycle::operator_install::{self, DisableResult};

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
        let done = match &remote {
            Some(remote) => self.over_ssh(remote, manifest, &progress).await,
            None => self.disable_here(manifest.as_deref(), &progress).await,
        };
        progress.finish().await;
        self.reach.output.print(done, in_words)?;
        Ok(ExitCode::SUCCESS)
    }

    async fn disable_here(
        &self,
        manifest: Option<&str>,
        progress: &ProgressDisplay,
    ) -> Result<DisableResult> {
        let mut host = Host::open(
            progress.reporter(),
            stop_on_signal()?,
            operator_install::TIMEOUT,
        )
        .await?;
        let mut done = operator_install::disable_updates(&mut host, manifest, self.now).await?;
        done.gone
            .extend(operator_install::release_host(&host, self.k3s).await?);
        Ok(done)
    }

    /// Agents before servers: they have nobody to speak to otherwise.
    async fn over_ssh(
        &self,
        remote: &RemoteHosts,
        manifest: Option<String>,
        progress: &ProgressDisplay,
    ) -> Result<DisableResult> {
        let disable = |_| NodeJob::Disable {
            manifest: manifest.clone(),
            now: self.now,
        };
        let mut done: DisableResult = parse_answer(
            remote
                .run_job_on_a_server(disable, &progress.reporter())
                .await,
        )?;
        let (job, mut failed) = (NodeJob::Disabled { k3s: self.k3s }, Vec::new());
        for role in [Role::Agent, Role::Server] {
            for (host, answer) in remote
                .run_job_on_all(remote.cluster.hosts.iter().filter(|h| h.role == role), &job)
                .await
            {
                match parse_answer::<Vec<String>>(answer) {
                    Ok(gone) => done
                        .gone
                        .extend(gone.iter().map(|g| format!("{host}: {g}"))),
                    Err(e) => failed.push(format!("{host}: {}", e.chain())),
                }
            }
        }
        if failed.is_empty() {
            return Ok(done);
        }
        Err(Error::failed(format!(
            "the operator is gone, but these hosts could not be seen to:\n  {}",
            failed.join("\n  ")
        ))
        .hint("run the same command again when they can be reached"))
    }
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
