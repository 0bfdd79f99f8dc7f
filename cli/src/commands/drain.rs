//! `smartup drain` and `smartup uncordon`: pods leave a node, and may come back.

use std::process::ExitCode;
use std::time::Duration;

use clap::Args;
use engine::{Error, Result};
use k3s::{DrainOptions, DrainRules};
use kube::Client;

use super::args::parse_duration;
use super::updates::client::{ApiReach, QUESTION};
use crate::signals::stop_on_signal;

/// Value of the annotation of a node that is being drained.
const CORDONED_FOR: &str = "smartup drain";

/// Take the pods off a node, and keep new ones away
///
/// As `kubectl drain`: pods are evicted within their disruption budgets, those of `DaemonSets`
/// stay. What cannot go elsewhere is named before anything is changed. `smartup uncordon` ends it.
#[derive(Debug, Args)]
#[command(after_help = "Examples:\n  \
    smartup drain node2\n  \
    smartup drain node2 -f cluster.yaml --timeout 30m")]
pub struct DrainCommand {
    /// The node, by name
    #[arg(value_name = "NODE")]
    node: String,
    #[command(flatten)]
    reach: ApiReach,
    /// Evict pods that nothing brings back, too
    #[arg(long)]
    force: bool,
    /// How long the pods may take to go elsewhere, as in 90s or 10m
    #[arg(long, value_name = "TIME", default_value = "10m", value_parser = parse_duration)]
    timeout: Duration,
}

/// Let pods onto a node again
#[derive(Debug, Args)]
#[command(after_help = "Example:\n  smartup uncordon node2")]
pub struct UncordonCommand {
    /// The node, by name
    #[arg(value_name = "NODE")]
    node: String,
    #[command(flatten)]
    reach: ApiReach,
}

impl DrainCommand {
    pub async fn run(self) -> Result<ExitCode> {
        let client = self.reach.open_client(QUESTION).await?;
        refuse_while_updating(&client, &self.node).await?;
        let options = DrainOptions {
            timeout: self.timeout,
            rules: DrainRules {
                force: self.force,
                ..DrainRules::default()
            },
            why: CORDONED_FOR.into(),
            stop: stop_on_signal()?,
        };
        let done = k3s::drain_node(&client, &self.node, &options, |what: &str| {
            anstream::eprintln!("{what}");
        })
        .await?;
        k3s::release_cordon(&client, &self.node).await?;
        anstream::println!(
            "{} takes no pods any more; {} went elsewhere. smartup uncordon {} ends that.",
            self.node,
            done.evicted.len(),
            self.node
        );
        Ok(ExitCode::SUCCESS)
    }
}

impl UncordonCommand {
    pub async fn run(self) -> Result<ExitCode> {
        let client = self.reach.open_client(QUESTION).await?;
        refuse_while_updating(&client, &self.node).await?;
        let was = k3s::lift_cordon(&client, &self.node).await?;
        let said = if was {
            "takes pods again"
        } else {
            "took pods already"
        };
        anstream::println!("{} {said}.", self.node);
        Ok(ExitCode::SUCCESS)
    }
}

/// An update has a cordon of its own, and takes it off itself.
async fn refuse_while_updating(client: &Client, node: &str) -> Result<()> {
    let updating = operator::updating_nodes(client).await.map_err(|e| {
        Error::failed(format!(
            "cannot tell which nodes are being updated: {}",
            k3s::describe_api_error(&e)
        ))
        .hint("smartup status on a server says whether the API answers")
    })?;
    if updating.iter().all(|name| name != node) {
        return Ok(());
    }
    Err(Error::refused(format!(
        "{node} is being updated, which cordons it by itself"
    ))
    .hint("smartup updates status --watch shows when it is through"))
}
