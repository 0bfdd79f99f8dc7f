//! Answers questions about the cluster from the reports of the hosts.

use std::net::IpAddr;

use config::{ApiAddress, NodeName, Role};

use super::Orchestrator;
use super::outcome::HostId;
use super::progress::HostProgress;
use crate::protocol::{ClusterNode, HostState};

impl Orchestrator {
    /// Returns the hash of the servers' CA, or `None` if the cluster does not exist yet.
    pub fn cluster_ca(&self) -> Option<&str> {
        self.listed_servers().find_map(|(_, s)| s.cluster_ca())
    }

    /// Returns the API address that the run moves hosts away from, or `None` if no host moves.
    pub fn moves_from(&self) -> Option<&ApiAddress> {
        self.selected_hosts().find_map(HostProgress::moves_from)
    }

    pub fn node_name(&self, host: HostId) -> Option<&NodeName> {
        self.progress.get(host)?.node_name()
    }

    /// Returns the selected hosts that will join an existing cluster.
    pub fn joining_hosts(&self) -> Vec<(HostId, &NodeName)> {
        let exists = self.cluster_ca().is_some();
        self.progress
            .iter()
            .enumerate()
            .filter(|(_, s)| exists && s.survey.is_some() && !s.has_failed())
            .filter(|(_, s)| s.cluster_ca().is_none())
            .filter_map(|(host, s)| Some((host, s.node_name()?)))
            .collect()
    }

    /// Returns the hosts on which k3s must be upgraded before any other change.
    pub fn hosts_to_upgrade(&self) -> Vec<HostId> {
        self.progress
            .iter()
            .enumerate()
            .filter(|(_, s)| s.survey.as_ref().is_some_and(|survey| survey.needs_upgrade))
            .map(|(host, _)| host)
            .collect()
    }

    pub fn is_member(&self, host: HostId) -> bool {
        self.progress
            .get(host)
            .is_some_and(|host| host.cluster_ca().is_some())
    }

    /// Returns the cluster's nodes, if a server has listed them.
    pub fn cluster_nodes(&self) -> Option<&[ClusterNode]> {
        self.node_lists().find(|nodes| !nodes.is_empty())
    }

    /// Returns the state that a host has reported, or `None` if the host has not reported yet.
    pub fn host_state(&self, host: HostId) -> Option<&HostState> {
        self.progress.get(host)?.state.as_ref()
    }

    /// Returns the node with this name, as a server reported the node before any change.
    pub fn cluster_node(&self, name: &NodeName) -> Option<&ClusterNode> {
        self.node_lists().flatten().find(|node| *name == node.name)
    }

    /// Returns the node list that each server has reported. Node lists from agent nodes are not
    /// trusted and are ignored.
    fn node_lists(&self) -> impl Iterator<Item = &[ClusterNode]> {
        self.progress
            .iter()
            .filter(|s| s.is_server())
            .filter_map(|s| s.survey.as_ref()?.nodes.as_deref())
    }

    /// Returns the cluster's nodes that cluster.yaml does not list, or `None` if no server could
    /// list the nodes.
    pub fn unlisted_nodes(&self) -> Option<Vec<&ClusterNode>> {
        let nodes = self.cluster_nodes();
        if nodes.is_none()
            && self
                .progress
                .iter()
                .any(|s| s.is_server() && s.cluster_ca().is_some() && s.survey.is_some())
        {
            return None;
        }
        Some(
            nodes
                .into_iter()
                .flatten()
                .filter(|n| !self.is_listed(n))
                .collect(),
        )
    }

    /// Returns a server that is waiting to join, provided that no existing server must be changed
    /// first. A dead etcd member may be removed early only in that case, because two remaining
    /// voting members cannot tolerate a restart.
    pub fn joining_server_without_restarts(&self) -> Option<HostId> {
        let (host, _) = self.listed_servers().find(|(_, s)| s.is_pending())?;
        (!self.changes_existing_server()).then_some(host)
    }

    /// Returns true if a server that is already a node of the cluster has pending changes.
    pub fn changes_existing_server(&self) -> bool {
        self.listed_servers().any(|(_, s)| {
            let node = s.node_name().and_then(|name| self.cluster_node(name));
            s.is_pending() && node.is_some() && s.cluster_ca().is_some()
        })
    }

    /// Returns the server nodes to prune that cannot belong to a listed host. The result is empty
    /// if any listed host has failed. A node with the address of a member is excluded, because the
    /// member may have been renamed.
    pub fn servers_safe_to_prune(&self) -> Vec<&ClusterNode> {
        if !self.prunes || self.progress.iter().any(HostProgress::has_failed) {
            return Vec::new();
        }
        let addresses: Vec<String> = self
            .progress
            .iter()
            .filter(|s| s.cluster_ca().is_some())
            .filter_map(|s| Some(s.state.as_ref()?.address?.to_string()))
            .collect();
        let mut nodes = self.unlisted_nodes().unwrap_or_default();
        nodes.retain(|node| node.role == Role::Server && !addresses.contains(&node.address));
        nodes
    }

    /// Returns true if `node` belongs to a host in cluster.yaml.
    fn is_listed(&self, node: &ClusterNode) -> bool {
        self.progress.iter().any(|s| {
            s.listed.name.eq_ignore_ascii_case(&node.name)
                || s.listed.name == node.address
                || s.has_host_name(&node.name)
        })
    }

    pub(super) fn server_addresses(&self) -> Vec<IpAddr> {
        self.listed_servers()
            .filter_map(|(_, s)| s.state.as_ref()?.address)
            .collect()
    }
}
