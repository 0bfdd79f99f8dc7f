//! The node daemon, which `smartup-node.service` runs on every host.
//!
//! | Host | Tasks |
//! |---|---|
//! | Every host | Maintains the node filter, and restores lost hostPort rules. |
//! | Server | Scales the cluster DNS, and withdraws dead nodes. |
//! | API server | Reports the health of the API server to keepalived or to the load balancer. |

mod binary;
mod steps;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::path::Path;
use std::pin::pin;
use std::time::Duration;

use config::{ApiAddress, Role};
use firewall::{NodeFilter, NodeFilterLoader, RulesetWatch};
use futures::StreamExt as _;
use ipnet::IpNet;
use jiff::Timestamp;
use k3s::K3sHost;
use k3s::restore::{RestoreMarker, RestoreStage};
use system::{HostFacts, NetworkLink, Result};
use tokio::sync::watch;

pub(crate) use self::binary::{BINARY_PATH, BinaryStep};
pub(crate) use self::steps::{files_plan, unit_step};
use crate::error_log::ErrorLog;
use crate::membership::Membership;
use crate::{Nodes, availability, health};

/// The delay before the daemon restarts a Kubernetes watch that has failed or ended.
const RECONNECT_DELAY: Duration = Duration::from_secs(5);
/// The maximum time between two checks for changes to the desired node filter or to the nftables
/// ruleset.
const FILTER_INTERVAL: Duration = Duration::from_secs(2);
/// The shortest time between two checks for lost hostPort rules.
const HOST_PORT_INTERVAL: Duration = Duration::from_secs(10);

/// The last known IP addresses from which the node filter is built. The values are kept while the
/// API is unavailable.
#[derive(Debug, Default)]
struct ClusterAddresses {
    /// The addresses of all nodes. `None` until the API has responded.
    nodes: Option<BTreeSet<IpAddr>>,
    /// The IP addresses of the joining servers that may connect to etcd, each with the time at
    /// which the admission expires. `None` until the API has responded.
    admitted: Option<BTreeMap<IpAddr, Timestamp>>,
    /// The network interfaces of this host, with their IP addresses.
    links: Vec<NetworkLink>,
}

impl ClusterAddresses {
    /// Returns the desired node filter for this host, or `None` while the addresses of the nodes or
    /// of the admitted servers are unknown.
    fn filter(&self, k3s: &K3sHost, membership: &Membership, now: Timestamp) -> Option<NodeFilter> {
        let mut nodes = self.nodes.clone()?;
        // The server that holds the VIP can use the VIP as its source address.
        if let Some(vip) = membership.vip() {
            nodes.insert(vip.addr());
        }
        Some(NodeFilter {
            nodes,
            pods: membership.networks.clone(),
            servers: self.etcd_sources(membership.interface.as_str(), now)?,
            ports: membership.firewall_rules(k3s).node_only_ports(),
        })
    }

    /// Returns the additional source networks that may connect to etcd: the subnets of `interface`,
    /// and the joining servers whose admission has not expired. Returns `None` while the admissions
    /// are unknown.
    fn etcd_sources(&self, interface: &str, now: Timestamp) -> Option<Vec<IpNet>> {
        let admitted = self
            .admitted
            .as_ref()?
            .iter()
            .filter(|(_, expiry)| **expiry > now)
            .map(|(address, _)| IpNet::from(*address));
        let subnets = self
            .links
            .iter()
            .filter(|link| link.name.as_str() == interface)
            .flat_map(|link| link.addrs.iter().map(IpNet::trunc));
        let sources: BTreeSet<IpNet> = subnets.chain(admitted).collect();
        Some(sources.into_iter().collect())
    }
}

