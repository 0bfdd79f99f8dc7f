//! Derives the required firewall rules from the role and the settings of a node.

use std::collections::BTreeSet;
use std::net::IpAddr;

use config::{
    AllowedFrom, AllowedPort, Cni, FirewallMode, FirewallSettings, HEALTH_PORT, InterfaceName,
    NodeService, PortProtocol, PortRange, PortSpec, Role, TcpPort,
};
use ipnet::IpNet;
use system::{Machine, Result};

use crate::{FirewallRule, NodeFilter};

/// The UDP port of flannel's VXLAN backend, which is used between all nodes (k3s, "Networking
/// requirements").
const VXLAN: u16 = 8472;
/// The TCP client and peer ports of etcd, which are used between servers.
const ETCD: (u16, u16) = (2379, 2380);
/// The TCP port on which the kubelet of every node serves metrics, logs and exec.
const KUBELET: u16 = 10250;
/// The UDP ports of flannel's `WireGuard` backend for IPv4 and IPv6, which are used between all
/// nodes.
const WIREGUARD: (u16, u16) = (51820, 51821);
/// The TCP port of the embedded registry of k3s, from which other nodes pull images.
const REGISTRY: u16 = 5001;

/// The properties of a host that determine the required firewall rules.
#[derive(Debug, Clone, PartialEq, Eq)]
#[expect(clippy::struct_excessive_bools, reason = "independent properties")]
pub struct FirewallRules {
    /// The k3s role of the host: server or agent.
    pub role: Role,
    pub port: TcpPort,
    /// The network interface through which the host reaches the other nodes.
    pub interface: InterfaceName,
    /// The pod and service networks, which can reach every port on a node.
    pub trusted: Vec<IpNet>,
    pub services: BTreeSet<NodeService>,
    pub vrrp: bool,
    /// The addresses of the other servers with unicast VRRP. Empty with multicast VRRP.
    pub vrrp_peers: Vec<IpAddr>,
    /// True if the host serves the health endpoint for a load balancer.
    pub health: bool,
    pub ipv6: bool,
    /// The CNI plugin that replaces flannel. `None` if the cluster uses flannel, or a plugin whose
    /// ports smartup does not know.
    pub cni: Option<Cni>,
    /// The `firewall` settings of the cluster: the firewall mode, and the additional ports to
    /// allow.
    pub settings: FirewallSettings,
    /// True if the host firewall must not open [`Self::node_only_ports`].
    pub omits_node_ports: bool,
    /// True if the host firewall must not open the API port, unless `firewall.allow` lists the port.
    pub omits_api_port: bool,
}

impl FirewallRules {
    /// Returns the firewall rules for an adopted host. In the mode `auto` without the node filter,
    /// the rules omit the node-only ports, because the existing firewall already admits the other
    /// nodes. Without the filter, another rule would open etcd, the kubelet and VXLAN to everyone.
    ///
    /// # Errors
    /// Fails if smartup's state directory cannot be read.
    pub fn for_adopted_host(mut self, machine: &Machine) -> Result<Self> {
        self.omits_node_ports =
            self.settings.mode() == FirewallMode::Auto && !NodeFilter::is_enabled(machine)?;
        Ok(self.keeping_api_access())
    }

    /// Returns the rules for a k3s that smartup did not install. In the mode `auto`, the rules omit
    /// the API port, because the existing firewall already admits the intended clients.
    #[must_use]
    pub fn keeping_api_access(mut self) -> Self {
        self.omits_api_port = self.settings.mode() == FirewallMode::Auto;
        self
    }

    /// Returns the required rules that open a port to every source without a request by the user.
    /// Neither the node filter nor an entry of `firewall.allow` covers such a port.
    pub(crate) fn implicit_public_rules(&self) -> Vec<FirewallRule> {
        let mut covered = self.node_only_ports();
        covered.extend(self.settings.allow.iter().map(|entry| entry.port));

        let mut rules = self.required_rules();
        rules.retain(|rule| {
            matches!(rule, FirewallRule::Port { .. })
                && !covered
                    .iter()
                    .any(|spec| FirewallRule::from(*spec).covers(rule))
        });
        rules
    }

