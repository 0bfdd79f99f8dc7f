//! `smartup reboot`: drains and reboots nodes through the operator, with the same safety checks as
//! an update.

use std::process::ExitCode;

use clap::Args;
use system::Result;
use updates_api::NodeRequest;

use super::api_target::ApiTargetArgs;
use super::args::{ConfirmArgs, DryRunArgs};
use super::updates::node_requests::run_node_request;
use crate::output;

/// Drain and reboot nodes safely (requires the operator)
///
/// The smartup operator, which `smartup enable-updates` installs, reboots one node at a time. To
/// reboot several nodes at once, raise `maxUnavailable` in the UpdateManager resource. For each
/// node, the operator checks the etcd quorum, drains the node, and reboots the host. If smartup has
/// set up the cluster, the API traffic first moves to the other servers. The node is uncordoned after
/// the health checks pass.
///
/// The reboots do not wait for a maintenance window. If a node fails, the operator skips the
/// remaining nodes.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  # Reboot one node
  smartup reboot node2

  # Reboot three nodes without a prompt
  smartup reboot node1 node2 node3 --yes")]
pub struct RebootCommand {
    /// Nodes to reboot: node names, or hosts from the cluster config
    #[arg(value_name = "NODE", required = true)]
    nodes: Vec<String>,
    #[command(flatten)]
    dry_run: DryRunArgs,
    #[command(flatten)]
    api: ApiTargetArgs,
    #[command(flatten)]
    confirm: ConfirmArgs,
    #[command(flatten)]
    format: output::FormatArgs,
}

impl RebootCommand {
    pub async fn run(self) -> Result<ExitCode> {
        if !self.confirm.yes && !self.dry_run.enabled {
            output::require_confirmation(
                &self.api.describe_target()?,
                &format!("This drains and reboots {}.\n", self.nodes.join(", ")),
            )?;
        }
        let api = self.api.with_dry_run(self.dry_run.enabled);
        run_node_request(&api, &self.nodes, self.format.output, |at| NodeRequest {
            rollback: None,
            at,
            command: None,
            drain: true,
            reboot: true,
        })
        .await
    }
}
