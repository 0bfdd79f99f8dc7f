//! Selects the network interface and the IP address of a node.

use std::cmp::Reverse;
use std::net::IpAddr;

use config::{HostOptions, InterfaceName, Subnet, Vip};

use crate::{Error, HostFacts, HostOption, NetworkLink, OptionSyntax, Result, Route};

/// The link types of tunnels, as `ip -d link` prints them.
const TUNNELS: [&str; 12] = [
    "vxlan",
    "tun",
    "wireguard",
    "ipip",
    "sit",
    "gre",
    "gretap",
    "ip6tnl",
    "vti",
    "dummy",
    "geneve",
    "ip6gre",
];

impl NetworkLink {
    /// Returns this interface's address in the VIP's subnet. The address must equal `node_ip` if
    /// `node_ip` is set. Never returns the VIP.
    fn address_in_vip_subnet(&self, vip: Vip, node_ip: Option<IpAddr>) -> Option<Subnet> {
        self.addrs
            .iter()
            .filter(|a| a.addr() != vip.addr() && a.trunc().contains(&vip.addr()))
            .find(|a| node_ip.is_none_or(|n| n == a.addr()))
            .copied()
    }

    /// Returns the best node address of this interface: in the VIP's subnet, then of the VIP's
    /// family, then IPv4. Never returns the VIP.
    fn preferred_address(&self, vip: Option<Vip>) -> Option<Subnet> {
        let vip = vip.map(|vip| vip.addr());
        self.addrs
            .iter()
            .filter(|own| Some(own.addr()) != vip)
            .min_by_key(|own| {
                let is_ipv6 = own.addr().is_ipv6();
                let other_subnet = vip.is_some_and(|vip| !own.contains(&vip));
                let other_family = vip.is_some_and(|vip| vip.is_ipv6() != is_ipv6);
                (other_subnet, other_family, is_ipv6)
            })
            .copied()
    }

    fn subnet_of(&self, address: IpAddr) -> Option<Subnet> {
        self.addrs.iter().find(|own| own.addr() == address).copied()
    }
}

impl HostFacts {
    /// Returns the node's interface, and the node's address with its subnet. `node_ip` is the
    /// address that the node must use, if that is already decided. The result is never the VIP.
    ///
    /// A server that runs keepalived needs an address in the VIP's subnet. Every other host uses
    /// the first of these interfaces:
    /// 1. The interface that has `node_ip`.
    /// 2. `options.settings.interface`.
    /// 3. The interface in the VIP's subnet.
    /// 4. The interface of the most specific route to the API's IP address.
    /// 5. The interface of the default route, IPv4 first.
    ///
    /// # Errors
    /// Fails with `Invalid` if the host lacks the requested interface or address, if no interface
    /// is suitable, or if several interfaces are in the VIP's subnet.
    pub fn place_node(
        &self,
        syntax: OptionSyntax,
        options: &HostOptions,
        node_ip: Option<IpAddr>,
    ) -> Result<(InterfaceName, Subnet)> {
        let vip = options.api.vip();
        if let Some(address) = node_ip {
            self.check_node_ip(syntax, address, vip)?;
        }

        let named = options.settings.interface.as_ref();
        let named = named.map(|name| self.require_link(name)).transpose()?;

        if let Some(vip) = vip.filter(|_| options.runs_keepalived()) {
            return self.place_vip(syntax, vip, named, node_ip);
        }
        if let Some(address) = node_ip {
            return self.place_address(syntax, address, named);
        }
        if let Some(link) = named {
            return self.place_on_link(link, vip);
        }
        if let Some(vip) = vip
            && self
                .host_links()
                .any(|link| link.address_in_vip_subnet(vip, None).is_some())
        {
            return self.place_vip(syntax, vip, None, None);
        }
        self.place_by_route(syntax, options.api.host().ip(), vip)
    }