    /// Returns the rules for the host firewall, without duplicates: the ports of the cluster (k3s,
    /// "Networking requirements"), of the CNI plugin and of `firewall.allow`, then the trusted
    /// networks.
    pub fn required_rules(&self) -> Vec<FirewallRule> {
        let additional = self.additional_ports();
        let ports = additional
            .iter()
            .map(|entry| FirewallRule::from(entry.port));
        let networks = self
            .trusted
            .iter()
            .map(IpNet::trunc)
            .map(|net| FirewallRule::Source { net });

        let cluster = self.cluster_rules();
        let mut required = without_duplicates(cluster.into_iter().chain(ports).chain(networks));

        if self.omits_node_ports {
            for spec in self.node_only_ports() {
                required.retain(|rule| !rule.covers(&spec.into()));
            }
        }
        required
    }

    /// Returns the ports that the node filter restricts to nodes and pods: etcd, the kubelet,
    /// flannel's VXLAN, and the additional ports with `from: nodes`. A port that an entry with
    /// `from: anywhere` covers is not restricted.
    pub fn node_only_ports(&self) -> Vec<PortSpec> {
        let (internal, public): (Vec<_>, Vec<_>) = self
            .additional_ports()
            .into_iter()
            .partition(|entry| entry.from == AllowedFrom::Nodes);
        let mut restricted = vec![tcp(ETCD.0, ETCD.1), tcp(KUBELET, KUBELET)];
        restricted.extend(self.vxlan());
        restricted.extend(internal.iter().map(|entry| entry.port));

        let mut remaining = Vec::new();
        for PortSpec { ports, protocol } in restricted {
            let exempt: Vec<PortRange> = public
                .iter()
                .filter(|entry| entry.port.protocol == protocol)
                .map(|entry| entry.port.ports)
                .collect();
            for ports in subtract(ports, &exempt) {
                remaining.push(PortSpec { ports, protocol });
            }
        }
        without_duplicates(remaining)
    }

    /// Returns true if only `firewall.allow` or the CNI plugin requires `rule`. `rule` must be a
    /// required rule.
    pub(crate) fn is_optional(&self, rule: &FirewallRule) -> bool {
        !rule.is_source() && !self.cluster_rules().contains(rule)
    }

    /// Returns the rules that k3s, keepalived and the health endpoint require.
    fn cluster_rules(&self) -> Vec<FirewallRule> {
        let api = self.port.get();
        let is_server = self.role == Role::Server;
        let ports = [
            (is_server && !self.omits_api_port).then_some(tcp(api, api)),
            self.health.then_some(tcp(HEALTH_PORT, HEALTH_PORT)),
            is_server.then_some(tcp(ETCD.0, ETCD.1)),
            Some(tcp(KUBELET, KUBELET)),
            self.vxlan(),
        ];
        let services = self.services.iter().filter_map(|service| match service {
            NodeService::Wireguard => Some(udp(WIREGUARD.0, WIREGUARD.1)),
            NodeService::EmbeddedRegistry => Some(tcp(REGISTRY, REGISTRY)),
            NodeService::ExternalCni => None,
        });

        let ports = ports.into_iter().flatten().chain(services);
        self.vrrp
            .then_some(FirewallRule::Vrrp)
            .into_iter()
            .chain(ports.map(FirewallRule::from))
            .collect()
    }

    /// Returns flannel's VXLAN port, unless another CNI plugin replaces flannel.
    fn vxlan(&self) -> Option<PortSpec> {
        (!self.services.contains(&NodeService::ExternalCni)).then_some(udp(VXLAN, VXLAN))
    }

    /// Returns the ports of the CNI plugin and of `firewall.allow`.
    fn additional_ports(&self) -> Vec<AllowedPort> {
        let mut ports = self.cni.map_or_default(Cni::ports);
        ports.extend_from_slice(&self.settings.allow);
        ports
    }

    /// Returns the required rules as a comma-separated list, for use in a hint.
    pub(crate) fn summary_text(&self) -> String {
        self.required_rules()
            .iter()
            .map(ToString::to_string)
            .collect::<Vec<_>>()
            .join(", ")
    }
}

