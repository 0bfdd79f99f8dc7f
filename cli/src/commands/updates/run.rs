//! `smartup updates run`: updates nodes now.

use clap::Args;
use engine::{Error, Result};
use serde_json::json;
use updates::names::RUN_ANNOTATION;

use super::apply_edit::{no_such_node, object_json};
use super::client::{ApiReach, QUESTION, apply_patch};
use super::view::current_obstacle;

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
        let manager = object_json(&objects.read_manager().await?)?;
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
            match current_obstacle(&manager, node) {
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
