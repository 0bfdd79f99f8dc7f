//! The cluster's nodes, as one of its servers sees them now.

use std::time::{Duration, Instant};

use cluster::{HostSpec, Role};
use engine::{Context as _, Error, EventReporter, Result};
use fleet::protocol::{HostIdentity, NodeJob};
use lifecycle::status::HostStatus;
use serde::Deserialize;

use crate::remote::{RemoteHosts, parse_answer};

/// Time that nodes may take to be Ready: a kubelet on a busy host may miss its turn.
const READY: Duration = Duration::from_secs(60);
/// Time for which no API may answer after a server's death: with k3s's own timing etcd has a new
/// leader after 5 to 10 s, and a request that was under way fails after 15 s.
const ELECTION: Duration = Duration::from_secs(20);
/// Pause between two looks at them.
const PAUSE: Duration = Duration::from_secs(3);

/// A node and how it is.
#[derive(Debug, Clone, Deserialize)]
pub struct SeenNode {
    /// Name.
    pub name: String,
    /// Server or agent.
    pub role: Role,
    /// Own address.
    pub address: String,
    /// `True`, `False` or `Unknown`, as its condition says.
    pub ready: String,
}

/// Lists the nodes.
///
/// # Errors
/// When no server of the file can tell.
pub async fn list_nodes(remote: &RemoteHosts) -> Result<Vec<SeenNode>> {
    Ok(find_working_server(remote).await?.1)
}

/// The first server of the file whose API lists the nodes, with these. Servers before it may be
/// dead, broken or still to join.
///
/// # Errors
/// When no server can be reached, or none lists them within [`ELECTION`].
pub async fn find_working_server(remote: &RemoteHosts) -> Result<(&HostSpec, Vec<SeenNode>)> {
    let begun = Instant::now();
    loop {
        let (mut failures, mut any_reached) = (Vec::new(), false);
        for server in remote.cluster.api_servers() {
            let reached = remote.check_reachable(server).await;
            any_reached |= reached.is_ok();
            let nodes = match reached {
                Ok(()) => list_nodes_on(remote, server).await,
                Err(e) => Err(e),
            };
            match nodes {
                Ok(nodes) => return Ok((server, nodes)),
                Err(e) => failures.push(format!("{}: {}", server.host, e.chain_with_hint())),
            }
        }
        if !any_reached || begun.elapsed() > ELECTION {
            let failures = failures.join("\n  ");
            return Err(
                Error::failed(format!("the nodes cannot be listed:\n  {failures}"))
                    .hint("smartup doctor -f FILE looks for the causes"),
            );
        }
        tokio::time::sleep(PAUSE).await;
    }
}

/// Lists the nodes as this server's API has them.
///
/// # Errors
/// When it is no server of a cluster, or its API does not answer.
pub async fn list_nodes_on(remote: &RemoteHosts, server: &HostSpec) -> Result<Vec<SeenNode>> {
    let quiet = EventReporter::default();
    let status: HostStatus = parse_answer(remote.run_job(server, NodeJob::Status, &quiet).await)?;
    let nodes = &status.report["nodes"];
    if let Some(why) = nodes["unknown"].as_str() {
        return Err(Error::failed(why));
    }
    Vec::deserialize(nodes).context("the host's answer is not understood")
}

/// Asks a host who it is.
///
/// # Errors
/// When it cannot be reached or does not tell; refused when it is in another cluster.
pub async fn identify_host(remote: &RemoteHosts, host: &HostSpec) -> Result<HostIdentity> {
    let quiet = EventReporter::default();
    let answer = remote.run_job(host, NodeJob::Identify, &quiet);
    let identity: HostIdentity = parse_answer(answer.await)?;
    let ours = remote.cluster.vip.addr();
    match identity.member.filter(|member| member.vip != ours) {
        Some(member) => Err(Error::refused(format!(
            "{} is in another cluster, whose VIP is {}",
            host.host, member.vip
        ))
        .hint("check that -f names the right file, and this host's address and `vip` in it")),
        None => Ok(identity),
    }
}

/// Name of the node that a host of this cluster is, as the host itself says.
///
/// # Errors
/// When it cannot be reached, or is in another cluster or none.
pub async fn ask_node_name(remote: &RemoteHosts, host: &HostSpec) -> Result<String> {
    let identity = identify_host(remote, host).await?;
    match identity.member {
        Some(_) => Ok(identity.name),
        None => Err(Error::failed(format!("{} is in no cluster", host.host))),
    }
}

/// Waits until these nodes are Ready.
///
/// # Errors
/// When one of them is not, or no server of the file can tell.
pub async fn wait_until_ready(remote: &RemoteHosts, names: &[String]) -> Result<()> {
    let begun = Instant::now();
    loop {
        let nodes = list_nodes(remote).await;
        let seen = nodes.as_deref().unwrap_or_default();
        let Some(unready) = names.iter().find(|name| !is_node_ready(seen, name)) else {
            return Ok(());
        };
        if begun.elapsed() > READY {
            nodes?;
            return Err(Error::failed(format!("{unready} is not Ready"))
                .hint("smartup doctor -f FILE says why"));
        }
        tokio::time::sleep(PAUSE).await;
    }
}

/// True if a node of this name is among them, and Ready.
pub fn is_node_ready(nodes: &[SeenNode], name: &str) -> bool {
    nodes.iter().any(|n| n.name == name && n.ready == "True")
}
