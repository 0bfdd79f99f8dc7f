//! `smartup run`: a command on many hosts.

use std::process::ExitCode;

use clap::Args;
use engine::Result;
use fleet::remote_command::run_command_line;
use fleet::ssh::CommandExit;
use futures::{StreamExt as _, TryStreamExt as _};
use serde::Serialize;
use updates::{HostCommand, NodeRequest};

use super::args::DryRunArgs;
use super::updates::client::ApiReach;
use super::updates::node_requests::carry_out;
use crate::exit;
use crate::output::{self, OutputFormat};
use crate::remote::RemoteHosts;

/// Run a command on all hosts, in parallel or as a rolling operation
///
/// smartup runs COMMAND as root over SSH, and prints the output of each host. The exit code is 1 if
/// the command fails on any host.
///
/// With --rolling NAME, the smartup operator runs /etc/smartup/commands/NAME on one node at a time.
/// First copy your executable to that path on each host, and install the operator with `smartup
/// updates enable`. To run on several nodes at once, raise `maxUnavailable` in the UpdateManager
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
    reach: ApiReach,
    /// Run only on these hosts (comma-separated). With --rolling, use the Kubernetes node names
    #[arg(long, value_name = "HOST", value_delimiter = ',')]
    only: Vec<String>,
    /// Run /etc/smartup/commands/NAME on the nodes as a rolling operation (requires the operator)
    #[arg(long, value_name = "NAME", conflicts_with = "command")]
    rolling: Option<HostCommand>,
    /// With --rolling, drain each node before running the command
    #[arg(long, requires = "rolling", conflicts_with = "command")]
    drain: bool,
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

/// Result of a command on a host.
#[derive(Debug, Serialize)]
struct HostOutput {
    host: String,
    /// Exit code; None: it was killed, or its end was not heard of.
    exit_code: Option<u32>,
    /// All that it printed.
    output: String,
    /// Reason why it was not run, or how it ended without an exit code.
    error: Option<String>,
}

impl RunCommand {
    pub async fn run(self) -> Result<ExitCode> {
        if let Some(command) = self.rolling {
            let request = |at| NodeRequest {
                at,
                command: Some(command),
                drain: self.drain,
                reboot: false,
            };
            let reach = self.reach.with_dry_run(self.dry_run.enabled);
            return carry_out(&reach, &self.only, self.format.output, request).await;
        }
        let remote = self.reach.load_hosts()?;
        if self.dry_run.enabled {
            let changes = preview(&remote, &self.only, &self.command.join(" ")).await?;
            return output::print_dry_run(changes, self.format.output);
        }
        // what one host does for long hides nothing of the others
        let tells = matches!(self.format.output, OutputFormat::Table);
        let told = |host: &HostOutput| {
            if tells {
                anstream::println!("{}", host_in_words(host));
            }
        };
        let hosts = run_on_all(&remote, &self.only, &self.command.join(" "), told).await?;
        output::print_data(&hosts, self.format.output, |all| summary(all))?;
        let well = hosts.iter().all(|host| host.exit_code == Some(0));
        Ok(exit::report_code(well))
    }
}

/// Checks that the selected hosts accept a login, and returns one line per host.
async fn preview(remote: &RemoteHosts, only: &[String], line: &str) -> Result<Vec<String>> {
    let hosts = remote.selected_hosts(only)?.into_iter();
    let checks = hosts.map(async |host| {
        let reachable = remote.check_reachable(host).await;
        reachable.map(|()| format!("{}: run `{line}`", host.host))
    });
    let checks = futures::stream::iter(checks).buffered(remote.parallel);
    checks.try_collect().await
}

/// `told` gets each host's result as soon as there is one.
async fn run_on_all(
    remote: &RemoteHosts,
    only: &[String],
    line: &str,
    told: impl Fn(&HostOutput),
) -> Result<Vec<HostOutput>> {
    let asked = remote.selected_hosts(only)?.into_iter();
    let run = asked.map(async |host| {
        let target = remote.ssh_target(host);
        let done = run_command_line(&remote.common, &target, line).await;
        let (exit_code, output, error) = match done {
            Ok((CommandExit::Code(code), output)) => (Some(code), output, None),
            Ok((CommandExit::Signal(signal), output)) => {
                (None, output, Some(format!("killed by SIG{signal}")))
            }
            Ok((CommandExit::Lost, output)) => {
                let lost = "the connection was lost before the command finished";
                (None, output, Some(lost.into()))
            }
            Err(e) => (None, String::new(), Some(e.chain_with_hint())),
        };
        let result = HostOutput {
            host: host.host.to_string(),
            exit_code,
            output,
            error,
        };
        told(&result);
        result
    });
    Ok(futures::future::join_all(run).await)
}

/// The host with how it ended, and its output below.
fn host_in_words(host: &HostOutput) -> String {
    let ended = match (host.exit_code, &host.error) {
        (Some(0), _) => String::new(),
        (Some(code), _) => format!(" (exit code {code})"),
        (None, why) => format!(" ({})", why.as_deref().unwrap_or("exit status unknown")),
    };
    let first = format!("{}{ended}", host.host);
    let output = host.output.lines().map(|line| format!("  {line}"));
    let lines: Vec<String> = std::iter::once(first).chain(output).collect();
    lines.join("\n")
}

fn summary(hosts: &[HostOutput]) -> String {
    let well = hosts.iter().filter(|h| h.exit_code == Some(0)).count();
    let all = cluster::pluralize(hosts.len(), "host");
    match hosts.len() - well {
        0 => format!("{all}: {well} succeeded"),
        failed => format!("{all}: {well} succeeded, {failed} failed"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn drain_requires_a_rolling_operation() {
        let parses = |line: &str| {
            let words: Vec<_> = line.split(' ').map(std::ffi::OsString::from).collect();
            crate::commands::parse_command_line(&words).is_ok()
        };
        assert!(parses("smartup run --drain --rolling clean-images"));
        assert!(!parses("smartup run --drain -- uptime"));
    }

    #[test]
    fn each_host_has_its_output_and_its_end() {
        let host = |name: &str, exit_code, output: &str, error: Option<&str>| HostOutput {
            host: name.into(),
            exit_code,
            output: output.into(),
            error: error.map(str::to_owned),
        };
        let hosts = [
            host("h1", Some(0), "up 3 days\nload 1", None),
            host("h2", Some(7), "", None),
            host("h3", None, "", Some("connection timed out")),
        ];
        let said: Vec<String> = hosts.iter().map(host_in_words).collect();
        insta::assert_snapshot!(format!("{}\n{}", said.join("\n"), summary(&hosts)), @"
        h1
          up 3 days
          load 1
        h2 (exit code 7)
        h3 (connection timed out)
        3 hosts: 1 succeeded, 2 failed
        ");
    }
}
