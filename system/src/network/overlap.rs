//! Detects pod and service networks that overlap the networks of the host.

use config::{InterfaceName, PreflightCheck, Subnet};

use crate::{Error, HostFacts, HostOption, OptionSyntax, PreflightFinding};

/// The name prefixes of the interfaces that flannel, kube-proxy, Cilium, Calico and the node-local
/// DNS cache create. These interfaces have addresses in the pod or service network by design.
const POD_INTERFACES: [&str; 13] = [
    "cni0",
    "flannel",
    "veth",
    "kube-",
    "cilium",
    "lxc",
    "cali",
    "tunl0",
    "vxlan.calico",
    "vxlan-v6.calico",
    "wireguard.cali",
    "wg-v6.cali",
    "nodelocaldns",
];

/// The name prefix of the bridges of LXC, which are not Cilium's `lxc` interfaces.
const LXC_BRIDGE: &str = "lxcbr";

/// Checks that no pod or service network overlaps an address or a route of the host. The firewall
/// and the node filter trust these networks, and pods cannot reach other hosts inside them.
///
/// An overlap is a refusal. If the host `has_joined`, an overlap is only a warning, because the
/// networks can no longer change. Such a host is compared only by its addresses, because flannel's
/// host-gw backend and Calico add routes to the pods of other nodes.
pub fn check_network_overlap(
    syntax: OptionSyntax,
    facts: &HostFacts,
    networks: &[Subnet],
    has_joined: bool,
) -> PreflightFinding {
    let check = PreflightCheck::NetworkOverlap;
    let conflicts: Vec<String> = networks
        .iter()
        .filter_map(|network| {
            let conflict = match overlapping_address(facts, *network) {
                None if !has_joined => overlapping_route(facts, *network),
                address => address,
            };
            Some(format!(
                "the pod or service network {network} overlaps {}",
                conflict?
            ))
        })
        .collect();

    if conflicts.is_empty() {
        return PreflightFinding::ok(
            check,
            "the pod and service networks do not overlap the networks of this host",
        );
    }

    let message = conflicts.join("; ");
    if has_joined {
        let hint = "move the host's network to another range, because `cluster-cidr` and \
            `service-cidr` cannot change in a running cluster";
        return PreflightFinding::warn(check, message, hint);
    }

    let hint = format!(
        "for a new cluster, set the k3s settings `cluster-cidr` (pods) and `service-cidr` \
         (Services) to unused ranges for all hosts, for example with {}. To join an existing \
         cluster, change the address or the route on this host",
        HostOption::K3sArg.with_value(syntax, "--cluster-cidr=CIDR")
    );
    PreflightFinding::fail(check, &Error::refused(message).hint(hint))
}

fn overlapping_address(facts: &HostFacts, network: Subnet) -> Option<String> {
    facts
        .links
        .iter()
        .filter(|link| !is_pod_interface(&link.name))
        .find_map(|link| {
            let own = link.addrs.iter().find(|own| overlap(**own, network))?;
            Some(format!("the address {own} of interface {}", link.name))
        })
}

/// Describes the first route that overlaps `network`. Ignores default routes, and the pair of /1
/// routes with which a VPN replaces the default route.
fn overlapping_route(facts: &HostFacts, network: Subnet) -> Option<String> {
    let route = facts
        .routes
        .iter()
        .filter(|route| route.destination.prefix_len() > 1)
        .filter(|route| !route.interface.as_ref().is_some_and(is_pod_interface))
        .find(|route| overlap(route.destination, network))?;
    Some(match &route.interface {
        Some(name) => format!("the route to {} on interface {name}", route.destination),
        None => format!("the route to {}", route.destination),
    })
}

fn overlap(a: Subnet, b: Subnet) -> bool {
    a.contains(&b.addr()) || b.contains(&a.addr())
}

fn is_pod_interface(name: &InterfaceName) -> bool {
    let name = name.as_str();
    POD_INTERFACES.iter().any(|prefix| name.starts_with(prefix)) && !name.starts_with(LXC_BRIDGE)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::os::facts::tests::host_with;
    use crate::{ErrorKind, PreflightOutcome};

    fn check(host: &HostFacts, has_joined: bool) -> PreflightFinding {
        let networks: [Subnet; 3] =
            ["10.42.0.0/16", "10.43.0.0/16", "fd42::/56"].map(|cidr| cidr.parse().unwrap());
        check_network_overlap(OptionSyntax::Flag, host, &networks, has_joined)
    }

    #[test]
    fn an_overlapping_address_is_refused_until_the_host_has_joined() {
        for (interface, address) in [
            ("eth0", "10.42.0.11/24"),
            ("eth0", "10.0.0.11/8"),
            ("eth0", "fd42::11/64"),
            ("docker0", "10.43.0.1/16"),
            ("lxcbr0", "10.43.3.1/24"),
            ("wg0", "10.43.9.9/32"),
        ] {
            let host = host_with(&[(interface, address)], "[]");
            let found = check(&host, false);
            assert_eq!(found.outcome, PreflightOutcome::Fail, "{address}");
            assert_eq!(found.kind, ErrorKind::Refused);
            assert!(found.message.contains(interface) && found.message.contains(address));
            assert_eq!(check(&host, true).outcome, PreflightOutcome::Warn);
        }
    }

    #[test]
    fn checks_routes_only_before_the_host_has_joined() {
        let routes = r#"[{"dst":"10.42.1.0/24","dev":"eth0"}]"#;
        let host = host_with(&[("eth0", "10.0.0.11/24")], routes);
        let found = check(&host, false);
        assert_eq!(found.outcome, PreflightOutcome::Fail);
        assert!(found.message.contains("10.42.1.0/24"));
        assert_eq!(check(&host, true).outcome, PreflightOutcome::Ok);
    }

    #[test]
    fn ignores_default_routes_and_pod_interfaces() {
        let host = host_with(
            &[
                ("eth0", "10.44.0.11/16"),
                ("cni0", "10.42.0.1/24"),
                ("flannel.1", "10.42.0.0/32"),
                ("kube-ipvs0", "10.43.0.1/32"),
                ("cilium_host", "10.42.0.7/32"),
            ],
            r#"[{"dst":"default","dev":"eth0"},{"dst":"0.0.0.0/1","dev":"tun0"},
                {"dst":"10.42.1.0/24","dev":"flannel.1"},{"dst":"10.42.0.9","dev":"cali12ab"}]"#,
        );
        assert_eq!(check(&host, false).outcome, PreflightOutcome::Ok);
    }
}
