//! Jobs in which a server reads or writes cluster state.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use config::{NodeAttributes, NodeName, Role};
use k3s::K3sHost;
use kubernetes::NodeInfo;
use remote::apply_status::ApplyStatus;
use remote::protocol::{ClusterNode, KubeconfigResponse, WireSecret};
use serde::{Deserialize, Serialize};
use system::{Context as _, Result};

use super::{Job, JobContext};
use crate::apply_status::write_apply_status;
use crate::disruption::admin_client;
use crate::distribution::admin_kubeconfig;
use crate::membership::Membership;

/// A job that returns the administrator's kubeconfig of a server, together with the API address and
/// port.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct GetKubeconfig;

impl Job for GetKubeconfig {
    type Output = KubeconfigResponse;

    async fn run(self, context: &mut JobContext) -> Result<Self::Output> {
        let text = read_kubeconfig(&context.k3s, Path::new(k3s::paths::KUBECONFIG))?;
        let membership = Membership::require(&context.k3s)?;
        Ok(KubeconfigResponse {
            text,
            api: membership.api,
            port: membership.port,
            dns_name: membership.dns_name,
        })
    }
}

/// A job that returns the administrator's kubeconfig as the distribution has written it. The user
/// names the server, so the server can belong to any cluster.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct GetServerKubeconfig;

impl Job for GetServerKubeconfig {
    type Output = WireSecret;
    const RUNS_IN_ANY_CLUSTER: bool = true;

    async fn run(self, context: &mut JobContext) -> Result<Self::Output> {
        let path = admin_kubeconfig(&context.k3s)
            .map_err(|e| e.hint("specify a control plane node, or pass `--kubeconfig PATH`"))?;
        read_kubeconfig(&context.k3s, path)
    }
}

fn read_kubeconfig(k3s: &K3sHost, path: &Path) -> Result<WireSecret> {
    let text = k3s.fs.read_to_string(path);
    text.map(WireSecret)
        .context(format!("cannot read {}", path.display()))
}

/// A job that lists the Nodes through the API of the server that runs the job.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct ListNodes;

impl Job for ListNodes {
    type Output = Vec<NodeInfo>;

    async fn run(self, context: &mut JobContext) -> Result<Self::Output> {
        kubernetes::list_nodes(&admin_client(&context.k3s, None).await?).await
    }
}

/// A job that sets the node labels and taints of cluster.yaml. The job returns the changes for each
/// node that changes.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct SetAttributes {
    /// The desired labels and taints, by node name.
    pub nodes: BTreeMap<NodeName, NodeAttributes>,
    /// If true, the job only reports the changes to the labels and taints.
    pub dry_run: bool,
}

impl Job for SetAttributes {
    type Output = BTreeMap<NodeName, Vec<String>>;

    async fn run(self, context: &mut JobContext) -> Result<Self::Output> {
        let client = admin_client(&context.k3s, None).await?;
        let mut by_node = BTreeMap::new();
        for (name, desired) in self.nodes {
            let changes =
                kubernetes::set_attributes(&client, name.as_str(), &desired, self.dry_run).await?;
            if !changes.is_empty() {
                by_node.insert(name, changes);
            }
        }
        Ok(by_node)
    }
}

/// A job that records the progress of `smartup apply --watch` in the cluster.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct WriteApplyStatus(pub ApplyStatus);

impl Job for WriteApplyStatus {
    type Output = ();

    async fn run(self, context: &mut JobContext) -> Result<Self::Output> {
        write_apply_status(&context.k3s, &self.0).await
    }
}

/// Returns the cluster's nodes, or `None` if the nodes are unknown: on an agent node, before the
/// first start of k3s, or if the API does not respond within 3s.
pub(super) async fn cluster_nodes(k3s: &K3sHost, role: Role) -> Option<Vec<ClusterNode>> {
    if role != Role::Server {
        return None;
    }

    let kubeconfig = Path::new(k3s::paths::KUBECONFIG);
    let request =
        async { kubernetes::list_nodes(&k3s::api_client(k3s, kubeconfig, None).await?).await };
    let nodes = tokio::time::timeout(Duration::from_secs(3), request).await;
    let nodes = nodes.ok()?.ok()?.into_iter().map(|node| ClusterNode {
        name: node.name,
        role: node.role,
        address: node.address,
        has_attributes: node.has_file_attributes,
    });
    Some(nodes.collect())
}
