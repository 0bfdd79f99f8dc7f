//! `smartup reset`: reverts smartup's changes on this host or on all hosts of a cluster config.

use std::process::ExitCode;

use clap::Args;
use cluster::hosts::prompt_target;
use cluster::hosts::remote::RemoteHosts;
use cluster::hosts::rollout::HostResult;
use cluster::removal::cluster_reset::{reset_hosts, survey_for_reset};
use cluster::removal::local_reset::reset_this_host;
use cluster::target::Scope;
use host::job::removal::ResetHost;
use host::removal::reset::ResetMode;
use system::{Machine, Result};

use super::args::{ConfirmArgs, DryRunArgs, ReachArgs};
use crate::exit::report_code;
use crate::local::this_host;
use crate::output;
use crate::output::reset::{describe_host_reset, describe_reset};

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
    /// Reset this host even if it has local volumes, if etcd loses quorum, or if the host is a
    /// stopped server whose data the other servers can need. The cluster can become unavailable and
    /// lose data. Implies --local
    #[arg(long, conflicts_with = "file")]
    force: bool,
    /// Clean up this host after `smartup remove`. smartup deletes the k3s data, even on a host that
    /// you took over with `smartup adopt`. Implies --local
    #[arg(long, conflicts_with_all = ["file", "force"])]
    removed: bool,
    #[command(flatten)]
    reach: ReachArgs,
}

impl ResetCommand {
    pub async fn run(self, machine: &Machine, verbose: u8) -> Result<ExitCode> {
        let hosts = self
            .reach
            .hosts(machine, self.scope(), self.dry_run.enabled, verbose)
            .await?;
        match hosts.config() {
            Some(remote) => self.reset_all(remote, verbose).await,
            None => self.reset_locally(machine, verbose).await,
        }
    }

    async fn reset_all(&self, remote: &RemoteHosts, verbose: u8) -> Result<ExitCode> {
        let hosts = survey_for_reset(remote).await?;
        let names: Vec<&str> = hosts.iter().map(|host| host.spec.host.as_str()).collect();

        if !self.confirm.yes && !self.dry_run.enabled {
            output::require_confirmation(
                &prompt_target::config(&remote.file),
                &format!(
                    "This reverts smartup's changes on {}: {}\nIf smartup created the cluster, the \
                     cluster and all its data are deleted.\n",
                    config::pluralize(names.len(), "host"),
                    names.join(", ")
                ),
            )?;
        }

        let progress = self.reach.output.progress(verbose);
        let results = reset_hosts(remote, &hosts, self.packages, progress).await;

        if self.dry_run.enabled {
            return self
                .reach
                .output
                .print_dry_run(results.map(|_| remote.planned()));
        }

        let results = results?;

        let succeeded = HostResult::all_succeeded(&results);
        self.reach.output.print(Ok(results), |all| {
            HostResult::describe_all(all, describe_host_reset)
        })?;
        Ok(report_code(succeeded))
    }

    async fn reset_locally(self, machine: &Machine, verbose: u8) -> Result<ExitCode> {
        let host = this_host(
            machine,
            self.dry_run.enabled,
            self.reach.output.progress(verbose),
        )
        .await?;
        let reset = reset_this_host(&host, self.local_job(), self.confirm.yes);

        let Some(done) = reset.await.transpose() else {
            return self.reach.output.print_dry_run(Ok(host.planned()));
        };
        self.reach.output.print(done, |all| describe_reset(all))?;
        Ok(ExitCode::SUCCESS)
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

    fn local_job(&self) -> ResetHost {
        let packages = self.packages;
        let mode = if self.force {
            ResetMode::Force
        } else if self.removed {
            ResetMode::Removed
        } else {
            ResetMode::KeepQuorum
        };
        ResetHost { packages, mode }
    }
}
