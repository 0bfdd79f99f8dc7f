//! The cluster's network, as far as every node's firewall has to know it.

use std::collections::BTreeSet;
use std::net::IpAddr;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use cluster::NodeService;
use ipnet::IpNet;
use serde::Deserialize;

/// Network of a cluster, as its servers' flags have it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ClusterNetwork {
    /// Networks of pods and services.
    pub cidrs: Vec<IpNet>,
    /// Services between nodes that not every cluster has.
    pub services: BTreeSet<NodeService>,
}

impl ClusterNetwork {
    /// The services that follow from flannel's backend, and from whether there is a registry.
    pub(crate) fn services_of(backend: &str, embedded_registry: bool) -> BTreeSet<NodeService> {
        let wireguard = backend
            .starts_with("wireguard")
            .then_some(NodeService::Wireguard);
        let registry = embedded_registry.then_some(NodeService::EmbeddedRegistry);
        let external = (backend == "none").then_some(NodeService::ExternalCni);
        [wireguard, registry, external]
            .into_iter()
            .flatten()
            .collect()
    }

    /// Reads what a server answers to an agent (`/v1-k3s/config`); None where that has no networks.
    pub(crate) fn from_config(answer: &[u8]) -> Option<Self> {
        let config: ServerConfig = serde_json::from_slice(answer).ok()?;
        let cidrs: Option<Vec<IpNet>> = config
            .cluster
            .iter()
            .chain(&config.service)
            .map(GoNetwork::parse)
            .collect();
        Some(Self {
            cidrs: cidrs.filter(|c| !c.is_empty())?,
            services: Self::services_of(&config.backend, config.embedded_registry),
        })
    }
}

/// Those of a server's settings that count here (k3s's `pkg/daemons/config`, type `Control`).
#[derive(Deserialize)]
struct ServerConfig {
    #[serde(rename = "ClusterIPRanges", default)]
    cluster: Vec<GoNetwork>,
    #[serde(rename = "ServiceIPRanges", default)]
    service: Vec<GoNetwork>,
    #[serde(rename = "FlannelBackend", default)]
    backend: String,
    #[serde(rename = "EmbeddedRegistry", default)]
    embedded_registry: bool,
}

/// A network as Go writes it: the mask is in base64.
#[derive(Deserialize)]
struct GoNetwork {
    #[serde(rename = "IP")]
    address: IpAddr,
    #[serde(rename = "Mask")]
    mask: String,
}

impl GoNetwork {
    fn parse(&self) -> Option<IpNet> {
        let mask = STANDARD.decode(&self.mask).ok()?;
        let ones: u32 = mask.iter().map(|byte| byte.leading_ones()).sum();
        IpNet::new(self.address, u8::try_from(ones).ok()?).ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_agent_learns_the_network_from_a_server() {
        let answer = br#"{
            "AgentToken": "", "FlannelBackend": "wireguard-native", "EmbeddedRegistry": true,
            "ClusterIPRanges": [{"IP": "10.99.0.0", "Mask": "//8AAA=="}, {"IP": "fd00:99::", "Mask": "/////////wAAAAAAAAAAAA=="}],
            "ServiceIPRanges": [{"IP": "10.98.0.0", "Mask": "///AAA=="}]
        }"#;
        let network = ClusterNetwork::from_config(answer).unwrap();
        let cidrs: Vec<String> = network.cidrs.iter().map(ToString::to_string).collect();
        assert_eq!(cidrs, ["10.99.0.0/16", "fd00:99::/56", "10.98.0.0/18"]);
        assert_eq!(
            network.services,
            BTreeSet::from([NodeService::Wireguard, NodeService::EmbeddedRegistry])
        );
    }

    #[test]
    fn only_the_backend_none_requires_an_external_cni() {
        assert_eq!(
            ClusterNetwork::services_of("none", false),
            BTreeSet::from([NodeService::ExternalCni])
        );
        for backend in ["", "vxlan", "host-gw"] {
            assert!(ClusterNetwork::services_of(backend, false).is_empty());
        }
    }

    #[test]
    fn a_server_that_says_no_networks_is_not_believed() {
        assert_eq!(ClusterNetwork::from_config(b"{}"), None);
        let bad = br#"{"ClusterIPRanges": [{"IP": "10.99.0.0", "Mask": "?"}]}"#;
        assert_eq!(ClusterNetwork::from_config(bad), None);
    }
}
