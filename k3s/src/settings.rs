//! Settings of k3s on a host.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::str::FromStr;

use cluster::{
    ApiAddress, ContainerRuntime, EtcdTiming, InterfaceName, JoinToken, K3sConfig, NodeService,
    Role, TcpPort, k3s_keys,
};
use engine::{Host, Result};
use ipnet::IpNet;

use crate::config::parse_bool;
use crate::config_plan::{ENCRYPTION, HostConfig, NETWORK_POLICY, items_of};
use crate::{
    ClusterApi, ClusterNetwork, EffectiveSettings, ImageSources, JoinTarget, K3sFlags,
    effective_settings,
};

/// The keys of the pod networks and of the service networks, in the order of [`default_cidrs`].
pub(crate) const CIDR_KEYS: [&str; 2] = ["cluster-cidr", "service-cidr"];

/// Settings of k3s on this host.
#[derive(Clone)]
#[expect(clippy::struct_excessive_bools, reason = "the flags are independent")]
pub struct K3sSettings {
    /// Server or agent.
    pub role: Role,
    /// True for a server that runs etcd alone.
    pub witness: bool,
    /// True if this host starts the cluster rather than joining one.
    pub first: bool,
    /// The VIP or the endpoint of the cluster.
    pub api: ApiAddress,
    /// The API's port.
    pub port: TcpPort,
    /// This node's own address.
    pub node_ip: IpAddr,
    /// The interface that flannel sends from.
    pub interface: InterfaceName,
    /// Sources of its images.
    pub images: ImageSources,
    /// The join token; on the first server the bare secret.
    pub token: JoinToken,
    /// The agents' secret, on a server that does not have it yet; None = as it is.
    pub agent_token: Option<JoinToken>,
    /// Container runtime.
    pub runtime: ContainerRuntime,
    /// etcd's timing, on a server; None = as it is, or k3s's own.
    pub etcd: Option<EtcdTiming>,
    /// True if Secrets are encrypted in etcd, on a server that starts a cluster or joins one; None
    /// = as it is. All servers have it alike, and one that runs must not change it by itself: the
    /// others could not read what it writes.
    pub secrets_encryption: Option<bool>,
    /// The user's k3s settings.
    pub config: K3sConfig,
    /// The user's environment variables for k3s. The values can be secrets.
    pub env: BTreeMap<String, String>,
    /// True if `config` and `env` are complete, as in cluster.yaml. Otherwise, the settings and the
    /// variables of earlier runs persist.
    pub declarative: bool,
    /// The global addresses of `interface`, without the VIP.
    pub addresses: Vec<IpAddr>,
    /// The network of the cluster, if known. Only an agent node uses this field, because the
    /// settings of an agent node do not describe the network.
    pub network: Option<ClusterNetwork>,
    /// True during `smartup adopt`.
    pub adopts: bool,
    /// True if this adopted server restarts to add the API address to the certificate.
    pub adds_vip_san: bool,
    /// True if k3s on this host has joined the cluster.
    pub registered: bool,
}

impl K3sSettings {
    /// Returns the settings that k3s will use after this setup. The result lacks the etcd timing
    /// that smartup adds to an adopted server.
    ///
    /// # Errors
    /// Returns `Refused` if the host's own configuration overrides a setting in `config`. Fails if
    /// the configuration is unreadable or invalid, or if a dual-stack node lacks an address.
    pub fn predict(&self) -> Result<EffectiveSettings> {
        Ok(HostConfig::read(self.role)?.plan(self)?.effective)
    }

    /// Returns the value of `secrets-encryption` in `config`.
    pub fn requested_encryption(&self) -> Option<bool> {
        K3sFlags::from_iter(self.config.to_flags()).secrets_encryption()
    }

    /// Warns about settings that have no effect or that can stop k3s.
    ///
    /// # Errors
    /// Fails if [`Self::predict`] fails.
    pub fn report_warnings(&self, host: &Host) -> Result<()> {
        let (present, predicted) = (effective_settings(self.role)?, self.predict()?);
        let warn = |what: &str, hint: &str| {
            host.reporter.warn(what.to_owned(), Some(hint.to_owned()));
        };
        if self.registered && present.values("node-taint") != predicted.values("node-taint") {
            warn(
                "the change to the k3s setting `node-taint` has no effect, because the node has \
                 already joined the cluster",
                "set `taints` in cluster.yaml, or use `kubectl taint node`",
            );
        }
        if self.role == Role::Agent {
            return Ok(());
        }
        if self.registered && self.requested_encryption() == Some(!present.is_true(ENCRYPTION)) {
            warn(
                "the k3s setting `secrets-encryption` is ignored, because the server has already \
                 joined the cluster",
                "set `secretsEncryption: true` in cluster.yaml to enable encryption on all servers \
                 together",
            );
        }
        if self.first
            && !self.registered
            && predicted.value("flannel-backend") == Some("none")
            && !predicted.is_true(NETWORK_POLICY)
        {
            warn(
                "flannel is disabled and the network policy controller is enabled, so k3s exits \
                 if no CNI is installed within 15 minutes",
                "set the k3s setting `disable-network-policy` to true before you create the cluster",
            );
        }
        Ok(())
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

    /// The cluster that this host joins.
    pub fn join_target(&self) -> JoinTarget {
        JoinTarget {
            api: self.api.clone(),
            port: self.port,
            token: self.token.clone(),
        }
    }

    /// Returns the network of the cluster. `predicted` is the result of [`Self::predict`].
    pub fn cluster_network(&self, predicted: &EffectiveSettings) -> ClusterNetwork {
        let known = self.network.clone().filter(|_| self.role == Role::Agent);
        known.unwrap_or_else(|| network_of(&predicted.to_config(), self.node_ip.is_ipv6()))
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
        let mut cidrs = CIDR_KEYS
            .into_iter()
            .flat_map(|key| parse_items::<IpNet>(&items_of(config, key)));
        if cidrs.any(|cidr| !network.cidrs.contains(&cidr)) {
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

/// Returns the network that the settings of a server describe.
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

/// Parses the items of a list, and skips invalid items.
pub(crate) fn parse_items<T: FromStr>(items: &[String]) -> Vec<T> {
    items.iter().filter_map(|item| item.parse().ok()).collect()
}

/// k3s's defaults for IPv4 (pods 10.42.0.0/16, services 10.43.0.0/16), and unique local ones of the
/// same pattern for IPv6.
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
            adopts: false,
            first,
            api: ApiAddress::Vip("10.0.0.10/24".parse().unwrap()),
            port: TcpPort::API,
            node_ip: "10.0.0.11".parse().unwrap(),
            interface: "eth0".parse().unwrap(),
            images: ImageSources::default(),
            token: JoinToken::parse("s3cret").unwrap(),
            agent_token: None,
            runtime: ContainerRuntime::Containerd,
            etcd: None,
            secrets_encryption: None,
            config: K3sConfig::default(),
            env: BTreeMap::new(),
            declarative: false,
            addresses: Vec::new(),
            network: None,
            adds_vip_san: false,
            registered: false,
        }
    }

    /// Converts flags that are separated by spaces.
    pub(crate) fn config(flags: &str) -> K3sConfig {
        let words = flags.split_whitespace();
        let args: Vec<cluster::K3sArg> = words.map(|flag| flag.parse().unwrap()).collect();
        K3sConfig::from_args(&args)
    }

    #[test]
    fn the_network_follows_the_settings() {
        let cidrs = |flags: &str, ipv6| {
            let cidrs = network_of(&config(flags), ipv6).cidrs;
            cidrs.iter().map(ToString::to_string).collect::<Vec<_>>()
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
