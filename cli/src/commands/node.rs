//! `smartup node`: does a job that another host's smartup sends.

use std::process::ExitCode;

use clap::Args;
use lifecycle::job;

/// Do a job that another host's smartup sends on stdin (for `smartup apply`)
#[derive(Debug, Args)]
pub struct NodeCommand {
    /// Who sends it, from which machine, for this host's log
    #[arg(long, value_name = "USER@MACHINE")]
    sent_by: Option<String>,
}

impl NodeCommand {
    pub async fn run(self) -> ExitCode {
        job::serve_job(self.sent_by.as_deref()).await
    }
}
