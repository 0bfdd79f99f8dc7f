//! The template of the node filter, which restricts cluster-internal ports to nodes and pods.

use std::net::IpAddr;

use serde::Serialize;

use crate::{RenderError, render_template};

/// The nftables ruleset that allows only the cluster's nodes and pods to reach the cluster-internal
/// ports.
#[derive(Debug, Serialize)]
pub struct NodeFilterRules<'a> {
    pub table: &'a str,
    /// The IPv4 addresses of the cluster's nodes, which can reach the restricted ports.
    pub nodes4: Vec<IpAddr>,
    /// The IPv6 addresses of the cluster's nodes, which can reach the restricted ports.
    pub nodes6: Vec<IpAddr>,
    /// The pod and service networks, which can reach the restricted ports.
    pub pods: Vec<SourceNetwork>,
    /// The networks of joining servers, which can reach the etcd ports. A joining server connects
    /// to etcd before the server is registered as a node.
    pub servers: Vec<SourceNetwork>,
    /// The ports that the node filter closes to all sources except nodes, pods and joining servers.
    /// If the list is empty, the chain ends with `return`, which distinguishes the chain from a
    /// flushed chain.
    pub restricted: Vec<RestrictedPorts>,
}

/// A port or a port range of one protocol to which the node filter restricts access.
#[derive(Debug, Serialize)]
pub struct RestrictedPorts {
    /// The transport protocol: `tcp` or `udp`.
    pub protocol: &'static str,
    /// The port or the port range, for example `10250` or `2379-2380`.
    pub ports: String,
}

/// A source network, in nftables syntax, from which the node filter accepts traffic to restricted
/// ports.
#[derive(Debug, Serialize)]
pub struct SourceNetwork {
    /// The nftables address family: `ip` or `ip6`.
    pub family: &'static str,
    /// The allowed source network in CIDR notation, without host bits.
    pub network: String,
}

impl NodeFilterRules<'_> {
    /// Renders the nftables ruleset of the node filter. Loading the ruleset atomically replaces the
    /// previous version.
    pub fn render(&self) -> Result<String, RenderError> {
        render_template(
            "firewall/nodes.nft",
            include_str!("../firewall/nodes.nft.tera"),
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
}
