//! `smartup replace`: joins a new host to the cluster, and then removes the host that the new host
//! replaces.

use std::process::ExitCode;

use clap::Args;
use cluster::hosts::prompt_target;
use cluster::removal::replacement::ReplacementPlan;
use config::SshHost;
use serde::Serialize;
use system::Result;

use super::args::RemovalArgs;
use super::connect::ConnectArgs;
use super::target::ConfigFileArgs;
use crate::output::{self, OutputArgs};

/// Replace a node with a new host
///
/// The new host inherits the old host's role, labels, taints and other settings from the cluster
/// config. When the new node is ready, smartup writes the new host to the config and removes the
/// old node like `smartup remove`. Run the command again to resume an interrupted replacement.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  # Replace node4 with node7
  smartup replace node4 node7

  # Preview the replacement of a host that is listed by IP address
  smartup replace 10.0.0.13 10.0.0.23 -f production.yaml --dry-run")]
pub struct ReplaceCommand {
    /// Host to remove, as listed in the cluster config
    old: SshHost,
    /// Host to add: a hostname, an IP address, or an alias from ~/.ssh/config
    new: SshHost,
    #[command(flatten)]
    config: ConfigFileArgs,
    #[command(flatten)]
    removal: RemovalArgs,
    #[command(flatten)]
    connect: ConnectArgs,
    #[command(flatten)]
    output: OutputArgs,
}

#[derive(Debug, Serialize)]
struct ReplaceResult<'a> {
    old: &'a str,
    new: &'a str,
    changes: Vec<String>,
}

impl ReplaceCommand {
    pub async fn run(self, verbose: u8) -> Result<ExitCode> {
        let dry_run = self.removal.dry_run.enabled;
        let remote = self.connect.load_hosts(&self.config.path(), !dry_run)?;
        let options = self.removal.options();
        let progress = self.output.progress(verbose);
        let plan = Box::pin(ReplacementPlan::new(remote, &self.old, &self.new, options)).await?;
        if !dry_run && !self.removal.confirm.yes {
            let target = prompt_target::config(&self.config.path());
            output::require_confirmation(&target, &self.question(&plan))?;
        }

        let done = Box::pin(plan.run(progress)).await;
        if dry_run {
            return self.output.print_dry_run(done);
        }

        let result = done.map(|changes| ReplaceResult {
            old: self.old.as_str(),
            new: self.new.as_str(),
            changes,
        });
        self.output
            .print(result, |result| result.changes.join("\n"))?;
        Ok(ExitCode::SUCCESS)
    }

    fn question(&self, plan: &ReplacementPlan) -> String {
        let path = self.config.path();
        let old = &self.old;
        let new = &self.new;
        let file = path.display();
        let role = plan.role();
        let written = if plan.is_written() {
            String::new()
        } else {
            format!("smartup also replaces {old} with {new} in {file}.\n")
        };
        format!(
            "This adds {new} to the cluster with the role {role}, and then removes {old}.\n\
             The local k3s data of {old} will be lost.\n{written}"
        )
    }
}
