//! `smartup disable`: uninstalls the operator from the cluster.

use std::path::PathBuf;
use std::process::ExitCode;

use clap::Args;
use cluster::config::input::read_file;
use cluster::hosts::prompt_target;
use cluster::target::Scope;
use cluster::updates::disable::{describe_result, disable};
use host::job::operator::DisableUpdates;
use system::{Machine, Result};

use super::args::{ConfirmArgs, DryRunArgs, ReachArgs};
use crate::output::{self, ProgressDisplay};

/// Uninstall the operator and stop patching the nodes
///
/// smartup suspends updates and waits up to one hour for the updates in progress. smartup then
/// deletes the operator, its node labels and the update settings (the UpdateManager resource). The
/// settings include all maintenance windows and banned packages. Each host keeps its update history.
/// The hosts' own automatic updates, such as unattended-upgrades, can run again. k3s keeps running.
///
/// To pause updates and keep the settings, run `smartup updates suspend` instead.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  # List the objects that would be deleted
  smartup disable --dry-run

  # Uninstall the operator without a prompt
  smartup disable -f cluster.yaml --yes")]
pub struct DisableCommand {
    /// Manifest that the operator was installed from
    /// [default: /usr/share/smart-updates/maintenance-operator.yaml on the server if the file
    /// exists, otherwise the built-in manifest]
    #[arg(long, value_name = "FILE")]
    manifest: Option<PathBuf>,
    #[command(flatten)]
    dry_run: DryRunArgs,
    #[command(flatten)]
    confirm: ConfirmArgs,
    /// Do not wait for updates in progress. The updates continue on their hosts, and the nodes are
    /// uncordoned immediately
    #[arg(long)]
    no_wait: bool,
    #[command(flatten)]
    common: ReachArgs,
}

impl DisableCommand {
    pub async fn run(self, machine: &Machine, verbose: u8) -> Result<ExitCode> {
        let output = &self.common.output;
        let dry_run = self.dry_run.enabled;
        let hosts = self
            .common
            .hosts(machine, Scope::Operator, dry_run, verbose)
            .await?;
        let job = DisableUpdates {
            manifest: self.manifest.as_deref().map(read_file).transpose()?,
            now: self.no_wait,
        };

        if !dry_run && !self.confirm.yes {
            output::require_confirmation(
                &prompt_target::cluster(&*hosts),
                "This uninstalls the operator and deletes its settings, including all maintenance \
                 windows and bans.\n",
            )?;
        }

        let progress = ProgressDisplay::start(output.events, verbose > 0, dry_run);
        let done = disable(&*hosts, &job, &progress.reporter()).await;
        progress.finish().await;

        if dry_run {
            return output.print_dry_run(done.map(|_| hosts.planned()));
        }
        output.print(done, describe_result)?;
        Ok(ExitCode::SUCCESS)
    }
}
