//! `smartup leave`: takes this server out of its cluster.

use std::process::ExitCode;
use std::time::Duration;

use clap::Args;
use engine::Result;
use lifecycle::job::DryRun;
use lifecycle::job::removal::LeaveCluster;
use lifecycle::node_removal::RemovalOptions;

use super::args::{ConfirmArgs, DryRunArgs, parse_duration};
use super::reset::in_words;
use crate::local;
use crate::output::{self, OutputArgs};
use crate::prompt_target;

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
    how: RemovalArgs,
    #[command(flatten)]
    output: OutputArgs,
}

/// Options that leaving and removing have in common.
#[derive(Debug, Args)]
pub struct RemovalArgs {
    #[command(flatten)]
    pub dry_run: DryRunArgs,
    #[command(flatten)]
    pub confirm: ConfirmArgs,
    /// Continue even if the node has pods without a controller, or local volumes. These pods and
    /// volumes are lost
    #[arg(long)]
    pub force: bool,
    /// Maximum time to wait for the drain, e.g. 90s or 10m
    #[arg(long, value_name = "DURATION", default_value = "10m", value_parser = parse_duration)]
    pub timeout: Duration,
    /// Also uninstall the packages that smartup installed on the removed host
    #[arg(long)]
    pub packages: bool,
}

impl RemovalArgs {
    /// Returns the options for the removal jobs.
    pub fn removal_options(&self) -> RemovalOptions {
        RemovalOptions {
            force: self.force,
            timeout: self.timeout,
            packages: self.packages,
        }
    }
}

impl LeaveCommand {
    pub async fn run(self, verbose: u8) -> Result<ExitCode> {
        if self.how.dry_run.enabled {
            let job = DryRun(LeaveCluster(self.how.removal_options()));
            return self.output.print_dry_run(local::query(job).await);
        }
        if !self.how.confirm.yes {
            output::require_consent(
                &prompt_target::hosts(None),
                "This drains this node, removes the node from the cluster, and reverts smartup's \
                 changes on this host.\n",
            )?;
        }
        let job = LeaveCluster(self.how.removal_options());
        let departure = local::run(job, &self.output, verbose).await;
        self.output.print(departure, |all| {
            format!("{}\n{}", all.changes.join("\n"), in_words(&all.reverted))
        })?;
        Ok(ExitCode::SUCCESS)
    }
}
