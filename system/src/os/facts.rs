//! Facts about a host, gathered before any change is made.

use std::net::IpAddr;
use std::time::Duration;

use config::{InterfaceName, Subnet};
use serde::Deserialize;

use crate::os::routes::{Family, Route, default_interface, parse_ip_entries, parse_routes};
use crate::{Context as _, Error, Machine, PackageInstaller, Result};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SeLinux {
    /// SELinux is disabled or not installed.
    Disabled,
    /// SELinux only logs policy violations. Files still have security contexts.
    Permissive,
    /// SELinux denies operations that violate the policy.
    Enforcing,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NetworkLink {
    pub name: InterfaceName,
    /// The link type, such as `vxlan`, `bridge` or `veth`. `None` for a physical interface.
    pub kind: Option<String>,
    /// The MAC address, or `None` if the interface has no Ethernet address.
    pub mac: Option<[u8; 6]>,
    /// The interface's IP addresses of global scope with their prefix lengths, in the order that
    /// the kernel reports.
    pub addrs: Vec<Subnet>,
}

/// Facts about a host: interfaces, routes, memory, SELinux.
#[derive(Debug, Clone)]
pub struct HostFacts {
    pub links: Vec<NetworkLink>,
    /// The interfaces of the IPv4 default route and the IPv6 default route, in that order. `None`
    /// if the IP family has no default route.
    pub default_routes: [Option<InterfaceName>; 2],
    /// The unicast routes of the main routing table, for IPv4 and IPv6.
    pub routes: Vec<Route>,
    /// The total memory of the host in bytes.
    pub memory: u64,
    pub selinux: SeLinux,
    /// The package manager, or `None` if no supported package manager was found.
    pub manager: Option<PackageInstaller>,
    /// True if this process runs as root.
    pub root: bool,
    /// True if systemd is the init system (`sd_booted(3)`).
    pub systemd: bool,
}

impl HostFacts {
    /// Gathers the facts about this host without changing anything.
    ///
    /// # Errors
    /// Fails if the `ip` command is missing or fails, or if its output cannot be parsed.
    pub async fn gather(machine: &Machine) -> Result<Self> {
        let links = parse_links(&run_ip(machine, &["-j", "-d", "addr", "show"]).await?)?;
        let ipv4 = parse_routes(
            &run_ip(machine, &["-j", "-4", "route", "show"]).await?,
            Family::V4,
        )?;
        let ipv6 = parse_routes(
            &run_ip(machine, &["-j", "-6", "route", "show"]).await?,
            Family::V6,
        )?;

        let selinux = match machine
            .fs
            .read_text("/sys/fs/selinux/enforce")?
            .as_deref()
            .map(str::trim)
        {
            Some("1") => SeLinux::Enforcing,
            Some(_) => SeLinux::Permissive,
            None => SeLinux::Disabled,
        };

        Ok(Self {
            links,
            default_routes: [default_interface(&ipv4), default_interface(&ipv6)],
            routes: [ipv4, ipv6].concat(),
            memory: machine
                .os
                .total_memory()
                .context("cannot determine the memory size")?,
            selinux,
            manager: PackageInstaller::detect(machine),
            root: machine.is_root(),
            systemd: machine.runs_systemd()?,
        })
    }

    pub fn has_address(&self, addr: IpAddr) -> bool {
        self.links
            .iter()
            .any(|l| l.addrs.iter().any(|a| a.addr() == addr))
    }

    pub fn has_default_route(&self, address: IpAddr) -> bool {
        self.default_routes[usize::from(address.is_ipv6())].is_some()
    }

    /// Returns true if the IP family of `address` has a default route, and if all of those routes use
    /// `interface`.
    pub fn is_only_default_interface(&self, interface: &InterfaceName, address: IpAddr) -> bool {
        let mut defaults = self
            .routes
            .iter()
            .filter(|route| route.destination.prefix_len() == 0)
            .filter(|route| route.destination.contains(&address))
            .peekable();
        defaults.peek().is_some() && defaults.all(|r| r.interface.as_ref() == Some(interface))
    }

    /// Returns true if `interface` can reach `address` on the layer 2 network, without a router or
    /// a tunnel. ARP and VRRP probes work only for such an address.
    pub fn is_on_link(&self, interface: &InterfaceName, address: IpAddr) -> bool {
        self.link(interface).is_some_and(|link| {
            link.mac.is_some() && link.addrs.iter().any(|own| own.contains(&address))
        })
    }

    pub(crate) fn link(&self, name: &InterfaceName) -> Option<&NetworkLink> {
        self.links.iter().find(|link| link.name == *name)
    }
}

/// Runs `ip` with `args`, and returns its standard output.
///
/// # Errors
/// Fails if `ip` is not installed, exits with an error, or runs longer than 10 s.
pub async fn run_ip(machine: &Machine, args: &[&str]) -> Result<String> {
    let out = machine
        .run("ip", args, Duration::from_secs(10))
        .await
        .map_err(|e| e.hint("install the iproute2 package (iproute on RHEL)"))?;
    if out.success() {
        Ok(out.stdout)
    } else {
        Err(Error::failed(format!(
            "`ip {}` failed: {}",
            args.join(" "),
            out.last_lines(2)
        )))
    }
}

#[derive(Deserialize)]
struct RawLink {
    ifname: String,
    address: Option<String>,
    linkinfo: Option<RawInfo>,
    #[serde(default)]
    addr_info: Vec<RawAddr>,
}

#[derive(Deserialize)]
struct RawInfo {
    info_kind: Option<String>,
}

#[derive(Deserialize)]
struct RawAddr {
    local: Option<IpAddr>,
    prefixlen: u8,
    scope: Option<String>,
}

pub(crate) fn parse_links(json: &str) -> Result<Vec<NetworkLink>> {
    Ok(parse_ip_entries::<RawLink>("ip -j addr", json)?
        .into_iter()
        .filter_map(|l| {
            let addrs = l
                .addr_info
                .iter()
                .filter(|a| a.scope.as_deref() == Some("global"));
            Some(NetworkLink {
                name: l.ifname.parse().ok()?,
                kind: l.linkinfo.and_then(|i| i.info_kind),
                mac: l.address.as_deref().and_then(parse_mac),
                addrs: addrs
                    .filter_map(|a| Subnet::new(a.local?, a.prefixlen).ok())
                    .collect(),
            })
        })
        .collect())
}

fn parse_mac(text: &str) -> Option<[u8; 6]> {
    let bytes: Vec<u8> = text
        .split(':')
        .map(|b| u8::from_str_radix(b, 16).ok())
        .collect::<Option<_>>()?;
    bytes.try_into().ok()
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    /// The output of `ip -j -d addr show` on a node with the VIP, flannel and a Docker bridge,
    /// reduced to the parsed fields.
    const ADDR: &str = r#"[{"ifname":"lo","flags":["LOOPBACK","UP"],"address":"00:00:00:00:00:00","addr_info":[{"family":"inet","local":"127.0.0.1","prefixlen":8,"scope":"host"}]},{},
      {"ifname":"eth0","flags":["BROADCAST","UP"],"address":"02:79:00:00:00:01","addr_info":[{"local":"10.0.0.11","prefixlen":24,"scope":"global"},{"local":"10.0.0.10","prefixlen":24,"scope":"global"},{"local":"fd00::11","prefixlen":64,"scope":"global"},{"local":"fe80::1","prefixlen":64,"scope":"link"}]},
      {"ifname":"flannel.1","flags":["UP"],"linkinfo":{"info_kind":"vxlan"},"addr_info":[{"local":"10.42.0.0","prefixlen":32,"scope":"global"}]},
      {"ifname":"docker0","flags":[],"linkinfo":{"info_kind":"bridge"},"addr_info":[{"local":"172.17.0.1","prefixlen":16,"scope":"global"}]},
      {"ifname":"ovpn","flags":["UP"],"linkinfo":{"info_kind":"tun"},"addr_info":[{"local":"10.8.0.2","prefixlen":24,"scope":"global"}]}]"#;

    pub(crate) fn facts() -> HostFacts {
        HostFacts {
            links: parse_links(ADDR).unwrap(),
            default_routes: [None, None],
            routes: Vec::new(),
            memory: 0,
            selinux: SeLinux::Disabled,
            manager: None,
            root: true,
            systemd: true,
        }
    }

    /// Returns a host with one Ethernet interface for each name and address, and with the output
    /// of `ip -j -4 route` as its routes.
    pub(crate) fn host_with(addresses: &[(&str, &str)], routes: &str) -> HostFacts {
        let links = addresses.iter().map(|(name, address)| NetworkLink {
            name: name.parse().unwrap(),
            kind: None,
            mac: Some([2, 0, 0, 0, 0, 1]),
            addrs: vec![address.parse().unwrap()],
        });
        let routes = parse_routes(routes, Family::V4).unwrap();
        HostFacts {
            links: links.collect(),
            default_routes: [default_interface(&routes), None],
            routes,
            ..facts()
        }
    }

    #[test]
    fn an_address_is_on_link_only_in_a_subnet_of_an_ethernet_interface() {
        let on_link = |interface: &str, address: &str| {
            facts().is_on_link(&interface.parse().unwrap(), address.parse().unwrap())
        };
        assert!(on_link("eth0", "10.0.0.50") && on_link("eth0", "fd00::50"));
        assert!(!on_link("eth0", "10.0.1.50"));
        assert!(!on_link("ovpn", "10.8.0.9"));
        assert!(!on_link("eth9", "10.0.0.50"));
    }

    #[test]
    fn an_interface_is_the_only_default_if_no_other_interface_has_a_default_route() {
        let is_only = |routes: &str, address: &str| {
            host_with(&[("eth0", "10.0.0.11/24")], &format!("[{routes}]"))
                .is_only_default_interface(&"eth0".parse().unwrap(), address.parse().unwrap())
        };
        let own = r#"{"dst":"default","dev":"eth0"}"#;
        let other = r#"{"dst":"default","dev":"eth1","metric":200}"#;

        assert!(is_only(own, "10.0.0.11"));
        assert!(!is_only(own, "fd00::11"));
        assert!(!is_only("", "10.0.0.11"));
        assert!(!is_only(&format!("{own},{other}"), "10.0.0.11"));
    }

    #[test]
    fn only_unrecognized_links_are_an_error() {
        let error = parse_links(&ADDR.replace("ifname", "name")).unwrap_err();
        assert!(error.chain().contains(r#""name":"lo""#));

        let partial = parse_links(r#"[{"ifname":"eth0"},{"name":"eth1"}]"#).unwrap();
        assert_eq!(partial.len(), 1);
    }
}
