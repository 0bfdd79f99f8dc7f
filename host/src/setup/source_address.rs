//! The preflight check `source-address`: the node filters of the other nodes accept this host.
//!
//! The filters know only the addresses in the Node objects. A host with several addresses, for
//! example from SLAAC, can send from another address.

use std::net::IpAddr;
use std::time::Duration;

use config::{PreflightCheck, SetupMode};
use firewall::NodeFilter;
use ipnet::IpNet;
use k3s::K3sHost;
use system::{Error, HostFacts, PreflightFinding, Result};

use crate::membership::Membership;

const CHECK: PreflightCheck = PreflightCheck::SourceAddress;
const LIST_TIMEOUT: Duration = Duration::from_secs(3);

/// Checks that this host connects to the other nodes from a source address that their node filters
/// accept. A blocked address or a failed node listing is a failure only if the setup would add the
/// filter to a running node. Otherwise, a blocked address is a warning, and a host that cannot list
/// the nodes checks the route to the VIP.
pub(crate) async fn check_source_address(
    k3s: &K3sHost,
    facts: &HostFacts,
    membership: &Membership,
    settings: &k3s::K3sSettings,
) -> Result<PreflightFinding> {
    let node_ip = membership.node_ip;
    let vip = membership.vip().map(|vip| vip.addr());
    let own_addresses = facts
        .links
        .iter()
        .flat_map(|link| &link.addrs)
        .map(IpNet::addr);

    let mut nodes = Vec::new();
    let mut adds_filter = false;

    // If every host lists all nodes, the cost of a run grows with the square of the cluster size.
    if settings.registered && has_other_source(own_addresses, node_ip, vip, &membership.networks) {
        let kubeconfig = k3s::paths::agent_kubeconfig(k3s);
        let listed =
            tokio::time::timeout(LIST_TIMEOUT, k3s::list_node_addresses(k3s, &kubeconfig)).await;
        let lacks_filter = settings.mode != SetupMode::Adopt
            && !matches!(NodeFilter::is_loaded(k3s).await, Ok(true));
        let unit = k3s::paths::unit(k3s, membership.role);

        // An unavailable API must not prevent a setup that repairs k3s or keeps the filter.
        if let Ok(Ok(listed)) = listed {
            nodes = listed;
            adds_filter = lacks_filter;
        } else if lacks_filter && k3s.systemd.is_active(&unit).await? {
            let error = Error::refused(
                "cannot list the nodes, so the node filter could block the traffic of this host",
            )
            .hint("check that the Kubernetes API is available");
            return Ok(PreflightFinding::fail(CHECK, &error));
        }
    }

    nodes.push(vec![node_ip]);
    nodes.extend(vip.map(|vip| vec![vip]));

    let source_for = |peer| k3s.source_address(peer).ok();
    let blocked = find_blocked_route(node_ip, &nodes, &membership.networks, source_for);
    Ok(match blocked {
        Some((peer, source)) => blocked_finding(node_ip, peer, source, adds_filter),
        None => PreflightFinding::ok(
            CHECK,
            "no route to a known node has a blocked source address",
        ),
    })
}

/// Returns true if one of `own_addresses` can be a blocked source address. The node IP, the VIP and
/// the addresses in the pod network are always accepted. Addresses of the other IP family are never
/// used to connect to a node.
fn has_other_source(
    own_addresses: impl IntoIterator<Item = IpAddr>,
    node_ip: IpAddr,
    vip: Option<IpAddr>,
    pods: &[IpNet],
) -> bool {
    own_addresses.into_iter().any(|address| {
        address.is_ipv4() == node_ip.is_ipv4()
            && address != node_ip
            && Some(address) != vip
            && !pods.iter().any(|network| network.contains(&address))
    })
}

