//! `smartup cordon`, `smartup drain` and `smartup uncordon`.

use std::process::ExitCode;
use std::time::Duration;

use clap::Args;
use cluster::cordon::{cordon, refuse_while_updating, uncordon};
use cluster::updates::client::REQUEST_TIMEOUT;
use k3s::{DrainOptions, DrainRules};
use system::Result;

use super::api_target::ApiTargetArgs;
use super::args::{DryRunArgs, parse_duration};
use crate::output::{OutputFormat, print_dry_run};
use crate::signals::stop_on_signal;

/// The cordon reason that `smartup drain` records in an annotation on the node during the drain.
const CORDON_REASON: &str = "smartup drain";

/// Cordon a node and evict its pods
///
/// Like `kubectl drain`, this command respects PodDisruptionBudgets and skips DaemonSet pods. Pods
/// with emptyDir volumes are evicted, and the data in those volumes is lost. If a pod has no
/// controller, smartup refuses to drain the node unless you pass --force.
///
/// After a successful drain, the node remains cordoned until you run `smartup uncordon`.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  # Drain a node for maintenance
  smartup drain node2

  # Allow more time for pods that terminate slowly
  smartup drain node2 --timeout 30m")]
pub struct DrainCommand {
    /// Name of the node
    #[arg(value_name = "NODE")]
    node: String,
    #[command(flatten)]
    dry_run: DryRunArgs,
    #[command(flatten)]
    api: ApiTargetArgs,
    /// Also evict pods without a controller. Kubernetes does not recreate such pods
    #[arg(long)]
    force: bool,
    /// Maximum time to wait for the drain, e.g. 90s or 10m
    #[arg(long, value_name = "DURATION", default_value = "10m", value_parser = parse_duration)]
    timeout: Duration,
}

/// Mark a node as schedulable
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  # Allow pods on node2 again after maintenance
  smartup uncordon node2")]
pub struct UncordonCommand {
    /// Name of the node
    #[arg(value_name = "NODE")]
    node: String,
    #[command(flatten)]
    dry_run: DryRunArgs,
    #[command(flatten)]
    api: ApiTargetArgs,
}

/// Mark a node as unschedulable
///
/// Pods that already run on the node keep running. Run `smartup drain` to evict the pods, or
/// `smartup uncordon` to make the node schedulable again.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  # Prevent new pods from being scheduled on node2
  smartup cordon node2")]
pub struct CordonCommand {
    /// Name of the node
    #[arg(value_name = "NODE")]
    node: String,
    #[command(flatten)]
    dry_run: DryRunArgs,
    #[command(flatten)]
    api: ApiTargetArgs,
}

impl CordonCommand {
    pub async fn run(self) -> Result<ExitCode> {
        let node = self.node.as_str();
        let client = self.api.open_client(REQUEST_TIMEOUT).await?;
        let was_cordoned = cordon(&client, node, self.dry_run.enabled).await?;
        if self.dry_run.enabled {
            let change = (!was_cordoned).then(|| format!("cordon node {node}"));
            return print_dry_run(change.into_iter().collect(), OutputFormat::Table);
        }
        let already = if was_cordoned { "already " } else { "" };
        anstream::println!("node {node} {already}cordoned");
        Ok(ExitCode::SUCCESS)
    }
}

impl DrainCommand {
    pub async fn run(self) -> Result<ExitCode> {
        let client = self.api.open_client(REQUEST_TIMEOUT).await?;
        refuse_while_updating(&client, &self.node).await?;

        let options = DrainOptions {
            timeout: self.timeout,
            rules: DrainRules {
                force: self.force,
                ..DrainRules::default()
            },
            reason: CORDON_REASON.into(),
            stop: stop_on_signal()?,
        };

        if self.dry_run.enabled {
            let changes = k3s::preview_drain(&client, &self.node, &options.rules).await?;
            return print_dry_run(changes, OutputFormat::Table);
        }

        let done = k3s::drain_node(&client, &self.node, &options, |message: &str| {
            anstream::eprintln!("{message}");
        })
        .await?;
        k3s::release_cordon(&client, &self.node).await?;

        anstream::println!(
            "node {} drained ({} evicted)\nTo make the node schedulable again, run \
             `smartup uncordon {}` with the same cluster options (such as -f).",
            self.node,
            config::pluralize(done.evicted.len(), "pod"),
            self.node
        );
        Ok(ExitCode::SUCCESS)
    }
}

impl UncordonCommand {
    pub async fn run(self) -> Result<ExitCode> {
        let client = self.api.open_client(REQUEST_TIMEOUT).await?;
        let was_cordoned = uncordon(&client, &self.node, self.dry_run.enabled).await?;
        if self.dry_run.enabled {
            let change = was_cordoned.then(|| format!("uncordon node {}", self.node));
            return print_dry_run(change.into_iter().collect(), OutputFormat::Table);
        }
        let already = if was_cordoned { "" } else { "already " };
        anstream::println!("node {} {already}uncordoned", self.node);
        Ok(ExitCode::SUCCESS)
    }
}
