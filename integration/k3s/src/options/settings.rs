//! The node settings that are derived from the parsed command line.

use crate::layout::Layout;
use crate::options::cli::Parsed;
use crate::options::cluster_config::{ClusterConfig, joined};
use crate::process;
use anyhow::{Context as _, Result, bail};
use std::net::IpAddr;

/// The settings of this host as a Kubernetes node, for both servers and agent nodes.
#[derive(Clone, Debug)]
pub struct Node {
    /// The paths in the k3s data directory.
    pub layout: Layout,
    /// The node name, in lowercase.
    pub name: String,
    /// The primary IP address, at which other nodes reach this node.
    pub ip: IpAddr,
    /// The second IP address of the node, which has the other IP family than the primary address.
    /// `None` if the node has no such address.
    second_ip: Option<SecondIp>,
    /// The name of the network interface that carries the pod network.
    pub iface: String,
    /// The node labels, each as `key=value`.
    pub labels: Vec<String>,
    /// The node taints, each as `key=value:Effect`.
    pub taints: Vec<String>,
    /// Additional kubelet arguments, each as `key=value`.
    pub kubelet_args: Vec<String>,
    /// Additional kube-proxy arguments, each as `key=value`.
    pub kube_proxy_args: Vec<String>,
    /// The containerd snapshotter. Defaults to `overlayfs`.
    pub snapshotter: String,
    pub selinux: bool,
}

#[derive(Clone, Copy, Debug)]
enum SecondIp {
    /// The second IP address of the node was set with `--node-ip`.
    Configured(IpAddr),
    /// The second IP address of the node was detected on the host, and is used only in a dual-stack
    /// cluster.
    Detected(IpAddr),
}

impl Node {
    /// Derives the node settings from `flags` and from the host's network configuration.
    ///
    /// # Errors
    /// Fails if an address or name is invalid, or if no address is configured and the host has no
    /// default route.
    pub async fn new(flags: &Parsed) -> Result<Self> {
        if flags.is("docker") {
            bail!("failed to start container runtime: this host has no Docker");
        }
        let layout = Layout::new(flags.one("data-dir").unwrap_or_default());
        let (ip, second_ip, iface) = addresses(flags).await?;
        let mut name = match flags.one("node-name") {
            Some(n) => n.to_lowercase(),
            None => rustix::system::uname().nodename().to_str()?.to_lowercase(),
        };
        if flags.is("with-node-id") {
            let path = std::path::Path::new("/etc/rancher/node/id");
            if !path.exists() {
                crate::layout::write(
                    path,
                    crate::security::token::random_hex(4)?.as_bytes(),
                    0o644,
                )?;
            }
            name = format!("{name}-{}", std::fs::read_to_string(path)?.trim());
        }
        Ok(Self {
            layout,
            name,
            ip,
            second_ip,
            iface,
            labels: flags.many("node-label").to_vec(),
            taints: flags.many("node-taint").to_vec(),
            kubelet_args: component_args(flags, "kubelet-arg"),
            kube_proxy_args: component_args(flags, "kube-proxy-arg"),
            snapshotter: flags.one("snapshotter").unwrap_or("overlayfs").to_owned(),
            selinux: flags.is("selinux"),
        })
    }

    /// Returns the node's addresses in `cluster`, starting with the primary address.
    pub fn ips(&self, cluster: &ClusterConfig) -> Vec<IpAddr> {
        match self.second_ip {
            Some(SecondIp::Configured(second)) => vec![self.ip, second],
            Some(SecondIp::Detected(second)) if cluster.is_dual_stack() => vec![self.ip, second],
            _ => vec![self.ip],
        }
    }
}

/// Returns the additional arguments of a Kubernetes component from the flag `name`. `--debug` adds
/// `v=4` for verbose logging.
pub fn component_args(flags: &Parsed, name: &str) -> Vec<String> {
    flags
        .is("debug")
        .then(|| "v=4".to_owned())
        .into_iter()
        .chain(flags.many(name).iter().cloned())
        .collect()
}

/// Returns the token from the file that the flag `file` names if that flag is set, and otherwise
/// the value of the flag `value`. Returns `None` if the token is unset or empty.
///
/// # Errors
/// Fails if the token file cannot be read.
pub fn token(flags: &Parsed, value: &str, file: &str) -> Result<Option<String>> {
    let Some(path) = flags.one(file) else {
        return Ok(flags.one(value).map(ToOwned::to_owned));
    };
    let text = std::fs::read_to_string(path).with_context(|| format!("open {path}"))?;
    Ok(Some(text.trim().to_owned()).filter(|t| !t.is_empty()))
}

