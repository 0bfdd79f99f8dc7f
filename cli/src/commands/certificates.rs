//! `smartup certificates`: renews the k3s certificates, before or after their expiry.

use std::process::ExitCode;

use clap::{Args, Subcommand};
use cluster::hosts::prompt_target;
use cluster::hosts::rollout::HostResult;
use cluster::secrets::certificate_renewal::{Renewal, RenewalReport, renew_certificates};
use cluster::target::Scope;
use system::{Machine, Result};

use super::args::{ConfirmArgs, DryRunArgs, ReachArgs};
use crate::{exit, output};

/// Manage the k3s certificates
#[derive(Debug, Args)]
pub struct CertificatesCommand {
    #[command(subcommand)]
    action: CertificatesAction,
}

#[derive(Debug, Subcommand)]
enum CertificatesAction {
    Renew(RenewCommand),
}

/// Renew k3s certificates that have expired or will expire soon
///
/// k3s certificates are valid for one year, and k3s renews certificates only at startup. This
/// command restarts k3s on the hosts that need a renewal. Pods keep running.
///
/// Servers restart one at a time. Servers with expired certificates are the exception. These
/// servers cannot connect to each other, so smartup restarts them together to restore etcd quorum.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  # Renew the certificates on all hosts
  smartup certificates renew -f cluster.yaml

  # Without SSH, run this command on each server, and then on each agent node
  smartup certificates renew --local")]
struct RenewCommand {
    #[command(flatten)]
    dry_run: DryRunArgs,
    #[command(flatten)]
    confirm: ConfirmArgs,
    #[command(flatten)]
    reach: ReachArgs,
}

fn describe_renewal(report: &RenewalReport) -> String {
    let mut lines = vec![HostResult::describe_all(&report.hosts, Renewal::describe)];
    if report
        .hosts
        .iter()
        .flat_map(|host| &host.value)
        .any(|host| host.renewed)
    {
        lines.push(
            "Existing kubeconfigs were not renewed, and their client certificates are valid \
                 for at most one year. To get a new kubeconfig, run `smartup kubeconfig`."
                .into(),
        );
    }
    lines.join("\n")
}

impl CertificatesCommand {
    pub async fn run(self, machine: &Machine, verbose: u8) -> Result<ExitCode> {
        let CertificatesAction::Renew(renew) = self.action;
        renew.run(machine, verbose).await
    }
}

impl RenewCommand {
    async fn run(self, machine: &Machine, verbose: u8) -> Result<ExitCode> {
        let dry_run = self.dry_run.enabled;
        let hosts = self
            .reach
            .hosts(machine, Scope::ConfigOrLocal, dry_run, verbose)
            .await?;
        let target = prompt_target::hosts(&*hosts);

        let report =
            renew_certificates(&*hosts, |message| self.confirm_restart(&target, message)).await;
        if dry_run {
            return self
                .reach
                .output
                .print_dry_run(report.map(|_| hosts.planned()));
        }
        let succeeded = report.iter().all(RenewalReport::succeeded);
        self.reach.output.print(report, describe_renewal)?;
        Ok(exit::report_code(succeeded))
    }

    /// Prints `message`, which describes the planned k3s restarts for a certificate renewal.
    /// Prompts for confirmation unless `--yes` is set.
    fn confirm_restart(&self, target: &str, message: &str) -> Result<()> {
        if self.confirm.yes {
            anstream::eprint!("{message}");
            return Ok(());
        }
        output::require_confirmation(target, message)
    }
}
