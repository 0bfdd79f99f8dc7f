//! The network settings of a cluster that the firewall of every node depends on.

use std::collections::BTreeSet;
use std::net::IpAddr;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use config::NodeService;
use ipnet::IpNet;
use serde::Deserialize;

/// The network settings of a cluster, as specified by the flags of the servers.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ClusterNetwork {
    pub cidrs: Vec<IpNet>,
    pub services: BTreeSet<NodeService>,
}

impl ClusterNetwork {
    /// Returns the node-to-node services that the flannel backend and the embedded registry
    /// require.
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

    /// Parses the configuration that a server sends to agent nodes (`/v1-k3s/config`). Returns
    /// `None` if the response is malformed or contains no CIDRs.
    pub(crate) fn from_config(response: &[u8]) -> Option<Self> {
        let config: ServerConfig = serde_json::from_slice(response).ok()?;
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

/// The network-related settings of a k3s server (type `Control` in `pkg/daemons/config` of k3s).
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

/// An IP network in the JSON encoding of Go, which encodes the mask in base64.
#[derive(Deserialize)]
pub(crate) struct GoNetwork {
    #[serde(rename = "IP")]
    address: IpAddr,
    #[serde(rename = "Mask")]
    mask: String,
}

impl GoNetwork {
    pub(crate) fn parse(&self) -> Option<IpNet> {
        let mask = STANDARD.decode(&self.mask).ok()?;
        let ones: u32 = mask.iter().map(|byte| byte.leading_ones()).sum();
        IpNet::new(self.address, u8::try_from(ones).ok()?).ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_the_network_from_the_server_config() {
        let response = br#"{
            "AgentToken": "", "FlannelBackend": "wireguard-native", "EmbeddedRegistry": true,
            "ClusterIPRanges": [{"IP": "10.99.0.0", "Mask": "//8AAA=="}, {"IP": "fd00:99::", "Mask": "/////////wAAAAAAAAAAAA=="}],
            "ServiceIPRanges": [{"IP": "10.98.0.0", "Mask": "///AAA=="}]
        }"#;
        let network = ClusterNetwork::from_config(response).unwrap();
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
    fn rejects_a_config_without_valid_cidrs() {
        assert_eq!(ClusterNetwork::from_config(b"{}"), None);
        let bad = br#"{"ClusterIPRanges": [{"IP": "10.99.0.0", "Mask": "?"}]}"#;
        assert_eq!(ClusterNetwork::from_config(bad), None);
    }
}
