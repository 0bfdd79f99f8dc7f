//! `smartup updates test-notification`: sends a test notification through the operator.

use clap::Args;
use kubernetes::route::REQUEST_TIMEOUT;
use system::Result;
use updates_client::status::test_notification;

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
