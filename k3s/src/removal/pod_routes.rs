//! Deletes the routes to pods that outlive k3s.
//!
//! flannel's `host-gw` backend, Calico and Cilium's native routing add routes on the interface of
//! the node. These routes would fail the check `network-overlap` of the next cluster.

use std::net::IpAddr;
use std::time::Duration;

use config::NodeService;
use config::json::lenient;
use ipnet::IpNet;
use serde::Deserialize;
use serde_json::Value;
use system::{Machine, Result, UndoneChange};

use crate::{ClusterNetwork, K3sHost, paths};

/// The path of the config file that k3s generates for flannel, relative to the data directory.
const FLANNEL_CONFIG: &str = "agent/etc/flannel/net-conf.json";
const IP_TIMEOUT: Duration = Duration::from_secs(10);

/// The number of the routing protocol `kernel` (rtnetlink(7)), which Cilium's routes use. Unlike
/// Cilium's routes, the kernel's own routes have no gateway.
const KERNEL: &str = "2";
/// The number of the default routing protocol `boot`, which flannel's routes use and the output of
/// `ip` omits.
const BOOT: &str = "3";
/// The routing protocol numbers that identify the routes of Calico's BIRD and Felix.
const CALICO: [&str; 2] = ["12", "80"];

/// The networks in which the CNI plugin of this host creates routes.
#[derive(Debug)]
pub struct PodRoutes {
    /// The pod networks in which flannel creates routes. Empty unless flannel uses the `host-gw`
    /// backend.
    host_gateway: Vec<IpNet>,
    /// The pod and service networks in which an external CNI plugin creates routes. Empty unless
    /// such a plugin replaces flannel.
    external: Vec<IpNet>,
}

/// A route in the output of `ip -j -N route show`.
#[derive(Deserialize)]
struct ListedRoute {
    dst: String,
    gateway: Option<String>,
    protocol: Option<String>,
}

/// The network configuration that k3s writes for flannel.
#[derive(Default, Deserialize)]
#[serde(default)]
struct FlannelConfig {
    #[serde(rename = "EnableIPv4", deserialize_with = "lenient")]
    enable_ipv4: bool,
    #[serde(rename = "EnableIPv6", deserialize_with = "lenient")]
    enable_ipv6: bool,
    #[serde(rename = "Network", deserialize_with = "lenient")]
    network: String,
    #[serde(rename = "IPv6Network", deserialize_with = "lenient")]
    ipv6_network: String,
    #[serde(rename = "Backend", deserialize_with = "lenient")]
    backend: FlannelBackend,
}

/// The backend of flannel, such as `vxlan` or `host-gw`.
#[derive(Default, Deserialize)]
#[serde(default)]
struct FlannelBackend {
    #[serde(rename = "Type", deserialize_with = "lenient")]
    kind: String,
}

impl PodRoutes {
    /// Determines the networks in which the CNI plugin creates routes, which requires that the k3s
    /// data still exists. If `network` is `None`, only the routes of flannel are recognized.
    ///
    /// # Errors
    /// Fails if the flannel config exists but is unreadable.
    pub fn of(k3s: &K3sHost, network: Option<ClusterNetwork>) -> Result<Self> {
        let config = k3s
            .fs
            .read_optional(paths::data(k3s).join(FLANNEL_CONFIG))?;
        Ok(Self::new(
            &config.map_or_else(Vec::new, |file| file.content),
            network,
        ))
    }

    fn new(flannel_config: &[u8], network: Option<ClusterNetwork>) -> Self {
        let config: FlannelConfig = serde_json::from_slice(flannel_config).unwrap_or_default();

        // k3s writes a placeholder such as `::/0` for a disabled IP family.
        let families = [
            (config.enable_ipv4, &config.network),
            (config.enable_ipv6, &config.ipv6_network),
        ];
        let host_gateway = families
            .into_iter()
            .filter(|(enabled, _)| *enabled && config.backend.kind == "host-gw")
            .filter_map(|(_, cidr)| cidr.parse().ok())
            .collect();
        let external = network
            .filter(|network| network.services.contains(&NodeService::ExternalCni))
            .map_or_else(Vec::new, |network| network.cidrs);

        Self {
            host_gateway,
            external,
        }
    }

