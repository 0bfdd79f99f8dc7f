//! `smartup run`: a command on many hosts.

use std::process::ExitCode;

use clap::Args;
use engine::Result;
use fleet::remote_command::run_command_line;
use fleet::ssh::CommandExit;
use serde::Serialize;
use updates::{HostCommand, NodeRequest};

use super::updates::client::ApiReach;
use super::updates::node_requests::carry_out;
use crate::exit;
use crate::output::{self, OutputFormat};
use crate::remote::RemoteHosts;

/// Run a command on all hosts at once, or one of the hosts' own in turn
///
/// Over SSH, as root, by each host's shell; what it prints and its exit code are shown by host.
/// With --in-turn the maintenance operator runs a command that root has put into
/// /etc/smartup/commands on each host, on one node after the other, and goes on only when the node
/// is well.
#[derive(Debug, Args)]
#[command(after_help = "Examples:\n  \
    smartup run -f cluster.yaml -- uptime\n  \
    smartup run -f cluster.yaml --only node1,node2 -- 'journalctl -u k3s-server | tail'\n  \
    smartup run -f cluster.yaml --in-turn clean-images --drain")]
pub struct RunCommand {
    #[command(flatten)]
    reach: ApiReach,
    /// Only on these hosts; with --in-turn, on these nodes
    #[arg(long, value_name = "HOST", value_delimiter = ',')]
    only: Vec<String>,
    /// Run this command of the hosts' own on one node after the other
    #[arg(long, value_name = "NAME", conflicts_with = "command")]
    in_turn: Option<HostCommand>,
    /// Take the pods off each node before
    #[arg(long, requires = "in_turn")]
    drain: bool,
    /// How the result is printed
    #[arg(
        short,
        long,
        value_enum,
        value_name = "FORMAT",
        default_value = "table"
    )]
    output: OutputFormat,
    /// The command; a shell reads it
    #[arg(
        last = true,
        value_name = "COMMAND",
        required_unless_present = "in_turn"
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
        if let Some(command) = self.in_turn {
            let request = |at| NodeRequest {
                at,
                command: Some(command),
                drain: self.drain,
                reboot: false,
            };
            return carry_out(&self.reach, &self.only, self.output, request).await;
        }
        let remote = self.reach.load_hosts()?;
        // what one host does for long hides nothing of the others
        let tells = matches!(self.output, OutputFormat::Table);
        let told = |host: &HostOutput| {
            if tells {
                anstream::println!("{}", host_in_words(host));
            }
        };
        let hosts = run_on_all(&remote, &self.only, &self.command.join(" "), told).await?;
        output::print_data(&hosts, self.output, |all| summary(all))?;
        let well = hosts.iter().all(|host| host.exit_code == Some(0));
        Ok(exit::report_code(well))
    }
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
                let lost = "the connection ended before the command did";
                (None, output, Some(lost.into()))
            }
            Err(e) => (None, String::new(), Some(e.chain())),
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
        (None, why) => format!(
            " ({})",
            why.as_deref().unwrap_or("it is not known how it ended")
        ),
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
        0 => format!("{all}: all well."),
        failed => format!("{all}: {well} well, {failed} not."),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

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
            host("h3", None, "", Some("it does not answer")),
        ];
        let said: Vec<String> = hosts.iter().map(host_in_words).collect();
        insta::assert_snapshot!(format!("{}\n{}", said.join("\n"), summary(&hosts)), @r"
        h1
          up 3 days
          load 1
        h2 (exit code 7)
        h3 (it does not answer)
        3 hosts: 1 well, 2 not.
        ");
    }
}
