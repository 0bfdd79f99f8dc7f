//! Cordons and uncordons nodes. An annotation distinguishes smartup's cordons from cordons that
//! other clients have set.

use k8s_openapi::api::core::v1::Node;
use kube::{Client, ResourceExt as _};
use serde_json::json;
use system::{Error, Result};

use super::surge::restore_pods;
use crate::node_patch::patch_node;

/// The annotation on a node that smartup has cordoned. The value is the reason for the cordon.
pub const CORDON: &str = "smartup/cordoned";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CordonOwner {
    None,
    /// smartup cordoned the node, either in this run or in a run that exited before uncordoning the
    /// node.
    Ours,
    /// An administrator or another tool cordoned the node.
    Theirs,
}

impl CordonOwner {
    pub fn of_node(node: &Node) -> Self {
        let unschedulable = node
            .spec
            .as_ref()
            .and_then(|s| s.unschedulable)
            .unwrap_or(false);
        match (unschedulable, node.annotations().contains_key(CORDON)) {
            (false, _) => Self::None,
            (true, true) => Self::Ours,
            (true, false) => Self::Theirs,
        }
    }
}

/// Cordons a node and stores `reason` in the annotation [`CORDON`]. A node that is already cordoned
/// is not changed. Returns the owner of the resulting cordon. If `uid` is set, a newer node with
/// the same name is treated as missing.
///
/// # Errors
/// Fails if the node does not exist, if the API is unavailable for several seconds, or if the API
/// rejects the request.
pub async fn cordon_node(
    client: &Client,
    node: &str,
    uid: Option<&str>,
    reason: &str,
) -> Result<CordonOwner> {
    let found = patch_node(client, node, uid, "cordon", |found| {
        (CordonOwner::of_node(found) == CordonOwner::None).then(|| {
            json!({
                "metadata": { "annotations": { CORDON: reason } },
                "spec": { "unschedulable": true },
            })
        })
    })
    .await?;
    found
        .map(|n| CordonOwner::of_node(&n))
        .ok_or_else(|| unknown_node(node))
}

pub(super) fn unknown_node(node: &str) -> Error {
    Error::failed(format!("node {node} not found")).hint("list the nodes with `smartup status`")
}

/// Uncordons a node if smartup cordoned the node. A cordon from another client is kept. Returns the
/// owner of the remaining cordon, or `None` if the node does not exist.
///
/// # Errors
/// Fails if the API is unavailable for several seconds or rejects the request.
pub(super) async fn uncordon_node(client: &Client, node: &str) -> Result<Option<CordonOwner>> {
    uncordon_if(client, node, None, |_| true).await
}

/// Uncordons a node only if smartup cordoned the node for `reason`, so that a concurrent smartup
/// operation keeps its cordon. If `uid` is set, only the node with that UID is changed. Returns the
/// owner of the remaining cordon, or `None` if the node does not exist.
///
/// Pods that an unfinished drain has released are returned to their `ReplicaSet` first. The node is
/// uncordoned even if that step fails.
///
/// # Errors
/// Fails if the API is unavailable for several seconds or rejects the request.
pub async fn uncordon_for(
    client: &Client,
    node: &str,
    uid: Option<&str>,
    reason: &str,
) -> Result<Option<CordonOwner>> {
    let restored = restore_pods(client, node).await;
    let owner = uncordon_during_surge(client, node, uid, reason).await?;
    restored.map(|()| owner)
}

/// Works like [`uncordon_for`], but the released pods stay released, so that their replacements can
/// start on this node. The caller must call [`restore_pods`] later.
///
/// # Errors
/// Fails if the API is unavailable for several seconds or rejects the request.
pub async fn uncordon_during_surge(
    client: &Client,
    node: &str,
    uid: Option<&str>,
    reason: &str,
) -> Result<Option<CordonOwner>> {
    uncordon_if(client, node, uid, |found| found == reason).await
}

/// Returns true if `node` is schedulable but still has the annotation [`CORDON`], which
/// `kubectl uncordon` keeps. The next cordon of an administrator would count as smartup's.
pub fn has_stale_cordon(node: &Node) -> bool {
    CordonOwner::of_node(node) == CordonOwner::None && node.annotations().contains_key(CORDON)
}