    /// Returns the address of the named interface, or else of the interface of the default route.
    /// Prefers IPv4.
    ///
    /// # Errors
    /// Fails with `Invalid` if the host lacks that interface, or if the interface has no address.
    pub fn default_address(
        &self,
        syntax: OptionSyntax,
        interface: Option<&InterfaceName>,
    ) -> Result<IpAddr> {
        let (_, own) = match interface {
            Some(name) => self.place_on_link(self.require_link(name)?, None)?,
            None => self.place_by_route(syntax, None, None)?,
        };
        Ok(own.addr())
    }

    fn place_on_link(
        &self,
        link: &NetworkLink,
        vip: Option<Vip>,
    ) -> Result<(InterfaceName, Subnet)> {
        let own = link.preferred_address(vip).ok_or_else(|| {
            let message = format!("interface {} has no usable IP address", link.name);
            Error::invalid(message).hint(self.overview())
        })?;
        Ok((link.name.clone(), own))
    }

    fn check_node_ip(&self, syntax: OptionSyntax, address: IpAddr, vip: Option<Vip>) -> Result<()> {
        let option = HostOption::NodeIp.with_value(syntax, &address.to_string());
        if vip.is_some_and(|vip| vip.addr() == address) {
            return Err(Error::invalid(format!(
                "{option} is the VIP, but a node needs its own IP address"
            )));
        }
        if !self.has_address(address) {
            let message = format!("{option} is not an IP address of this host");
            return Err(Error::invalid(message).hint(self.overview()));
        }
        Ok(())
    }

    fn require_link(&self, name: &InterfaceName) -> Result<&NetworkLink> {
        self.link(name).ok_or_else(|| {
            Error::invalid(format!("interface {name} not found on this host")).hint(self.overview())
        })
    }

    /// Returns the interfaces that belong to neither containers nor tunnels.
    fn host_links(&self) -> impl Iterator<Item = &NetworkLink> {
        self.links
            .iter()
            .filter(|link| !is_container_or_tunnel(link))
    }

    /// Finds the interface that has `address`. If an interface is `named`, only that interface
    /// qualifies.
    fn place_address(
        &self,
        syntax: OptionSyntax,
        address: IpAddr,
        named: Option<&NetworkLink>,
    ) -> Result<(InterfaceName, Subnet)> {
        self.links
            .iter()
            .filter(|link| named.is_none_or(|named| named.name == link.name))
            .find_map(|link| Some((link.name.clone(), link.subnet_of(address)?)))
            .ok_or_else(|| {
                Error::invalid(format!(
                    "the node's address {address} is not assigned to the interface that {} selects",
                    HostOption::Interface.name(syntax)
                ))
                .hint(format!(
                    "set {} to an address of that interface, or select another interface",
                    HostOption::NodeIp.name(syntax)
                ))
            })
    }

    /// Selects the node's interface and address from the most specific route to `api`, or else from
    /// the default routes. Skips an interface that has no usable address.
    fn place_by_route(
        &self,
        syntax: OptionSyntax,
        api: Option<IpAddr>,
        vip: Option<Vip>,
    ) -> Result<(InterfaceName, Subnet)> {
        let mut routes: Vec<&Route> = self
            .routes
            .iter()
            .filter(|route| api.is_some_and(|api| route.destination.contains(&api)))
            .collect();
        routes.sort_by_key(|route| (Reverse(route.destination.prefix_len()), route.metric));
        routes
            .into_iter()
            .filter_map(|route| route.interface.as_ref())
            .chain(self.default_routes.iter().flatten())
            .find_map(|name| Some((name.clone(), self.link(name)?.preferred_address(vip)?)))
            .ok_or_else(|| {
                Error::invalid(
                    "cannot select the node's interface: no interface with a usable IP address has \
                     a route to the Kubernetes API",
                )
                .hint(format!(
                    "add a default route, or select an interface with {}",
                    HostOption::Interface.name(syntax)
                ))
            })
    }

