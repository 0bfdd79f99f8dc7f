//! The desired k3s settings of a host.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::str::FromStr;

use config::{
    ApiAddress, EtcdTiming, HostSettings, InterfaceName, JoinToken, K3sConfig, NodeService, Role,
    SetupMode, TcpPort, k3s_keys,
};
use ipnet::IpNet;

use crate::config::parse_bool;
use crate::{ClusterApi, ClusterNetwork, EffectiveSettings, ImageSources, JoinTarget, K3sFlags};

/// The k3s config key that disables the network policy controller.
pub(crate) const NETWORK_POLICY: &str = "disable-network-policy";
/// The k3s config key that enables the encryption of Secrets.
pub(crate) const ENCRYPTION: &str = "secrets-encryption";
/// The k3s config keys of the pod networks and of the service networks, in the order of
/// [`default_cidrs`].
pub(crate) const CIDR_KEYS: [&str; 2] = ["cluster-cidr", "service-cidr"];

#[derive(Clone)]
#[expect(clippy::struct_excessive_bools, reason = "the flags are independent")]
pub struct K3sSettings {
    pub role: Role,
    /// True for a witness, which is a server that runs only etcd.
    pub witness: bool,
    /// True if this host creates the cluster instead of joining an existing cluster.
    pub first: bool,
    /// The VIP or the endpoint of the cluster.
    pub api: ApiAddress,
    pub port: TcpPort,
    pub node_ip: IpAddr,
    /// The network interface that flannel uses for pod traffic.
    pub interface: InterfaceName,
    /// True if flannel selects `interface` by itself, because the interface has the default route.
    pub has_default_route: bool,
    pub images: ImageSources,
    /// The join token. On the first server, the token is only the password, without a CA hash.
    pub token: JoinToken,
    /// The agent token for a server that does not have the token yet. `None` keeps the current
    /// value.
    pub agent_token: Option<JoinToken>,
    pub host: HostSettings,
    /// The etcd heartbeat interval and election timeout of a server. `None` keeps the current
    /// values or the k3s defaults.
    pub etcd: Option<EtcdTiming>,
    /// The cluster-wide flags that this setup adds to `K3S_EXTRA_FLAGS`: the defaults of a new
    /// cluster, or the flags that a joining server inherits. Later setups keep the flags.
    pub cluster_flags: K3sFlags,
    /// The user's k3s settings.
    pub config: K3sConfig,
    /// The user's environment variables for k3s. The values can be secrets.
    pub env: BTreeMap<String, String>,
    /// The mode on this host. The mode is [`SetupMode::Adopt`] only on an existing node.
    pub mode: SetupMode,
    /// The global IP addresses of this host on `interface`, without the VIP.
    pub addresses: Vec<IpAddr>,
    /// The network of the cluster, if known. Only an agent node uses this field, because the
    /// settings of an agent node do not describe the network.
    pub network: Option<ClusterNetwork>,
    /// True if k3s on this adopted server restarts to add the API address to the certificate of the
    /// API server.
    pub adds_vip_san: bool,
    /// True if k3s on this host has joined the cluster.
    pub registered: bool,
}

impl K3sSettings {
    /// Returns the value of `secrets-encryption` in the user's k3s settings, or `None` if the user
    /// has not set the key.
    pub fn requested_encryption(&self) -> Option<bool> {
        K3sFlags::from_iter(self.config.to_flags()).secrets_encryption()
    }

    /// Returns the URL through which a node joins the cluster.
    pub fn join_url(&self) -> String {
        self.api.url(self.port)
    }

    pub(crate) fn cluster_api(&self) -> ClusterApi {
        ClusterApi {
            address: self.api.clone(),
            server_port: self.port,
        }
    }

    /// Returns the address, port and token with which this host joins the cluster.
    pub fn join_target(&self) -> JoinTarget {
        JoinTarget {
            api: self.api.clone(),
            port: self.port,
            token: self.token.clone(),
        }
    }

    /// Returns the network of the cluster. `predicted` is the result of [`Self::predict`].
    pub fn cluster_network(&self, predicted: &EffectiveSettings) -> ClusterNetwork {
        if self.role == Role::Agent
            && let Some(known) = &self.network
        {
            return known.clone();
        }
        network_of(&predicted.to_config(), self.node_ip.is_ipv6())
    }

    /// On an agent node, moves the network settings of the servers from `config` to `network`. The
    /// parts of the network that `config` does not specify stay as they are.
    pub fn take_network_keys(&mut self) {
        if self.role == Role::Server {
            return;
        }

        let config = &self.config;
        let specified = network_of(config, self.node_ip.is_ipv6());
        let network = self.network.get_or_insert_with(|| specified.clone());

        if CIDR_KEYS
            .into_iter()
            .flat_map(|key| parse_items::<IpNet>(&items_of(config, key)))
            .any(|cidr| !network.cidrs.contains(&cidr))
        {
            network.cidrs = specified.cidrs;
        }

        network.services.retain(|service| {
            let key = if *service == NodeService::EmbeddedRegistry {
                "embedded-registry"
            } else {
                "flannel-backend"
            };
            config.get(key).is_none()
        });
        network.services.extend(specified.services);

        for key in k3s_keys::NETWORK {
            self.config.remove(key);
        }
    }
}

