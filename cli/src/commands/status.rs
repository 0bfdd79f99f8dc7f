//! `smartup status`: the cluster and this host's part in it.

use std::process::ExitCode;
use std::time::Duration;

use clap::Args;
use engine::Result;
use lifecycle::job::host::GetStatus;
use lifecycle::status::{self, HostStatus};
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
                    exit::report_code(report.api_answers())
                }
                Some(remote) => {
                    let told = remote.call_all(&remote.cluster.hosts, &GetStatus).await;
                    self.clear_screen();
                    self.print_all(told)?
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
            // to the top left, and clear the screen
            print!("\x1b[H\x1b[2J");
        }
    }

    fn print_all(
        &self,
        answers: Vec<(&cluster::HostSpec, Result<HostStatus>)>,
    ) -> Result<ExitCode> {
        let all: Vec<(&str, Result<HostStatus, String>)> = answers
            .into_iter()
            .map(|(host, status)| (host.host.as_str(), status.map_err(|e| e.chain())))
            .collect();
        let data: Vec<Value> = all
            .iter()
            .map(|(host, told)| match told {
                Ok(told) => json!({ "host": host, "report": told.report }),
                Err(why) => json!({ "host": host, "error": why }),
            })
            .collect();
        output::print_data(&data, self.format.output, |_| all_in_words(&all))?;
        Ok(exit::report_code(all.iter().all(|(_, told)| {
            told.as_ref()
                .is_ok_and(|told| told.report["api"]["reachable"] == true)
        })))
    }
}

/// Formats the cluster, followed by each host. The view of the cluster comes from an API server if
/// possible, because a witness or an agent node can be outside the subnet of the VIP.
fn all_in_words(all: &[(&str, Result<HostStatus, String>)]) -> String {
    let told: Vec<&HostStatus> = all
        .iter()
        .filter_map(|(_, told)| told.as_ref().ok())
        .collect();
    let best = told.iter().min_by_key(|status| {
        let host = &status.report["host"];
        (host["role"] != "server", host["witness"] == true)
    });
    let mut text: Vec<String> = best.iter().map(|t| t.cluster.clone()).collect();
    for (host, told) in all {
        text.push(String::new());
        text.push(match told {
            Ok(told) => told.host.clone(),
            Err(why) => format!("HOST   {host}: {why}"),
        });
    }
    text.join("\n").trim_start().to_owned()
}
