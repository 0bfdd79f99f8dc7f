//! Keeps kured from rebooting the nodes that smartup reboots, and reports pilot nodes that do not exist.
//!
//! kured does not reboot a node that runs a pod that matches `--blocking-pod-selector`, so the
//! controller labels the pods of the update agents. Taking kured's lock instead would require write
//! access to a privileged `DaemonSet`, and would not keep kured from rebooting such a node.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::core::v1::Pod;
use kube::api::{Api, ListParams, Patch, PatchParams};
use kube::{Client, ResourceExt as _};
use kubernetes::Kured;
use serde_json::json;
use tokio::time::Instant;
use updates_api::api::{Phase, Reason, Reboots, UpdateManagerSpec};
use updates_api::{ObjectName, names};
use updates_planner::node_status::{Cause, StatusInput};
use updates_planner::{NextStep, PlanAction, Wait};

use super::observed::{NodeView, ObservedCluster};

/// The interval at which a replaced pod gets its label.
const REFRESH_INTERVAL: Duration = Duration::from_secs(10);
/// The time for which one update blocks kured on other nodes. A `Broken` node can stay broken.
const BLOCK_TIMEOUT: SignedDuration = SignedDuration::from_hours(24);

/// Returns a cause if `pilotNodes` names a node that does not exist.
pub(super) fn unknown_nodes_cause(cluster: &ObservedCluster) -> Option<Cause> {
    let spec = cluster.manager.as_ref()?.spec.as_ref().ok()?;
    let unknown: Vec<_> = spec
        .pilot_nodes
        .iter()
        .map(ObjectName::as_str)
        .filter(|name| !cluster.nodes.contains_key(*name))
        .collect();
    if unknown.is_empty() {
        return None;
    }

    let message = format!(
        "The pilot names nodes that do not exist: {}",
        unknown.join(", ")
    );
    Some(Cause {
        remedy: Some("Set `pilotNodes` to names from `kubectl get nodes`.".into()),
        ..Cause::new(None, &message).needs_action(true)
    })
}

/// Returns the nodes that kured must not reboot, or `None` if the labels stay as they are. Those are the nodes
/// that smartup reboots, and all nodes during an update.
pub(super) fn blocked_nodes(cluster: &ObservedCluster, now: Timestamp) -> Option<BTreeSet<String>> {
    let spec = match &cluster.manager {
        Some(manager) => Some(manager.spec.as_ref().ok()?),
        None => None,
    };
    let is_updating = cluster
        .updates
        .values()
        .filter_map(|update| update.spec.transaction.as_ref())
        .any(|t| now.duration_since(t.started_at.0) < BLOCK_TIMEOUT);

    // The labels cost a large cluster thousands of writes. An update can outlast its pilot.
    let is_pilot = spec.is_some_and(|spec| !spec.pilot_nodes.is_empty());
    if cluster.kured.is_empty() && !is_pilot {
        return (!is_updating).then(BTreeSet::new);
    }

    let blocked = cluster.nodes.iter().filter(|(name, node)| {
        is_updating || spec.is_some_and(|spec| reboots_node(spec, cluster, name, node))
    });
    Some(blocked.map(|(name, _)| name.clone()).collect())
}

fn reboots_node(
    spec: &UpdateManagerSpec,
    cluster: &ObservedCluster,
    name: &str,
    node: &NodeView,
) -> bool {
    let input = StatusInput {
        name,
        labels: &node.labels,
        update: cluster.node_update_of(name, &node.uid),
    };
    let group = spec.groups.group_of(&node.labels);
    let policy = group.and_then(|group| group.reboot).unwrap_or(spec.reboot);
    input.is_managed(spec) && policy != Reboots::Never
}

/// Keeps [`Kured::BLOCKING_LABEL`] on the update agents of the [`blocked_nodes`].
#[derive(Default)]
pub(super) struct KuredBlocker {
    /// The nodes and the time of the last complete write.
    written: Option<(BTreeSet<String>, Instant)>,
    /// True if the last write has failed, so that kured may reboot a blocked node.
    is_incomplete: bool,
}