fn tcp(first: u16, last: u16) -> PortSpec {
    PortSpec {
        ports: PortRange { first, last },
        protocol: PortProtocol::Tcp,
    }
}

fn udp(first: u16, last: u16) -> PortSpec {
    PortSpec {
        ports: PortRange { first, last },
        protocol: PortProtocol::Udp,
    }
}

/// Returns the items without duplicates, in the order of their first occurrence.
fn without_duplicates<T: PartialEq>(items: impl IntoIterator<Item = T>) -> Vec<T> {
    let mut unique = Vec::new();
    for item in items {
        if !unique.contains(&item) {
            unique.push(item);
        }
    }
    unique
}

/// Returns the parts of `range` that none of `holes` covers, in ascending order.
pub(crate) fn subtract(range: PortRange, holes: &[PortRange]) -> Vec<PortRange> {
    let mut parts = vec![range];
    for hole in holes {
        for PortRange { first, last } in std::mem::take(&mut parts) {
            if first < hole.first {
                let last = last.min(hole.first - 1);
                parts.push(PortRange { first, last });
            }
            if hole.last < last {
                let first = first.max(hole.last + 1);
                parts.push(PortRange { first, last });
            }
        }
    }
    parts
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    pub(crate) fn rules(role: Role) -> FirewallRules {
        FirewallRules {
            role,
            port: TcpPort::API,
            interface: "eth0".parse().unwrap(),
            trusted: vec![
                "10.42.0.0/16".parse().unwrap(),
                "10.43.0.0/16".parse().unwrap(),
            ],
            services: BTreeSet::new(),
            vrrp: role == Role::Server,
            vrrp_peers: Vec::new(),
            health: false,
            ipv6: false,
            cni: None,
            settings: FirewallSettings::default(),
            omits_node_ports: false,
            omits_api_port: false,
        }
    }

    /// Returns test rules whose `firewall.allow` opens the ports in `nodes` to nodes, and the ports
    /// in `anywhere` to every source.
    pub(crate) fn allowing(role: Role, nodes: &[&str], anywhere: &[&str]) -> FirewallRules {
        let mut rules = rules(role);
        for (ports, from) in [
            (nodes, AllowedFrom::Nodes),
            (anywhere, AllowedFrom::Anywhere),
        ] {
            for port in ports {
                let port = port.parse().unwrap();
                rules.settings.allow.push(AllowedPort { port, from });
            }
        }
        rules
    }

    pub(crate) fn port(spec: &str) -> FirewallRule {
        spec.parse::<PortSpec>().unwrap().into()
    }

    fn restricted(rules: &FirewallRules) -> String {
        let ports: Vec<_> = rules
            .node_only_ports()
            .iter()
            .map(ToString::to_string)
            .collect();
        ports.join(", ")
    }

    #[test]
    fn an_adoption_opens_the_api_port_only_on_request() {
        let root = tempfile::tempdir().unwrap();
        for (anywhere, is_opened) in [(&[][..], false), (&["9443/tcp"], true)] {
            let rules = allowing(Role::Server, &[], anywhere)
                .for_adopted_host(&Machine::at(root.path()))
                .unwrap();
            assert_eq!(
                rules.required_rules().contains(&port("9443/tcp")),
                is_opened
            );
        }
    }

    #[test]
    fn only_unfiltered_ports_that_the_user_did_not_list_are_implicitly_public() {
        let mut rules = allowing(Role::Server, &["9100/tcp"], &["9440/tcp"]);
        rules.health = true;
        assert_eq!(rules.implicit_public_rules(), [port("9443/tcp")]);
    }

    #[test]
    fn a_host_without_the_node_filter_opens_only_public_ports() {
        let mut rules = allowing(Role::Server, &["9100/tcp"], &["8080/tcp"]);
        rules.trusted.clear();
        rules.omits_node_ports = true;
        assert_eq!(rules.summary_text(), "VRRP, 9443/tcp, 8080/tcp");
        rules.settings.mode = Some(FirewallMode::Firewalld);
        assert!(
            !rules
                .for_adopted_host(&Machine::local())
                .unwrap()
                .omits_node_ports
        );
    }

    #[test]
    fn a_server_behind_a_load_balancer_needs_the_health_port_instead_of_vrrp() {
        let rules = FirewallRules {
            vrrp: false,
            health: true,
            trusted: vec![],
            ..rules(Role::Server)
        };
        assert_eq!(
            rules.summary_text(),
            "9443/tcp, 9440/tcp, 2379-2380/tcp, 10250/tcp, 8472/udp"
        );
        assert_eq!(restricted(&rules), "2379-2380/tcp, 10250/tcp, 8472/udp");
    }

    #[test]
    fn additional_ports_are_opened_once_and_restricted_unless_public() {
        let rules = FirewallRules {
            services: [NodeService::ExternalCni].into(),
            cni: Some(Cni::Calico),
            trusted: vec![],
            ..allowing(
                Role::Agent,
                &["9000-9200/tcp", "4789/udp"],
                &["10250/tcp", "9100/tcp", "9000/udp"],
            )
        };
        assert_eq!(
            rules.summary_text(),
            "10250/tcp, 4789/udp, 5473/tcp, 179/tcp, 51820-51821/udp, 9000-9200/tcp, 9100/tcp, 9000/udp"
        );
        assert_eq!(
            restricted(&rules),
            "2379-2380/tcp, 4789/udp, 5473/tcp, 9000-9099/tcp, 9101-9200/tcp"
        );
        assert!(rules.is_optional(&port("4789/udp")) && rules.is_optional(&port("9100/tcp")));
        assert!(!rules.is_optional(&port("10250/tcp")));
    }

    #[test]
    fn each_role_requires_the_documented_rules() {
        assert_eq!(
            rules(Role::Server).summary_text(),
            "VRRP, 9443/tcp, 2379-2380/tcp, 10250/tcp, 8472/udp, all traffic from 10.42.0.0/16, all traffic from 10.43.0.0/16"
        );
        assert_eq!(
            rules(Role::Agent).summary_text(),
            "10250/tcp, 8472/udp, all traffic from 10.42.0.0/16, all traffic from 10.43.0.0/16"
        );
    }

    #[test]
    fn optional_node_services_add_their_ports() {
        let rules = FirewallRules {
            services: [NodeService::Wireguard, NodeService::EmbeddedRegistry].into(),
            trusted: vec![],
            ..rules(Role::Agent)
        };
        assert_eq!(
            rules.summary_text(),
            "10250/tcp, 8472/udp, 51820-51821/udp, 5001/tcp"
        );
    }

    #[test]
    fn vxlan_stays_closed_without_flannel() {
        let rules = FirewallRules {
            services: [NodeService::ExternalCni].into(),
            trusted: vec![],
            ..rules(Role::Agent)
        };
        assert_eq!(rules.summary_text(), "10250/tcp");
    }

    #[test]
    fn firewall_rules_round_trip_through_json() {
        for rule in rules(Role::Server).required_rules() {
            let text = serde_json::to_string(&rule).unwrap();
            assert_eq!(
                serde_json::from_str::<FirewallRule>(&text).unwrap(),
                rule,
                "{text}"
            );
        }
    }

    proptest::proptest! {
        #[test]
        fn subtraction_keeps_exactly_the_uncovered_ports(ends: [(u16, u16); 4], other: u16) {
            let ranges = ends.map(|(a, b)| PortRange { first: a.min(b), last: a.max(b) });
            let (range, holes) = (ranges[0], &ranges[1..]);
            let parts = subtract(range, holes);
            assert!(parts.iter().all(|part| part.first <= part.last));
            let near = ends.iter().flat_map(|(a, b)| [*a, *b]).flat_map(|edge| [edge.saturating_sub(1), edge, edge.saturating_add(1)]);
            for port in near.chain([other]).map(PortRange::single) {
                let is_kept = range.covers(port) && !holes.iter().any(|hole| hole.covers(port));
                let count = parts.iter().filter(|part| part.covers(port)).count();
                assert_eq!(count, usize::from(is_kept));
            }
        }
    }
}
