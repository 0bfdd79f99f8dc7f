//! The virtual IP (VIP) and its validation against the subnet of an interface.

use std::fmt;
use std::net::{IpAddr, Ipv4Addr};
use std::str::FromStr;

use ipnet::IpNet;
use serde::{Deserialize, Serialize};

use crate::InvalidInput;
use crate::names::string_serde;

/// The virtual IP (VIP) of the cluster's API, with an optional prefix length.
///
/// The prefix length defaults to that of the interface's subnet, because keepalived would otherwise
/// use /32.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Vip {
    addr: IpAddr,
    prefix: Option<u8>,
}

/// An IP address of a network interface, with the prefix length of its subnet.
pub type Subnet = IpNet;

impl Vip {
    /// Returns the IP address of the VIP, without the prefix length.
    pub fn addr(&self) -> IpAddr {
        self.addr
    }

    #[must_use]
    pub fn without_prefix(self) -> Self {
        Self {
            prefix: None,
            ..self
        }
    }

    /// Returns the VIP with a prefix length, which defaults to the prefix length of `node_addr`.
    /// `node_addr` is the node's own address on the interface.
    ///
    /// # Errors
    /// Fails if the VIP is outside the subnet, is the node's own address, or is the network,
    /// broadcast or subnet-router anycast address of the subnet.
    pub fn place_in_subnet(&self, node_addr: &Subnet) -> Result<IpNet, InvalidInput> {
        let subnet = node_addr.trunc();
        if !subnet.contains(&self.addr) {
            return Err(InvalidInput::new(
                "VIP",
                self.addr,
                format!("is outside the subnet of the interface ({subnet})"),
            ));
        }

        if self.addr == node_addr.addr() {
            return Err(InvalidInput::new(
                "VIP",
                self.addr,
                "must be an unused address, but is the node's own address",
            ));
        }
        if let IpNet::V4(net) = subnet
            && net.prefix_len() < 31
            && (self.addr == IpAddr::V4(net.network()) || self.addr == IpAddr::V4(net.broadcast()))
        {
            return Err(InvalidInput::new(
                "VIP",
                self.addr,
                format!("must not be the network or broadcast address of {subnet}"),
            ));
        }
        if let IpNet::V6(net) = subnet
            && net.prefix_len() < 127
            && self.addr == IpAddr::V6(net.network())
        {
            return Err(InvalidInput::new(
                "VIP",
                self.addr,
                format!(
                    "must not be the subnet-router anycast address of {subnet} (RFC 4291, section \
                     2.6.1)"
                ),
            ));
        }

        let prefix = self.prefix.unwrap_or_else(|| node_addr.prefix_len());
        IpNet::new(self.addr, prefix).map_err(|e| InvalidInput::new("VIP", self, e.to_string()))
    }
}

impl fmt::Display for Vip {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.prefix {
            Some(p) => write!(f, "{}/{p}", self.addr),
            None => write!(f, "{}", self.addr),
        }
    }
}

impl FromStr for Vip {
    type Err = InvalidInput;

    fn from_str(s: &str) -> Result<Self, InvalidInput> {
        let bad = |reason: &str| InvalidInput::new("VIP", s, reason);
        let (addr, prefix) = match s.split_once('/') {
            Some((a, p)) => (a, Some(p)),
            None => (s, None),
        };
        let addr: IpAddr = addr.parse().map_err(|_| {
            bad("must be an IPv4 or IPv6 address, for example 10.0.0.10 or 10.0.0.10/24")
        })?;

        let bits = if addr.is_ipv4() { 32 } else { 128 };
        let prefix = match prefix {
            None => None,
            Some(p) => match p.parse::<u8>() {
                Ok(n) if (1..=bits).contains(&n) => Some(n),
                _ => {
                    return Err(bad(&format!(
                        "the prefix length must be between 1 and {bits}"
                    )));
                }
            },
        };

        check_unicast(addr).map_err(bad)?;
        Ok(Self { addr, prefix })
    }
}

