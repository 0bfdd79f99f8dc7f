//! Queries the current nodes of the cluster through a server.

use std::time::Duration;

use config::{HostSpec, NodeName};
use host::job::cluster::ListNodes;
use host::job::host::{GetHostInfo, HostInfo};
use kubernetes::NodeInfo;
use system::{Error, ErrorReason, Result};
use tokio::time::Instant;

use crate::hosts::set::HostSet;

/// The time to wait for nodes to become Ready. A kubelet on a busy host can miss a status update.
const READY_TIMEOUT: Duration = Duration::from_secs(60);
/// The time for which the API may be unavailable after a server fails. With the default timing of
/// k3s, etcd elects a new leader after 5 to 10 s, and an in-flight request fails after 15 s.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(20);
/// The interval between two attempts to list the nodes.
const POLL_INTERVAL: Duration = Duration::from_secs(3);

/// Lists the nodes of the cluster.
///
/// # Errors
/// Fails if no server in cluster.yaml can list the nodes.
pub async fn list_nodes(hosts: &dyn HostSet) -> Result<Vec<NodeInfo>> {
    Ok(find_working_server(hosts).await?.1)
}

/// Returns the first server in cluster.yaml whose API lists the nodes, together with the nodes.
/// Earlier servers in the list may be down, broken or not yet joined.
///
/// # Errors
/// Fails if no server is reachable, or if no server lists the nodes within `ELECTION_TIMEOUT`.
pub async fn find_working_server(hosts: &dyn HostSet) -> Result<(&HostSpec, Vec<NodeInfo>)> {
    let started = Instant::now();
    loop {
        let mut failures = Vec::new();
        let mut any_reached = false;
        for server in hosts.api_servers() {
            let nodes = hosts.call(server, &ListNodes).await;
            any_reached |= !nodes
                .as_ref()
                .is_err_and(|e| e.is(ErrorReason::HostUnreachable));
            match nodes {
                Ok(nodes) => return Ok((server, nodes)),
                Err(e) if e.is(ErrorReason::OtherCluster) => return Err(e.on_host(&server.host)),
                Err(e) if hosts.is_local() => return Err(e),
                Err(e) => failures.push(format!("{}: {}", server.host, e.chain_with_hint())),
            }
        }

        if !any_reached || started.elapsed() > ELECTION_TIMEOUT {
            let failures = failures.join("\n  ");
            return Err(
                Error::failed(format!("cannot list the nodes:\n  {failures}"))
                    .hint("run `smartup doctor -f FILE` to find the cause"),
            );
        }

        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Queries a host for its identity, including its cluster membership.
///
/// # Errors
/// Fails if the host is unreachable. Refuses if the host belongs to another cluster.
pub async fn identify_host(hosts: &dyn HostSet, host: &HostSpec) -> Result<HostInfo> {
    hosts.call(host, &GetHostInfo).await.map_err(|e| {
        if e.is(ErrorReason::OtherCluster) {
            e.on_host(&host.host)
        } else {
            e
        }
    })
}

/// Queries a host of this cluster for its node name.
///
/// # Errors
/// Fails if the host is unreachable, belongs to another cluster, or belongs to no cluster.
pub async fn query_node_name(hosts: &dyn HostSet, host: &HostSpec) -> Result<NodeName> {
    let member = identify_host(hosts, host).await?.member;
    let name = member.and_then(|member| member.node);
    name.ok_or_else(|| Error::failed(format!("{} is not a member of any cluster", host.host)))
}

/// Replaces each of `names` that is a host in cluster.yaml with the node name of that host. The name
/// of a node in `nodes` takes precedence, and an unknown name remains unchanged.
///
/// # Errors
/// Fails if such a host is unreachable, or is not a member of this cluster.
pub async fn resolve_node_names(
    hosts: &dyn HostSet,
    nodes: &[String],
    names: &[String],
) -> Result<Vec<String>> {
    let mut resolved = Vec::new();
    for name in names {
        let host = hosts.all().iter().find(|host| host.host.as_str() == name);
        let host = match host {
            Some(host) if !nodes.contains(name) => host,
            _ => {
                resolved.push(name.clone());
                continue;
            }
        };

        let node = query_node_name(hosts, host).await.map_err(|e| {
            let known = config::shorten_list(nodes, config::MAX_NODES_IN_HINT, ", ");
            e.within(format!("cannot determine the node name of host {name}"))
                .hint(format!("specify one of these nodes instead: {known}"))
        })?;
        resolved.push(node.to_string());
    }
    Ok(resolved)
}

/// Waits until the named nodes are Ready.
///
/// # Errors
/// Fails if a node is not Ready within `READY_TIMEOUT`, or if no server can list the nodes.
pub async fn wait_until_ready(hosts: &dyn HostSet, names: &[NodeName]) -> Result<()> {
    let started = Instant::now();
    loop {
        let nodes = list_nodes(hosts).await;
        let seen = nodes.as_deref().unwrap_or_default();
        let Some(unready) = names
            .iter()
            .find(|name| !is_node_ready(seen, name.as_str()))
        else {
            return Ok(());
        };

        if started.elapsed() > READY_TIMEOUT {
            nodes?;
            return Err(Error::failed(format!("node {unready} is not Ready"))
                .hint("run `smartup doctor -f FILE` to find the cause"));
        }

        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

fn is_node_ready(nodes: &[NodeInfo], name: &str) -> bool {
    nodes.iter().any(|n| n.name == name && n.is_ready())
}
