//! Requests an immediate update of nodes, or an immediate check for updates.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use jiff::Timestamp;
use serde_json::json;
use system::{Error, Result};
use updates_api::UpdateStage;
use updates_api::api::{NodeStatus, Reason};
use updates_api::names::{CHECK_ANNOTATION, INSTANCE, POLICY_LABEL, RUN_ANNOTATION};

use super::node_requests::select_nodes;
use super::objects::{UpdateObjects, missing_manager};
use super::plan::run_preview::preview_run;
use super::stored::StoredManager;
use super::view::current_obstacle;

/// The maximum time to wait for the operator to reflect a change in the `UpdateManager` status. The
/// value is sufficient for 5,000 nodes.
const STATUS_TIMEOUT: Duration = Duration::from_secs(10);
/// The interval between polls of the `UpdateManager` status.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// The labels of all nodes, by node name.
type NodeLabels = BTreeMap<String, BTreeMap<String, String>>;

/// Requests a check for updates on all nodes, and waits briefly until the verdict mentions that check.
/// `report` receives a description of the change.
///
/// # Errors
/// Fails if the `UpdateManager` does not exist, or if an API request fails.
pub async fn request_check(objects: &UpdateObjects, report: impl Fn(&str)) -> Result<()> {
    let manager = objects.read_manager().await?;
    let before = verdict(&manager).map(str::to_owned);

    // The patch changes only the annotation, so the patch needs no `resourceVersion`.
    let now = Timestamp::now().to_string();
    let patch = json!({ "metadata": { "annotations": { CHECK_ANNOTATION: now } } });
    objects
        .patch(&objects.managers, INSTANCE, &patch)
        .await?
        .ok_or_else(missing_manager)?;
    report(&objects.describe_change("requested a check for updates on all nodes"));

    if !objects.dry_run && before.is_some() {
        await_status(objects, manager, |now| verdict(now) != before.as_deref()).await?;
    }
    Ok(())
}

fn verdict(manager: &StoredManager) -> Option<&str> {
    Some(&manager.status().ok()?.overview.as_ref()?.verdict)
}

/// Reads the `UpdateManager` again until it `is_current`, for at most [`STATUS_TIMEOUT`].
async fn await_status(
    objects: &UpdateObjects,
    mut manager: StoredManager,
    is_current: impl Fn(&StoredManager) -> bool,
) -> Result<StoredManager> {
    let started_at = Instant::now();
    while started_at.elapsed() < STATUS_TIMEOUT && !is_current(&manager) {
        tokio::time::sleep(POLL_INTERVAL).await;
        manager = objects.read_manager().await?;
    }
    Ok(manager)
}

/// Requests an update of `nodes` that does not wait for a maintenance window. An empty `nodes`
/// selects all nodes.
///
/// `confirm` receives the expected drains and reboots before anything changes. `report` receives a
/// line for each node, which includes any reason that currently blocks the update.
///
/// # Errors
/// Fails if a node is unknown, if all updates are within their delay, or if `confirm` or an API
/// request fails.
pub async fn request_update(
    objects: &UpdateObjects,
    nodes: &[String],
    confirm: impl FnOnce(&str) -> Result<()>,
    report: impl Fn(&str),
) -> Result<()> {
    let manager = objects.read_manager().await?;
    let nodes = select_nodes(objects, nodes).await?;
    let known = objects.node_labels().await?;

    let is_current = |manager: &StoredManager| {
        nodes
            .iter()
            .all(|node| is_status_current(manager, &known, node))
    };
    let manager = await_status(objects, manager, is_current).await?;

    let status = manager.status()?;
    let waits_for_delay = |node: &String| {
        is_status_current(&manager, &known, node) && status.node(node).is_some_and(is_delayed)
    };
    if nodes.iter().all(waits_for_delay) {
        return Err(Error::failed(
            "nothing to install: the available updates are within their delay",
        )
        .hint(
            "add --security to install all security fixes now, or --package NAME or --cve ID for \
             one fix",
        ));
    }

    confirm(&preview_run(objects, &nodes, None).await?)?;

    let now = objects.api_time().await?;
    for node in &nodes {
        // The patch changes only the annotation, so the patch needs no `resourceVersion`.
        let patch = json!({ "metadata": { "annotations": { RUN_ANNOTATION: now.to_string() } } });
        let patched = objects.patch(&objects.nodes, node, &patch).await?;
        patched.ok_or_else(|| {
            Error::failed(format!(
                "cannot update node {node}: conflict with a concurrent change"
            ))
            .hint("run the same command again")
        })?;

        let requested = format!("{node}: update requested, valid for 1h");
        let change = match describe_obstacle(&manager, &known, node) {
            None => requested,
            Some(reason) => format!("{requested}; currently blocked: {reason}"),
        };
        report(&objects.describe_change(&change));
    }

    Ok(())
}

