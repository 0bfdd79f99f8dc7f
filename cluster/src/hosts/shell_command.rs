//! Runs a shell command on several hosts in parallel.

use futures::{StreamExt as _, TryStreamExt as _};
use remote::remote_command::run_command_line;
use remote::ssh::CommandExit;
use serde::Serialize;
use system::{Error, Result};
use tokio::sync::Semaphore;

use crate::hosts::remote::RemoteHosts;

#[derive(Debug, Serialize)]
pub struct HostOutput {
    pub host: String,
    /// The exit code of the command. `None` if the command did not start, a signal killed the
    /// command, or the connection was lost.
    pub exit_code: Option<u32>,
    /// The output of the command, truncated after 4 MiB.
    pub output: String,
    /// The reason why the command has no exit code. `None` if the command has an exit code.
    pub error: Option<String>,
}

/// Checks that the selected hosts accept a login, and returns one line per host that shows the
/// shell command that would run.
///
/// # Errors
/// Fails if a host is unknown or unreachable.
pub async fn preview(remote: &RemoteHosts, only: &[String], line: &str) -> Result<Vec<String>> {
    let checks = remote.selected_hosts(only)?.into_iter().map(async |host| {
        remote
            .check_reachable(host)
            .await
            .map(|()| format!("{}: run `{line}`", host.host))
    });
    futures::stream::iter(checks)
        .buffered(remote.parallel)
        .try_collect()
        .await
}

/// Runs the shell command `line` on the selected hosts in parallel. Calls `on_result` as soon as
/// each host finishes.
///
/// # Errors
/// Fails if `only` names an unknown host.
pub async fn run_on_all(
    remote: &RemoteHosts,
    only: &[String],
    line: &str,
    on_result: impl Fn(&HostOutput),
) -> Result<Vec<HostOutput>> {
    let ssh = remote
        .transport
        .ssh_options()
        .ok_or_else(|| Error::invalid("a shell command requires an SSH connection"))?;
    let permits = Semaphore::new(remote.parallel);

    let run = remote.selected_hosts(only)?.into_iter().map(async |host| {
        let _permit = permits.acquire().await;
        let target = remote.ssh_target(host);
        let done = run_command_line(ssh, &target, line).await;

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
        on_result(&result);
        result
    });

    Ok(futures::future::join_all(run).await)
}

/// Formats a line with the host name and any failure status, followed by the indented output of the
/// command.
pub fn describe_host(host: &HostOutput) -> String {
    let status = match (host.exit_code, &host.error) {
        (Some(0), _) => String::new(),
        (Some(code), _) => format!(" (exit code {code})"),
        (None, error) => format!(" ({})", error.as_deref().unwrap_or("exit status unknown")),
    };
    let first = format!("{}{status}", host.host);
    let output = host.output.lines().map(|line| format!("  {line}"));
    let lines: Vec<String> = std::iter::once(first).chain(output).collect();
    lines.join("\n")
}

/// Formats a line with the numbers of hosts on which the command succeeded and failed.
pub fn summary(hosts: &[HostOutput]) -> String {
    let succeeded = hosts.iter().filter(|h| h.exit_code == Some(0)).count();
    let all = config::pluralize(hosts.len(), "host");
    match hosts.len() - succeeded {
        0 => format!("{all}: {succeeded} succeeded"),
        failed => format!("{all}: {succeeded} succeeded, {failed} failed"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn prints_the_output_and_exit_status_of_each_host() {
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
        let descriptions: Vec<String> = hosts.iter().map(describe_host).collect();
        insta::assert_snapshot!(format!("{}\n{}", descriptions.join("\n"), summary(&hosts)), @"
        h1
          up 3 days
          load 1
        h2 (exit code 7)
        h3 (connection timed out)
        3 hosts: 1 succeeded, 2 failed
        ");
    }
}
