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
    /// True if the ruleset also restricts flannel's VXLAN port.
    pub flannel: bool,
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
    /// Name of the table.
    pub table: &'a str,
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
        let rules = NodeFilterRules {
            table: "smartup_nodes",
            nodes4: vec!["10.0.0.11".parse().unwrap(), "10.0.0.12".parse().unwrap()],
            nodes6: vec![],
            pods: vec![network("ip", "10.42.0.0/16")],
            servers: vec![network("ip", "10.0.0.0/24"), network("ip6", "fd00::/64")],
            flannel: true,
        };
        insta::assert_snapshot!("node_filter_rules", rules.render().unwrap());
        let external_cni = NodeFilterRules {
            flannel: false,
            ..rules
        };
        let text = external_cni.render().unwrap();
        assert!(text.contains("10250") && !text.contains("8472"), "{text}");
    }

    #[test]
    fn unit() {
        let unit = NodeFilterUnit {
            program: "/usr/local/sbin/smartup-node-filter",
            nft: "/usr/sbin/nft",
            table: "smartup_nodes",
        };
        insta::assert_snapshot!("node_filter_unit", unit.render().unwrap());
    }
}
