//! `smartup disable`: uninstalls the operator from the cluster.

use std::path::PathBuf;
use std::process::ExitCode;

use clap::Args;
use cluster::config::input::read_file;
use cluster::hosts::prompt_target;
use cluster::target::Scope;
use cluster::updates::disable::disable;
use system::{Machine, Result};
use updates_installer::api_installer::ApiInstaller;
use updates_installer::life_cycle::DisableUpdates;
use updates_installer::outcome::describe_result;

use super::api_target::ApiTargetArgs;
use super::args::{ConfirmArgs, DryRunArgs};
use crate::output::{self, OutputArgs, ProgressDisplay, Terminal};

/// Uninstall the operator and stop patching the nodes
///
/// smartup suspends updates and waits up to one hour for the updates in progress. smartup then
/// deletes the operator, its node labels and the update settings (the UpdateManager resource). The
/// settings include all maintenance windows and banned packages. Each host keeps its update history.
/// The hosts' own automatic updates, such as unattended-upgrades, can run again. Kubernetes keeps running.
///
/// To pause updates and keep the settings, run `smartup updates suspend` instead.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  # List the objects that would be deleted
  smartup disable --dry-run

  # Uninstall the operator without a prompt
  smartup disable --yes")]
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
    target: ApiTargetArgs,
    #[command(flatten)]
    output: OutputArgs,
}

impl DisableCommand {
    pub async fn run(self, machine: &Machine, verbose: u8) -> Result<ExitCode> {
        let output = &self.output;
        let dry_run = self.dry_run.enabled;
        let job = DisableUpdates {
            manifest: self.manifest.as_deref().map(read_file).transpose()?,
            now: self.no_wait,
        };

        let (done, planned) = if let Some(client) = self.target.api_client(Scope::Operator).await? {
            let installer = ApiInstaller::new(client, machine, &Terminal, dry_run);
            let progress = self.confirm_and_start(&self.target.describe_target()?, verbose)?;
            let done = installer.disable(&job, progress.reporter()).await;
            progress.finish().await;
            (done, installer.planned())
        } else {
            let hosts = self
                .target
                .host_args()
                .hosts(machine, Scope::Operator, dry_run, output.progress(verbose))
                .await?;
            let progress = self.confirm_and_start(&prompt_target::cluster(&*hosts), verbose)?;
            let done = disable(&*hosts, &job, &progress.reporter()).await;
            progress.finish().await;
            (done, hosts.planned())
        };

        if dry_run {
            return output.print_dry_run(done.map(|_| planned));
        }
        output.print(done, |done| describe_result(done, verbose > 0))?;
        Ok(ExitCode::SUCCESS)
    }

    fn confirm_and_start(&self, target: &str, verbose: u8) -> Result<ProgressDisplay> {
        let dry_run = self.dry_run.enabled;
        if !dry_run && !self.confirm.yes {
            output::require_confirmation(
                target,
                "This uninstalls the operator and deletes its settings, including all maintenance \
                 windows and bans.\n",
            )?;
        }
        Ok(ProgressDisplay::start_brief(
            self.output.events,
            verbose > 0,
            dry_run,
        ))
    }
}
