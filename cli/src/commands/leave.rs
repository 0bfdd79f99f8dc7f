//! `smartup leave`: removes this server from its cluster.

use std::process::ExitCode;

use clap::Args;
use control::hosts::local::{self, LocalRunner as _};
use control::hosts::prompt_target;
use engine::Result;
use lifecycle::job::DryRun;
use lifecycle::job::removal::LeaveCluster;

use super::args::RemovalArgs;
use crate::local::JobRunner;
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
    pub async fn run(self, verbose: u8) -> Result<ExitCode> {
        if self.removal.dry_run.enabled {
            let job = DryRun(LeaveCluster(self.removal.options()));
            return self.output.print_dry_run(local::query(job).await);
        }
        if !self.removal.confirm.yes {
            output::require_confirmation(
                &prompt_target::hosts(None),
                "This drains this node, removes the node from the cluster, and reverts smartup's \
                 changes on this host.\n",
            )?;
        }
        let job = LeaveCluster(self.removal.options());
        let departure = JobRunner::new(&self.output, verbose).run(job).await;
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
