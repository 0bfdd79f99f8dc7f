//! `smartup updates share`: prints a kubeconfig that can read only the rollout status.

use clap::Args;
use kubernetes::route::REQUEST_TIMEOUT;
use system::Result;
use updates_client::share::share_rollout_status;

use crate::commands::api_target::ApiTargetArgs;
use crate::output;

#[derive(Debug, Args)]
pub struct ShareCommand {}

impl ShareCommand {
    pub async fn run(self, target: &ApiTargetArgs) -> Result<()> {
        let (objects, url) = target.open_shared(REQUEST_TIMEOUT).await?;
        if let Some(kubeconfig) =
            share_rollout_status(&objects, &url, output::print_progress).await?
        {
            output::print_text(&kubeconfig)?;
        }
        Ok(())
    }
}
