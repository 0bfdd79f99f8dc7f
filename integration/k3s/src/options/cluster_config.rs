//! The cluster-wide settings that a server publishes at `/v1-k3s/config`.

use crate::options::cli::Parsed;
use anyhow::{Context as _, Result, bail};
use ipnet::IpNet;
use serde::{Deserialize, Serialize};
use std::net::IpAddr;

/// The settings that nodes inherit from a server, under k3s's field names.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterConfig {
    /// The port of the Kubernetes API and the k3s supervisor, from `--https-listen-port`.
    #[serde(rename = "HTTPSPort")]
    pub port: u16,
    /// The pod networks, from `--cluster-cidr`. The first network has the primary IP family.
    #[serde(rename = "ClusterIPRanges", with = "go_networks")]
    pub cluster_cidrs: Vec<IpNet>,
    /// The service networks, from `--service-cidr`.
    #[serde(rename = "ServiceIPRanges", with = "go_networks")]
    pub service_cidrs: Vec<IpNet>,
    /// The addresses of the cluster DNS service, from `--cluster-dns`. Defaults to the tenth
    /// address of each service network.
    #[serde(rename = "ClusterDNSs")]
    pub dns: Vec<IpAddr>,
    /// The DNS domain of the cluster, from `--cluster-domain`.
    #[serde(rename = "ClusterDomain")]
    pub domain: String,
    /// The flannel backend, from `--flannel-backend`. The value `none` disables flannel.
    #[serde(rename = "FlannelBackend")]
    pub flannel_backend: String,
    #[serde(rename = "DisableNPC")]
    pub disable_network_policy: bool,
    #[serde(rename = "DisableKubeProxy")]
    pub disable_kube_proxy: bool,
    /// True if `--secrets-encryption` enables the encryption of Secrets at rest.
    #[serde(rename = "EncryptSecrets")]
    pub encrypt_secrets: bool,
}

impl ClusterConfig {
    /// Builds the cluster configuration from the flags of `k3s server`. The default networks have
    /// the IP family of `node_ip`.
    ///
    /// # Errors
    /// Fails if a port, network or address is invalid.
    pub fn new(flags: &Parsed, node_ip: IpAddr) -> Result<Self> {
        let (pods, services) = if node_ip.is_ipv4() {
            ("10.42.0.0/16", "10.43.0.0/16")
        } else {
            ("fd00:42::/56", "fd00:43::/112")
        };
        let service_cidrs = networks(flags, "service-cidr", services)?;
        let mut dns: Vec<IpAddr> = flags.parsed_list("cluster-dns")?;
        if dns.is_empty() {
            for network in &service_cidrs {
                dns.push(service_address(*network, 10)?);
            }
        }
        let text = |name: &str| flags.one(name).unwrap_or_default().to_owned();
        Ok(Self {
            port: text("https-listen-port")
                .parse()
                .context("invalid https-listen-port")?,
            cluster_cidrs: networks(flags, "cluster-cidr", pods)?,
            service_cidrs,
            dns,
            domain: text("cluster-domain"),
            flannel_backend: text("flannel-backend"),
            disable_network_policy: flags.is("disable-network-policy"),
            disable_kube_proxy: flags.is("disable-kube-proxy"),
            encrypt_secrets: flags.is("secrets-encryption"),
        })
    }

    /// Returns true if k3s provides the pod network with flannel, which means that the flannel
    /// backend is not `none`.
    pub fn has_flannel(&self) -> bool {
        self.flannel_backend != "none"
    }

    /// Returns whether the pod network has both IP families.
    pub fn is_dual_stack(&self) -> bool {
        Families::of_networks(&self.cluster_cidrs).dual
    }

    /// Returns the address of the `kubernetes` Service.
    ///
    /// # Errors
    /// Fails if the primary service network is missing or too small.
    pub fn api_address(&self) -> Result<IpAddr> {
        let primary = self.service_cidrs.first().context("no service-cidr")?;
        service_address(*primary, 1)
    }

    /// Returns the flags whose values prevent this server from joining `cluster`.
    pub fn critical_differences(&self, cluster: &Self) -> Vec<&'static str> {
        [
            ("cluster-cidr", self.cluster_cidrs == cluster.cluster_cidrs),
            ("service-cidr", self.service_cidrs == cluster.service_cidrs),
            ("cluster-dns", self.dns == cluster.dns),
            ("cluster-domain", self.domain == cluster.domain),
            (
                "flannel-backend",
                self.flannel_backend == cluster.flannel_backend,
            ),
            (
                "disable-network-policy",
                self.disable_network_policy == cluster.disable_network_policy,
            ),
            (
                "secrets-encryption",
                self.encrypt_secrets == cluster.encrypt_secrets,
            ),
        ]
        .into_iter()
        .filter_map(|(flag, equal)| (!equal).then_some(flag))
        .collect()
    }

    /// Checks that the service networks and the node's addresses have the IP families of the pod
    /// network (`pkg/agent/run.go`). A dual-stack node can join any cluster.
    ///
    /// # Errors
    /// Fails with the message of k3s if the IP families differ.
    pub fn check_families(&self, node_ips: &[IpAddr]) -> Result<()> {
        let pods = Families::of_networks(&self.cluster_cidrs);
        let node = Families::of(node_ips);
        let (flag, values) = if Families::of_networks(&self.service_cidrs) != pods {
            ("service-cidr", joined(&self.service_cidrs, " "))
        } else if !node.dual && node != pods {
            ("node-ip", joined(node_ips, " "))
        } else {
            return Ok(());
        };
        bail!(
            "cluster-cidr: [{}] and {flag}: [{values}], must share the same IP version (IPv4, IPv6 or dual-stack)",
            joined(&self.cluster_cidrs, " ")
        )
    }
}