/// Returns the addresses of `--node-ip`. The kubelet accepts one address per IP family.
fn configured_ips(flags: &Parsed) -> Result<Vec<IpAddr>> {
    let ips: Vec<IpAddr> = flags.parsed_list("node-ip")?;
    let ipv4 = ips.iter().filter(|ip| ip.is_ipv4()).count();
    if ipv4 > 1 || ips.len() - ipv4 > 1 {
        bail!(
            "bad --node-ip {:?}: must contain either a single IP or a dual-stack pair of IPs",
            joined(&ips, ",")
        );
    }
    Ok(ips)
}

/// Returns the node's addresses and the interface of its pod network.
async fn addresses(flags: &Parsed) -> Result<(IpAddr, Option<SecondIp>, String)> {
    let configured = configured_ips(flags)?;
    let flannel_iface = flags.one("flannel-iface").map(ToOwned::to_owned);
    let interfaces: serde_json::Value =
        serde_json::from_str(&process::run("ip", &["-j", "addr", "show"]).await?)?;
    if let Some(name) = &flannel_iface
        && !interfaces
            .as_array()
            .is_some_and(|all| all.iter().any(|i| i["ifname"] == name.as_str()))
    {
        bail!("unable to find interface: route ip+net: no such network interface: {name}");
    }
    if let Some(&ip) = configured.first() {
        let iface = match flannel_iface {
            Some(name) => name,
            None if ip.is_loopback() => "lo".to_owned(),
            None => interface_with_address(&interfaces, ip)
                .with_context(|| format!("no interface has the address {ip}"))?,
        };
        return Ok((
            ip,
            configured.get(1).copied().map(SecondIp::Configured),
            iface,
        ));
    }
    // As in k3s, the default route must exist, even if flannel has an interface of its own.
    let mut device = None;
    for family in ["-4", "-6"] {
        let routes = process::run("ip", &["-j", family, "route", "show", "default"]).await?;
        let routes: serde_json::Value = serde_json::from_str(&routes).unwrap_or_default();
        device = device.or(routes[0]["dev"].as_str().map(ToOwned::to_owned));
    }
    let device = device
        .context("no default routes found in \"/proc/net/route\" or \"/proc/net/ipv6_route\"")?;
    let iface = flannel_iface.unwrap_or(device);
    let ip = first_address(&interfaces, &iface).with_context(|| {
        format!("unable to select an IP from default routes: {iface} has no address")
    })?;
    let second = each_address(&interfaces)
        .find(|(name, other)| *name == iface && other.is_ipv4() != ip.is_ipv4())
        .map(|(_, other)| SecondIp::Detected(other));
    Ok((ip, second, iface))
}

fn each_address(interfaces: &serde_json::Value) -> impl Iterator<Item = (&str, IpAddr)> {
    interfaces
        .as_array()
        .into_iter()
        .flatten()
        .flat_map(|interface| {
            let name = interface["ifname"].as_str().unwrap_or_default();
            interface["addr_info"]
                .as_array()
                .into_iter()
                .flatten()
                .filter(|a| a["scope"] == "global")
                .filter_map(move |a| Some((name, a["local"].as_str()?.parse().ok()?)))
        })
}

fn interface_with_address(interfaces: &serde_json::Value, ip: IpAddr) -> Option<String> {
    each_address(interfaces)
        .find(|(_, a)| *a == ip)
        .map(|(name, _)| name.to_owned())
}

fn first_address(interfaces: &serde_json::Value, name: &str) -> Option<IpAddr> {
    each_address(interfaces)
        .find(|(n, _)| *n == name)
        .map(|(_, a)| a)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::options::cli::Command;

    fn flags(args: &[&str]) -> Parsed {
        let args: Vec<String> = args.iter().map(ToString::to_string).collect();
        Parsed::parse(Command::Agent, &args, |_| None).unwrap()
    }

    #[test]
    fn a_node_has_one_address_per_family() {
        let dual = configured_ips(&flags(&["--node-ip=10.0.0.1,fd00::1"])).unwrap();
        assert_eq!(dual.len(), 2);
        assert!(configured_ips(&flags(&["--node-ip=10.0.0.1", "--node-ip=10.0.0.1"])).is_err());
    }

    #[test]
    fn the_token_file_overrides_the_token() {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(file.path(), "from-file\n").unwrap();
        let from_file = format!("--token-file={}", file.path().display());
        let read = |args: &[&str]| token(&flags(args), "token", "token-file").unwrap().unwrap();
        assert_eq!(read(&[&from_file, "--token=flag"]), "from-file");
        assert_eq!(read(&[&from_file, "--token-file=", "--token=flag"]), "flag");
    }
}
