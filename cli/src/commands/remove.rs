//! `smartup remove`: removes another host from the cluster.

use std::process::ExitCode;

use clap::Args;
use control::hosts::local::{self, LocalRunner as _};
use control::hosts::prompt_target;
use control::hosts::remote::RemoteHosts;
use control::removal::departing_host::find_departing_host;
use control::removal::host_removal::{preview_removal, remove_host};
use engine::{EventReporter, Result};
use lifecycle::job::DryRun;
use lifecycle::job::removal::RemoveNode;
use lifecycle::removal::node::RemovalPart;
use serde::Serialize;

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
    pub async fn run(self, verbose: u8) -> Result<ExitCode> {
        if self.removal.dry_run.enabled {
            return self.reach.output.print_dry_run(self.preview().await);
        }
        let remote = self.reach.load_remote()?;
        if !self.removal.confirm.yes {
            output::require_confirmation(
                &prompt_target::cluster(remote.as_ref()),
                &format!(
                    "This removes {} from the cluster. The node's local k3s data will be lost.\n",
                    self.host
                ),
            )?;
        }
        let progress = ProgressDisplay::start(self.reach.output.events, verbose > 0, false);
        let done = match &remote {
            Some(remote) => self.remove_over_ssh(remote, &progress.reporter()).await,
            None => self.remove_locally(&progress).await,
        };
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

    async fn remove_locally(&self, progress: &ProgressDisplay) -> Result<Vec<String>> {
        let mut done = progress.run(self.local_job()).await?;
        if !done.is_empty() {
            done.push(format!(
                "If {} is still running, run `smartup reset --removed` on that host.",
                self.host
            ));
        }
        Ok(done)
    }

    async fn remove_over_ssh(
        &self,
        remote: &RemoteHosts,
        reporter: &EventReporter,
    ) -> Result<Vec<String>> {
        let host = find_departing_host(remote, &self.host).await?;
        remove_host(remote, &host, self.removal.options(), reporter).await
    }

    async fn preview(&self) -> Result<Vec<String>> {
        let Some(remote) = self.reach.target.load_remote(false)? else {
            return local::query(DryRun(self.local_job())).await;
        };
        let host = find_departing_host(&remote, &self.host).await?;
        preview_removal(&remote, &host, self.removal.options()).await
    }

    fn local_job(&self) -> RemoveNode {
        RemoveNode {
            identifiers: vec![self.host.clone()],
            options: self.removal.options(),
            part: RemovalPart::All,
        }
    }
}
