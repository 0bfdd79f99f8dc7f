//! Jobs in which a server reads or writes cluster state.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use cluster::{NodeAttributes, NodeName, Role};
use engine::{Context as _, Result};
use fleet::apply_status::ApplyStatus;
use fleet::protocol::{ClusterNode, KubeconfigAnswer, WireSecret};
use k3s::NodeInfo;
use serde::{Deserialize, Serialize};

use super::{Job, JobContext};
use crate::apply_status::write_apply_status;
use crate::disruption::admin_client;
use crate::membership::Membership;

/// Returns the administrator's kubeconfig.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct GetKubeconfig;

impl Job for GetKubeconfig {
    type Output = KubeconfigAnswer;

    async fn run(self, _: &mut JobContext) -> Result<Self::Output> {
        let path = k3s::paths::KUBECONFIG;
        let text = std::fs::read_to_string(path).context(format!("cannot read {path}"))?;
        let membership = Membership::require()?;
        Ok(KubeconfigAnswer {
            text: WireSecret(text),
            api: membership.api,
            port: membership.port,
            dns_name: membership.dns_name,
        })
    }
}

/// Lists the nodes through the server's own API.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct ListNodes;

impl Job for ListNodes {
    type Output = Vec<NodeInfo>;

    async fn run(self, _: &mut JobContext) -> Result<Self::Output> {
        k3s::list_nodes(&admin_client(None).await?).await
    }
}

/// Sets the labels and taints of cluster.yaml. Returns the changes for each node that changes.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct SetAttributes {
    /// The labels and taints of each node.
    pub nodes: BTreeMap<NodeName, NodeAttributes>,
    /// If true, the changes are only reported.
    pub dry_run: bool,
}

impl Job for SetAttributes {
    type Output = BTreeMap<NodeName, Vec<String>>;

    async fn run(self, _: &mut JobContext) -> Result<Self::Output> {
        let client = admin_client(None).await?;
        let mut by_node = BTreeMap::new();
        for (name, wanted) in self.nodes {
            let changes =
                k3s::set_attributes(&client, name.as_str(), &wanted, self.dry_run).await?;
            if !changes.is_empty() {
                by_node.insert(name, changes);
            }
        }
        Ok(by_node)
    }
}

/// Records the progress of `apply --watch` in the cluster.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct WriteApplyStatus(pub ApplyStatus);

impl Job for WriteApplyStatus {
    type Output = ();

    async fn run(self, _: &mut JobContext) -> Result<Self::Output> {
        write_apply_status(&self.0).await
    }
}

/// Returns the cluster's nodes. The list is empty on an agent node, or if the API is unavailable.
pub(super) async fn cluster_nodes(role: Role) -> Vec<ClusterNode> {
    let kubeconfig = Path::new(k3s::paths::KUBECONFIG);
    if role != Role::Server || !kubeconfig.exists() {
        return Vec::new();
    }
    let ask = async { k3s::list_nodes(&k3s::api_client(kubeconfig, None).await?).await };
    let nodes = tokio::time::timeout(Duration::from_secs(3), ask).await;
    let nodes = nodes.ok().and_then(Result::ok).unwrap_or_default();
    nodes
        .into_iter()
        .map(|n| ClusterNode {
            name: n.name,
            role: n.role,
            address: n.address,
            has_attributes: n.has_file_attributes,
        })
        .collect()
}
