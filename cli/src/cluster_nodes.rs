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
    let quiet = EventReporter::default();
    let answer = remote.run_job_on_a_server(|_| NodeJob::Status, &quiet);
    let status: HostStatus = parse_answer(answer.await)?;
    let nodes = &status.report["nodes"];
    if let Some(why) = nodes["unknown"].as_str() {
        return Err(Error::failed(format!("the nodes cannot be listed: {why}"))
            .hint("smartup doctor -f FILE looks for the causes"));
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
