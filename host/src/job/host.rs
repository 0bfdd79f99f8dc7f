//! Jobs that report on a host.

use std::net::IpAddr;

use config::{NodeName, Role};
use k3s::K3sHost;
use serde::{Deserialize, Serialize};
use system::Result;

use super::{DEFAULT_TIMEOUT, Job, JobContext};
use crate::membership::{Membership, host_ca};
use crate::status::{self, StatusReport};
use crate::support::{self, SupportFiles};

/// The identity of a host: its node name, its addresses, its cluster membership and the state of
/// its k3s.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct HostInfo {
    /// The k3s setting `node-name`, or the hostname. `None` if the name is not a valid node name.
    pub node: Option<NodeName>,
    pub addresses: Vec<IpAddr>,
    /// The host's membership. `None` if smartup has not set up the host.
    pub member: Option<MemberInfo>,
    /// The hash of the CA that k3s uses on the host. `None` if k3s has no data.
    pub ca: Option<String>,
    /// True if any k3s unit is running or starting.
    pub runs_k3s: bool,
    /// True if another tool installed k3s on the host.
    pub adopted: bool,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct MemberInfo {
    /// The role with which the host joined the cluster: server or agent.
    pub role: Role,
    /// The node name with which the host joined.
    pub node: Option<NodeName>,
    /// The node IP address with which the host joined the cluster.
    pub address: IpAddr,
    pub holds_vip: bool,
    /// True if the host initialized the cluster.
    pub first: bool,
}

/// A job that reports the identity of the host. A host of another cluster refuses this job.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct GetHostInfo;

impl Job for GetHostInfo {
    type Output = HostInfo;

    async fn run(self, context: &mut JobContext) -> Result<Self::Output> {
        let host = context.open_host(DEFAULT_TIMEOUT).await?;
        let k3s = &context.k3s;
        let member = match Membership::load(k3s)? {
            Some(membership) => Some(MemberInfo {
                role: membership.role,
                address: membership.node_ip,
                holds_vip: membership.holds_vip(&host.facts),
                first: membership.first,
                node: membership.node_name,
            }),
            None => None,
        };

        let addresses = host.facts.links.iter().flat_map(|link| &link.addrs);
        Ok(HostInfo {
            node: k3s.node_name().ok(),
            addresses: addresses.map(ipnet::IpNet::addr).collect(),
            member,
            ca: host_ca(k3s)?,
            runs_k3s: k3s_runs(k3s).await?,
            adopted: k3s.is_adopted(),
        })
    }
}

/// A job that reports the status of the host and of its cluster.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct GetStatus;

impl Job for GetStatus {
    type Output = StatusReport;
    const RUNS_IN_ANY_CLUSTER: bool = true;

    async fn run(self, context: &mut JobContext) -> Result<Self::Output> {
        status::gather_status(&context.k3s, context.stop.clone()).await
    }
}

/// A job that collects the files of a support bundle on the host, with secrets redacted.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct CollectSupport;

impl Job for CollectSupport {
    type Output = SupportFiles;
    const RUNS_IN_ANY_CLUSTER: bool = true;

    async fn run(self, context: &mut JobContext) -> Result<Self::Output> {
        Box::pin(support::collect_support(&context.k3s, context.stop.clone())).await
    }
}

/// Returns true if any k3s unit is running or starting.
pub(super) async fn k3s_runs(k3s: &K3sHost) -> Result<bool> {
    for unit in &k3s::paths::known_units(k3s) {
        if k3s.systemd.is_running(unit).await? {
            return Ok(true);
        }
    }
    Ok(false)
}
