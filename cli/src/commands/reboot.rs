//! `smartup reboot`: reboots nodes as an update does.

use std::process::ExitCode;

use clap::Args;
use engine::Result;
use updates::NodeRequest;

use super::updates::client::ApiReach;
use super::updates::node_requests::carry_out;
use crate::output::{self, OutputFormat};

/// Reboot nodes with the care of an update
///
/// The maintenance operator does it, one node after the other: etcd keeps its quorum, the floating
/// address moves first, pods leave within their disruption budgets, and the node takes pods again
/// when it is as well as before. It waits for no window.
#[derive(Debug, Args)]
#[command(
    after_help = "Examples:\n  smartup reboot node2\n  smartup reboot -f cluster.yaml node1 node2"
)]
pub struct RebootCommand {
    /// The nodes, by name
    #[arg(value_name = "NODE", required = true)]
    nodes: Vec<String>,
    #[command(flatten)]
    reach: ApiReach,
    /// Do not ask
    #[arg(long)]
    yes: bool,
    /// How the result is printed
    #[arg(
        short,
        long,
        value_enum,
        value_name = "FORMAT",
        default_value = "table"
    )]
    output: OutputFormat,
}

impl RebootCommand {
    pub async fn run(self) -> Result<ExitCode> {
        if !self.yes {
            output::require_consent(&format!("This reboots {}.\n", self.nodes.join(", ")))?;
        }
        carry_out(&self.reach, &self.nodes, self.output, |at| NodeRequest {
            at,
            command: None,
            drain: true,
            reboot: true,
        })
        .await
    }
}
