//! `smartup updates test-notification`: sends a test notification through the operator.

use clap::Args;
use cluster::updates::client::REQUEST_TIMEOUT;
use cluster::updates::status::test_notification;
use system::Result;

use crate::commands::api_target::ApiTargetArgs;
use crate::output;

#[derive(Debug, Args)]
pub struct TestNotificationCommand {}

impl TestNotificationCommand {
    pub async fn run(self, target: &ApiTargetArgs) -> Result<()> {
        let objects = target.open_objects(REQUEST_TIMEOUT).await?;
        test_notification(&objects, output::print_progress).await
    }
}
