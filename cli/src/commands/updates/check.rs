//! `smartup updates check`: requests an immediate check for updates on all nodes.

use clap::Args;
use cluster::updates::client::REQUEST_TIMEOUT;
use cluster::updates::immediate::request_check;
use system::Result;

use super::print_line;
use crate::commands::api_target::ApiTargetArgs;

#[derive(Debug, Args)]
pub struct CheckCommand {}

impl CheckCommand {
    pub async fn run(self, target: &ApiTargetArgs) -> Result<()> {
        let objects = target.open_objects(REQUEST_TIMEOUT).await?;
        request_check(&objects, print_line).await?;
        if !objects.dry_run {
            anstream::println!("Run `smartup updates status --watch` to see the results.");
        }
        Ok(())
    }
}