/// Returns true if a node lacks updates, and only waits for their stage delay.
fn is_delayed(node: &NodeStatus) -> bool {
    let reasons: Vec<_> = node.items().filter_map(|i| i.reason.as_ref()).collect();
    !reasons.is_empty() && reasons.iter().all(|r| **r == Reason::WaitingForStageDelay)
}

/// Describes the reason that blocks the update of a node, or reports that the status is stale.
/// Returns `None` if nothing blocks the update.
fn describe_obstacle(manager: &StoredManager, labels: &NodeLabels, node: &str) -> Option<String> {
    match manager.status() {
        Ok(status) if is_status_current(manager, labels, node) => {
            current_obstacle(&manager.spec.valid, status.node(node))
        }
        _ => Some("the operator has not processed the latest change yet".into()),
    }
}

/// Returns true if the status describes the current generation of the spec, the current suspension,
/// and the stage that the node's policy label requests. A change of an annotation or a label creates
/// no new generation.
fn is_status_current(manager: &StoredManager, labels: &NodeLabels, node: &str) -> bool {
    let desired = labels
        .get(node)
        .and_then(|node_labels| node_labels.get(POLICY_LABEL)?.parse::<UpdateStage>().ok());

    manager.status().is_ok_and(|status| {
        let has_stage = desired
            .zip(status.node(node))
            .is_none_or(|(stage, entry)| entry.stage_name == Some(stage));
        let has_suspension = status.suspended == manager.spec.valid.is_suspended(Timestamp::now());
        has_stage && has_suspension && status.observed_generation >= manager.metadata.generation
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_status_from_before_a_resume_is_stale() {
        let manager = StoredManager::parse(json!({
            "metadata": { "generation": 1 },
            "spec": {},
            "status": { "observedGeneration": 1, "suspended": true },
        }));

        assert!(!is_status_current(&manager, &NodeLabels::new(), "h1"));
    }

    #[test]
    fn reports_a_stale_status_instead_of_no_updates() {
        for (generation, policy, expected) in [
            (1, "slow", "has no updates"),
            (1, "auto", "has no updates"),
            (1, "fast", "has not processed"),
            (2, "slow", "has not processed"),
        ] {
            let manager = StoredManager::parse(json!({
                "metadata": { "generation": generation },
                "status": { "observedGeneration": 1, "nodes": [
                    { "id": "h1", "stageName": "slow", "readyKernel": { "status": "UpToDate" }, "rpmPackages": { "status": "UpToDate" } },
                ] },
            }));
            let node_labels = BTreeMap::from([(POLICY_LABEL.to_owned(), policy.to_owned())]);
            let labels = NodeLabels::from([("h1".to_owned(), node_labels)]);
            let obstacle = describe_obstacle(&manager, &labels, "h1").unwrap();
            assert!(
                obstacle.contains(expected),
                "{generation}, {policy}: {obstacle}"
            );
        }
    }
}
