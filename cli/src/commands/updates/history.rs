//! `smartup updates history`: lists the finished updates.

use clap::Args;
use control::updates::client::REQUEST_TIMEOUT;
use control::updates::history::{format_history, read_history};
use engine::Result;
use jiff::Zoned;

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
        let objects = target.open_objects(REQUEST_TIMEOUT).await?;
        let history = read_history(&objects, &self.nodes).await?;
        output::print_data(&history, self.format.output, |all| {
            format_history(all, &self.nodes, Zoned::now().time_zone())
        })
    }
}
