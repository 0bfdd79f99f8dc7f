//! `smartup health`: the daemon behind `smartup-health.service`.

use std::process::ExitCode;

use clap::Args;
use system::Result;

/// Serve the health endpoint for load balancers (internal: `smartup-health.service` runs this
/// command)
#[derive(Debug, Args)]
pub struct HealthCommand {}

impl HealthCommand {
    pub async fn run(self) -> Result<ExitCode> {
        host::health::serve(&k3s::K3sHost::local_or_recorded().await).await?;
        Ok(ExitCode::SUCCESS)
    }
}