/// Runs the node daemon. Logs errors. Returns if the API address changes, so that systemd restarts
/// the daemon. Until a setup enables the node filter, the daemon only reports the health of the API
/// server.
///
/// # Errors
/// Refuses to start if smartup has not set up this host.
pub async fn run(k3s: &K3sHost) -> Result<()> {
    let membership = Membership::require(k3s)?;
    let (node_sender, nodes) = watch::channel(None);

    // The health checks run as separate tasks. The other loops can block on the disk, which must not
    // delay a failover.
    let (node_ip, port) = (membership.node_ip, membership.port);
    if health::has_endpoint(k3s, &membership)? {
        tokio::spawn(health::serve_endpoint(k3s.clone(), node_ip, port));
    }
    if membership.vrrp.is_some() {
        tokio::spawn(health::report_to_keepalived(
            k3s.clone(),
            node_ip,
            port,
            nodes.clone(),
        ));
    }

    wait_until_filter_is_enabled(k3s).await;

    let (sender, receiver) = watch::channel(ClusterAddresses::default());
    let others = async {
        tokio::join!(
            Box::pin(watch_nodes(k3s, &sender, &node_sender)),
            Box::pin(availability::run(k3s, &membership, nodes)),
            Box::pin(watch_admissions(k3s, membership.role, &sender)),
            Box::pin(restore_host_ports(k3s)),
        )
    };

    tokio::select! {
        _ = others => {}
        () = Box::pin(enforce_filter(k3s, &membership.api, receiver)) => {}
    }
    Ok(())
}

async fn wait_until_filter_is_enabled(k3s: &K3sHost) {
    let mut errors = ErrorLog::default();
    loop {
        match NodeFilter::is_enabled(k3s) {
            Ok(true) => return,
            outcome => errors.record(outcome.err()),
        }
        tokio::time::sleep(FILTER_INTERVAL).await;
    }
}

async fn watch_nodes(
    k3s: &K3sHost,
    addresses: &watch::Sender<ClusterAddresses>,
    objects: &watch::Sender<Option<Nodes>>,
) {
    let mut errors = ErrorLog::default();
    loop {
        errors.record(watch_nodes_once(k3s, addresses, objects).await.err());
        tokio::time::sleep(RECONNECT_DELAY).await;
    }
}

async fn watch_nodes_once(
    k3s: &K3sHost,
    addresses: &watch::Sender<ClusterAddresses>,
    objects: &watch::Sender<Option<Nodes>>,
) -> Result<()> {
    let kubeconfig = k3s::paths::agent_kubeconfig(k3s);
    let mut changes = pin!(k3s::watch_nodes(k3s, &kubeconfig).await?);
    let mut last = None;
    while let Some(all) = changes.next().await {
        let nodes: BTreeSet<IpAddr> = all
            .iter()
            .flat_map(|node| k3s::node_addresses(node))
            .collect();
        if objects.borrow().as_ref() != Some(&all) {
            objects.send_replace(Some(all));
        }

        if last.as_ref() == Some(&nodes) {
            continue;
        }
        last = Some(nodes.clone());
        // At boot, the unit can start before the interfaces have their addresses.
        let links = HostFacts::gather(k3s).await?.links;
        addresses.send_modify(|addresses| {
            addresses.nodes = Some(nodes);
            addresses.links = links;
        });
    }
    Ok(())
}

async fn watch_admissions(k3s: &K3sHost, role: Role, addresses: &watch::Sender<ClusterAddresses>) {
    if role == Role::Agent {
        addresses.send_modify(|addresses| addresses.admitted = Some(BTreeMap::new()));
        return;
    }

    let mut errors = ErrorLog::default();
    loop {
        let api_has_responded = addresses.borrow().nodes.is_some();
        errors.record(watch_admissions_once(k3s, addresses).await.err());
        // If only this watch fails, the filter must still follow the nodes.
        if api_has_responded {
            addresses.send_modify(|addresses| _ = addresses.admitted.get_or_insert_default());
        }
        tokio::time::sleep(RECONNECT_DELAY).await;
    }
}

async fn watch_admissions_once(
    k3s: &K3sHost,
    addresses: &watch::Sender<ClusterAddresses>,
) -> Result<()> {
    let kubeconfig = Path::new(k3s::paths::KUBECONFIG);
    let mut changes = pin!(k3s::watch_joining_servers(k3s, kubeconfig).await?);
    while let Some(admitted) = changes.next().await {
        addresses.send_modify(|addresses| addresses.admitted = Some(admitted));
    }
    Ok(())
}

