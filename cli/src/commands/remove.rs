//! `smartup remove`: removes another host from the cluster.

use std::process::ExitCode;

use clap::Args;
use cluster::hosts::prompt_target;
use cluster::removal::departing_host::find_departing_host;
use cluster::removal::host_removal::remove_host;
use cluster::target::Scope;
use serde::Serialize;
use system::{EventReporter, Machine, Result};

use super::args::{ReachArgs, RemovalArgs};
use crate::output::{self, ProgressDisplay};

/// Remove a running or dead node from the cluster
///
/// smartup drains the node, and removes the etcd member and the Node object. smartup refuses to
/// remove the node if etcd would lose quorum. After the removal, a new host can join with the same
/// name and address.
///
/// If the host is in the cluster config and is reachable, smartup also uninstalls k3s from the host
/// like `smartup reset`. Delete the host from the config afterward. Otherwise, `smartup apply` adds
/// the host again. Without a cluster config, run this command as root on another server.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  # Remove node4 and reset the host
  smartup remove node4 -f cluster.yaml

  # On a server, remove a node that has local volumes
  smartup remove node4 --local --force")]
pub struct RemoveCommand {
    /// Node to remove: a node name, an IP address, or a host from the cluster config
    host: String,
    #[command(flatten)]
    removal: RemovalArgs,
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
        let dry_run = self.removal.dry_run.enabled;
        let hosts = self
            .reach
            .hosts(machine, Scope::ConfigOrLocal, dry_run, verbose)
            .await?;

        let remove = async |reporter: EventReporter| {
            let host = find_departing_host(&*hosts, &self.host).await?;
            remove_host(&*hosts, &host, self.removal.options(), &reporter).await
        };

        if dry_run {
            return self
                .reach
                .output
                .print_dry_run(remove(EventReporter::default()).await);
        }

        if !self.removal.confirm.yes {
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