impl KuredBlocker {
    /// Updates the labels. A failure must not stop a rollback, so it is logged, and the next call retries.
    pub(super) async fn follow(
        &mut self,
        client: &Client,
        cluster: &ObservedCluster,
        now: Timestamp,
    ) {
        self.is_incomplete = false;
        let Some(blocked) = blocked_nodes(cluster, now) else {
            return;
        };
        if let Some((nodes, at)) = &self.written
            && *nodes == blocked
            && (blocked.is_empty() || at.elapsed() < REFRESH_INTERVAL)
        {
            return;
        }

        self.written = match label_agents(client, &blocked).await {
            Ok(()) => Some((blocked, Instant::now())),
            Err(e) => {
                tracing::warn!(
                    "cannot update the pod labels that block kured: {}",
                    kubernetes::describe_api_error(&e)
                );
                self.is_incomplete = !blocked.is_empty();
                None
            }
        };
    }

    /// Withholds the pre-update check of the pods while the labels are incomplete, so that the planner
    /// defers the update after the timeout of the `Checking` phase. A rollback continues.
    pub(super) fn hold_updates(
        &self,
        cluster: &ObservedCluster,
        steps: &mut BTreeMap<String, NextStep>,
    ) {
        if !self.is_incomplete {
            return;
        }

        for (name, next) in steps {
            let transaction = cluster
                .updates
                .get(name)
                .and_then(|update| update.spec.transaction.as_ref());

            if matches!(next, NextStep::Act(PlanAction::ObservePods))
                && let Some(t) = transaction
                && t.phase() == Phase::Checking
                && !t.has_rollback()
            {
                tracing::warn!(node = name, "the update waits until kured is blocked");
                let deadline = t.deadline.as_ref().unwrap_or(&t.since);
                *next = NextStep::Wait(Wait::until(Reason::Deferred, deadline.0));
            }
        }
    }
}

async fn label_agents(client: &Client, blocked: &BTreeSet<String>) -> kube::Result<()> {
    let api = Api::<Pod>::namespaced(client.clone(), names::NAMESPACE);
    let agents = kubernetes::list_pods(
        api.clone(),
        ListParams::default().labels(names::AGENT_SELECTOR),
    )
    .await?;

    for pod in &agents {
        let node = pod.spec.as_ref().and_then(|spec| spec.node_name.as_ref());
        let blocks = node.is_some_and(|node| blocked.contains(node));
        if blocks == pod.labels().contains_key(Kured::BLOCKING_LABEL) {
            continue;
        }

        // The status subresource can change the labels of a pod, but not its image.
        let patch = json!({ "metadata": { "labels": { (Kured::BLOCKING_LABEL): blocks.then_some("true") } } });
        api.patch_status(
            &pod.name_any(),
            &PatchParams::default(),
            &Patch::Merge(patch),
        )
        .await?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use kubernetes_fake_api::FakeApi;

    use super::*;

    #[tokio::test]
    async fn only_the_agents_of_blocked_nodes_have_the_label() {
        let api = FakeApi::default();
        let path = |node: &str| format!("/api/v1/namespaces/{}/pods/{node}", names::NAMESPACE);
        for (node, has_label) in [
            ("joins", false),
            ("leaves", true),
            ("outside", false),
            ("stays", true),
        ] {
            let mut labels = json!({ "app.kubernetes.io/component": "agent" });
            if has_label {
                labels[Kured::BLOCKING_LABEL] = json!("true");
            }
            api.put(&path(node), json!({ "metadata": { "labels": labels }, "spec": { "nodeName": node, "containers": [] } }));
            // The fake API stores a subresource as a separate object.
            api.put(&format!("{}/status", path(node)), json!({}));
        }

        let blocked = BTreeSet::from(["joins".to_owned(), "stays".to_owned()]);
        label_agents(&api.client(), &blocked).await.unwrap();

        assert_eq!(
            api.changes(),
            ["joins", "leaves"].map(|node| format!("PATCH {}/status", path(node)))
        );
        let joined = api.get(&path("joins/status")).unwrap();
        assert_eq!(joined["metadata"]["labels"][Kured::BLOCKING_LABEL], "true");
    }
}
