//! `smartup run`: runs a command on several hosts, in parallel or as a rolling operation.

use std::process::ExitCode;

use clap::Args;
use cluster::hosts::shell_command::{HostOutput, describe_host, preview, run_on_all, summary};
use system::Result;
use updates_api::{HostCommand, NodeRequest};

use super::api_target::ApiTargetArgs;
use super::args::DryRunArgs;
use super::updates::node_requests::run_node_request;
use crate::exit;
use crate::output::{self, OutputFormat};

/// Run a command on all hosts, in parallel or as a rolling operation
///
/// smartup runs COMMAND as root over SSH, and prints the output of each host. The exit code is 1 if
/// the command fails on any host.
///
/// With --rolling NAME, the smartup operator runs /etc/smartup/commands/NAME on one node at a time.
/// First copy your executable to that path on each host, and install the operator with `smartup
/// enable-updates`. To run on several nodes at once, raise `maxUnavailable` in the UpdateManager
/// resource. If the executable fails or a node does not become healthy, the operator skips the
/// remaining nodes.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  # Run a command on all hosts
  smartup run -- uptime

  # Run a pipeline on two hosts
  smartup run --only node1,node2 -- 'journalctl -u \"k3s*\" | tail'

  # Drain each node, and run /etc/smartup/commands/clean-images on the host
  smartup run --rolling clean-images --drain")]
pub struct RunCommand {
    #[command(flatten)]
    dry_run: DryRunArgs,
    #[command(flatten)]
    api: ApiTargetArgs,
    /// Run only on these hosts (comma-separated). With --rolling, node names are also valid
    #[arg(long, value_name = "HOST", value_delimiter = ',')]
    only: Vec<String>,
    /// Run /etc/smartup/commands/NAME on the nodes as a rolling operation (requires the operator)
    #[arg(long, value_name = "NAME", conflicts_with = "command")]
    rolling: Option<HostCommand>,
    /// With --rolling, drain each node before running the command
    #[arg(long, requires = "rolling", conflicts_with = "command")]
    drain: bool,
    /// With --rolling, drain each node before running the command, and reboot the host if the
    /// command succeeds
    #[arg(long, requires = "rolling", conflicts_with = "command")]
    reboot: bool,
    #[command(flatten)]
    format: output::FormatArgs,
    /// Shell command to run on each host
    #[arg(
        last = true,
        value_name = "COMMAND",
        required_unless_present = "rolling"
    )]
    command: Vec<String>,
}

impl RunCommand {
    pub async fn run(self) -> Result<ExitCode> {
        if let Some(command) = self.rolling {
            let request = |at| NodeRequest {
                rollback: None,
                at,
                command: Some(command),
                drain: self.drain || self.reboot,
                reboot: self.reboot,
            };
            let api = self.api.with_dry_run(self.dry_run.enabled);
            return run_node_request(&api, &self.only, self.format.output, request).await;
        }

        let remote = self.api.load_hosts()?;
        if self.dry_run.enabled {
            let changes = preview(&remote, &self.only, &self.command.join(" ")).await?;
            return output::print_dry_run(changes, self.format.output);
        }

        // Print each result immediately, so that a slow host does not delay the output of other
        // hosts.
        let is_table = matches!(self.format.output, OutputFormat::Table);
        let print_result = |host: &HostOutput| {
            if is_table {
                output::print_progress(&describe_host(host));
            }
        };

        let hosts = run_on_all(&remote, &self.only, &self.command.join(" "), print_result).await?;
        output::print_data(&hosts, self.format.output, |all| summary(all))?;

        let succeeded = hosts.iter().all(|host| host.exit_code == Some(0));
        Ok(exit::report_code(succeeded))
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn drain_and_reboot_require_a_rolling_operation() {
        let parses = |line: &str| {
            let words: Vec<_> = line.split(' ').map(std::ffi::OsString::from).collect();
            crate::commands::parse_command_line(&words).is_ok()
        };
        assert!(parses("smartup run --drain --rolling clean-images"));
        assert!(!parses("smartup run --drain -- uptime"));
        assert!(parses("smartup run --reboot --rolling debian-13"));
        assert!(!parses("smartup run --reboot -- uptime"));
    }
}
