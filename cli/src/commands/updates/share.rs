//! `smartup updates share`: prints a kubeconfig that can read only the rollout status.

use clap::Args;
use cluster::updates::client::REQUEST_TIMEOUT;
use cluster::updates::share::share_rollout_status;
use system::Result;

use super::print_line;
use crate::commands::api_target::ApiTargetArgs;

#[derive(Debug, Args)]
pub struct ShareCommand {}

impl ShareCommand {
    pub async fn run(self, target: &ApiTargetArgs) -> Result<()> {
        let (objects, url) = target.open_shared(REQUEST_TIMEOUT).await?;
        if let Some(kubeconfig) = share_rollout_status(&objects, &url, print_line).await? {
            print!("{kubeconfig}");
        }
        Ok(())
    }
}
