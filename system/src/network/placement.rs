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

        let named = options
            .settings
            .interface
            .as_ref()
            .map(|name| self.require_link(name))
            .transpose()?;

        if let Some(vip) = vip
            && options.runs_keepalived()
        {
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
mod tests;