/// Returns the CIDRs and the node-to-node services that the k3s settings of a server specify.
/// Missing CIDRs take the defaults for the IP family.
fn network_of(config: &K3sConfig, ipv6: bool) -> ClusterNetwork {
    let mut cidrs = Vec::new();
    for (key, default) in CIDR_KEYS.into_iter().zip(default_cidrs(ipv6)) {
        let specified: Vec<IpNet> = parse_items(&items_of(config, key));
        cidrs.extend(specified.is_empty().then_some(default));
        cidrs.extend(specified);
    }
    let registry = config.value("embedded-registry").and_then(parse_bool);
    ClusterNetwork {
        cidrs,
        services: ClusterNetwork::services_of(
            config.value("flannel-backend").unwrap_or_default(),
            registry == Some(true),
        ),
    }
}

/// Returns the values of `key` in a k3s config, trimmed and without empty items, as
/// [`EffectiveSettings::values`] does.
pub(crate) fn items_of(config: &K3sConfig, key: &str) -> Vec<String> {
    config
        .values(key)
        .iter()
        .map(|item| item.trim())
        .filter(|item| !item.is_empty())
        .map(str::to_owned)
        .collect()
}

/// Parses the items of a list, and skips invalid items.
pub(crate) fn parse_items<T: FromStr>(items: &[String]) -> Vec<T> {
    items.iter().filter_map(|item| item.parse().ok()).collect()
}

/// Returns the default pod network and service network. The IPv4 networks are the k3s defaults
/// (10.42.0.0/16 and 10.43.0.0/16). The IPv6 networks are unique local addresses with the same
/// pattern.
pub(crate) fn default_cidrs(ipv6: bool) -> [IpNet; 2] {
    use std::net::{Ipv4Addr, Ipv6Addr};
    if ipv6 {
        [
            IpNet::new_assert(Ipv6Addr::new(0xfd00, 0x42, 0, 0, 0, 0, 0, 0).into(), 56),
            IpNet::new_assert(Ipv6Addr::new(0xfd00, 0x43, 0, 0, 0, 0, 0, 0).into(), 112),
        ]
    } else {
        [
            IpNet::new_assert(Ipv4Addr::new(10, 42, 0, 0).into(), 16),
            IpNet::new_assert(Ipv4Addr::new(10, 43, 0, 0).into(), 16),
        ]
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    pub(crate) fn settings(role: Role, first: bool) -> K3sSettings {
        K3sSettings {
            role,
            witness: false,
            first,
            api: ApiAddress::Vip("10.0.0.10/24".parse().unwrap()),
            port: TcpPort::API,
            node_ip: "10.0.0.11".parse().unwrap(),
            interface: "eth0".parse().unwrap(),
            has_default_route: false,
            images: ImageSources::default(),
            token: JoinToken::parse("s3cret").unwrap(),
            agent_token: None,
            host: HostSettings::default(),
            etcd: None,
            cluster_flags: K3sFlags::default(),
            config: K3sConfig::default(),
            env: BTreeMap::new(),
            mode: SetupMode::Merge,
            addresses: Vec::new(),
            network: None,
            adds_vip_san: false,
            registered: false,
        }
    }

    pub(crate) fn config(flags: &str) -> K3sConfig {
        let args: Vec<config::K3sArg> = flags
            .split_whitespace()
            .map(|flag| flag.parse().unwrap())
            .collect();
        K3sConfig::from_args(&args)
    }

    #[test]
    fn the_network_follows_the_settings() {
        let cidrs = |flags: &str, ipv6| {
            network_of(&config(flags), ipv6)
                .cidrs
                .iter()
                .map(ToString::to_string)
                .collect::<Vec<_>>()
        };
        assert_eq!(cidrs("", false), ["10.42.0.0/16", "10.43.0.0/16"]);
        assert_eq!(cidrs("", true), ["fd00:42::/56", "fd00:43::/112"]);
        assert_eq!(
            cidrs("--service-cidr=10.98.0.0/16", false),
            ["10.42.0.0/16", "10.98.0.0/16"]
        );
        assert_eq!(
            cidrs("--cluster-cidr=10.99.0.0/16,fd00:99::/56", false),
            ["10.99.0.0/16", "fd00:99::/56", "10.43.0.0/16"]
        );
        let flags = config("--flannel-backend=wireguard-native --embedded-registry");
        assert_eq!(network_of(&flags, false).services.len(), 2);
    }

    #[test]
    fn an_agent_node_keeps_the_parts_of_the_network_that_the_config_omits() {
        let learned = "--service-cidr=10.98.0.0/16 --flannel-backend=wireguard-native";
        let mut agent = K3sSettings {
            config: config("--cluster-cidr=10.42.0.0/16 --embedded-registry --debug"),
            network: Some(network_of(&config(learned), false)),
            ..settings(Role::Agent, false)
        };
        agent.take_network_keys();
        let expected = config(&format!("{learned} --embedded-registry"));
        assert_eq!(agent.network, Some(network_of(&expected, false)));
        assert_eq!(agent.config, config("--debug"));
    }
}
