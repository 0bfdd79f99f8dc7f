//! `smartup updates run`: updates nodes now.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use clap::Args;
use engine::{Error, Result};
use serde_json::{Value, json};
use updates::UpdateStage;
use updates::names::{POLICY_LABEL, RUN_ANNOTATION};

use super::apply_edit::{no_such_node, object_json};
use super::client::{ApiReach, QUESTION, apply_patch};
use super::view::current_obstacle;

/// Time that the operator has to bring a change into the status; enough for 5,000 nodes.
const STATUS_TIMEOUT: Duration = Duration::from_secs(10);
/// Pause between two looks at the status.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Labels of the nodes, by name.
type NodeLabels = BTreeMap<String, BTreeMap<String, String>>;

#[derive(Debug, Args)]
pub struct RunUpdateCommand {
    /// The nodes, by name
    #[arg(value_name = "NODE", required = true)]
    nodes: Vec<String>,
    /// Do not wait for a window, nor for the time after a failure; without it nothing is done
    #[arg(long)]
    now: bool,
}

impl RunUpdateCommand {
    pub async fn run(self, reach: &ApiReach) -> Result<()> {
        if !self.now {
            let again = format!("smartup updates run {} --now", self.nodes.join(" "));
            return Err(Error::invalid(
                "--now is missing: nodes are updated in their turn anyway, and this command is \
                 for those that must not wait",
            )
            .hint(again));
        }
        let objects = reach.open_objects(QUESTION).await?;
        let mut manager = object_json(&objects.read_manager().await?)?;
        if objects.node_updates.is_none() {
            return Err(Error::failed(
                "this cluster's operator is not smartup's: it updates nodes when it wants to",
            ));
        }
        let known = objects.node_labels().await?;
        if let Some(unknown) = self.nodes.iter().find(|n| !known.contains_key(n.as_str())) {
            return Err(no_such_node(
                unknown,
                &known.keys().map(String::as_str).collect::<Vec<_>>(),
            ));
        }
        let began = Instant::now();
        while began.elapsed() < STATUS_TIMEOUT
            && self
                .nodes
                .iter()
                .any(|node| is_status_stale(&manager, &known, node))
        {
            tokio::time::sleep(POLL_INTERVAL).await;
            manager = object_json(&objects.read_manager().await?)?;
        }
        let now = objects.api_time().await?;
        for node in &self.nodes {
            // nothing but the annotation is touched, so no version is needed
            let patch =
                json!({ "metadata": { "annotations": { RUN_ANNOTATION: now.to_string() } } });
            let done = apply_patch(&objects.nodes, node, &patch).await?;
            done.ok_or_else(|| {
                Error::failed(format!("{node} is being changed by somebody else"))
                    .hint("run the same command again")
            })?;
            match describe_obstacle(&manager, &known, node) {
                None => {
                    anstream::println!("{node}: an update was asked for, which stands for an hour");
                }
                Some(why) => anstream::println!(
                    "{node}: an update was asked for, which stands for an hour; at present: {why}"
                ),
            }
        }
        anstream::println!("smartup updates status --watch shows what comes of it");
        Ok(())
    }
}

/// Obstacle to a node's update, or that the status is too old to tell.
fn describe_obstacle(manager: &Value, labels: &NodeLabels, node: &str) -> Option<String> {
    if is_status_stale(manager, labels, node) {
        return Some("the operator has not caught up with the last change yet".into());
    }
    current_obstacle(manager, node)
}

/// True if the status is about an earlier spec, or gives the node another stage than its policy
/// does: that is a label of the node, and makes no new generation.
fn is_status_stale(manager: &Value, labels: &NodeLabels, node: &str) -> bool {
    let status = &manager["status"];
    if status["observedGeneration"].as_i64() < manager["metadata"]["generation"].as_i64() {
        return true;
    }
    let wanted = labels
        .get(node)
        .and_then(|own| own.get(POLICY_LABEL)?.parse::<UpdateStage>().ok());
    let listed = status["nodes"]
        .as_array()
        .and_then(|all| all.iter().find(|entry| entry["id"] == node));
    wanted
        .zip(listed)
        .is_some_and(|(stage, entry)| entry["stageName"] != stage.as_str())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stale_status_does_not_say_that_nothing_is_due() {
        for (generation, policy, wanted) in [
            (1, "slow", "nothing is due"),
            (1, "auto", "nothing is due"),
            (1, "fast", "not caught up"),
            (2, "slow", "not caught up"),
        ] {
            let manager = json!({
                "metadata": { "generation": generation },
                "status": { "observedGeneration": 1, "nodes": [
                    { "id": "h1", "stageName": "slow", "rpmPackages": { "status": "UpToDate" } },
                ] },
            });
            let own = BTreeMap::from([(POLICY_LABEL.to_owned(), policy.to_owned())]);
            let labels = NodeLabels::from([("h1".to_owned(), own)]);
            let said = describe_obstacle(&manager, &labels, "h1").unwrap();
            assert!(said.contains(wanted), "{generation}, {policy}: {said}");
        }
    }
}
