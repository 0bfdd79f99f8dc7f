//! `smartup updates check`: requests an immediate check for updates on all nodes.

use clap::Args;
use kubernetes::route::REQUEST_TIMEOUT;
use system::Result;
use updates_client::immediate::request_check;

use crate::commands::api_target::ApiTargetArgs;
use crate::output;

#[derive(Debug, Args)]
pub struct CheckCommand {}

impl CheckCommand {
    pub async fn run(self, target: &ApiTargetArgs) -> Result<()> {
        let objects = target.open_objects(REQUEST_TIMEOUT).await?;
        request_check(&objects, output::print_progress).await?;
        if !objects.dry_run {
            output::print_line("Run `smartup updates status --watch` to see the results.")?;
        }
        Ok(())
    }
}
