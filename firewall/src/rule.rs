//! The rules that a role needs.

use std::collections::BTreeSet;
use std::fmt;
use std::str::FromStr;

use cluster::{InterfaceName, NodeService, Role, TcpPort};
use ipnet::IpNet;
use serde::{Deserialize, Serialize};

/// flannel's VXLAN between all nodes (k3s, "Networking requirements").
const VXLAN: u16 = 8472;
/// etcd's clients and peers, between servers.
const ETCD: (u16, u16) = (2379, 2380);
/// The kubelet of every node: metrics, logs, exec.
const KUBELET: u16 = 10250;
/// flannel's `WireGuard` between all nodes, for IPv4 and for IPv6.
const WIREGUARD: (u16, u16) = (51820, 51821);
/// k3s's registry on every node, from which the others get images.
const REGISTRY: u16 = 5001;

/// Rules that a host needs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FirewallRules {
    /// The host's role.
    pub role: Role,
    /// The API's port.
    pub port: TcpPort,
    /// The interface that the other nodes are reached through.
    pub interface: InterfaceName,
    /// The networks of pods and services, which may reach everything on a node.
    pub trusted: Vec<IpNet>,
    /// Services between nodes that this cluster has.
    pub services: BTreeSet<NodeService>,
}

impl FirewallRules {
    /// The rules, each once: the reference's table (7.4.1, step 2), the kubelet's port, and the
    /// trusted networks.
    pub fn required_rules(&self) -> Vec<FirewallRule> {
        let api = self.port.get();
        let mut rules = match self.role {
            Role::Server => vec![
                FirewallRule::Vrrp,
                port_rule(api, api, PortProtocol::Tcp),
                port_rule(ETCD.0, ETCD.1, PortProtocol::Tcp),
                port_rule(KUBELET, KUBELET, PortProtocol::Tcp),
            ],
            Role::Agent => vec![port_rule(KUBELET, KUBELET, PortProtocol::Tcp)],
        };
        if !self.services.contains(&NodeService::ExternalCni) {
            rules.push(port_rule(VXLAN, VXLAN, PortProtocol::Udp));
        }
        rules.extend(self.services.iter().filter_map(|service| match service {
            NodeService::Wireguard => Some(port_rule(WIREGUARD.0, WIREGUARD.1, PortProtocol::Udp)),
            NodeService::EmbeddedRegistry => Some(port_rule(REGISTRY, REGISTRY, PortProtocol::Tcp)),
            NodeService::ExternalCni => None,
        }));
        rules.extend(
            self.trusted
                .iter()
                .map(|net| FirewallRule::Source { net: net.trunc() }),
        );
        rules
    }

    /// The rules in a few words, for a hint.
    pub(crate) fn summary_text(&self) -> String {
        self.required_rules()
            .iter()
            .map(ToString::to_string)
            .collect::<Vec<_>>()
            .join(", ")
    }
}

/// Rule that lets in the ports from `first` to `last`.
fn port_rule(first: u16, last: u16, protocol: PortProtocol) -> FirewallRule {
    FirewallRule::Port {
        ports: PortRange { first, last },
        protocol,
    }
}

/// One thing to let in.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum FirewallRule {
    /// A port, or several in a row.
    Port {
        /// Which.
        ports: PortRange,
        /// TCP or UDP.
        protocol: PortProtocol,
    },
    /// The IP protocol 112, for the adverts of other servers.
    Vrrp,
    /// Everything from a network: it goes into the zone `trusted`.
    Source {
        /// The network, without host bits.
        net: IpNet,
    },
}

impl FirewallRule {
    /// VRRP in firewalld's language for rich rules, as firewalld itself writes it.
    pub(crate) const VRRP: &'static str = "rule protocol value=\"vrrp\" accept";

    /// True if it lets in everything from a network.
    pub(crate) fn is_source(&self) -> bool {
        matches!(self, Self::Source { .. })
    }
}

impl fmt::Display for FirewallRule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            FirewallRule::Port { ports, protocol } => write!(f, "{ports}/{protocol}"),
            FirewallRule::Vrrp => f.write_str("VRRP"),
            FirewallRule::Source { net } => write!(f, "all traffic from {net}"),
        }
    }
}

/// A port, or several in a row.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct PortRange {
    /// The first.
    pub first: u16,
    /// The last; equal to the first when it is one.
    pub last: u16,
}

impl PortRange {
    /// A single port.
    pub fn single(port: u16) -> Self {
        Self {
            first: port,
            last: port,
        }
    }

    /// True if all of `other` is among them.
    pub fn covers(self, other: Self) -> bool {
        self.first <= other.first && other.last <= self.last
    }
}

impl fmt::Display for PortRange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.first == self.last {
            self.first.fmt(f)
        } else {
            write!(f, "{}-{}", self.first, self.last)
        }
    }
}

impl FromStr for PortRange {
    type Err = String;
    fn from_str(s: &str) -> Result<Self, String> {
        let number = |n: &str| {
            n.trim()
                .parse::<u16>()
                .map_err(|_| format!("invalid port or port range '{s}'"))
        };
        let (first, last) = s.split_once('-').unwrap_or((s, s));
        let ports = Self {
            first: number(first)?,
            last: number(last)?,
        };
        if ports.first > ports.last {
            Err(format!(
                "invalid port range '{s}': the first port is greater than the last port"
            ))
        } else {
            Ok(ports)
        }
    }
}

impl TryFrom<String> for PortRange {
    type Error = String;
    fn try_from(s: String) -> Result<Self, String> {
        s.parse()
    }
}

impl From<PortRange> for String {
    fn from(p: PortRange) -> Self {
        p.to_string()
    }
}

/// Protocol of a port.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum PortProtocol {
    /// TCP.
    Tcp,
    /// UDP.
    Udp,
}

impl PortProtocol {
    /// Name of the protocol, as firewalld spells it.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Tcp => "tcp",
            Self::Udp => "udp",
        }
    }
}

impl fmt::Display for PortProtocol {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

#[cfg(test)]
mod tests {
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
        }
    }

    #[test]
    fn each_role_gets_what_the_reference_lists() {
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
    fn what_only_some_clusters_use_is_let_in_there() {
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
    fn ports_are_read_as_firewalld_writes_them() {
        assert_eq!(
            "2379-2380".parse::<PortRange>().unwrap(),
            PortRange {
                first: 2379,
                last: 2380
            }
        );
        assert_eq!("22".parse::<PortRange>().unwrap(), PortRange::single(22));
        for bad in ["", "x", "2-1", "1-2-3", "70000", "-1"] {
            assert!(bad.parse::<PortRange>().is_err(), "{bad}");
        }
    }

    #[test]
    fn the_journal_reads_back_what_it_wrote() {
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
        fn a_range_covers_what_lies_inside(a: u16, b: u16, c: u16) {
            let [first, middle, last] = { let mut s = [a, b, c]; s.sort_unstable(); s };
            let all = PortRange { first, last };
            assert!(all.covers(PortRange::single(middle)) && all.covers(all));
            assert_eq!(PortRange::single(middle).covers(all), first == last);
            assert_eq!(all.to_string().parse::<PortRange>().unwrap(), all);
        }
    }
}
