//! Patches a Node with optimistic concurrency control.

use std::time::Duration;

use k8s_openapi::api::core::v1::Node;
use kube::Client;
use kube::api::{Api, Patch, PatchParams};
use serde_json::{Value, json};
use system::{Error, Result, RetryPolicy};

use crate::api_error::{describe_api_error, is_transient};

/// The maximum number of retries of a Node patch after a write conflict or a transient API error.
const MAX_RETRIES: u32 = 10;
const RETRY_DELAY: Duration = Duration::from_millis(500);

/// Applies the merge patch that `patch` computes from the current Node, and recomputes the patch
/// after a conflict. If `patch` returns `None`, nothing is written. If `uid` is set, a newer Node
/// with the same name is treated as missing. Returns the resulting Node, or `None` if the Node does
/// not exist. `action` is the verb for the error message, for example `cordon`.
///
/// # Errors
/// Fails if the API is unavailable for several seconds or rejects a request.
pub async fn patch_node(
    client: &Client,
    name: &str,
    uid: Option<&str>,
    action: &str,
    patch: impl Fn(&Node) -> Option<Value>,
) -> Result<Option<Node>> {
    let has_uid = |node: &Node| uid.is_none_or(|uid| node.metadata.uid.as_deref() == Some(uid));
    let nodes: Api<Node> = Api::all(client.clone());

    let attempt = || async {
        let Some(node) = nodes.get_opt(name).await?.filter(has_uid) else {
            return Ok(None);
        };
        let Some(mut patch) = patch(&node) else {
            return Ok(Some(node));
        };

        patch["metadata"]["resourceVersion"] = json!(node.metadata.resource_version);
        nodes
            .patch(name, &PatchParams::default(), &Patch::Merge(patch))
            .await
            .map(Some)
    };

    RetryPolicy::attempts(MAX_RETRIES + 1, RETRY_DELAY)
        .run(attempt, |e: &kube::Error| is_transient(e) || is_conflict(e))
        .await
        .map_err(|e| {
            Error::failed(format!(
                "cannot {action} node {name}: {}",
                describe_api_error(&e)
            ))
        })
}

fn is_conflict(e: &kube::Error) -> bool {
    matches!(e, kube::Error::Api(status) if status.code == 409)
}
