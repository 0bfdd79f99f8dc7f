//! The `PreferNoSchedule` taint for nodes that are waiting to be drained. The taint keeps evicted
//! pods from moving to a node where the pods would soon be evicted again.

use k8s_openapi::api::core::v1::{Node, Taint};
use kube::Client;
use serde_json::{Value, json};
use system::Result;
use updates_api::names;

/// Adds the `PreferNoSchedule` taint for a pending drain to the node with the given name and UID if
/// `pending` is true, and otherwise removes that taint. Other taints are preserved.
///
/// # Errors
/// Fails if the API is unreachable for several seconds or rejects the request.
pub async fn set_pending_taint(
    client: &Client,
    node: &str,
    uid: &str,
    pending: bool,
) -> Result<()> {
    let action = if pending {
        "taint"
    } else {
        "remove a taint from"
    };
    kubernetes::patch_node(client, node, Some(uid), action, |node: &Node| {
        taints_patch(node, pending)
    })
    .await?;
    Ok(())
}

/// Returns the patch that adds or removes the pending taint, or `None` if no change is needed.
fn taints_patch(node: &Node, pending: bool) -> Option<Value> {
    let mut taints = node.spec.as_ref()?.taints.clone().unwrap_or_default();
    let before = taints.len();
    taints.retain(|taint| taint.key != names::PENDING_TAINT);
    if (taints.len() < before) == pending {
        return None;
    }

    if pending {
        taints.push(Taint {
            effect: "PreferNoSchedule".into(),
            key: names::PENDING_TAINT.into(),
            ..Taint::default()
        });
    }
    Some(json!({ "spec": { "taints": taints } }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn preserves_other_taints() {
        let node = |taints: Value| -> Node {
            serde_json::from_value(json!({ "spec": { "taints": taints } })).unwrap()
        };
        let theirs = json!({ "key": "a", "effect": "NoExecute" });
        let ours = json!({ "key": names::PENDING_TAINT, "effect": "PreferNoSchedule" });
        let (without, with) = (node(json!([theirs])), node(json!([theirs, ours])));
        assert_eq!(taints_patch(&without, false), None);
        assert_eq!(taints_patch(&with, true), None);
        assert_eq!(
            taints_patch(&without, true),
            Some(json!({ "spec": { "taints": [theirs, ours] } }))
        );
        assert_eq!(
            taints_patch(&with, false),
            Some(json!({ "spec": { "taints": [theirs] } }))
        );
    }
}
