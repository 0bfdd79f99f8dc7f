//! `smartup leave`: removes this server from its cluster.

use std::process::ExitCode;

use clap::Args;
use cluster::hosts::prompt_target;
use host::job::removal::LeaveCluster;
use system::{Machine, Result};

use super::args::RemovalArgs;
use crate::local::this_host;
use crate::output::reset::describe_reset;
use crate::output::{self, OutputArgs};

/// Remove this server from its cluster
///
/// smartup drains the node, moves the API traffic to the other servers, and removes the etcd member
/// and the Node object. smartup then uninstalls k3s from this host like `smartup reset`. smartup
/// refuses to remove the server if etcd would lose quorum.
///
/// To remove an agent node or an unreachable server, use `smartup remove`.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  # Check whether this server can leave safely
  smartup leave --dry-run

  # Leave without a prompt, and allow 30 minutes for the drain
  smartup leave --yes --timeout 30m")]
pub struct LeaveCommand {
    #[command(flatten)]
    removal: RemovalArgs,
    #[command(flatten)]
    output: OutputArgs,
}

impl LeaveCommand {
    pub async fn run(self, machine: &Machine, verbose: u8) -> Result<ExitCode> {
        let dry_run = self.removal.dry_run.enabled;
        let host = this_host(machine, dry_run, self.output.progress(verbose)).await?;
        if !dry_run && !self.removal.confirm.yes {
            output::require_confirmation(
                &prompt_target::hosts(&host),
                "This drains this node, removes the node from the cluster, and reverts smartup's \
                 changes on this host.\n",
            )?;
        }

        let job = LeaveCluster(self.removal.options());
        let Some(departure) = host.change(&host.spec, &job).await.transpose() else {
            return self.output.print_dry_run(Ok(host.planned()));
        };

        self.output.print(departure, |all| {
            format!(
                "{}\n{}",
                all.changes.join("\n"),
                describe_reset(&all.reverted)
            )
        })?;
        Ok(ExitCode::SUCCESS)
    }
}
