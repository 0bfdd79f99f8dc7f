//! Verifies before a restore that no other server still runs the old cluster. Both clusters would
//! use one API address and the same agent nodes.

use std::net::{IpAddr, SocketAddr};
use std::path::Path;
use std::time::Duration;

use config::{ApiHost, Role};
use firewall::NodeFilter;
use futures::StreamExt as _;
use k3s::K3sHost;
use k3s_safety::restore::{OtherMembers, Peer, running_servers_error};
use kubernetes::Quorum;
use system::{Error, Host, HostFacts, Result, RetryPolicy};

use crate::membership::Membership;

/// The time for which an unknown state is queried again. After the loss of quorum, an etcd member
/// reports a leader for up to two election timeouts, which is 10 s with the defaults of k3s.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(15);
const RETRY_DELAY: Duration = Duration::from_secs(1);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// The number of requests to the API address if etcd provides no evidence. The requests span a
/// failover of the VIP.
const API_PROBES: u32 = 4;
/// The maximum number of open connections, which is a quarter of the usual limit for open files.
const CONCURRENT_PROBES: usize = 256;

/// Returns the etcd quorum, if known, and the state of the other members. `stopped` contains the
/// addresses of the servers that this restore has stopped.
pub(super) async fn observe(
    k3s: &K3sHost,
    host: &Host,
    membership: &Membership,
    stopped: &[IpAddr],
) -> Result<(Option<Quorum>, OtherMembers)> {
    let is_own = |ip| ip == membership.node_ip || host.facts.has_address(ip);

    let mut listed = k3s::etcd_members(k3s).await;
    if listed.is_err() {
        let mut nodes = NodeFilter::saved_nodes(k3s)?;
        nodes.retain(|ip| !is_own(*ip));
        let with_etcd = find_listening(k3s, nodes, kubernetes::ETCD_CLIENT_PORT).await;

        if !with_etcd.is_empty() {
            let list = async {
                let etcd =
                    k3s::local_etcd_client(k3s)?.with_fallback_servers(with_etcd.iter().copied());
                etcd.members_health().await
            };
            match list.await {
                Ok(members) => listed = Ok(members),
                Err(error) => {
                    // An agent node can run an unrelated etcd, but does not serve the API.
                    let servers = find_listening(k3s, with_etcd, membership.port.get()).await;
                    if let Some(server) = servers.first() {
                        let reason = format!("server {server} accepts connections, but {error}");
                        return Ok((None, OtherMembers::Unknown(reason)));
                    }
                }
            }
        }
    }

    let members = match listed {
        Ok(members) => members,
        Err(error) => {
            // Without quorum, k3s exits and then remains in the state `activating`.
            let unit = k3s::paths::unit(k3s, Role::Server);
            let is_started = host.systemd.is_active(&unit).await?;
            return Ok((None, OtherMembers::without_list(is_started, error.chain())));
        }
    };

    let mut has_leader = false;
    let mut peers = Vec::new();
    for member in &members {
        let address = member.ip();
        if address.is_some_and(is_own) {
            has_leader = member.status.as_ref().is_none_or(|s| s.leader.is_some());
        } else if !member.learner {
            peers.push(Peer {
                name: member.name.clone(),
                responds: member.status.is_some(),
                stopped: address.is_some_and(|ip| stopped.contains(&ip)),
            });
        }
    }

    Ok((
        Some(Quorum::of(&members)),
        OtherMembers::of(&peers, has_leader),
    ))
}

/// Returns the `nodes` that accept a TCP connection on `port`.
async fn find_listening(
    k3s: &K3sHost,
    nodes: impl IntoIterator<Item = IpAddr>,
    port: u16,
) -> Vec<IpAddr> {
    let probe = async |node| {
        let address = SocketAddr::new(node, port);
        k3s.connect_tcp(address, CONNECT_TIMEOUT).await.ok()?;
        Some(node)
    };

    let results: Vec<_> = futures::stream::iter(nodes)
        .map(probe)
        .buffered(CONCURRENT_PROBES)
        .collect()
        .await;
    results.into_iter().flatten().collect()
}

/// Refuses if another server runs the old cluster, or if the state of the other servers is unknown
/// although k3s runs on this server.
pub(super) async fn require_stopped(
    k3s: &K3sHost,
    host: &Host,
    membership: &Membership,
    stopped: &[IpAddr],
) -> Result<()> {
    let settled = || async {
        let (_, others) = observe(k3s, host, membership, stopped).await?;
        if matches!(others, OtherMembers::Unknown(_)) {
            others.may_restore()?;
        }
        Ok(others)
    };
    let others = RetryPolicy::every(RETRY_DELAY)
        .with_timeout(SETTLE_TIMEOUT)
        .run(settled, |_: &Error| true)
        .await?;
    others.may_restore()?;

    check_api_address(k3s, membership).await?;
    if others == OtherMembers::LocalDown {
        for _ in 1..API_PROBES {
            tokio::time::sleep(RETRY_DELAY).await;
            check_api_address(k3s, membership).await?;
        }
    }
    Ok(())
}

/// Refuses if another server responds at the API address.
async fn check_api_address(k3s: &K3sHost, membership: &Membership) -> Result<()> {
    let is_served_elsewhere = match membership.vip() {
        Some(_) if membership.holds_vip(&HostFacts::gather(k3s).await?) => false,
        Some(vip) => {
            let address = SocketAddr::from((vip.addr(), membership.port.get()));
            k3s.connect_tcp(address, CONNECT_TIMEOUT).await.is_ok()
        }
        // A load balancer accepts connections even if no server is running. If the local API is
        // ready, the response through the endpoint could come from this server.
        None => {
            let kubeconfig = Path::new(k3s::paths::KUBECONFIG);
            let own = ApiHost::Ip(membership.node_ip).url(membership.port);
            k3s::check_api(k3s, kubeconfig, &own).await.is_err()
                && k3s::check_api(k3s, kubeconfig, &membership.api_url())
                    .await
                    .is_ok()
        }
    };

    if is_served_elsewhere {
        return Err(running_servers_error(format!(
            "cannot restore on {} while another server is serving the API at {}",
            k3s.node_name()?,
            membership.api.host()
        )));
    }
    Ok(())
}
