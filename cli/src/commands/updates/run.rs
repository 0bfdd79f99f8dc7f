//! `smartup updates run`: updates nodes now.

use clap::Args;
use control::updates::client::REQUEST_TIMEOUT;
use control::updates::immediate::request_update;
use engine::Result;

use super::print_line;
use crate::commands::api_target::ApiTargetArgs;

#[derive(Debug, Args)]
pub struct RunUpdateCommand {
    /// Names of the nodes to update
    #[arg(value_name = "NODE", required = true)]
    nodes: Vec<String>,
}

impl RunUpdateCommand {
    pub async fn run(self, target: &ApiTargetArgs) -> Result<()> {
        let objects = target.open_objects(REQUEST_TIMEOUT).await?;
        request_update(&objects, &self.nodes, print_line).await?;
        if !objects.dry_run {
            anstream::println!("Run `smartup updates status --watch` to follow the progress.");
        }
        Ok(())
    }
}