/// Returns the first peer to which this host connects from an address that the node filters block,
/// together with that source address. Returns `None` if no route is blocked. Only the first address
/// of each node counts as a peer, because the other addresses are external or of another IP family.
fn find_blocked_route(
    node_ip: IpAddr,
    nodes: &[Vec<IpAddr>],
    pods: &[IpNet],
    source_for: impl Fn(IpAddr) -> Option<IpAddr>,
) -> Option<(IpAddr, IpAddr)> {
    nodes
        .iter()
        .filter_map(|addresses| addresses.first().copied())
        .filter(|peer| peer.is_ipv4() == node_ip.is_ipv4())
        .filter_map(|peer| Some((peer, source_for(peer)?)))
        .find(|(_, source)| {
            !nodes.iter().any(|addresses| addresses.contains(source))
                && !pods.iter().any(|network| network.contains(source))
        })
}

fn blocked_finding(
    node_ip: IpAddr,
    peer: IpAddr,
    source: IpAddr,
    adds_filter: bool,
) -> PreflightFinding {
    let message = format!(
        "this host connects to {peer} from {source}, which is not a node address, so the node \
         filter can block traffic to etcd, the kubelet and the pod network"
    );
    let hint = format!(
        "set {node_ip} as the preferred source (`src`) of the routes to the other nodes, and verify \
         the result with `ip route get {peer}`. Alternatively, add the restricted ports to \
         `firewall.allow` with `from: anywhere`, and ignore this check"
    );
    if adds_filter {
        // `Invalid` stops the run on all hosts. The filters of the other hosts cause the damage.
        PreflightFinding::fail(CHECK, &Error::invalid(message).hint(hint))
    } else {
        PreflightFinding::warn(CHECK, message, hint)
    }
}

#[cfg(test)]
mod tests {
    use system::{ErrorKind, PreflightOutcome};

    use super::*;

    fn ip(text: &str) -> IpAddr {
        text.parse().unwrap()
    }

    #[test]
    fn only_a_source_outside_the_nodes_and_pods_is_blocked() {
        let nodes = [
            vec![ip("fd00::12"), ip("2001:db8::12")],
            vec![ip("fd00::11"), ip("2001:db8::11")],
        ];
        let pods: [IpNet; 1] = ["fd42::/56".parse().unwrap()];
        let blocked =
            |source: Option<IpAddr>| find_blocked_route(ip("fd00::11"), &nodes, &pods, |_| source);
        for accepted in ["fd00::11", "2001:db8::11", "fd42::1"] {
            assert_eq!(blocked(Some(ip(accepted))), None);
        }
        assert_eq!(blocked(None), None);
        let slaac = ip("fd00::5054:ff:fe00:11");
        assert_eq!(blocked(Some(slaac)), Some((ip("fd00::12"), slaac)));
    }

    #[test]
    fn only_an_additional_address_of_the_same_family_requires_the_node_list() {
        let pods: [IpNet; 1] = ["10.42.0.0/16".parse().unwrap()];
        let (node_ip, vip) = (ip("10.0.0.11"), ip("10.0.0.100"));
        let requires_list = |other| has_other_source([node_ip, other], node_ip, Some(vip), &pods);
        for accepted in [node_ip, vip, ip("10.42.3.1"), ip("fd00::11")] {
            assert!(!requires_list(accepted), "{accepted}");
        }
        assert!(requires_list(ip("10.0.0.111")));
    }

    #[test]
    fn the_kernel_selects_the_source() {
        assert_eq!(
            system::Machine::local()
                .source_address(ip("127.0.0.2"))
                .ok(),
            Some(ip("127.0.0.1"))
        );
    }

    #[test]
    fn a_blocked_source_stops_only_the_run_that_adds_the_filter() {
        let finding = |adds| blocked_finding(ip("10.0.0.1"), ip("10.0.0.2"), ip("10.0.0.3"), adds);
        assert_eq!(finding(true).outcome, PreflightOutcome::Fail);
        assert_eq!(finding(true).kind, ErrorKind::Invalid);
        assert_eq!(finding(false).outcome, PreflightOutcome::Warn);
    }
}
