//! The cluster's nodes, as one of its servers sees them now.

use std::time::{Duration, Instant};

use cluster::{HostSpec, NodeName};
use engine::{Error, ErrorReason, Result};
use k3s::NodeInfo;
use lifecycle::job::cluster::ListNodes;
use lifecycle::job::host::{GetHostInfo, HostInfo};

use crate::remote::RemoteHosts;

/// Time that nodes may take to be Ready: a kubelet on a busy host may miss its turn.
const READY: Duration = Duration::from_secs(60);
/// Time for which no API may answer after a server's death: with k3s's own timing etcd has a new
/// leader after 5 to 10 s, and a request that was under way fails after 15 s.
const ELECTION: Duration = Duration::from_secs(20);
/// Pause between two looks at them.
const PAUSE: Duration = Duration::from_secs(3);

/// Lists the nodes.
///
/// # Errors
/// When no server of the file can tell.
pub async fn list_nodes(remote: &RemoteHosts) -> Result<Vec<NodeInfo>> {
    Ok(find_working_server(remote).await?.1)
}

/// The first server of the file whose API lists the nodes, with these. Servers before it may be
/// dead, broken or still to join.
///
/// # Errors
/// When no server can be reached, or none lists them within [`ELECTION`].
pub async fn find_working_server(remote: &RemoteHosts) -> Result<(&HostSpec, Vec<NodeInfo>)> {
    let begun = Instant::now();
    loop {
        let (mut failures, mut any_reached) = (Vec::new(), false);
        for server in remote.cluster.api_servers() {
            let nodes = remote.call(server, &ListNodes).await;
            any_reached |= !nodes
                .as_ref()
                .is_err_and(|e| e.is(ErrorReason::HostUnreachable));
            match nodes {
                Ok(nodes) => return Ok((server, nodes)),
                Err(e) if e.is(ErrorReason::OtherCluster) => return Err(e.on_host(&server.host)),
                Err(e) => failures.push(format!("{}: {}", server.host, e.chain_with_hint())),
            }
        }
        if !any_reached || begun.elapsed() > ELECTION {
            let failures = failures.join("\n  ");
            return Err(
                Error::failed(format!("cannot list the nodes:\n  {failures}"))
                    .hint("run `smartup doctor -f FILE` to find the cause"),
            );
        }
        tokio::time::sleep(PAUSE).await;
    }
}

/// Returns the identity of a host.
///
/// # Errors
/// Fails if the host is unreachable. Refuses if the host belongs to another cluster.
pub async fn identify_host(remote: &RemoteHosts, host: &HostSpec) -> Result<HostInfo> {
    remote.call(host, &GetHostInfo).await.map_err(|e| {
        if e.is(ErrorReason::OtherCluster) {
            e.on_host(&host.host)
        } else {
            e
        }
    })
}

/// Name of the node that a host of this cluster is, as the host itself says.
///
/// # Errors
/// When it cannot be reached, or is in another cluster or none.
pub async fn ask_node_name(remote: &RemoteHosts, host: &HostSpec) -> Result<NodeName> {
    let member = identify_host(remote, host).await?.member;
    let name = member.and_then(|member| member.node);
    name.ok_or_else(|| Error::failed(format!("{} is not a member of any cluster", host.host)))
}

/// Waits until these nodes are Ready.
///
/// # Errors
/// When one of them is not, or no server of the file can tell.
pub async fn wait_until_ready(remote: &RemoteHosts, names: &[NodeName]) -> Result<()> {
    let begun = Instant::now();
    loop {
        let nodes = list_nodes(remote).await;
        let seen = nodes.as_deref().unwrap_or_default();
        let Some(unready) = names
            .iter()
            .find(|name| !is_node_ready(seen, name.as_str()))
        else {
            return Ok(());
        };
        if begun.elapsed() > READY {
            nodes?;
            return Err(Error::failed(format!("node {unready} is not Ready"))
                .hint("run `smartup doctor -f FILE` to find the cause"));
        }
        tokio::time::sleep(PAUSE).await;
    }
}

/// True if a node of this name is among them, and Ready.
fn is_node_ready(nodes: &[NodeInfo], name: &str) -> bool {
    nodes.iter().any(|n| n.name == name && n.is_ready())
}
