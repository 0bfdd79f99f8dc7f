//! Cordons and uncordons nodes at the request of a user.

use kube::Client;
use system::{Error, Result};

/// Marks `node` as unschedulable, unless `dry_run` is true. Returns true if the node was already
/// cordoned.
///
/// # Errors
/// Fails if the operator is updating the node, or if an API request fails.
pub async fn cordon(client: &Client, node: &str, dry_run: bool) -> Result<bool> {
    refuse_while_updating(client, node).await?;
    let was_cordoned = k3s::is_cordoned(client, node).await?;
    if !dry_run {
        k3s::cordon_node(client, node, None, "smartup cordon").await?;
        // Only `smartup uncordon` may remove this cordon, like a cordon from kubectl.
        k3s::release_cordon(client, node).await?;
    }
    Ok(was_cordoned)
}

/// Marks `node` as schedulable, unless `dry_run` is true. Returns true if the node was cordoned.
///
/// # Errors
/// Fails if the operator is updating the node, or if an API request fails.
pub async fn uncordon(client: &Client, node: &str, dry_run: bool) -> Result<bool> {
    refuse_while_updating(client, node).await?;
    if dry_run {
        k3s::is_cordoned(client, node).await
    } else {
        k3s::lift_cordon(client, node).await
    }
}

/// Returns `Refused` if the operator is updating `node`, because the operator sets and removes the
/// cordon of that node.
pub async fn refuse_while_updating(client: &Client, node: &str) -> Result<()> {
    let updating = updates_runtime::slot_leases::updating_nodes(client)
        .await
        .map_err(|e| {
            Error::failed(format!(
                "cannot determine whether {node} is being updated: {}",
                k3s::describe_api_error(&e)
            ))
            .hint("run `smartup status --local` on a server to check the Kubernetes API")
        })?;
    if updating.iter().all(|name| name != node) {
        return Ok(());
    }
    Err(Error::refused(format!(
        "node {node} is being updated, so only the operator can cordon or uncordon the node"
    ))
    .hint("run `smartup updates status --watch`, and try again after the update has finished"))
}
