//! Cordons and uncordons nodes. An annotation distinguishes smartup's cordons from cordons that
//! other clients have set.

use std::collections::BTreeMap;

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
    let is_unschedulable = CordonOwner::of_node(node) != CordonOwner::None;
    is_cordon_stale(is_unschedulable, node.annotations())
}

/// Works like [`has_stale_cordon`], for a caller that keeps only a part of the node.
pub fn is_cordon_stale(is_unschedulable: bool, annotations: &BTreeMap<String, String>) -> bool {
    !is_unschedulable && annotations.contains_key(CORDON)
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
mod tests;
