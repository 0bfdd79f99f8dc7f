//! `smartup remove`: removes a host from the cluster.

use std::process::ExitCode;
use std::time::Duration;

use clap::Args;
use cluster::hosts::prompt_target;
use cluster::removal::departing_host::find_departing_host;
use cluster::removal::host_removal::remove_host;
use cluster::target::Scope;
use host::removal::node::RemovalOptions;
use serde::Serialize;
use system::{EventReporter, Machine, Result};

use super::args::{ConfirmArgs, DryRunArgs, ReachArgs, parse_duration};
use crate::output::{self, ProgressDisplay};

/// Remove a running or dead node from the cluster
///
/// smartup drains the node, and removes the etcd member and the Node object. smartup refuses to
/// remove the node if etcd would lose quorum. After the removal, a new host can join with the same
/// name and address.
///
/// If the host is in the cluster config and is reachable, smartup also uninstalls k3s from the host
/// like `smartup reset`. Delete the host from the config afterward. Otherwise, `smartup apply` adds
/// the host again.
///
/// Without a cluster config, run this command as root on a server. If you pass the node name of that
/// server, the server removes itself and uninstalls k3s.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  # Remove node4 and reset the host
  smartup remove node4 -f cluster.yaml

  # On a server, remove a node that has local volumes
  smartup remove node4 --local --force

  # On the server node3, remove that server and reset the host
  smartup remove node3 --local")]
pub struct RemoveCommand {
    /// Node to remove: a node name, an IP address, or a host from the cluster config
    host: String,
    #[command(flatten)]
    dry_run: DryRunArgs,
    #[command(flatten)]
    confirm: ConfirmArgs,
    /// Continue even if the node has pods without a controller, or local volumes. These pods and
    /// volumes are lost
    #[arg(long)]
    force: bool,
    /// Maximum time to wait for the drain, e.g. 90s or 10m
    #[arg(long, value_name = "DURATION", default_value = "10m", value_parser = parse_duration)]
    timeout: Duration,
    /// Also uninstall the packages that smartup installed on the removed host
    #[arg(long)]
    packages: bool,
    #[command(flatten)]
    reach: ReachArgs,
}

#[derive(Debug, Serialize)]
struct RemoveResult<'a> {
    host: &'a str,
    changes: Vec<String>,
}

impl RemoveCommand {
    pub async fn run(self, machine: &Machine, verbose: u8) -> Result<ExitCode> {
        let dry_run = self.dry_run.enabled;
        let hosts = self
            .reach
            .hosts(machine, Scope::ConfigOrLocal, dry_run, verbose)
            .await?;

        let options = RemovalOptions {
            force: self.force,
            timeout: self.timeout,
            packages: self.packages,
        };
        let remove = async |reporter: EventReporter| {
            let host = find_departing_host(&*hosts, &self.host).await?;
            remove_host(&*hosts, &host, options, &reporter).await
        };

        if dry_run {
            return self
                .reach
                .output
                .print_dry_run(remove(EventReporter::default()).await);
        }

        if !self.confirm.yes {
            output::require_confirmation(
                &prompt_target::cluster(&*hosts),
                &format!(
                    "This removes {} from the cluster. The node's local k3s data will be lost.\n",
                    self.host
                ),
            )?;
        }

        let progress = ProgressDisplay::start(self.reach.output.events, verbose > 0, false);
        let done = remove(progress.reporter()).await;
        progress.finish().await;

        let removal = done.map(|changes| RemoveResult {
            host: &self.host,
            changes,
        });
        self.reach
            .output
            .print(removal, |RemoveResult { host, changes }| {
                match changes.as_slice() {
                    [] => format!("{host} is not in the cluster. Nothing was changed."),
                    done => done.join("\n"),
                }
            })?;
        Ok(ExitCode::SUCCESS)
    }
}
