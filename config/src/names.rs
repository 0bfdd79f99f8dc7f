//! Validated names of network interfaces and nodes, and TCP port numbers.

use std::num::NonZeroU16;
use std::str::FromStr;

use derive_more::Display;
use serde::{Deserialize, Serialize};

use crate::InvalidInput;

macro_rules! string_serde {
    ($t:ty) => {
        impl TryFrom<String> for $t {
            type Error = InvalidInput;
            fn try_from(s: String) -> Result<Self, InvalidInput> {
                s.parse()
            }
        }
        impl From<$t> for String {
            fn from(v: $t) -> Self {
                v.to_string()
            }
        }
    };
}
pub(crate) use string_serde;

/// The name of a network interface.
///
/// As in the kernel's `dev_valid_name`, a name has 1 to 15 bytes, contains no whitespace or `/`,
/// and is not `.` or `..`. Characters such as `:` and `"` are also rejected, because they have a
/// special meaning in the keepalived config and in address labels.
#[derive(Debug, Clone, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize, Display)]
#[serde(try_from = "String", into = "String")]
pub struct InterfaceName(String);

/// The name prefixes of interfaces that belong to containers, virtual machines or tunnels.
const VIRTUAL_INTERFACE_PREFIXES: [&str; 19] = [
    "loop",
    "cni",
    "flannel",
    "veth",
    "docker",
    "br-",
    "virbr",
    "vnet",
    "tun",
    "tap",
    "wg",
    "kube-",
    "cali",
    "lxc",
    "lxd",
    "cilium",
    "podman",
    "nodelocal",
    "tailscale",
];

impl InterfaceName {
    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// Returns true if the name indicates a loopback, container, virtual machine or tunnel
    /// interface. smartup does not select such an interface for the VIP by default.
    pub fn is_container_or_tunnel(&self) -> bool {
        // `lo` and `lo1` are loopback interfaces, but `lom0` is an onboard network port.
        let is_loopback = self
            .0
            .strip_prefix("lo")
            .is_some_and(|rest| !rest.starts_with(char::is_alphabetic));
        is_loopback
            || VIRTUAL_INTERFACE_PREFIXES
                .iter()
                .any(|p| self.0.starts_with(p))
    }
}

impl FromStr for InterfaceName {
    type Err = InvalidInput;
    fn from_str(s: &str) -> Result<Self, InvalidInput> {
        if s.is_empty() || s.len() > 15 {
            return Err(InvalidInput::new(
                "interface",
                s,
                "must be 1 to 15 characters long",
            ));
        }
        if s == "."
            || s == ".."
            || s.chars()
                .any(|c| c.is_whitespace() || c.is_control() || "/:\"'\\{}!#$".contains(c))
        {
            return Err(InvalidInput::new(
                "interface",
                s,
                "must be a Linux interface name, for example eth0",
            ));
        }
        Ok(Self(s.to_owned()))
    }
}

string_serde!(InterfaceName);

/// A TCP port, 1 to 65535.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize, Display)]
pub struct TcpPort(NonZeroU16);

impl TcpPort {
    /// smartup's default port for the Kubernetes API, 9443, as in section 7.4.1 of Virtuozzo's
    /// manual. Upstream k3s uses 6443.
    pub const API: TcpPort = TcpPort(NonZeroU16::new(9443).unwrap());

    pub fn get(self) -> u16 {
        self.0.get()
    }
}

impl FromStr for TcpPort {
    type Err = InvalidInput;
    fn from_str(s: &str) -> Result<Self, InvalidInput> {
        s.parse()
            .map(Self)
            .map_err(|_| InvalidInput::new("port", s, "must be a number between 1 and 65535"))
    }
}

/// The name of a Kubernetes Node: a lowercase DNS subdomain name (RFC 1123).
///
/// Parsing converts a hostname to lowercase, as k3s and the kubelet do.
#[derive(Debug, Clone, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize, Display)]
#[serde(try_from = "String", into = "String")]
pub struct NodeName(String);

impl NodeName {
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl PartialEq<String> for NodeName {
    fn eq(&self, other: &String) -> bool {
        self.0 == *other
    }
}

impl FromStr for NodeName {
    type Err = InvalidInput;
    fn from_str(s: &str) -> Result<Self, InvalidInput> {
        let name = s.to_ascii_lowercase();
        if name == "localhost" || name.starts_with("localhost.") {
            return Err(InvalidInput::new(
                "hostname",
                s,
                "must be unique in the cluster, because the hostname becomes the node name",
            ));
        }
        if !is_dns_subdomain(&name) {
            return Err(InvalidInput::new(
                "hostname",
                s,
                "must be a DNS name (letters, digits, '-' and '.'), because the hostname becomes \
                 the node name",
            ));
        }
        Ok(Self(name))
    }
}

/// Returns true if `name` is a lowercase DNS name without a final dot (RFC 1123).
pub(crate) fn is_dns_subdomain(name: &str) -> bool {
    name.len() <= 253
        && name
            .split('.')
            .all(|label| label.len() <= 63 && is_dns_label(label))
}

/// Returns true if `label` has the syntax of a lowercase DNS label. Does not check the maximum
/// length.
pub(crate) fn is_dns_label(label: &str) -> bool {
    !label.is_empty()
        && !label.starts_with('-')
        && !label.ends_with('-')
        && label
            .bytes()
            .all(|b| b.is_ascii_lowercase() || b.is_ascii_digit() || b == b'-')
}

string_serde!(NodeName);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn interfaces() {
        for ok in ["eth0", "enp1s0f0np0", "bond0.100", "br0", "ens192"] {
            assert!(
                !ok.parse::<InterfaceName>()
                    .unwrap()
                    .is_container_or_tunnel(),
                "{ok}"
            );
        }
        for other in [
            "cni0",
            "flannel.1",
            "veth1234",
            "docker0",
            "br-0123456789ab",
            "tun0",
            "wg0",
            "lo",
        ] {
            assert!(
                other
                    .parse::<InterfaceName>()
                    .unwrap()
                    .is_container_or_tunnel(),
                "{other}"
            );
        }
        for bad in [
            "",
            "a/b",
            "sixteen-chars-xx",
            "a b",
            "..",
            "a\nb",
            "a:b",
            "${I}",
        ] {
            assert!(bad.parse::<InterfaceName>().is_err(), "{bad}");
        }
    }

    #[test]
    fn ports() {
        assert_eq!("9443".parse::<TcpPort>().unwrap(), TcpPort::API);
        for bad in ["0", "65536", "-1", "", "x"] {
            assert!(bad.parse::<TcpPort>().is_err(), "{bad}");
        }
    }

    #[test]
    fn hostnames() {
        assert_eq!(
            "Node1.Example.local".parse::<NodeName>().unwrap().as_str(),
            "node1.example.local"
        );
        for bad in [
            "localhost",
            "localhost.localdomain",
            "",
            "a_b",
            "-a",
            "a..b",
            "ä",
        ] {
            assert!(bad.parse::<NodeName>().is_err(), "{bad}");
        }
    }

    #[test]
    fn an_onboard_port_is_not_a_loopback_interface() {
        for (name, expected) in [("lom0", false), ("lo1", true), ("loopback0", true)] {
            let interface: InterfaceName = name.parse().unwrap();
            assert_eq!(interface.is_container_or_tunnel(), expected, "{name}");
        }
    }
}
