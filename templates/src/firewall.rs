//! The packet filter that keeps others than nodes away from what only nodes need.

use std::net::IpAddr;

use serde::Serialize;

use crate::{RenderError, render_template};

/// Ruleset of nftables that refuses everybody but the cluster's nodes at the ports that are for
/// nodes only.
#[derive(Debug, Serialize)]
pub struct NodeFilterRules<'a> {
    /// Name of the table.
    pub table: &'a str,
    /// Addresses of the nodes, IPv4.
    pub nodes4: Vec<IpAddr>,
    /// Addresses of the nodes, IPv6.
    pub nodes6: Vec<IpAddr>,
    /// Networks of pods and services.
    pub pods: Vec<SourceNetwork>,
    /// Networks in which a server may be that is about to join: it speaks to etcd before it is a
    /// node.
    pub servers: Vec<SourceNetwork>,
    /// The ports that other sources cannot reach. Without ports, the chain ends with `return`,
    /// which distinguishes the chain from a flushed chain.
    pub restricted: Vec<RestrictedPorts>,
}

/// A port or a port range of one protocol.
#[derive(Debug, Serialize)]
pub struct RestrictedPorts {
    /// `tcp` or `udp`.
    pub protocol: &'static str,
    /// For example `10250` or `2379-2380`.
    pub ports: String,
}

/// Network that packets may come from, as nftables wants it.
#[derive(Debug, Serialize)]
pub struct SourceNetwork {
    /// `ip` or `ip6`.
    pub family: &'static str,
    /// The network with its prefix, without host bits.
    pub network: String,
}

impl NodeFilterRules<'_> {
    /// The ruleset, which takes the place of an older one in one go.
    pub fn render(&self) -> Result<String, RenderError> {
        render_template(
            "firewall/nodes.nft",
            include_str!("../firewall/nodes.nft.tera"),
            self,
        )
    }
}

/// Unit that keeps that filter right.
#[derive(Debug, Serialize)]
pub struct NodeFilterUnit<'a> {
    /// Path of the program.
    pub program: &'a str,
    /// Path of nftables' program.
    pub nft: &'a str,
    /// The path of the ruleset that the unit loads at its start.
    pub saved_rules: &'a str,
    /// The k3s unit, which starts after the ruleset is loaded.
    pub k3s_unit: &'a str,
}

impl NodeFilterUnit<'_> {
    /// The unit file.
    pub fn render(&self) -> Result<String, RenderError> {
        render_template(
            "firewall/node-filter.service",
            include_str!("../firewall/node-filter.service.tera"),
            self,
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rules() {
        let network = |family, network: &str| SourceNetwork {
            family,
            network: network.into(),
        };
        let restricted = |protocol, ports: &str| RestrictedPorts {
            protocol,
            ports: ports.into(),
        };
        let rules = NodeFilterRules {
            table: "smartup_nodes",
            nodes4: vec!["10.0.0.11".parse().unwrap(), "10.0.0.12".parse().unwrap()],
            nodes6: vec![],
            pods: vec![network("ip", "10.42.0.0/16")],
            servers: vec![network("ip", "10.0.0.0/24"), network("ip6", "fd00::/64")],
            restricted: vec![
                restricted("tcp", "2379-2380"),
                restricted("tcp", "10250"),
                restricted("udp", "8472"),
            ],
        };
        insta::assert_snapshot!("node_filter_rules", rules.render().unwrap());
        let without_ports = NodeFilterRules {
            restricted: vec![],
            ..rules
        };
        let text = without_ports.render().unwrap();
        assert!(text.contains("return") && !text.contains("drop"), "{text}");
    }

    #[test]
    fn unit() {
        let unit = NodeFilterUnit {
            program: "/usr/local/sbin/smartup-node-filter",
            nft: "/usr/sbin/nft",
            saved_rules: "/var/lib/smartup/nodes.nft",
            k3s_unit: "k3s-server.service",
        };
        insta::assert_snapshot!("node_filter_unit", unit.render().unwrap());
    }
}
