//! Jobs that remove nodes and reset hosts.

use config::Role;
use serde::{Deserialize, Serialize};
use system::{Result, UndoneChange};

use super::{DEFAULT_TIMEOUT, Job, JobContext};
use crate::disruption::admin_client;
use crate::removal::node::{
    self, Departure, NodeRemoval, POST_DRAIN_TIMEOUT, RemovalForecast, RemovalOptions, RemovalPart,
};
use crate::removal::reset::{self, ResetMode};

/// A job that reverts smartup's changes on the host.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct ResetHost {
    /// If true, the packages that smartup installed are removed.
    pub packages: bool,
    pub mode: ResetMode,
}

impl Job for ResetHost {
    type Output = Vec<UndoneChange>;

    async fn run(self, context: &mut JobContext) -> Result<Self::Output> {
        reset::reset_host(
            &context.k3s,
            &context.open_host(DEFAULT_TIMEOUT).await?,
            self.mode,
            self.packages,
        )
        .await
    }
}

/// A job with which a server removes itself from its cluster.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct LeaveCluster(pub RemovalOptions);

impl Job for LeaveCluster {
    type Output = Departure;

    async fn run(self, context: &mut JobContext) -> Result<Self::Output> {
        let mut host = context
            .open_host(self.0.timeout + POST_DRAIN_TIMEOUT)
            .await?;
        node::leave_cluster(&context.k3s, &mut host, self.0).await
    }
}

/// A job with which a server removes another node from the cluster.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct RemoveNode {
    /// The names and addresses that identify the node to remove.
    pub identifiers: Vec<String>,
    pub options: RemovalOptions,
    pub part: RemovalPart,
}

impl Job for RemoveNode {
    type Output = NodeRemoval;

    async fn run(self, context: &mut JobContext) -> Result<Self::Output> {
        let host = context
            .open_host(self.options.timeout + POST_DRAIN_TIMEOUT)
            .await?;
        node::remove_node(
            &context.k3s,
            &host,
            &self.identifiers,
            self.options,
            self.part,
        )
        .await
    }
}

/// A job that predicts the result of removing nodes from the cluster one at a time.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct ForecastRemovals {
    /// The names of the nodes, in the order of their removal.
    pub nodes: Vec<String>,
    /// The number of servers that join before the first removal.
    pub joining: usize,
    /// If true, pods without a controller and local volumes do not prevent a removal.
    pub force: bool,
}

impl Job for ForecastRemovals {
    type Output = Vec<RemovalForecast>;

    async fn run(self, context: &mut JobContext) -> Result<Self::Output> {
        node::forecast_removals(&context.k3s, &self.nodes, self.joining, self.force).await
    }
}

/// A job that lists the volumes whose data exists only on the named node.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct ListLocalVolumes(pub String);

impl Job for ListLocalVolumes {
    type Output = Vec<String>;

    async fn run(self, context: &mut JobContext) -> Result<Self::Output> {
        kubernetes::volumes_on(&admin_client(&context.k3s, None).await?, &self.0).await
    }
}

/// A job that returns the name and the address of each running server. If the API is unavailable,
/// the job queries etcd, which also responds without a quorum. The list is empty if etcd is not
/// running on the host.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct ListRunningServers;

impl Job for ListRunningServers {
    type Output = Vec<(String, String)>;

    async fn run(self, context: &mut JobContext) -> Result<Self::Output> {
        let k3s = &context.k3s;
        let nodes = async { kubernetes::list_nodes(&admin_client(k3s, None).await?).await };
        if let Ok(mut nodes) = nodes.await {
            nodes.retain(|node| node.role == Role::Server && node.is_running());
            return Ok(nodes.into_iter().map(|n| (n.name, n.address)).collect());
        }

        if reset::has_etcd_stopped(k3s).await? {
            return Ok(Vec::new());
        }

        let running = k3s::etcd_members(k3s)
            .await?
            .into_iter()
            .filter(|member| member.status.is_some());
        Ok(running
            .map(|m| (m.name, m.address.trim_matches(['[', ']']).to_owned()))
            .collect())
    }
}