    /// Finds the one interface with an address in the VIP's subnet. The interface of a container
    /// or a tunnel qualifies only if it is `named`.
    fn place_vip(
        &self,
        syntax: OptionSyntax,
        vip: Vip,
        named: Option<&NetworkLink>,
        node_ip: Option<IpAddr>,
    ) -> Result<(InterfaceName, Subnet)> {
        let candidates: Vec<&NetworkLink> = match named {
            Some(link) => vec![link],
            None => self.host_links().collect(),
        };
        let found: Vec<(&NetworkLink, Subnet)> = candidates
            .into_iter()
            .filter_map(|link| Some((link, link.address_in_vip_subnet(vip, node_ip)?)))
            .collect();

        match found.as_slice() {
            [(link, own)] => {
                vip.place_in_subnet(own)?;
                Ok((link.name.clone(), *own))
            }
            [] => {
                // If the VIP is the host's only address in the subnet, report that mistake.
                if let Some(own) = self
                    .host_links()
                    .filter_map(|link| link.subnet_of(vip.addr()))
                    .find(|own| own.prefix_len() < own.max_prefix_len())
                {
                    vip.place_in_subnet(&own)?;
                }

                let place = match (named, node_ip) {
                    (Some(link), _) => format!("the subnets of interface {}", link.name),
                    (None, Some(address)) => format!("the subnet of the node's address {address}"),
                    (None, None) => "the subnets of this host".to_owned(),
                };
                let message = format!("the VIP {} is outside {place}", vip.addr());
                Err(Error::invalid(message).hint(format!(
                    "{}. If the servers are in different subnets or in a cloud, use a load \
                     balancer with {} instead of a VIP",
                    self.overview(),
                    HostOption::Endpoint.name(syntax)
                )))
            }
            several => {
                let interfaces: Vec<_> = several.iter().map(|(l, _)| l.name.to_string()).collect();
                Err(Error::invalid(format!(
                    "the VIP {} matches the subnets of multiple interfaces: {}",
                    vip.addr(),
                    interfaces.join(", ")
                ))
                .hint(format!(
                    "select an interface with {}",
                    HostOption::Interface.name(syntax)
                )))
            }
        }
    }

    fn overview(&self) -> String {
        let all: Vec<String> = self
            .host_links()
            .filter(|l| !l.addrs.is_empty())
            .map(|l| {
                format!(
                    "{} {}",
                    l.name,
                    l.addrs
                        .iter()
                        .map(ToString::to_string)
                        .collect::<Vec<_>>()
                        .join(" ")
                )
            })
            .collect();
        if all.is_empty() {
            "assign an IP address to a network interface of this host".into()
        } else {
            format!(
                "use settings that match one of the network interfaces of this host: {}",
                all.join(", ")
            )
        }
    }
}

fn is_container_or_tunnel(link: &NetworkLink) -> bool {
    link.name.is_container_or_tunnel() || link.kind.as_deref().is_some_and(|k| TUNNELS.contains(&k))
}

#[cfg(test)]
mod tests {
    use config::{ApiAddress, Role};

    use super::*;
    use crate::ErrorKind;
    use crate::os::facts::tests::{facts, host_with};

    const DEFAULT_ROUTE: &str = r#"[{"dst":"default","dev":"eth0"}]"#;

    fn with_vip(role: Role, vip: &str) -> HostOptions {
        HostOptions::new(role, ApiAddress::Vip(vip.parse().unwrap()))
    }

    fn with_endpoint(endpoint: &str) -> HostOptions {
        let api = ApiAddress::Endpoint(endpoint.parse().unwrap());
        HostOptions::new(Role::Server, api)
    }

    fn placed(host: &HostFacts, options: &HostOptions, node_ip: Option<&str>) -> Result<String> {
        let (interface, own) = host.place_node(
            OptionSyntax::Flag,
            options,
            node_ip.map(|ip| ip.parse().unwrap()),
        )?;
        Ok(format!("{interface} {own}"))
    }

