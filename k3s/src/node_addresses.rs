//! The addresses that the cluster's nodes speak from.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::path::Path;

use engine::{Context as _, Result};
use futures::{Stream, StreamExt as _, TryStreamExt as _};
use k8s_openapi::api::core::v1::Node;
use kube::api::ListParams;
use kube::runtime::watcher::{self, Event};
use kube::runtime::{WatchStreamExt as _, reflector};
use kube::{Api, Client};

use crate::connector::client_builder;
use crate::ready::client_config;

/// Seconds after which a watch is begun anew: one whose server died says nothing.
pub(crate) const WATCH: u32 = 60;
/// Annotations in which flannel says where a node's packets of the pods' network come from.
const FLANNEL: [&str; 2] = [
    "flannel.alpha.coreos.com/public-ip",
    "flannel.alpha.coreos.com/public-ipv6",
];

/// Addresses of all nodes, anew each time that a node changes, until the API does not answer: by
/// then the kubeconfig may have another certificate, or be another cluster's.
///
/// # Errors
/// When the kubeconfig is not there or cannot be used.
pub async fn watch_node_addresses(
    kubeconfig: &Path,
) -> Result<impl Stream<Item = BTreeSet<IpAddr>>> {
    let client = watch_client(kubeconfig).await?;
    let (nodes, writer) = reflector::store::<Node>();
    let config = watcher::Config::default().timeout(WATCH);
    let watch = watcher::watcher(Api::<Node>::all(client), config)
        .modify(keep_addresses)
        .reflect(writer)
        .inspect_err(|e| tracing::warn!("cannot watch the nodes: {e}"))
        .take_while(|event| std::future::ready(event.is_ok()));
    Ok(watch.filter_map(move |event| {
        let is_whole = matches!(
            event,
            Ok(Event::InitDone | Event::Apply(_) | Event::Delete(_))
        );
        let state = is_whole.then(|| nodes.state());
        let current = state.map(|all| all.iter().flat_map(|node| node_addresses(node)).collect());
        std::future::ready(current)
    }))
}

/// Returns the addresses of each node, as in [`watch_node_addresses`].
///
/// # Errors
/// Fails if the kubeconfig cannot be used, or if the API is unavailable.
pub async fn list_node_addresses(kubeconfig: &Path) -> Result<Vec<Vec<IpAddr>>> {
    let api = Api::<Node>::all(crate::api_client(kubeconfig, None).await?);
    let nodes = api.list(&ListParams::default()).await;
    let nodes = nodes.context("cannot list the nodes")?;
    Ok(nodes.items.iter().map(node_addresses).collect())
}

/// Returns a client without the short read timeout of [`crate::api_client`], which would end a
/// watch.
pub(crate) async fn watch_client(kubeconfig: &Path) -> Result<Client> {
    let mut config = client_config(kubeconfig).await?;
    config.proxy_url = None;
    let builder = client_builder(config).context(format!("cannot use {}", kubeconfig.display()))?;
    Ok(builder.build())
}

/// Leaves out what is not needed, so that thousands of nodes fit.
fn keep_addresses(node: &mut Node) {
    node.metadata.managed_fields = None;
    node.metadata.labels = None;
    node.spec = None;
    if let Some(status) = node.status.take() {
        node.status.get_or_insert_default().addresses = status.addresses;
    }
}

/// Addresses of one node, as the kubelet and flannel say them.
pub(crate) fn node_addresses(node: &Node) -> Vec<IpAddr> {
    let status = node
        .status
        .iter()
        .flat_map(|s| s.addresses.iter().flatten());
    let annotations = node.metadata.annotations.iter();
    status
        .filter(|a| a.type_ == "InternalIP" || a.type_ == "ExternalIP")
        .map(|a| &a.address)
        .chain(annotations.flat_map(|all| FLANNEL.iter().filter_map(|key| all.get(*key))))
        .filter_map(|address| address.parse().ok())
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_speaks_from_what_kubelet_and_flannel_say() {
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
        keep_addresses(&mut node);
        assert_eq!(node_addresses(&node), addresses);
        assert_eq!(node.status.unwrap().capacity, None);
    }
}
