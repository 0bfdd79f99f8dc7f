//! Applies the node labels and taints from cluster.yaml through the API. The corresponding k3s
//! flags take effect only when a node registers.

use std::cell::RefCell;

use config::{NodeAttributes, Taint};
use k8s_openapi::api::core::v1::{Node, Taint as NodeTaint};
use kube::{Client, ResourceExt as _};
use serde_json::{Map, Value, json};
use system::{Error, Result};

use crate::node_patch::patch_node;

/// The Node annotation that records the labels and taints that came from cluster.yaml, as a
/// [`NodeAttributes`] in JSON. Only the recorded labels and taints are removed from the Node when
/// they are removed from cluster.yaml.
pub const MANAGED_ATTRIBUTES_ANNOTATION: &str = "smartup/labels-and-taints";

/// Sets the `desired` labels and taints on a node, and removes the labels and taints that only an
/// earlier cluster.yaml specified. Keeps the labels and taints from other sources, unless `desired`
/// overrides them. Returns a short description of each change. With `dry_run`, returns the
/// descriptions without changing the node.
///
/// # Errors
/// Fails if the node does not exist, if the API is unavailable for several seconds, or if the API
/// rejects a request.
pub async fn set_attributes(
    client: &Client,
    name: &str,
    desired: &NodeAttributes,
    dry_run: bool,
) -> Result<Vec<String>> {
    let found = RefCell::new(Vec::new());
    let patch = |node: &Node| {
        let (patch, changes) = attributes_patch(node, desired);
        found.replace(changes);
        if dry_run { None } else { patch }
    };
    match patch_node(client, name, None, "label", patch).await? {
        Some(_) => Ok(found.into_inner()),
        None => Err(Error::failed(format!("node {name} not found"))
            .hint("list the nodes with `smartup status`")),
    }
}

/// Returns a description of each label and taint that [`set_attributes`] will set on a node that
/// has not joined yet.
pub fn changes_of_a_new_node(desired: &NodeAttributes) -> Vec<String> {
    attributes_patch(&Node::default(), desired).1
}

/// Returns the merge patch that gives a node the desired labels and taints, and a short description
/// of each change. The patch is `None` if the node is up to date.
fn attributes_patch(node: &Node, desired: &NodeAttributes) -> (Option<Value>, Vec<String>) {
    let annotation = node.annotations().get(MANAGED_ATTRIBUTES_ANNOTATION);
    let previous: NodeAttributes = annotation
        .and_then(|text| serde_json::from_str(text).ok())
        .unwrap_or_default();
    let (labels, mut changes) = labels_patch(node, &previous, desired);
    let (taints, taint_changes) = taints_patch(node, &previous, desired);
    let taints_changed = !taint_changes.is_empty();
    changes.extend(taint_changes);

    let managed = managed_attributes(node, &previous, desired);
    let new_value = if managed.is_empty() {
        Value::Null
    } else {
        json!(json!(managed).to_string())
    };
    if changes.is_empty() && annotation.map_or(Value::Null, |text| json!(text)) == new_value {
        return (None, changes);
    }

    let mut patch = json!({ "metadata": { "labels": labels, "annotations": { MANAGED_ATTRIBUTES_ANNOTATION: new_value } } });
    if taints_changed {
        patch["spec"] = json!({ "taints": taints });
    }
    (Some(patch), changes)
}

/// Returns the labels for a merge patch, and a description of each label change.
fn labels_patch(
    node: &Node,
    previous: &NodeAttributes,
    desired: &NodeAttributes,
) -> (Map<String, Value>, Vec<String>) {
    let present = node.labels();
    let mut patch = Map::new();
    let mut changes = Vec::new();

    for (key, value) in &desired.labels {
        if present.get(key.as_str()).map(String::as_str) != Some(value.as_str()) {
            changes.push(format!("set label {key}={value}"));
            patch.insert(key.to_string(), json!(value));
        }
    }

    for (key, value) in previous
        .labels
        .iter()
        .filter(|(key, _)| !desired.labels.contains_key(key))
    {
        // Keep a label whose value another client has changed in the meantime.
        if present.get(key.as_str()).map(String::as_str) == Some(value.as_str()) {
            changes.push(format!("remove label {key}"));
            patch.insert(key.to_string(), Value::Null);
        }
    }

    (patch, changes)
}

/// Returns the complete new list of the node's taints, and a description of each taint change.
fn taints_patch(
    node: &Node,
    previous: &NodeAttributes,
    desired: &NodeAttributes,
) -> (Vec<NodeTaint>, Vec<String>) {
    let mut taints = node
        .spec
        .as_ref()
        .and_then(|s| s.taints.clone())
        .unwrap_or_default();
    let mut changes = Vec::new();

    for taint in previous
        .taints
        .iter()
        .filter(|old| !desired.taints.iter().any(|new| new.is_same_kind(old)))
    {
        let before = taints.len();
        taints.retain(|t| !is_same_taint(t, taint));
        if taints.len() < before {
            changes.push(format!("remove taint {taint}"));
        }
    }

    for taint in desired
        .taints
        .iter()
        .filter(|desired| !taints.iter().any(|t| is_same_taint(t, desired)))
        .collect::<Vec<_>>()
    {
        changes.push(format!("set taint {taint}"));
        taints.retain(|t| {
            (t.key.as_str(), t.effect.as_str()) != (taint.key.as_str(), taint.effect.as_str())
        });
        taints.push(NodeTaint {
            key: taint.key.to_string(),
            value: Some(taint.value.to_string()).filter(|value| !value.is_empty()),
            effect: taint.effect.as_str().to_owned(),
            time_added: None,
        });
    }

    (taints, changes)
}