/// Checks that `addr` is a kind of address that other hosts can connect to, for example not a
/// loopback, multicast or link-local address. The error is the violated rule.
pub(crate) fn check_unicast(addr: IpAddr) -> Result<(), &'static str> {
    Err(match addr {
        _ if addr.is_unspecified() => "must not be the unspecified address",
        _ if addr.is_loopback() => "must not be a loopback address",
        _ if addr.is_multicast() => "must not be a multicast address",
        IpAddr::V4(a) if a == Ipv4Addr::BROADCAST => "must not be the broadcast address",
        IpAddr::V4(a) if a.is_link_local() => "must not be a link-local address",
        IpAddr::V6(a) if a.is_unicast_link_local() => "must not be a link-local address",
        IpAddr::V6(a) if a.to_ipv4_mapped().is_some() => {
            "must be a plain IPv4 address, not an IPv4-mapped IPv6 address"
        }
        _ => return Ok(()),
    })
}

string_serde!(Vip);

#[cfg(test)]
mod tests {
    use super::*;

    fn vip(s: &str) -> Vip {
        s.parse().unwrap()
    }

    #[test]
    fn the_prefix_length_defaults_to_that_of_the_subnet() {
        let own = "10.0.0.11/24".parse().unwrap();
        assert_eq!(
            vip("10.0.0.10").place_in_subnet(&own).unwrap().to_string(),
            "10.0.0.10/24"
        );
        assert_eq!(
            vip("10.0.0.10/32")
                .place_in_subnet(&own)
                .unwrap()
                .to_string(),
            "10.0.0.10/32"
        );
        assert_eq!(
            vip("fd00::10")
                .place_in_subnet(&"fd00::11/64".parse().unwrap())
                .unwrap()
                .to_string(),
            "fd00::10/64"
        );
    }

    #[test]
    fn rejects_a_vip_that_is_unusable_in_the_subnet() {
        let own = "10.0.0.11/24".parse().unwrap();
        for (v, reason) in [
            ("10.0.1.10", "outside"),
            ("10.0.0.11", "own address"),
            ("10.0.0.0", "network or broadcast"),
            ("10.0.0.255", "network or broadcast"),
            ("fd00::10", "outside"),
        ] {
            let e = vip(v).place_in_subnet(&own).unwrap_err().to_string();
            assert!(e.contains(reason), "{v}: {e}");
        }
        let e = vip("fd00::")
            .place_in_subnet(&"fd00::11/64".parse().unwrap())
            .unwrap_err()
            .to_string();
        assert!(e.contains("anycast"), "{e}");
    }

    #[test]
    fn rejects_an_invalid_vip() {
        for s in [
            "",
            "10.0.0",
            "10.0.0.10/33",
            "10.0.0.10/0",
            "10.0.0.10/",
            "0.0.0.0",
            "127.0.0.1",
            "224.0.0.18",
            "169.254.1.1",
            "fe80::1",
            "::1",
            "::",
            "::ffff:10.0.0.1",
            "node1",
            "10.0.0.10 ",
            "255.255.255.255",
        ] {
            assert!(s.parse::<Vip>().is_err(), "{s}");
        }
    }

    #[test]
    fn the_prefix_length_can_be_removed() {
        assert_eq!(vip("10.0.0.10/24").without_prefix(), vip("10.0.0.10"));
    }

    proptest::proptest! {
        #[test]
        fn an_accepted_vip_is_a_free_address_in_the_subnet(vip: u32, own: u32, prefix in 8u8..=30) {
            let own: Subnet = IpNet::new(IpAddr::V4(own.into()), prefix).unwrap();
            let vip = Vip { addr: IpAddr::V4(vip.into()), prefix: None };
            if let Ok(placed) = vip.place_in_subnet(&own) {
                assert!(own.contains(&placed.addr()));
                assert_ne!(placed.addr(), own.addr());
                assert_ne!(placed.addr(), own.network());
                assert_ne!(placed.addr(), own.broadcast());
            }
        }
    }
}