    fn place(vip: &str, interface: Option<&str>, node_ip: Option<&str>) -> Result<String, String> {
        let mut options = with_vip(Role::Server, vip);
        options.settings.interface = interface.map(|name| name.parse().unwrap());
        placed(&facts(), &options, node_ip).map_err(|e| e.message)
    }

    #[test]
    fn finds_the_hosts_own_interface_and_address() {
        assert_eq!(place("10.0.0.50", None, None).unwrap(), "eth0 10.0.0.11/24");
        assert_eq!(place("fd00::50", None, None).unwrap(), "eth0 fd00::11/64");
    }

    #[test]
    fn never_selects_the_vip_as_the_node_address() {
        assert_eq!(
            place("10.0.0.10", None, None).unwrap(),
            "eth0 10.0.0.11/24",
            "also on the second run, when the VIP is up"
        );
        assert!(
            place("10.0.0.10", None, Some("10.0.0.10"))
                .unwrap_err()
                .contains("is the VIP")
        );
    }

    #[test]
    fn skips_container_and_tunnel_interfaces() {
        for vip in ["172.17.0.5", "10.8.0.9"] {
            assert!(
                place(vip, None, None)
                    .unwrap_err()
                    .contains("outside the subnets"),
                "{vip}"
            );
        }
        assert_eq!(
            place("10.8.0.9", Some("ovpn"), None).unwrap(),
            "ovpn 10.8.0.2/24",
            "an explicitly selected tunnel interface is accepted"
        );
    }

    #[test]
    fn reports_why_the_placement_fails() {
        for (vip, interface, node_ip, expected) in [
            ("192.168.7.7", None, None, "outside the subnets"),
            ("10.0.0.50", Some("eth9"), None, "interface eth9 not found"),
            (
                "10.0.0.50",
                Some("docker0"),
                None,
                "outside the subnets of interface docker0",
            ),
            (
                "10.0.0.50",
                None,
                Some("10.0.0.99"),
                "not an IP address of this host",
            ),
            ("10.0.0.255", None, None, "broadcast"),
        ] {
            let e = place(vip, interface, node_ip).unwrap_err();
            assert!(e.contains(expected), "{vip}: {e}");
        }
    }

    #[test]
    fn rejects_the_only_host_address_as_the_vip() {
        let mut f = facts();
        f.links[1].addrs = vec!["10.0.0.11/24".parse().unwrap()];
        let e = f
            .place_node(
                OptionSyntax::Flag,
                &with_vip(Role::Server, "10.0.0.11"),
                None,
            )
            .unwrap_err()
            .message;
        assert!(e.contains("own address"), "{e}");
    }

    #[test]
    fn only_a_server_with_keepalived_needs_the_subnet_of_the_vip() {
        let host = host_with(&[("eth0", "10.80.0.13/24")], DEFAULT_ROUTE);
        let server = with_vip(Role::Server, "10.0.0.10");
        let witness = HostOptions {
            witness: true,
            ..server.clone()
        };
        let agent = with_vip(Role::Agent, "10.0.0.10");
        for options in [agent, witness, with_endpoint("10.0.0.10:6443")] {
            assert_eq!(placed(&host, &options, None).unwrap(), "eth0 10.80.0.13/24");
        }
        let error = placed(&host, &server, None).unwrap_err();
        assert_eq!(error.kind, ErrorKind::Invalid);
        assert!(error.hint.unwrap().contains("endpoint"));
    }

    #[test]
    fn a_cloud_host_can_have_a_single_address_subnet() {
        let host = host_with(&[("eth0", "10.128.0.7/32")], DEFAULT_ROUTE);
        let options = with_endpoint("lb.example.org");
        assert_eq!(placed(&host, &options, None).unwrap(), "eth0 10.128.0.7/32");
    }

