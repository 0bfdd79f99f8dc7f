//! Determines the health of the etcd members without direct access to etcd.
//!
//! The controller queries `/readyz` on the API server of each server. The etcd health check of
//! kube-apiserver reads from etcd, which on k3s is the member on the same host. A read requires a
//! leader and a quorum, so a ready server has a healthy member. To be safe, the member of a server
//! that is not ready counts as unhealthy. A witness has no API server.

use futures::StreamExt as _;
use k8s_openapi::api::coordination::v1::Lease;
use k8s_openapi::api::core::v1::Endpoints;
use kube::api::Api;
use updates_planner::{EtcdState, EtcdVoter};
use updates_runtime::ClusterClients;

use super::super::observed::NodeView;

/// The maximum number of servers whose etcd health is probed concurrently.
const MAX_CONCURRENT_PROBES: usize = 8;
/// The name of the Lease in `kube-system` that k3s creates only if k3s runs embedded etcd. Agent
/// nodes cannot write Leases in that namespace.
const ETCD_LEASE: &str = "k3s-etcd";

/// Returns the health of the etcd members. `nodes` contains all nodes with their names.
pub(in super::super) async fn etcd_state<'n>(
    clients: &ClusterClients,
    nodes: impl Iterator<Item = (&'n str, &'n NodeView)>,
) -> EtcdState {
    let servers: Vec<_> = nodes.filter(|(_, node)| node.etcd).collect();
    if servers.is_empty() {
        return state_without_labels(&clients.request_client).await;
    }

    let port = match api_port(clients).await {
        Ok(Some(port)) => port,
        Ok(None) => return EtcdState::Unknown,
        Err(e) => {
            tracing::warn!(
                "cannot discover the API server endpoints: {}",
                kubernetes::describe_api_error(&e)
            );
            return EtcdState::Unknown;
        }
    };

    let probes = servers
        .into_iter()
        .map(|(name, node)| probe_voter(clients, name, node, port));
    let mut voters: Vec<_> = futures::stream::iter(probes)
        .buffer_unordered(MAX_CONCURRENT_PROBES)
        .collect()
        .await;
    voters.sort_by(|a, b| a.node.cmp(&b.node));
    EtcdState::Voters(voters)
}

/// Returns the etcd state for a cluster in which no node has the etcd label. The state is
/// `External` if the Lease `k3s-etcd` does not exist, and `Unknown` otherwise, because removed
/// labels must not disable the quorum check.
async fn state_without_labels(client: &kube::Client) -> EtcdState {
    let leases = Api::<Lease>::namespaced(client.clone(), "kube-system");
    match leases.get_opt(ETCD_LEASE).await {
        Ok(None) => EtcdState::External,
        Ok(Some(_)) => {
            tracing::warn!(
                "cannot check the etcd quorum: the cluster uses embedded etcd, but no node has \
                 the label node-role.kubernetes.io/etcd; restore the label on the etcd members"
            );
            EtcdState::Unknown
        }
        Err(e) => {
            tracing::warn!(
                "cannot check the etcd quorum: cannot read the Lease kube-system/{ETCD_LEASE}: {}",
                kubernetes::describe_api_error(&e)
            );
            EtcdState::Unknown
        }
    }
}

/// Probes the etcd member of a server. The member is healthy if the server's API server is ready.
/// On a witness, the member is healthy if the node is ready.
async fn probe_voter(
    clients: &ClusterClients,
    name: &str,
    node: &NodeView,
    port: u16,
) -> EtcdVoter {
    let ready = match &node.address {
        // On a witness, etcd runs in the same process as the kubelet, so the `Ready` condition is
        // the only available signal.
        _ if !node.runs_api && node.ready => Ok(()),
        _ if !node.runs_api => Err("the witness node is NotReady".into()),
        Some(address) => is_ready(clients, address, port).await,
        None => Err("the node has no InternalIP address".into()),
    };
    if let Err(reason) = &ready {
        tracing::info!(
            node = name,
            "treating the etcd member as unhealthy: {reason}"
        );
    }
    EtcdVoter {
        node: name.to_owned(),
        healthy: ready.is_ok(),
    }
}

/// Returns the port on which the API servers listen on their node addresses.
async fn api_port(clients: &ClusterClients) -> kube::Result<Option<u16>> {
    let endpoints = Api::<Endpoints>::namespaced(clients.request_client.clone(), "default")
        .get("kubernetes")
        .await?;
    let ports = endpoints
        .subsets
        .into_iter()
        .flatten()
        .filter_map(|s| s.ports)
        .flatten();
    Ok(ports
        .filter(|p| p.name.as_deref() == Some("https"))
        .find_map(|p| u16::try_from(p.port).ok()))
}

async fn is_ready(clients: &ClusterClients, address: &str, port: u16) -> Result<(), String> {
    let client = clients.for_server(address, port).map_err(|e| e.chain())?;
    let request = http::Request::get("/readyz")
        .body(Vec::new())
        .map_err(|e| e.to_string())?;
    client
        .request_text(request)
        .await
        .map(drop)
        .map_err(|e| kubernetes::describe_api_error(&e))
}

#[cfg(test)]
mod tests {
    use kubernetes_fake_api::FakeApi;
    use serde_json::json;

    use super::*;

    #[tokio::test]
    async fn missing_etcd_labels_disable_the_quorum_check_only_without_embedded_etcd() {
        let lease = "/apis/coordination.k8s.io/v1/namespaces/kube-system/leases/k3s-etcd";
        let api = FakeApi::default();
        let clients = ClusterClients::for_test(api.client());
        let state = etcd_state(&clients, std::iter::empty()).await;
        assert_eq!(state, EtcdState::External);

        api.put(lease, json!({}));
        let state = etcd_state(&clients, std::iter::empty()).await;
        assert_eq!(state, EtcdState::Unknown);

        api.remove(lease);
        api.fail("GET", lease, 403);
        let state = etcd_state(&clients, std::iter::empty()).await;
        assert_eq!(state, EtcdState::Unknown);
    }
}
