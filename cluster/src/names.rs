//! Names of interfaces and hosts, and ports.

use std::fmt;
use std::num::NonZeroU16;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::{ApiAddress, InvalidInput};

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

/// The name of a network interface: 1 to 15 bytes, no white space, no `/`, not `.` or `..` (the
/// kernel's `dev_valid_name`), and no `:` or `"`, which keepalived and labels would take apart.
#[derive(Debug, Clone, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct InterfaceName(String);

/// Prefixes of the interfaces that containers, virtual machines and tunnels bring along.
const NOT_THE_HOSTS: [&str; 19] = [
    "lo",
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
    /// Name of the interface.
    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// True if the name says that it belongs to containers or a tunnel: no VIP goes there by
    /// default.
    pub fn is_container_or_tunnel(&self) -> bool {
        NOT_THE_HOSTS.iter().any(|p| self.0.starts_with(p))
    }
}

impl fmt::Display for InterfaceName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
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
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct TcpPort(NonZeroU16);

impl TcpPort {
    /// The API's port in the reference (7.4.1: 9443); upstream's is 6443.
    pub const API: TcpPort = TcpPort(NonZeroU16::new(9443).unwrap());

    /// The number.
    pub fn get(self) -> u16 {
        self.0.get()
    }
}

impl fmt::Display for TcpPort {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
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
#[derive(Debug, Clone, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct NodeName(String);

impl NodeName {
    /// The name.
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl PartialEq<String> for NodeName {
    fn eq(&self, other: &String) -> bool {
        self.0 == *other
    }
}

impl fmt::Display for NodeName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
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

/// True if it has the form of a part of a DNS name, in lower case; of whatever length.
pub(crate) fn is_dns_label(label: &str) -> bool {
    !label.is_empty()
        && !label.starts_with('-')
        && !label.ends_with('-')
        && label
            .bytes()
            .all(|b| b.is_ascii_lowercase() || b.is_ascii_digit() || b == b'-')
}

string_serde!(NodeName);

/// The name of a cluster: a DNS label (RFC 1123).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ClusterName(String);

impl ClusterName {
    /// Returns the name for a generated config: `cluster-` and the host of `api`, truncated to 63
    /// characters.
    pub fn for_api(api: &ApiAddress) -> Self {
        let mut name = format!("cluster-{}", api.host()).replace(['.', ':'], "-");
        // Hosts consist of ASCII characters, so every index is a character boundary.
        name.truncate(63);
        Self(name.trim_end_matches('-').to_owned())
    }

    /// Returns the name.
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl fmt::Display for ClusterName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl FromStr for ClusterName {
    type Err = InvalidInput;
    fn from_str(s: &str) -> Result<Self, InvalidInput> {
        if s.len() <= 63 && is_dns_label(s) {
            return Ok(Self(s.to_owned()));
        }
        Err(InvalidInput::new(
            "cluster name",
            s,
            "must be a DNS label: at most 63 lowercase letters, digits and '-', starting and \
             ending with a letter or a digit",
        ))
    }
}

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
    fn a_long_endpoint_gives_a_valid_cluster_name() {
        let label = "a".repeat(54);
        let api = ApiAddress::Endpoint(format!("{label}.example.org:6443").parse().unwrap());
        assert_eq!(
            format!("cluster-{label}").parse(),
            Ok(ClusterName::for_api(&api))
        );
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
}
