//! Lists the Nodes of a cluster, and summarizes the state of each Node.

use config::Role;
use k8s_openapi::api::core::v1::Node;
use kube::Client;
use kube::api::{Api, ListParams};
use serde::{Deserialize, Serialize};
use system::Result;

use crate::api_error::api_failure;
use crate::node_attributes::MANAGED_ATTRIBUTES_ANNOTATION;
use crate::version::is_other_distribution;

/// Parts of the kubelet's message for a container runtime that has no CNI configuration.
const MISSING_CNI: [&str; 2] = ["NetworkPluginNotReady", "cni plugin not initialized"];

/// The status of the Ready condition of a Node, serialized as in Kubernetes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Readiness {
    /// The kubelet reports a healthy node.
    #[serde(rename = "True")]
    Ready,
    /// The kubelet reports a problem.
    #[serde(rename = "False")]
    NotReady,
    /// The kubelet does not report.
    Unknown,
}

impl From<&str> for Readiness {
    fn from(status: &str) -> Self {
        match status {
            "True" => Self::Ready,
            "False" => Self::NotReady,
            _ => Self::Unknown,
        }
    }
}

/// The summary of a node that `smartup status` shows.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeInfo {
    pub name: String,
    /// The k3s role of the node: server or agent. A witness counts as a server.
    pub role: Role,
    /// True for a witness, which is a server that runs only etcd.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub witness: bool,
    pub ready: Readiness,
    /// The message of the node's Ready condition. `None` if the node is Ready or the condition has
    /// no message.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
    /// The kubelet's version.
    pub version: String,
    /// The first `InternalIP` address of the node. Empty if the node reports no such address.
    pub address: String,
    pub cordoned: bool,
    /// True if the node has labels or taints that came from cluster.yaml. Always false after
    /// deserialization.
    #[serde(skip)]
    pub has_file_attributes: bool,
}

impl NodeInfo {
    pub fn is_ready(&self) -> bool {
        self.ready == Readiness::Ready
    }

    /// Returns true if the kubelet runs, but the node is not Ready because it has no CNI plugin.
    pub fn awaits_cni(&self) -> bool {
        self.ready == Readiness::NotReady && self.reason.as_deref().is_some_and(reports_missing_cni)
    }

    /// Returns true if the node is Ready, or only waits for a CNI plugin.
    pub fn is_running(&self) -> bool {
        self.is_ready() || self.awaits_cni()
    }

    /// Returns true if the node has the label of the control plane.
    pub fn runs_api(&self) -> bool {
        self.role == Role::Server && !self.witness
    }

    /// Returns true if the cluster of `nodes` runs another distribution than k3s.
    pub fn show_other_distribution(nodes: &[Self]) -> bool {
        is_other_distribution(nodes.iter().map(|node| node.version.as_str()))
    }

    pub fn from_node(node: &Node) -> Self {
        let labels = node.metadata.labels.as_ref();
        let role = labels.map_or(Role::Agent, Role::of_node);
        let status = node.status.as_ref();
        let ready = status.and_then(|s| s.conditions.as_ref()?.iter().find(|c| c.type_ == "Ready"));
        let readiness = ready.map_or(Readiness::Unknown, |c| c.status.as_str().into());

        Self {
            name: node.metadata.name.clone().unwrap_or_default(),
            role,
            witness: role == Role::Server && !labels.is_some_and(Role::runs_api),
            ready: readiness,
            reason: if readiness == Readiness::Ready {
                None
            } else {
                ready.and_then(|c| c.message.clone())
            },
            version: status
                .and_then(|s| s.node_info.as_ref())
                .map_or_default(|i| i.kubelet_version.clone()),
            address: status
                .and_then(|s| {
                    s.addresses
                        .as_ref()?
                        .iter()
                        .find(|a| a.type_ == "InternalIP")
                })
                .map_or_default(|a| a.address.clone()),
            cordoned: node
                .spec
                .as_ref()
                .and_then(|s| s.unschedulable)
                .unwrap_or(false),
            has_file_attributes: node
                .metadata
                .annotations
                .as_ref()
                .is_some_and(|a| a.contains_key(MANAGED_ATTRIBUTES_ANNOTATION)),
        }
    }
}

/// Returns all nodes, sorted by role (servers first) and then by name.
///
/// # Errors
/// Fails if the API is unavailable or rejects the request.
pub async fn list_nodes(client: &Client) -> Result<Vec<NodeInfo>> {
    let list = Api::<Node>::all(client.clone())
        .list(&ListParams::default())
        .await
        .map_err(|e| api_failure("cannot list the nodes", &e))?;
    let mut nodes: Vec<NodeInfo> = list.items.iter().map(NodeInfo::from_node).collect();
    nodes.sort_by(|a, b| (a.role == Role::Agent, &a.name).cmp(&(b.role == Role::Agent, &b.name)));
    Ok(nodes)
}

fn reports_missing_cni(message: &str) -> bool {
    MISSING_CNI.iter().any(|part| message.contains(part))
}
