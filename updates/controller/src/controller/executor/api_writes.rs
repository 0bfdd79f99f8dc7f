//! The API writes for one step of a node's update. Each write is conditional on the state that the
//! planner saw. If the state has changed, nothing is written and the planner decides again.

use crate::controller::observed::ObservedCluster;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::Node;
use kube::Client;
use kube::api::{Api, Patch, PatchParams};
use serde_json::json;
use system::{Error, Result};
use updates_api::UpdateSlot;
use updates_api::api::{NodeUpdate, NodeUpdateSpec};
use updates_api::names;
use updates_planner::spec_patch;
use updates_runtime::slot_leases;

use super::super::observed::StoredUpdate;
use super::metadata_changes::MetadataChanges;

/// The identity and `NodeUpdate` spec of a node at the time of the planner's decision.
#[derive(Debug, Clone, Copy)]
pub(super) struct DecidedNode<'a> {
    pub(super) node: &'a str,
    pub(super) uid: &'a str,
    pub(super) spec: &'a NodeUpdateSpec,
}

/// The result of a conditional write to the Kubernetes API: written or stale.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum WriteResult {
    Written,
    /// The write was skipped or rejected, because the object has changed since the planner's
    /// decision.
    Stale,
}

fn write_error(error_context: impl Into<String>, e: &kube::Error) -> Error {
    Error::failed(format!(
        "{}: {}",
        error_context.into(),
        kubernetes::describe_api_error(e)
    ))
}

/// Converts the result of an API call to a `WriteResult`. HTTP 404 and 409 become `Stale`.
fn write_result(error_context: impl Into<String>, result: kube::Result<()>) -> Result<WriteResult> {
    match result {
        Ok(()) => Ok(WriteResult::Written),
        Err(kube::Error::Api(status)) if matches!(status.code, 404 | 409) => Ok(WriteResult::Stale),
        Err(e) => Err(write_error(error_context, &e)),
    }
}

impl<'a> DecidedNode<'a> {
    /// Returns `None` if the node or its `NodeUpdate` does not exist.
    pub(super) fn of(cluster: &'a ObservedCluster, node: &'a str) -> Option<Self> {
        let uid = &cluster.nodes.get(node)?.uid;
        Some(Self {
            node,
            uid,
            spec: &cluster.node_update_of(node, uid)?.spec,
        })
    }
}

/// Sets the spec of a `NodeUpdate` to `after` if the current spec is still the spec that the
/// planner saw.
pub(super) async fn write_spec(
    client: &Client,
    decided: DecidedNode<'_>,
    after: &NodeUpdateSpec,
) -> Result<WriteResult> {
    let api = Api::<StoredUpdate>::namespaced(client.clone(), names::NAMESPACE);
    let error_context = format!("cannot update NodeUpdate {}", decided.node);
    let found = api
        .get_opt(decided.node)
        .await
        .map_err(|e| write_error(&error_context, &e))?
        .and_then(|stored| NodeUpdate::try_from(stored).ok());
    let Some(found) = found.filter(|f| f.spec == *decided.spec && f.belongs_to(decided.uid)) else {
        return Ok(WriteResult::Stale);
    };

    let Some(mut patch) = spec_patch(&found.spec, after) else {
        return Ok(WriteResult::Written);
    };
    if let Some(patch) = patch.as_object_mut() {
        patch.insert(
            "metadata".into(),
            json!({
                "resourceVersion": found.metadata.resource_version,
                "uid": found.metadata.uid,
            }),
        );
    }

    let params = PatchParams::apply(names::CONTROLLER_MANAGER);
    write_result(
        error_context,
        api.patch(decided.node, &params, &Patch::Merge(patch))
            .await
            .map(drop),
    )
}

/// Returns true if the update slots in the API still equal the slots that the planner saw.
pub(super) async fn are_slots_unchanged(client: &Client, seen: &[UpdateSlot]) -> Result<bool> {
    let taken = slot_leases::taken_slots(client).await.map_err(|e| {
        write_error(
            format!(
                "cannot list the Leases that limit concurrent updates ({}*)",
                names::LOCK_PREFIX
            ),
            &e,
        )
    })?;
    Ok(taken == seen)
}

/// Acquires an update slot by creating the slot's Lease.
pub(super) async fn take_slot(
    client: &Client,
    slot: &UpdateSlot,
    now: Timestamp,
) -> Result<WriteResult> {
    write_result(
        format!("cannot create Lease {}{}", names::LOCK_PREFIX, slot.number),
        slot_leases::take_slot(client, slot, now).await,
    )
}

/// Releases an update slot, unless the slot's node still needs the slot for an update.
pub(super) async fn release_slot(client: &Client, number: u32) -> Result<WriteResult> {
    let freed = slot_leases::free_slot(client, number, async |slot: &UpdateSlot| {
        is_spare_slot(client, slot).await
    })
    .await
    .map_err(|e| {
        write_error(
            format!("cannot delete Lease {}{number}", names::LOCK_PREFIX),
            &e,
        )
    })?;
    Ok(if freed {
        WriteResult::Written
    } else {
        WriteResult::Stale
    })
}

/// Returns true if the node that holds a slot is not being updated, or also holds another slot.
async fn is_spare_slot(client: &Client, slot: &UpdateSlot) -> kube::Result<bool> {
    let updates = Api::<StoredUpdate>::namespaced(client.clone(), names::NAMESPACE);
    match updates.get_opt(&slot.node).await?.map(NodeUpdate::try_from) {
        Some(Ok(u)) if u.belongs_to(&slot.uid) && u.spec.transaction.is_some() => {}
        Some(Err(_)) => return Ok(false),
        Some(Ok(_)) | None => return Ok(true),
    }

    // A node that is being updated needs only one slot.
    let all = slot_leases::taken_slots(client).await?;
    Ok(all.iter().any(|other| {
        other.number != slot.number && (&other.node, &other.uid) == (&slot.node, &slot.uid)
    }))
}

/// Sets or removes labels and annotations on the node with the expected UID. If the API server
/// rejects the change, returns the message instead of an error, so that the update can still
/// finish.
pub(super) async fn patch_node_metadata(
    client: &Client,
    decided: DecidedNode<'_>,
    changes: &MetadataChanges,
) -> Result<Option<String>> {
    if changes.is_empty() {
        return Ok(None);
    }

    let patch = json!({
        "metadata": {
            "uid": decided.uid,
            "labels": changes.labels,
            "annotations": changes.annotations,
        },
    });
    let params = PatchParams::apply(names::CONTROLLER_MANAGER);
    match Api::<Node>::all(client.clone())
        .patch_metadata(decided.node, &params, &Patch::Merge(patch))
        .await
    {
        Ok(_) => Ok(None),
        Err(kube::Error::Api(status)) if matches!(status.code, 400..=428) && status.code != 409 => {
            Ok(Some(status.message))
        }
        Err(e) => Err(write_error(
            format!(
                "cannot update the labels and annotations of node {}",
                decided.node
            ),
            &e,
        )),
    }
}

#[cfg(test)]
mod tests;
