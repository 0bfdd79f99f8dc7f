//! `smartup leave`: takes this server out of its cluster.

use std::process::ExitCode;
use std::time::Duration;

use clap::Args;
use engine::Result;
use lifecycle::job::removal::LeaveCluster;
use lifecycle::node_removal::RemovalOptions;

use super::args::parse_duration;
use super::reset::in_words;
use crate::local;
use crate::output::{self, OutputArgs};

/// Take this server out of its cluster
///
/// Only if etcd keeps its quorum without it. Its pods go elsewhere (disruption budgets are
/// respected), the floating address goes to another server, its etcd member and its node are
/// removed, and then what smartup did here is undone.
#[derive(Debug, Args)]
#[command(after_help = "Examples:\n  smartup leave\n  smartup leave --yes --timeout 30m")]
pub struct LeaveCommand {
    #[command(flatten)]
    how: RemovalArgs,
    #[command(flatten)]
    output: OutputArgs,
}

/// Options that leaving and removing have in common.
#[derive(Debug, Args)]
pub struct RemovalArgs {
    /// Do not ask
    #[arg(long)]
    pub yes: bool,
    /// Evict pods that nothing brings back, and give up volumes on the host's own disk
    #[arg(long)]
    pub force: bool,
    /// How long the pods may take to go elsewhere, as in 90s or 10m
    #[arg(long, value_name = "TIME", default_value = "10m", value_parser = parse_duration)]
    pub timeout: Duration,
    /// Remove the packages that smartup installed there as well
    #[arg(long)]
    pub packages: bool,
}

impl RemovalArgs {
    /// Returns the options for the removal jobs.
    pub fn removal_options(&self) -> RemovalOptions {
        RemovalOptions {
            force: self.force,
            timeout: self.timeout,
            packages: self.packages,
        }
    }
}

impl LeaveCommand {
    pub async fn run(self, verbose: u8) -> Result<ExitCode> {
        if !self.how.yes {
            output::require_consent(
                "This takes this host out of its cluster and undoes what smartup did here.\n",
            )?;
        }
        let job = LeaveCluster(self.how.removal_options());
        let departure = local::run(job, &self.output, verbose).await;
        self.output.print(departure, |all| {
            format!("{}\n{}", all.done.join("\n"), in_words(&all.undone))
        })?;
        Ok(ExitCode::SUCCESS)
    }
}
