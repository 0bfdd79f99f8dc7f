//! `smartup status`: shows the status of the cluster and its hosts.

use std::process::ExitCode;
use std::time::Duration;

use clap::Args;
use cluster::console::ProgressOptions;
use cluster::hosts::set::HostSet;
use cluster::target::Scope;
use host::job::host::GetStatus;
use host::status::{self, ApiReport, StatusReport};
use kube::Client;
use serde_json::{Value, json};
use system::{BasicConsole as _, Machine, Result};

use super::api_target::ApiTargetArgs;
use crate::exit;
use crate::output::{self, OutputFormat, Terminal};
use crate::signals::stop_on_signal;

/// Show the status of the cluster and its hosts
///
/// Shows the nodes and the etcd members. If the cluster has a virtual IP (VIP), also shows the
/// server that holds the VIP. For each host, shows the state of the systemd units, firewall rules
/// and files that smartup manages. The exit code is 1 if the Kubernetes API is unreachable through
/// the VIP or the endpoint. With a kubeconfig, shows only the patch status and the nodes.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  # Show the status of all hosts
  smartup status -f cluster.yaml

  # Watch the cluster from this host
  smartup status --local --watch

  # Print the nodes as JSON
  smartup status --local -o json | jq .nodes")]
pub struct StatusCommand {
    #[command(flatten)]
    format: output::FormatArgs,
    /// Refresh the status every two seconds
    #[arg(short, long)]
    watch: bool,
    #[command(flatten)]
    target: ApiTargetArgs,
}

impl StatusCommand {
    pub async fn run(self, machine: &Machine) -> Result<ExitCode> {
        if let Some(client) = self.target.api_client(Scope::HostsOrApi).await? {
            let target = self.target.describe_target()?;
            return self
                .repeat(async || Box::pin(self.show_api(&client, &target)).await)
                .await;
        }

        let hosts = self
            .target
            .host_args()
            .hosts(machine, Scope::HostsOrApi, true, ProgressOptions::default())
            .await?;
        self.repeat(async || Box::pin(self.show_hosts(&*hosts)).await)
            .await
    }

    async fn show_api(&self, client: &Client, target: &str) -> Result<ExitCode> {
        let report = ApiReport::read(client, jiff::Timestamp::now()).await;
        self.clear_screen();
        anstream::eprintln!("Status of {target}:");
        match report {
            Ok(report) => output::print_data(&report, self.format.output, ApiReport::render)?,
            Err(error) if self.watch => Terminal.error(&error),
            Err(error) => return Err(error),
        }
        Ok(ExitCode::SUCCESS)
    }

    async fn show_hosts(&self, hosts: &dyn HostSet) -> Result<ExitCode> {
        let mut responses = hosts.call_all(hosts.all(), &GetStatus).await;
        self.clear_screen();
        if let Some((_, report)) = responses.pop_if(|_| hosts.is_local()) {
            let report = report?;
            output::print_data(&report, self.format.output, status::render_status)?;
            Ok(exit::report_code(report.is_api_reachable()))
        } else {
            self.print_all(responses)
        }
    }

    /// Calls `show` once, or until the user interrupts `--watch`.
    async fn repeat(&self, show: impl AsyncFn() -> Result<ExitCode>) -> Result<ExitCode> {
        let stop = stop_on_signal()?;
        loop {
            let code = show().await?;
            if !self.watch {
                return Ok(code);
            }
            tokio::select! {
                () = stop.cancelled() => return Ok(ExitCode::SUCCESS),
                () = tokio::time::sleep(Duration::from_secs(2)) => {}
            }
        }
    }

    fn clear_screen(&self) {
        if self.watch && self.format.output == OutputFormat::Table {
            // Move the cursor to the top left corner, and clear the screen.
            print!("\x1b[H\x1b[2J");
        }
    }

    fn print_all(
        &self,
        responses: Vec<(&config::HostSpec, Result<StatusReport>)>,
    ) -> Result<ExitCode> {
        let all: Vec<(&str, Result<StatusReport, String>)> = responses
            .into_iter()
            .map(|(host, status)| (host.host.as_str(), status.map_err(|e| e.chain())))
            .collect();
        let data: Vec<Value> = all
            .iter()
            .map(|(host, status)| match status {
                Ok(status) => json!({ "host": host, "report": status }),
                Err(error) => json!({ "host": host, "error": error }),
            })
            .collect();
        output::print_data(&data, self.format.output, |_| describe_all(&all))?;
        Ok(exit::report_code(all.iter().all(|(_, status)| {
            status.as_ref().is_ok_and(StatusReport::is_api_reachable)
        })))
    }
}

/// Formats the output of `smartup status`: the status of the cluster, followed by the status of
/// each host. The cluster status comes from the host with the best [`StatusReport::view_rank`].
fn describe_all(all: &[(&str, Result<StatusReport, String>)]) -> String {
    let statuses: Vec<&StatusReport> = all
        .iter()
        .filter_map(|(_, status)| status.as_ref().ok())
        .collect();
    let best = statuses.iter().min_by_key(|status| status.view_rank());
    let mut text: Vec<String> = best.iter().map(|t| status::format_cluster(t)).collect();
    for (host, status) in all {
        text.push(String::new());
        text.push(match status {
            Ok(status) => status::format_host(status, "HOST  "),
            Err(error) => format!("HOST   {host}: {error}"),
        });
    }
    text.join("\n").trim_start().to_owned()
}