/// Removes the annotation [`CORDON`] if [`has_stale_cordon`] is still true for the node.
///
/// # Errors
/// Fails if the API is unavailable for several seconds or rejects the request.
pub async fn clear_stale_cordon(client: &Client, node: &str) -> Result<()> {
    patch_node(
        client,
        node,
        None,
        "remove the cordon annotation of",
        |found| {
            has_stale_cordon(found)
                .then(|| json!({ "metadata": { "annotations": { CORDON: null } } }))
        },
    )
    .await
    .map(drop)
}

/// Returns true if a node is cordoned, by smartup or by anyone else.
///
/// # Errors
/// Fails if the node does not exist or the API is unavailable.
pub(super) async fn is_cordoned(client: &Client, node: &str) -> Result<bool> {
    let found = patch_node(client, node, None, "read", |_| None)
        .await?
        .ok_or_else(|| unknown_node(node))?;
    Ok(CordonOwner::of_node(&found) != CordonOwner::None)
}

/// Returns true if smartup has cordoned the node for `reason`.
///
/// # Errors
/// Fails if the API is unavailable for several seconds or rejects the request.
pub async fn is_cordoned_for(client: &Client, node: &str, reason: &str) -> Result<bool> {
    let found = patch_node(client, node, None, "read", |_| None).await?;
    Ok(found.is_some_and(|n| {
        n.annotations()
            .get(CORDON)
            .is_some_and(|found| found == reason)
    }))
}

async fn uncordon_if(
    client: &Client,
    node: &str,
    uid: Option<&str>,
    matches_reason: impl Fn(&str) -> bool,
) -> Result<Option<CordonOwner>> {
    let found = patch_node(client, node, uid, "uncordon", |found| {
        let reason = found.annotations().get(CORDON);
        reason
            .is_some_and(|reason| matches_reason(reason))
            .then(|| {
                json!({
                    "metadata": { "annotations": { CORDON: null } },
                    "spec": { "unschedulable": null },
                })
            })
    })
    .await?;
    Ok(found.map(|n| CordonOwner::of_node(&n)))
}

#[cfg(test)]
mod tests {
    use kubernetes_fake_api::FakeApi;
    use serde_json::Value;

    use super::*;

    const NODE: &str = "/api/v1/nodes/h1";

    fn api(node: Value) -> FakeApi {
        let api = FakeApi::default();
        api.put(NODE, node);
        api
    }

    fn state(api: &FakeApi) -> (Value, Value) {
        let node = api.get(NODE).unwrap();
        (
            node["spec"]["unschedulable"].clone(),
            node["metadata"]["annotations"][CORDON].clone(),
        )
    }

    #[tokio::test]
    async fn cordons_and_uncordons_a_node_idempotently() {
        let api = api(json!({ "spec": { "podCIDR": "10.42.0.0/24" } }));
        assert_eq!(
            cordon_node(&api.client(), "h1", None, "leave")
                .await
                .unwrap(),
            CordonOwner::Ours
        );
        assert_eq!(state(&api), (json!(true), json!("leave")));
        assert_eq!(
            cordon_node(&api.client(), "h1", None, "another")
                .await
                .unwrap(),
            CordonOwner::Ours
        );
        assert_eq!(api.changes().len(), 1, "the node is patched only once");
        assert_eq!(
            uncordon_node(&api.client(), "h1").await.unwrap(),
            Some(CordonOwner::None)
        );
        assert_eq!(state(&api), (Value::Null, Value::Null));
        assert_eq!(
            uncordon_node(&api.client(), "h1").await.unwrap(),
            Some(CordonOwner::None)
        );
        assert_eq!(api.changes().len(), 2);
        assert_eq!(api.get(NODE).unwrap()["spec"]["podCIDR"], "10.42.0.0/24");
    }

    #[tokio::test]
    async fn an_administrators_cordon_is_never_undone() {
        let api = api(json!({ "spec": { "unschedulable": true } }));
        assert_eq!(
            cordon_node(&api.client(), "h1", None, "leave")
                .await
                .unwrap(),
            CordonOwner::Theirs
        );
        assert_eq!(
            uncordon_node(&api.client(), "h1").await.unwrap(),
            Some(CordonOwner::Theirs)
        );
        assert!(api.changes().is_empty(), "{:?}", api.changes());
    }