    #[test]
    fn the_most_specific_route_to_the_api_selects_the_interface() {
        let host = host_with(
            &[
                ("eth0", "203.0.113.7/24"),
                ("eth1", "10.80.0.13/24"),
                ("eth0.100", "10.81.0.13/24"),
            ],
            r#"[{"dst":"default","dev":"eth0"},{"dst":"10.0.0.0/8","dev":"eth1"},
                {"dst":"10.1.0.0/16","dev":"eth1","metric":200},
                {"dst":"10.1.0.0/16","dev":"eth0.100","metric":100},
                {"dst":"10.2.0.0/16","dev":"unnumbered0"}]"#,
        );
        for (endpoint, expected) in [
            ("10.1.0.10", "eth0.100 10.81.0.13/24"),
            ("10.2.0.10", "eth1 10.80.0.13/24"),
            ("192.0.2.10", "eth0 203.0.113.7/24"),
            ("lb.example.org", "eth0 203.0.113.7/24"),
        ] {
            let found = placed(&host, &with_endpoint(endpoint), None);
            assert_eq!(found.unwrap(), expected);
        }
    }

    #[test]
    fn an_agent_prefers_the_one_interface_in_the_subnet_of_the_vip() {
        let agent = with_vip(Role::Agent, "10.0.0.10");
        let one = [("eth0", "203.0.113.7/24"), ("eth1", "10.0.0.14/24")];
        let found = placed(&host_with(&one, DEFAULT_ROUTE), &agent, None);
        assert_eq!(found.unwrap(), "eth1 10.0.0.14/24");
        let two = [("eth0", "10.0.0.13/24"), ("eth1", "10.0.0.14/24")];
        assert!(placed(&host_with(&two, DEFAULT_ROUTE), &agent, None).is_err());
    }

    #[test]
    fn the_node_ip_selects_any_interface_unless_another_interface_is_named() {
        let mut agent = with_vip(Role::Agent, "10.0.0.50");
        let found = placed(&facts(), &agent, Some("10.8.0.2"));
        assert_eq!(found.unwrap(), "ovpn 10.8.0.2/24");
        agent.settings.interface = Some("eth0".parse().unwrap());
        let error = placed(&facts(), &agent, Some("10.8.0.2")).unwrap_err();
        assert_eq!(error.kind, ErrorKind::Invalid);
    }

    #[test]
    fn the_address_follows_the_subnet_and_the_family_of_the_vip() {
        let mut host = facts();
        let addresses = ["fd00::11/64", "192.0.2.11/24", "10.0.0.11/24"];
        host.links[1].addrs = addresses.map(|own| own.parse().unwrap()).to_vec();
        for (mut options, expected) in [
            (with_vip(Role::Agent, "10.0.0.50"), "eth0 10.0.0.11/24"),
            (with_vip(Role::Agent, "10.1.0.50"), "eth0 192.0.2.11/24"),
            (with_vip(Role::Agent, "fd01::50"), "eth0 fd00::11/64"),
            (with_endpoint("lb.example.org"), "eth0 192.0.2.11/24"),
        ] {
            options.settings.interface = Some("eth0".parse().unwrap());
            assert_eq!(placed(&host, &options, None).unwrap(), expected);
        }
    }

    #[test]
    fn an_agent_needs_a_route_and_an_address_other_than_the_vip() {
        let agent = with_vip(Role::Agent, "10.0.0.10");
        let only_vip = host_with(&[("eth0", "10.0.0.10/24")], DEFAULT_ROUTE);
        assert!(placed(&only_vip, &agent, None).is_err());
        assert!(placed(&only_vip, &agent, Some("10.0.0.10")).is_err());
        let no_route = host_with(&[("eth0", "10.80.0.13/24")], "[]");
        assert!(placed(&no_route, &agent, None).is_err());
    }
}
