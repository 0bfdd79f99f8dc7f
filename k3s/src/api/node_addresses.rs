//! The source IP addresses of the cluster's nodes, and the watch of the Nodes on each host.

use std::net::IpAddr;
use std::path::Path;
use std::sync::Arc;

use futures::{Stream, StreamExt as _, TryStreamExt as _};
use k8s_openapi::api::core::v1::{Node, NodeCondition, NodeStatus};
use kube::Api;
use kube::api::ListParams;
use kube::runtime::watcher::{self, Event};
use kube::runtime::{WatchStreamExt as _, reflector};
use system::{Context as _, Result};

use crate::K3sHost;
use crate::api::client::watch_client;

/// The number of seconds after which a Kubernetes watch restarts. A watch on a dead API server
/// receives neither events nor an error.
pub(crate) const WATCH_TIMEOUT_SECONDS: u32 = 60;
/// The Node annotations in which flannel publishes the source address of the node's pod network
/// traffic.
const FLANNEL_ANNOTATIONS: [&str; 2] = [
    "flannel.alpha.coreos.com/public-ip",
    "flannel.alpha.coreos.com/public-ipv6",
];

/// Returns a stream that yields all Nodes, sorted by name, each time a Node changes. The Nodes have
/// only their addresses, roles, operating system, taints, cordon and readiness. The stream ends at
/// the first API error, because the kubeconfig may have a new certificate or belong to another
/// cluster by then.
///
/// # Errors
/// Fails if the kubeconfig is missing or invalid.
pub async fn watch_nodes(
    k3s: &K3sHost,
    kubeconfig: &Path,
) -> Result<impl Stream<Item = Vec<Arc<Node>>> + use<>> {
    let client = watch_client(k3s, kubeconfig).await?;
    let (nodes, writer) = reflector::store::<Node>();
    let config = watcher::Config::default().timeout(WATCH_TIMEOUT_SECONDS);

    let watch = watcher::watcher(Api::<Node>::all(client), config)
        .modify(keep_essentials)
        .reflect(writer)
        .inspect_err(|e| tracing::warn!("cannot watch the nodes: {e}"))
        .take_while(|event| std::future::ready(event.is_ok()));

    Ok(watch.filter_map(move |event| {
        let is_complete = matches!(
            event,
            Ok(Event::InitDone | Event::Apply(_) | Event::Delete(_))
        );
        let current = is_complete.then(|| {
            let mut all = nodes.state();
            all.sort_by(|a, b| a.metadata.name.cmp(&b.metadata.name));
            all
        });
        std::future::ready(current)
    }))
}

/// Returns one list for each node, with the IP addresses that the kubelet and flannel report for
/// the node.
///
/// # Errors
/// Fails if the kubeconfig cannot be used, or if the API is unavailable.
pub async fn list_node_addresses(k3s: &K3sHost, kubeconfig: &Path) -> Result<Vec<Vec<IpAddr>>> {
    let api = Api::<Node>::all(crate::api_client(k3s, kubeconfig, None).await?);
    let nodes = api
        .list(&ListParams::default())
        .await
        .context("cannot list the nodes")?;
    Ok(nodes.items.iter().map(node_addresses).collect())
}

/// Removes the fields that [`watch_nodes`] does not provide. Thousands of such Nodes fit in memory,
/// and a heartbeat of the kubelet does not change them.
fn keep_essentials(node: &mut Node) {
    let metadata = &mut node.metadata;
    metadata.managed_fields = None;
    metadata.resource_version = None;

    if let Some(labels) = &mut metadata.labels {
        labels.retain(|key, _| {
            key == "kubernetes.io/os" || key.starts_with("node-role.kubernetes.io/")
        });
    }
    if let Some(annotations) = &mut metadata.annotations {
        annotations.retain(|key, _| {
            key == kubernetes::CORDON || FLANNEL_ANNOTATIONS.contains(&key.as_str())
        });
    }

    node.status = node.status.take().map(|status| {
        let conditions = status.conditions.into_iter().flatten();
        let ready = conditions
            .filter(|condition| condition.type_ == "Ready")
            .map(|condition| NodeCondition {
                type_: condition.type_,
                status: condition.status,
                ..NodeCondition::default()
            });
        NodeStatus {
            addresses: status.addresses,
            conditions: Some(ready.collect()),
            ..NodeStatus::default()
        }
    });
}

/// Returns the IP addresses that the kubelet and flannel report for a node.
pub fn node_addresses(node: &Node) -> Vec<IpAddr> {
    let status = node
        .status
        .iter()
        .flat_map(|s| s.addresses.iter().flatten());
    status
        .filter(|a| a.type_ == "InternalIP" || a.type_ == "ExternalIP")
        .map(|a| &a.address)
        .chain(
            node.metadata
                .annotations
                .iter()
                .flat_map(|all| FLANNEL_ANNOTATIONS.iter().filter_map(|key| all.get(*key))),
        )
        .filter_map(|address| address.parse().ok())
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn collects_the_addresses_from_the_kubelet_and_flannel() {
        let mut node: Node = serde_json::from_value(serde_json::json!({
            "metadata": {
                "name": "h1",
                "labels": {"a": "b"},
                "annotations": {"flannel.alpha.coreos.com/public-ip": "203.0.113.7"},
            },
            "status": {
                "addresses": [
                    {"type": "InternalIP", "address": "10.0.0.11"},
                    {"type": "InternalIP", "address": "fd00::11"},
                    {"type": "Hostname", "address": "h1"},
                ],
                "capacity": {"cpu": "2"},
            },
        }))
        .unwrap();
        let addresses: [IpAddr; 3] =
            ["10.0.0.11", "fd00::11", "203.0.113.7"].map(|a| a.parse().unwrap());
        assert_eq!(node_addresses(&node), addresses);
        keep_essentials(&mut node);
        assert_eq!(node_addresses(&node), addresses);
        assert_eq!(node.status.unwrap().capacity, None);
    }
}
