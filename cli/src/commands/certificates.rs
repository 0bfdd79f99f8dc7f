//! `smartup certificates`: renews the k3s certificates, before or after their expiry.

use std::process::ExitCode;

use clap::{Args, Subcommand};
use control::hosts::prompt_target;
use control::hosts::rollout::HostResult;
use control::secrets::certificate_renewal::{Renewal, preview_renewal, renew_all};
use control::secrets::local_renewal::{preview_local_renewal, renew_locally};
use engine::Result;
use serde::Serialize;

use super::args::{ConfirmArgs, DryRunArgs, ReachArgs};
use crate::local::JobRunner;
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

/// The result of a certificate renewal on each host.
#[derive(Debug, Serialize)]
struct RenewalReport {
    hosts: Vec<HostResult<Renewal>>,
}

impl RenewalReport {
    fn describe(&self) -> String {
        let mut lines = vec![HostResult::describe_all(&self.hosts, Renewal::describe)];
        if self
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
}

impl CertificatesCommand {
    pub async fn run(self, verbose: u8) -> Result<ExitCode> {
        let CertificatesAction::Renew(renew) = self.action;
        renew.run(verbose).await
    }
}

impl RenewCommand {
    async fn run(self, verbose: u8) -> Result<ExitCode> {
        if self.dry_run.enabled {
            return self.reach.output.print_dry_run(self.preview().await);
        }
        let remote = self.reach.load_remote()?;
        let target = prompt_target::hosts(remote.as_ref());
        let confirm = |message: &str| self.confirm_restart(&target, message);
        let runner = JobRunner::new(&self.reach.output, verbose);
        let hosts = match &remote {
            Some(remote) => renew_all(remote, confirm).await,
            None => renew_locally(&runner, confirm).await.map(|host| vec![host]),
        };
        let succeeded = hosts.iter().all(|hosts| HostResult::all_succeeded(hosts));
        let report = hosts.map(|hosts| RenewalReport { hosts });
        self.reach.output.print(report, RenewalReport::describe)?;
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

    async fn preview(&self) -> Result<Vec<String>> {
        if let Some(remote) = self.reach.target.load_remote(false)? {
            return preview_renewal(&remote).await;
        }
        preview_local_renewal().await
    }
}
