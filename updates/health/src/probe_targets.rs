//! Finds the pods that the probes connect to.

use std::net::IpAddr;

use crate::compare::is_pod_ready;
use k8s_openapi::api::core::v1::{LocalObjectReference, Pod};
use kube::Client;
use kube::api::{Api, ListParams};
use updates_api::names;

/// The number of other nodes that a probe tries.
const MAX_PEERS: usize = 3;
/// The number of update agents per response.
const PAGE_SIZE: u32 = 20;

/// The pod of an update agent. Update agents use the pod network and run on every node, so they
/// provide both the targets and the image for the probes.
#[derive(Clone)]
pub(super) struct AgentPod {
    pub(super) node: String,
    pub(super) image: String,
    pub(super) pull_secrets: Option<Vec<LocalObjectReference>>,
    /// The pod's address, or `None` if the pod is not ready. Kubernetes also marks the pods of an
    /// unreachable node as not ready.
    pub(super) address: Option<IpAddr>,
    /// The pod's address, even if the pod is not ready yet.
    pub(super) pod_ip: Option<IpAddr>,
    pub(super) is_running: bool,
}

impl AgentPod {
    fn of(pod: &Pod) -> Option<Self> {
        let spec = pod.spec.as_ref()?;
        let pod_ip = pod
            .status
            .as_ref()
            .and_then(|status| status.pod_ip.as_ref()?.parse().ok());
        let is_running = pod
            .status
            .iter()
            .flat_map(|status| status.container_statuses.iter().flatten())
            .filter_map(|container| container.state.as_ref())
            .any(|state| state.running.is_some());
        Some(Self {
            node: spec.node_name.clone()?,
            image: spec.containers.first()?.image.clone()?,
            pull_secrets: spec.image_pull_secrets.clone(),
            address: if is_pod_ready(pod) { pod_ip } else { None },
            pod_ip,
            is_running,
        })
    }

    /// Returns the address of a pod that is ready or runs. Any other pod can still show its address from
    /// before a reboot.
    pub(super) fn running_address(&self) -> Option<IpAddr> {
        if self.is_running {
            self.pod_ip
        } else {
            self.address
        }
    }
}

pub(super) async fn local_agent(client: &Client, node: &str) -> kube::Result<Option<AgentPod>> {
    let api = Api::<Pod>::namespaced(client.clone(), names::NAMESPACE);
    let on_node = ListParams::default()
        .labels(names::AGENT_SELECTOR)
        .fields(&format!("spec.nodeName={node}"));

    let agents = kubernetes::summarize_pods(api, on_node, AgentPod::of).await?;
    Ok(agents
        .into_iter()
        .max_by_key(|agent| (agent.address, agent.pod_ip)))
}

/// Returns up to three update agents of other nodes than `node`. These update agents are ready,
/// unless none is.
pub(super) async fn peers(client: &Client, node: &str) -> kube::Result<Vec<AgentPod>> {
    let api = Api::<Pod>::namespaced(client.clone(), names::NAMESPACE);
    let mut params = ListParams::default()
        .labels(names::AGENT_SELECTOR)
        .limit(PAGE_SIZE);

    let mut peers = Vec::<AgentPod>::new();
    loop {
        let page = api.list(&params).await?;
        let agents = page.iter().filter_map(AgentPod::of);
        peers.extend(agents.filter(|agent| agent.node != node));
        let is_any_ready = peers.iter().any(|peer| peer.address.is_some());
        peers.retain(|peer| peer.address.is_some() == is_any_ready);
        peers.truncate(MAX_PEERS);

        params.continue_token = page.metadata.continue_.filter(|token| !token.is_empty());
        if params.continue_token.is_none() || is_any_ready && peers.len() == MAX_PEERS {
            return Ok(peers);
        }
    }
}

#[derive(Debug, Clone, Copy, Default)]
pub(super) struct DnsPods {
    /// True if the cluster DNS has pods, but none of them is ready.
    pub(super) are_down: bool,
    pub(super) has_local_pod: bool,
}

pub(super) async fn dns_pods(client: &Client, node: &str) -> kube::Result<DnsPods> {
    let api = Api::<Pod>::namespaced(client.clone(), "kube-system");
    let pods = kubernetes::list_pods(api, ListParams::default().labels("k8s-app=kube-dns")).await?;

    let is_local = |pod: &Pod| {
        pod.metadata.deletion_timestamp.is_none()
            && pod.spec.as_ref().and_then(|s| s.node_name.as_deref()) == Some(node)
    };
    Ok(DnsPods {
        are_down: !pods.is_empty() && !pods.iter().any(is_pod_ready),
        has_local_pod: pods.iter().any(is_local),
    })
}
