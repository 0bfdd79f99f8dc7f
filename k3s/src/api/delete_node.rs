//! Deletes a Node from the Kubernetes API after k3s has permanently stopped on the host.

use k8s_openapi::api::core::v1::{Node, Secret};
use kube::api::{Api, DeleteParams};
use kube::{Client, ResourceExt as _};
use kubernetes::{describe_api_error, patch_node};
use serde_json::json;
use system::{Error, Host, ProbeResult, Result};

/// The annotation that names the etcd member which k3s removes when the Node is deleted (`onRemove`
/// in k3s's `pkg/etcd/member_controller.go`).
const MEMBER_NAME: &str = "etcd.k3s.cattle.io/node-name";
/// The annotation with which k3s skips the removal of the etcd member.
const REMOVED_MEMBER: &str = "etcd.k3s.cattle.io/removed-node-name";

/// Deletes a Node and its k3s node password, and waits until the Node no longer exists. Returns
/// true if the Node or the password existed. Missing objects are not an error.
///
/// The password is deleted because k3s would reject a new host that has the same name and a
/// different password. k3s keeps a finalizer on the Node until the leading server has seen the
/// deletion. If the stopped server was the leader, another server takes over after 45 s.
///
/// The deletion never removes an etcd member, because a stale Node can refer to a live member.
///
/// Stop the kubelet on the host first. Otherwise, the kubelet registers the Node again.
///
/// # Errors
/// Fails if the API is unreachable, rejects the deletion, or still has the Node at the deadline.
pub async fn delete_node_with_password(host: &Host, client: &Client, node: &str) -> Result<bool> {
    let mut existed = false;
    host.wait_for("node", "the deletion of the Node", async || {
        Ok(match delete_node(client, node).await {
            Ok(NodeDeletion { found, finalizers }) => {
                existed |= found;
                if finalizers.is_empty() {
                    ProbeResult::Done(existed)
                } else {
                    ProbeResult::still_missing(format!(
                        "node {node} still has finalizers: {}",
                        finalizers.join(", ")
                    ))
                }
            }
            // etcd may have to elect a new leader first.
            Err(e) => ProbeResult::still_missing(e.chain()),
        })
    })
    .await
}

#[derive(Debug, PartialEq, Eq)]
pub struct NodeDeletion {
    /// True if the Node or the node password existed.
    pub found: bool,
    pub finalizers: Vec<String>,
}

/// Deletes a Node and its k3s node password. Unlike [`delete_node_with_password`], this function
/// does not wait for finalizers.
///
/// # Errors
/// Fails if the API is unreachable or rejects a request.
pub async fn delete_node(client: &Client, node: &str) -> Result<NodeDeletion> {
    // Either annotation keeps the member. A running k3s restores the name on its own Node.
    patch_node(client, node, None, "delete", |node| {
        let name = node.annotations().get(MEMBER_NAME)?;
        let annotations = json!({ MEMBER_NAME: "removed", REMOVED_MEMBER: name });
        (name != "removed").then(|| json!({ "metadata": { "annotations": annotations } }))
    })
    .await?;

    let (node_found, finalizers) = match Api::<Node>::all(client.clone())
        .delete(node, &DeleteParams::default())
        .await
    {
        Ok(response) => (
            true,
            response
                .left()
                .and_then(|node| node.metadata.finalizers)
                .unwrap_or_default(),
        ),
        Err(kube::Error::Api(status)) if status.code == 404 => (false, Vec::new()),
        Err(e) => return Err(deletion_error(&format!("node {node}"), &e)),
    };

    // Only some k3s versions delete the node password after the Node is deleted.
    let password_found = delete_node_password(client, node).await?;
    Ok(NodeDeletion {
        found: node_found || password_found,
        finalizers,
    })
}

/// Deletes the k3s node password of `node`, so that another host can use the name. Returns true if
/// the password existed.
///
/// # Errors
/// Fails if the API is unreachable or rejects the request.
pub async fn delete_node_password(client: &Client, node: &str) -> Result<bool> {
    let secret = format!("{node}.node-password.k3s");
    let secrets = Api::<Secret>::namespaced(client.clone(), "kube-system");

    match secrets.delete(&secret, &DeleteParams::default()).await {
        Ok(_) => Ok(true),
        Err(kube::Error::Api(status)) if status.code == 404 => Ok(false),
        Err(e) => Err(deletion_error(&format!("Secret kube-system/{secret}"), &e)),
    }
}

fn deletion_error(description: &str, e: &kube::Error) -> Error {
    Error::failed(format!(
        "cannot delete {description}: {}",
        describe_api_error(e)
    ))
}

#[cfg(test)]
mod tests {
    use kubernetes_fake_api::FakeApi;

    use super::*;

    fn deletion(found: bool, finalizers: &[&str]) -> NodeDeletion {
        NodeDeletion {
            found,
            finalizers: finalizers.iter().map(ToString::to_string).collect(),
        }
    }

    #[tokio::test]
    async fn deletes_the_node_and_its_password_idempotently() {
        let api = FakeApi::default();
        api.put("/api/v1/nodes/h3", json!({}));
        api.put("/api/v1/nodes/h4", json!({}));
        api.put(
            "/api/v1/namespaces/kube-system/secrets/h3.node-password.k3s",
            json!({}),
        );
        let client = api.client();
        assert_eq!(
            delete_node(&client, "h3").await.unwrap(),
            deletion(true, &[])
        );
        assert_eq!(api.paths(), ["/api/v1/nodes/h4"]);
        assert_eq!(
            delete_node(&client, "h3").await.unwrap(),
            deletion(false, &[])
        );
        api.put(
            "/api/v1/namespaces/kube-system/secrets/h3.node-password.k3s",
            json!({}),
        );
        assert_eq!(
            delete_node(&client, "h3").await.unwrap(),
            deletion(true, &[]),
            "a password without a node"
        );
        assert_eq!(api.paths(), ["/api/v1/nodes/h4"]);
        api.fail("DELETE", "/api/v1/nodes/h4", 403);
        let e = delete_node(&client, "h4").await.unwrap_err();
        assert!(
            e.message.starts_with("cannot delete node h4: "),
            "{}",
            e.message
        );
    }

    #[tokio::test]
    async fn reports_the_finalizers_of_a_deleted_node() {
        let api = FakeApi::default();
        let finalizer = "wrangler.cattle.io/managed-etcd-controller";
        api.on(move |_, request| {
            let node = json!({ "apiVersion": "v1", "kind": "Node", "metadata": { "name": "h3", "finalizers": [finalizer] } });
            (request.method == "DELETE" && request.path == "/api/v1/nodes/h3").then_some((200, node))
        });
        assert_eq!(
            delete_node(&api.client(), "h3").await.unwrap(),
            deletion(true, &[finalizer])
        );
    }
}
