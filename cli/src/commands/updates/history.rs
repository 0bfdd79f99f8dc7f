//! `smartup updates history`: lists the finished updates.

use clap::Args;
use jiff::Zoned;
use system::{Error, Result};
use updates_client::history::{format_history, past_updates};

use crate::commands::api_target::ApiTargetArgs;
use crate::output;

#[derive(Debug, Args)]
pub struct HistoryCommand {
    /// Names of the nodes to show [default: all nodes]
    #[arg(value_name = "NODE")]
    nodes: Vec<String>,
    #[command(flatten)]
    format: output::FormatArgs,
}

impl HistoryCommand {
    pub async fn run(self, target: &ApiTargetArgs) -> Result<()> {
        let sources = Box::pin(target.open_audit()).await?;
        let nodes = Box::pin(sources.read_records(&self.nodes)).await?;
        let mut errors = Vec::new();
        if sources.lacks_nodes {
            errors.push("the history of the other nodes is unavailable".to_owned());
        }
        for node in &nodes {
            errors.extend(node.errors.iter().map(|e| format!("{}: {e}", node.node)));
        }

        let history = past_updates(nodes);
        if errors.is_empty() || !history.is_empty() {
            output::print_data(&history, self.format.output, |all| {
                format_history(all, &self.nodes, Zoned::now().time_zone())
            })?;
        }

        if errors.is_empty() {
            return Ok(());
        }
        Err(Error::failed("the update history is incomplete")
            .because(errors.join("\n  "))
            .hint("resolve the reported errors, and run the command again"))
    }
}