#[derive(PartialEq, Eq)]
struct Families {
    ipv4_first: bool,
    dual: bool,
}

impl Families {
    fn of(addresses: &[IpAddr]) -> Self {
        Self {
            ipv4_first: addresses.first().is_some_and(IpAddr::is_ipv4),
            dual: addresses.iter().any(IpAddr::is_ipv4) && addresses.iter().any(IpAddr::is_ipv6),
        }
    }

    fn of_networks(networks: &[IpNet]) -> Self {
        Self::of(&networks.iter().map(IpNet::addr).collect::<Vec<_>>())
    }
}

pub fn joined<T: ToString>(items: &[T], separator: &str) -> String {
    let texts: Vec<String> = items.iter().map(ToString::to_string).collect();
    texts.join(separator)
}

fn networks(flags: &Parsed, name: &str, default: &str) -> Result<Vec<IpNet>> {
    let given: Vec<IpNet> = flags.parsed_list(name)?;
    if given.is_empty() {
        return Ok(vec![default.parse()?]);
    }
    Ok(given.iter().map(IpNet::trunc).collect())
}

/// Returns the address at `offset` (at least 1) from the start of `network`.
fn service_address(network: IpNet, offset: usize) -> Result<IpAddr> {
    // `hosts` omits the network address only for IPv4.
    network
        .hosts()
        .nth(offset - usize::from(network.addr().is_ipv4()))
        .with_context(|| format!("service-cidr {network} is too small"))
}

/// Serde functions that convert IP networks to and from the JSON form of Go's `net.IPNet`, in which
/// the mask is base64.
mod go_networks {
    use base64::Engine as _;
    use base64::engine::general_purpose::STANDARD;
    use ipnet::IpNet;
    use serde::{Deserialize, Deserializer, Serialize, Serializer};
    use std::net::IpAddr;

    #[derive(Serialize, Deserialize)]
    struct Network {
        #[serde(rename = "IP")]
        ip: IpAddr,
        #[serde(rename = "Mask")]
        mask: String,
    }

    pub fn serialize<S: Serializer>(networks: &[IpNet], serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_seq(networks.iter().map(|network| Network {
            ip: network.network(),
            mask: match network.netmask() {
                IpAddr::V4(mask) => STANDARD.encode(mask.octets()),
                IpAddr::V6(mask) => STANDARD.encode(mask.octets()),
            },
        }))
    }

    pub fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<IpNet>, D::Error> {
        Vec::<Network>::deserialize(deserializer)?
            .iter()
            .map(|network| decode(network).map_err(serde::de::Error::custom))
            .collect()
    }

    fn decode(network: &Network) -> anyhow::Result<IpNet> {
        let mask = STANDARD.decode(&network.mask)?;
        let length: u32 = mask.into_iter().map(u8::count_ones).sum();
        Ok(IpNet::new(network.ip, u8::try_from(length)?)?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::options::cli::Command;

    const DUAL_STACK: &str = "--cluster-cidr=10.42.0.0/16,fd00:42::/56 \
                              --service-cidr=10.43.0.0/16 --service-cidr=fd00:43::/112";

    fn config(args: &str) -> Result<ClusterConfig> {
        let args: Vec<String> = args.split_whitespace().map(String::from).collect();
        let flags = Parsed::parse(Command::Server, &args, |_| None).unwrap();
        ClusterConfig::new(&flags, "10.0.0.1".parse().unwrap())
    }

    #[test]
    fn service_addresses() {
        let dual = config(DUAL_STACK).unwrap();
        assert_eq!(dual.api_address().unwrap().to_string(), "10.43.0.1");
        assert_eq!(joined(&dual.dns, ","), "10.43.0.10,fd00:43::a");
        assert!(config("--service-cidr=nonsense").is_err());
    }

    #[test]
    fn networks_have_the_json_form_of_go() {
        assert_eq!(
            serde_json::to_value(config("").unwrap()).unwrap()["ServiceIPRanges"],
            serde_json::json!([{"IP": "10.43.0.0", "Mask": "//8AAA=="}])
        );
        let dual = config(DUAL_STACK).unwrap();
        let text = serde_json::to_string(&dual).unwrap();
        assert_eq!(serde_json::from_str::<ClusterConfig>(&text).unwrap(), dual);
    }

    #[test]
    fn families_must_match() {
        let both: [IpAddr; 2] = ["10.0.0.1", "fd00::1"].map(|a| a.parse().unwrap());
        let accepts =
            |args: &str, ips: &[IpAddr]| config(args).unwrap().check_families(ips).is_ok();
        assert!(accepts("", &both[..1]));
        assert!(accepts("", &both));
        assert!(!accepts("", &both[1..]));
        assert!(accepts(DUAL_STACK, &both));
        assert!(!accepts(DUAL_STACK, &both[..1]));
        assert!(!accepts("--cluster-cidr=10.42.0.0/16,fd00:42::/56", &both));
    }

    #[test]
    fn only_critical_settings_prevent_a_join() {
        let own = config(
            "--cluster-cidr=10.52.0.0/16 --flannel-backend=none --disable-network-policy \
             --disable-kube-proxy",
        );
        assert_eq!(
            own.unwrap().critical_differences(&config("").unwrap()),
            ["cluster-cidr", "flannel-backend", "disable-network-policy"]
        );
    }
}