/// Returns true if both taints have the same key, value and effect.
fn is_same_taint(present: &NodeTaint, taint: &Taint) -> bool {
    let value = present.value.as_deref().unwrap_or_default();
    (present.key.as_str(), value, present.effect.as_str())
        == (
            taint.key.as_str(),
            taint.value.as_str(),
            taint.effect.as_str(),
        )
}

/// Returns the desired labels and taints that originate from cluster.yaml. A label or taint that
/// the node already had before cluster.yaml listed it is excluded, so that smartup never removes
/// it.
fn managed_attributes(
    node: &Node,
    previous: &NodeAttributes,
    desired: &NodeAttributes,
) -> NodeAttributes {
    let labels = desired.labels.iter().filter(|(key, value)| {
        previous.labels.contains_key(key) || !has_label(node, key.as_str(), value.as_str())
    });
    let taints = desired
        .taints
        .iter()
        .filter(|taint| previous.taints.contains(taint) || !has_taint(node, taint));
    NodeAttributes {
        labels: labels
            .map(|(key, value)| (key.clone(), value.clone()))
            .collect(),
        taints: taints.cloned().collect(),
    }
}

fn has_label(node: &Node, key: &str, value: &str) -> bool {
    node.labels()
        .get(key)
        .is_some_and(|present| present == value)
}

fn has_taint(node: &Node, taint: &Taint) -> bool {
    node.spec
        .iter()
        .flat_map(|s| s.taints.iter().flatten())
        .any(|t| is_same_taint(t, taint))
}

#[cfg(test)]
mod format_tests;

#[cfg(test)]
mod tests {
    use kubernetes_fake_api::FakeApi;

    use super::*;

    const NODE: &str = "/api/v1/nodes/h1";

    fn attributes(labels: &[(&str, &str)], taints: &[&str]) -> NodeAttributes {
        NodeAttributes {
            labels: labels
                .iter()
                .map(|(k, v)| (k.parse().unwrap(), v.parse().unwrap()))
                .collect(),
            taints: taints.iter().map(|t| t.parse().unwrap()).collect(),
        }
    }

    async fn set(api: &FakeApi, desired: &NodeAttributes) -> String {
        let planned = set_attributes(&api.client(), "h1", desired, true)
            .await
            .unwrap();
        let before = api.changes().len();
        let changed = set_attributes(&api.client(), "h1", desired, false)
            .await
            .unwrap();
        assert_eq!(planned, changed);
        assert!(
            api.changes().len() > before || changed.is_empty(),
            "{changed:?}"
        );
        assert!(
            set_attributes(&api.client(), "h1", desired, false)
                .await
                .unwrap()
                .is_empty(),
            "a second run changes nothing"
        );
        changed.join(", ")
    }

    #[tokio::test]
    async fn removes_only_the_labels_and_taints_from_the_config() {
        let api = FakeApi::default();
        let foreign_taint = json!({ "key": "node.kubernetes.io/unschedulable", "effect": "NoSchedule", "timeAdded": "2026-01-01T00:00:00Z" });
        api.put(NODE, json!({ "metadata": { "labels": { "site": "a", "disk": "hdd" } }, "spec": { "taints": [foreign_taint] } }));
        let first = attributes(
            &[("disk", "ssd"), ("site", "a")],
            &["dedicated=db:NoSchedule"],
        );
        assert_eq!(
            set(&api, &first).await,
            "set label disk=ssd, set taint dedicated=db:NoSchedule"
        );
        let second = attributes(&[("gpu", "")], &["dedicated=web:NoSchedule"]);
        assert_eq!(
            set(&api, &second).await,
            "set label gpu=, remove label disk, set taint dedicated=web:NoSchedule"
        );
        let node = api.get(NODE).unwrap();
        assert_eq!(
            node["metadata"]["labels"],
            json!({ "site": "a", "gpu": "" }),
            "the label `site` existed before cluster.yaml listed it"
        );
        assert_eq!(
            set(&api, &NodeAttributes::default()).await,
            "remove label gpu, remove taint dedicated=web:NoSchedule"
        );
        let node = api.get(NODE).unwrap();
        assert_eq!(node["spec"]["taints"], json!([foreign_taint]));
        assert_eq!(
            node["metadata"]["annotations"].get(MANAGED_ATTRIBUTES_ANNOTATION),
            None
        );
    }

    #[tokio::test]
    async fn keeps_labels_and_taints_that_another_client_changed() {
        let api = FakeApi::default();
        api.put(NODE, json!({ "metadata": {}, "spec": {} }));
        set(&api, &attributes(&[("disk", "ssd")], &["x=1:NoExecute"])).await;
        api.change(NODE, |node| {
            node["metadata"]["labels"]["disk"] = json!("nvme");
            node["spec"]["taints"][0]["value"] = json!("2");
        });
        assert_eq!(set(&api, &NodeAttributes::default()).await, "");
        assert_eq!(api.get(NODE).unwrap()["metadata"]["labels"]["disk"], "nvme");
        assert!(
            set_attributes(&api.client(), "h9", &NodeAttributes::default(), false)
                .await
                .is_err()
        );
    }
}
