//! `smartup daemon`: the node daemon behind `smartup-node.service`.

use std::process::ExitCode;

use clap::Args;
use system::Result;

/// Run the node daemon (internal: `smartup-node.service` runs this command)
#[derive(Debug, Args)]
pub struct DaemonCommand {}

impl DaemonCommand {
    pub async fn run(self) -> Result<ExitCode> {
        host::daemon::run(&k3s::K3sHost::local_or_recorded().await).await?;
        Ok(ExitCode::SUCCESS)
    }
}
