//! `smartup handover`: the commands that the k3s unit of a server runs when the unit stops.

use std::process::ExitCode;

use clap::{Args, ValueEnum};
use host::availability::handover;
use system::Result;

/// Hand over the work of this server to the other servers (internal: the k3s unit runs this
/// command)
#[derive(Debug, Args)]
pub struct HandoverCommand {
    /// Part of the handover to run
    step: HandoverStep,
}

#[derive(Debug, Clone, Copy, ValueEnum)]
enum HandoverStep {
    /// Withdraw this server from the kubernetes Service
    BeforeStop,
    /// Release the leader Leases of this server
    AfterStop,
}

impl HandoverCommand {
    pub async fn run(self) -> Result<ExitCode> {
        // D-Bus can be unavailable during a shutdown.
        let k3s = k3s::K3sHost::at("/").with_recorded_installation();
        match self.step {
            HandoverStep::BeforeStop => handover::before_stop(&k3s).await?,
            HandoverStep::AfterStop => handover::after_stop(&k3s).await?,
        }
        Ok(ExitCode::SUCCESS)
    }
}
