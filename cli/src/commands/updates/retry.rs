//! `smartup updates retry`: releases the versions that a failed update has stopped.

use clap::Args;
use cluster::updates::client::REQUEST_TIMEOUT;
use cluster::updates::retry::retry_stopped;
use system::Result;

use super::print_line;
use crate::commands::api_target::ApiTargetArgs;

#[derive(Debug, Args)]
pub struct RetryCommand {}

impl RetryCommand {
    pub async fn run(self, target: &ApiTargetArgs) -> Result<()> {
        let objects = target.open_objects(REQUEST_TIMEOUT).await?;
        retry_stopped(&objects, print_line).await
    }
}