/// Keeps the node filter loaded until the recorded API address differs from `api`.
async fn enforce_filter(
    k3s: &K3sHost,
    api: &ApiAddress,
    mut addresses: watch::Receiver<ClusterAddresses>,
) {
    let mut loader = NodeFilterLoader::default();
    let mut membership_errors = ErrorLog::default();
    let mut load_errors = ErrorLog::default();
    loop {
        // `apply` changes the ports and the networks without restarting this unit.
        let membership = Membership::require(k3s);
        if membership.as_ref().is_ok_and(|current| current.api != *api) {
            tracing::info!("restarting, because the API address has changed");
            return;
        }

        let filter = {
            let addresses = addresses.borrow_and_update();
            let membership = membership.as_ref().ok();
            membership.and_then(|membership| addresses.filter(k3s, membership, k3s.now()))
        };
        membership_errors.record(membership.err());

        let nodes = filter.as_ref().map(|filter| filter.nodes.len());
        let marker = RestoreMarker::load(k3s).ok().flatten();
        let open_etcd = marker.is_some_and(|marker| is_rejoining(&marker.stage));

        let outcome = loader.enforce(k3s, filter, open_etcd).await;
        if matches!(outcome, Ok(true)) {
            tracing::info!(nodes, "loaded the node filter");
        }

        let error = outcome.err();
        load_errors.record(error.map(|error| error.within("cannot load the node filter")));

        _ = tokio::time::timeout(FILTER_INTERVAL, addresses.changed()).await;
    }
}

/// Returns true while this server rejoins a restored cluster. The filter cannot learn the addresses
/// of new servers before the local API runs, and that API requires the data that those servers
/// send.
fn is_rejoining(stage: &RestoreStage) -> bool {
    *stage == RestoreStage::Archived
}

/// Periodically restores the hostPort rules that a flush of the ruleset has removed, and never
/// returns. The CNI plugin only creates the rules of a new pod.
async fn restore_host_ports(k3s: &K3sHost) {
    let mut ruleset = RulesetWatch::default();
    let mut errors = ErrorLog::default();
    loop {
        tokio::time::sleep(HOST_PORT_INTERVAL).await;
        if ruleset.needs_check() {
            let error = restore_host_ports_once(k3s).await.err();
            if error.is_some() {
                ruleset = RulesetWatch::default();
            }
            errors.record(error);
        }
    }
}

/// Restores the lost hostPort rules of every pod on this host. Continues after a failure, and
/// returns the last error.
async fn restore_host_ports_once(k3s: &K3sHost) -> Result<()> {
    let mut outcome = Ok(());
    for lost in k3s::lost_host_ports(k3s).await? {
        match lost.restore(k3s).await {
            Ok(()) => tracing::info!("restored the hostPort rules of {lost}"),
            Err(error) => outcome = Err(error),
        }
    }
    outcome
}

#[cfg(test)]
mod tests {
    use super::*;

    fn link(name: &str, addresses: &[&str]) -> NetworkLink {
        NetworkLink {
            name: name.parse().unwrap(),
            kind: None,
            mac: None,
            addrs: addresses.iter().map(|a| a.parse().unwrap()).collect(),
        }
    }

    #[test]
    fn etcd_is_open_to_everyone_only_during_a_rejoin() {
        assert!(is_rejoining(&RestoreStage::Archived));
        assert!(!is_rejoining(&RestoreStage::Stopped));
        assert!(!is_rejoining(&RestoreStage::Rejoined));
    }

    #[test]
    fn etcd_is_open_to_the_local_subnet_and_to_admitted_servers() {
        let time = |second| Timestamp::from_second(second).unwrap();
        let mut addresses = ClusterAddresses {
            links: vec![
                link("eth0", &["10.0.0.11/24", "10.0.0.10/24"]),
                link("eth1", &["192.0.2.11/24"]),
            ],
            ..ClusterAddresses::default()
        };
        assert_eq!(addresses.etcd_sources("eth0", time(100)), None);

        addresses.admitted = Some(BTreeMap::from([
            ("10.0.1.12".parse().unwrap(), time(101)),
            ("10.0.2.13".parse().unwrap(), time(100)),
        ]));
        let expected = ["10.0.0.0/24", "10.0.1.12/32"].map(|net| net.parse::<IpNet>().unwrap());
        assert_eq!(
            addresses.etcd_sources("eth0", time(100)),
            Some(expected.to_vec())
        );
    }
}
