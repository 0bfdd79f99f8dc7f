//! `smartup status`: shows the status of the cluster and its hosts.

use std::process::ExitCode;
use std::time::Duration;

use clap::Args;
use cluster::json::{lenient, read_or_default};
use engine::Result;
use lifecycle::job::host::GetStatus;
use lifecycle::status::{self, HostStatus};
use serde::Deserialize;
use serde_json::{Value, json};

use super::target::TargetArgs;
use crate::exit;
use crate::output::{self, OutputFormat};
use crate::signals::stop_on_signal;

/// Show the status of the cluster and its hosts
///
/// Shows the nodes and the etcd members. If the cluster has a virtual IP (VIP), also shows the
/// server that holds the VIP. For each host, shows the state of the systemd units, firewall rules
/// and files that smartup manages. The exit code is 1 if the Kubernetes API is unreachable through
/// the VIP or the endpoint.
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
    target: TargetArgs,
}

impl StatusCommand {
    pub async fn run(self) -> Result<ExitCode> {
        let stop = stop_on_signal()?;
        let remote = self.target.load_remote(false)?;
        loop {
            let code = match &remote {
                None => {
                    let report = status::gather_status(stop.clone()).await?;
                    self.clear_screen();
                    output::print_data(&report, self.format.output, status::render_status)?;
                    exit::report_code(report.is_api_reachable())
                }
                Some(remote) => {
                    let responses = remote.call_all(&remote.cluster.hosts, &GetStatus).await;
                    self.clear_screen();
                    self.print_all(responses)?
                }
            };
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
        responses: Vec<(&cluster::HostSpec, Result<HostStatus>)>,
    ) -> Result<ExitCode> {
        let all: Vec<(&str, Result<HostStatus, String>)> = responses
            .into_iter()
            .map(|(host, status)| (host.host.as_str(), status.map_err(|e| e.chain())))
            .collect();
        let data: Vec<Value> = all
            .iter()
            .map(|(host, status)| match status {
                Ok(status) => json!({ "host": host, "report": status.report }),
                Err(error) => json!({ "host": host, "error": error }),
            })
            .collect();
        output::print_data(&data, self.format.output, |_| describe_all(&all))?;
        Ok(exit::report_code(all.iter().all(|(_, status)| {
            status.as_ref().is_ok_and(|status| {
                read_or_default::<ReportSummary>(&status.report)
                    .api
                    .reachable
            })
        })))
    }
}

/// The fields of a host's status report that determine the exit code of `smartup status`, and which
/// host's view of the cluster is printed.
#[derive(Default, Deserialize)]
#[serde(default)]
struct ReportSummary {
    #[serde(deserialize_with = "lenient")]
    api: ApiSummary,
    #[serde(deserialize_with = "lenient")]
    host: HostSummary,
}

/// The `api` section of a host's status report, reduced to whether the Kubernetes API is reachable.
#[derive(Default, Deserialize)]
#[serde(default)]
struct ApiSummary {
    #[serde(deserialize_with = "lenient")]
    reachable: bool,
}

/// The `host` section of a host's status report, reduced to the role (server or agent) and whether
/// the host is a witness.
#[derive(Default, Deserialize)]
#[serde(default)]
struct HostSummary {
    #[serde(deserialize_with = "lenient")]
    role: String,
    #[serde(deserialize_with = "lenient")]
    witness: bool,
}

/// Formats the output of `smartup status`: the status of the cluster, followed by the status of
/// each host. The cluster status comes from a server that is not a witness if possible, because a
/// witness or an agent node can be outside the subnet of the VIP.
fn describe_all(all: &[(&str, Result<HostStatus, String>)]) -> String {
    let statuses: Vec<&HostStatus> = all
        .iter()
        .filter_map(|(_, status)| status.as_ref().ok())
        .collect();
    let best = statuses.iter().min_by_key(|status| {
        let ReportSummary { host, .. } = read_or_default(&status.report);
        (host.role != "server", host.witness)
    });
    let mut text: Vec<String> = best.iter().map(|t| t.cluster.clone()).collect();
    for (host, status) in all {
        text.push(String::new());
        text.push(match status {
            Ok(status) => status.host.clone(),
            Err(error) => format!("HOST   {host}: {error}"),
        });
    }
    text.join("\n").trim_start().to_owned()
}