    /// Deletes the routes that the CNI plugin created on this host. k3s and its pods must be
    /// stopped. Logs a warning for a route that cannot be deleted. Returns `None` if no route was
    /// deleted.
    pub async fn remove(&self, machine: &Machine) -> Option<UndoneChange> {
        if self.host_gateway.is_empty() && self.external.is_empty() {
            return None;
        }
        let mut removed = false;
        for family in ["-4", "-6"] {
            let listing = run_ip(machine, &["-j", "-N", family, "route", "show"]).await;
            for (destination, protocol) in self.select(&listing.unwrap_or_default()) {
                let destination = destination.to_string();
                let args = ["route", "del", &destination, "proto", &protocol];
                removed |= run_ip(machine, &args).await.is_some();
            }
        }
        removed.then(|| UndoneChange::reverted("removed the routes to the pod network"))
    }

    /// Returns the destination and the protocol of each listed route that the CNI plugin created.
    fn select(&self, listing: &str) -> Vec<(IpNet, String)> {
        let routes: Vec<Value> = serde_json::from_str(listing).unwrap_or_default();
        routes
            .into_iter()
            .filter_map(|route| {
                let route: ListedRoute = serde_json::from_value(route).ok()?;
                let host = route.dst.parse::<IpAddr>().map(IpNet::from);
                let destination = host.ok().or_else(|| route.dst.parse().ok())?;
                let protocol = route.protocol.unwrap_or_else(|| BOOT.to_owned());

                let networks = match (protocol.as_str(), route.gateway.is_some()) {
                    (BOOT, true) => &self.host_gateway,
                    (KERNEL, true) => &self.external,
                    (other, _) if CALICO.contains(&other) => &self.external,
                    _ => return None,
                };
                let is_inside = networks.iter().any(|net| net.contains(&destination));
                is_inside.then_some((destination, protocol))
            })
            .collect()
    }
}

/// Returns the output of `ip`. Logs a warning and returns `None` after a failure.
async fn run_ip(machine: &Machine, args: &[&str]) -> Option<String> {
    let cause = match machine.run("ip", args, IP_TIMEOUT).await {
        Ok(output) if output.success() => return Some(output.stdout),
        Ok(output) => output.last_lines(1),
        Err(error) => error.chain(),
    };
    tracing::warn!("`ip {}` failed: {cause}", args.join(" "));
    None
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    const ROUTES: &str = r#"[
        {"dst":"default","gateway":"10.0.0.1","dev":"eth0"},
        {"dst":"10.0.0.0/8","gateway":"10.0.0.1","dev":"eth0"},
        {"dst":"10.9.0.0/24","gateway":"10.0.0.1","dev":"eth0","protocol":"12"},
        {"dst":"10.42.1.0/24","gateway":"10.0.0.12","dev":"eth0"},
        {"type":"6","dst":"10.42.2.0/26","protocol":"12"},
        {"dst":"10.42.3.7","gateway":"10.0.0.13","dev":"eth0","protocol":"80"},
        {"dst":"10.42.4.0/24","gateway":"10.0.0.14","dev":"eth0","protocol":"2"},
        {"dst":"10.42.5.0/24","dev":"eth1","protocol":"2"},
        {"dst":"10.42.6.0/24","gateway":"10.0.0.1","dev":"eth0","protocol":"4"},
        {"dst":"2001:db8::/32","gateway":"fd00::1","dev":"eth0"}]"#;

    fn selected(backend: &str) -> Vec<String> {
        let config = json!({
            "Network": "10.42.0.0/16", "EnableIPv4": true,
            "IPv6Network": "::/0", "EnableIPv6": false,
            "Backend": { "Type": backend },
        });
        let network = ClusterNetwork {
            cidrs: vec!["10.42.0.0/16".parse().unwrap()],
            services: ClusterNetwork::services_of(backend, false),
        };
        let routes = PodRoutes::new(config.to_string().as_bytes(), Some(network)).select(ROUTES);
        let describe = |(net, protocol): (IpNet, String)| format!("{net} {protocol}");
        routes.into_iter().map(describe).collect()
    }

    #[test]
    fn only_the_routes_of_the_cni_plugin_are_deleted() {
        assert_eq!(selected("host-gw"), ["10.42.1.0/24 3"]);
        assert_eq!(
            selected("none"),
            ["10.42.2.0/26 12", "10.42.3.7/32 80", "10.42.4.0/24 2"]
        );
        assert!(selected("vxlan").is_empty());
        assert!(PodRoutes::new(b"", None).select(ROUTES).is_empty());
    }

    #[test]
    fn an_unrecognized_route_is_not_deleted() {
        let routes = PodRoutes {
            host_gateway: vec!["10.42.0.0/16".parse().unwrap()],
            external: Vec::new(),
        };
        for listing in [
            ROUTES.replace("dst", "to"),
            "10.42.1.0/24 via 10.0.0.12".into(),
        ] {
            assert!(routes.select(&listing).is_empty(), "{listing}");
        }
    }
}
