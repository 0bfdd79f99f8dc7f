//! `smartup node-filter`: the daemon behind `smartup-node-filter.service`.

use std::process::ExitCode;

use clap::Args;
use system::Result;

/// Restrict cluster-internal ports to the nodes (internal: `smartup-node-filter.service` runs this
/// command)
#[derive(Debug, Args)]
pub struct NodeFilterCommand {}

impl NodeFilterCommand {
    pub async fn run(self) -> Result<ExitCode> {
        host::follow_nodes(&k3s::K3sHost::local_or_recorded().await).await?;
        Ok(ExitCode::SUCCESS)
    }
}
