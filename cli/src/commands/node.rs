//! `smartup node`: runs a job that smartup on another host sends over SSH.

use std::process::ExitCode;

use clap::Args;
use host::job;
use system::Machine;

/// Run a job from stdin (internal: smartup runs this command over SSH)
#[derive(Debug, Args)]
pub struct NodeCommand {
    /// User and machine that requested the job, for the audit log
    #[arg(long, value_name = "USER@MACHINE")]
    sent_by: Option<String>,
    #[arg(skip)]
    pub log: job::ForwardingLogWriter,
}

impl NodeCommand {
    pub async fn run(self, machine: &Machine) -> ExitCode {
        job::serve_job(
            crate::local::undiscovered_host(machine),
            &self.log,
            self.sent_by.as_deref(),
        )
        .await
    }
}