    #[tokio::test]
    async fn keeps_a_cordon_that_has_another_reason() {
        let api = api(json!({ "spec": {} }));
        cordon_node(&api.client(), "h1", None, "h1 leaves the cluster")
            .await
            .unwrap();
        assert_eq!(
            uncordon_for(&api.client(), "h1", None, "update")
                .await
                .unwrap(),
            Some(CordonOwner::Ours)
        );
        assert_eq!(
            uncordon_for(&api.client(), "h1", None, "h1 leaves the cluster")
                .await
                .unwrap(),
            Some(CordonOwner::None)
        );
    }

    #[tokio::test(start_paused = true)]
    async fn does_not_cordon_a_node_with_another_uid() {
        let api = api(json!({ "metadata": { "uid": "u1" }, "spec": {} }));
        let client = api.client();
        assert_eq!(
            cordon_node(&client, "h1", Some("u9"), "update")
                .await
                .unwrap_err()
                .message,
            "node h1 not found"
        );
        assert_eq!(
            uncordon_for(&client, "h1", Some("u9"), "update")
                .await
                .unwrap(),
            None
        );
        assert!(api.changes().is_empty());
        // The node is replaced between the read and the patch.
        let mut first = true;
        api.on(move |objects, request| {
            if request.method == "PATCH" && std::mem::take(&mut first) {
                objects.change(NODE, |n| n["metadata"]["uid"] = json!("u2"));
            }
            None
        });
        assert!(
            cordon_node(&client, "h1", Some("u1"), "update")
                .await
                .is_err()
        );
        assert_eq!(state(&api), (Value::Null, Value::Null));
        assert_eq!(
            cordon_node(&client, "h1", Some("u2"), "update")
                .await
                .unwrap(),
            CordonOwner::Ours
        );
    }

    #[tokio::test]
    async fn removes_the_annotation_after_a_manual_uncordon() {
        let api = api(json!({ "spec": {}, "metadata": { "annotations": { CORDON: "leave" } } }));
        assert_eq!(
            uncordon_node(&api.client(), "h1").await.unwrap(),
            Some(CordonOwner::None)
        );
        assert_eq!(state(&api), (Value::Null, Value::Null));
    }

    #[tokio::test]
    async fn a_cordon_after_a_manual_uncordon_belongs_to_the_administrator() {
        let api = api(json!({ "spec": {} }));
        let client = api.client();
        cordon_node(&client, "h1", None, "update").await.unwrap();
        clear_stale_cordon(&client, "h1").await.unwrap();
        assert_eq!(state(&api), (json!(true), json!("update")));

        api.change(NODE, |n| n["spec"]["unschedulable"] = json!(false));
        clear_stale_cordon(&client, "h1").await.unwrap();
        api.change(NODE, |n| n["spec"]["unschedulable"] = json!(true));

        let owner = uncordon_node(&client, "h1").await.unwrap();
        assert_eq!(owner, Some(CordonOwner::Theirs));
    }

    #[tokio::test(start_paused = true)]
    async fn rereads_the_node_after_a_conflict() {
        let api = api(json!({ "spec": {} }));
        let mut first = true;
        api.on(move |objects, request| {
            if request.method == "PATCH" && std::mem::take(&mut first) {
                objects.change(NODE, |n| n["spec"]["unschedulable"] = json!(true));
            }
            None
        });
        assert_eq!(
            cordon_node(&api.client(), "h1", None, "leave")
                .await
                .unwrap(),
            CordonOwner::Theirs,
            "another client cordoned the node first"
        );
        assert_eq!(state(&api), (json!(true), Value::Null));
    }

    #[tokio::test(start_paused = true)]
    async fn retries_an_unavailable_api_but_not_a_forbidden_request() {
        let api = api(json!({ "spec": {} }));
        let mut failures_left = 3;
        api.on(move |_, _| {
            failures_left -= 1;
            (failures_left >= 0).then(|| kubernetes_fake_api::status(503, "etcd has no leader"))
        });
        assert_eq!(
            cordon_node(&api.client(), "h1", None, "leave")
                .await
                .unwrap(),
            CordonOwner::Ours
        );
        api.fail("GET", NODE, 403);
        assert_eq!(
            uncordon_node(&api.client(), "h1")
                .await
                .unwrap_err()
                .message,
            "cannot uncordon node h1: injected test failure"
        );
        assert_eq!(uncordon_node(&api.client(), "h9").await.unwrap(), None);
        assert_eq!(
            cordon_node(&api.client(), "h9", None, "leave")
                .await
                .unwrap_err()
                .message,
            "node h9 not found"
        );
    }
}
