//! Firewall settings of a host, and the ports of the known CNI plugins.

use std::str::FromStr;

use serde::{Deserialize, Serialize};
use strum::Display;

use crate::{InvalidInput, PortProtocol, PortRange, PortSpec};

/// The firewall mode, which selects the host firewall that smartup configures. The node filter runs
/// in every mode.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, Display)]
#[serde(rename_all = "lowercase")]
#[strum(serialize_all = "lowercase")]
pub enum FirewallMode {
    /// The firewall mode that adds rules to firewalld or ufw if one of them is active, and installs
    /// no firewall.
    #[default]
    Auto,
    /// The firewall mode that installs and starts firewalld if necessary, and adds rules.
    Firewalld,
    /// The firewall mode that leaves the host firewall unchanged.
    None,
}

impl FromStr for FirewallMode {
    type Err = InvalidInput;
    fn from_str(s: &str) -> Result<Self, InvalidInput> {
        match s {
            "auto" => Ok(Self::Auto),
            "firewalld" => Ok(Self::Firewalld),
            "none" => Ok(Self::None),
            _ => Err(InvalidInput::new(
                "firewall mode",
                s,
                "must be auto, firewalld or none",
            )),
        }
    }
}

/// The clients that can connect to an [`AllowedPort`].
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum AllowedFrom {
    /// Only the nodes and the pods of the cluster can connect to the port.
    #[default]
    Nodes,
    /// Every client can connect to the port.
    Anywhere,
}

impl FromStr for AllowedFrom {
    type Err = InvalidInput;
    fn from_str(s: &str) -> Result<Self, InvalidInput> {
        match s {
            "nodes" => Ok(Self::Nodes),
            "anywhere" => Ok(Self::Anywhere),
            _ => Err(InvalidInput::new("source", s, "must be nodes or anywhere")),
        }
    }
}

/// A port that smartup opens in the host firewall, in addition to the ports of k3s.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct AllowedPort {
    /// The port or the port range to open in the firewall, with its protocol.
    pub port: PortSpec,
    /// The clients that can connect to the allowed port: the nodes and pods of the cluster, or
    /// every client.
    pub from: AllowedFrom,
}

/// A CNI plugin other than flannel whose ports smartup knows.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, Display)]
#[serde(rename_all = "lowercase")]
pub enum Cni {
    Cilium,
    Calico,
}

impl Cni {
    /// Returns the plugin that a manifest or a CNI config file mentions outside of comment lines.
    /// Cilium takes precedence, because Cilium can be chained to Calico.
    pub fn named_in(text: &str) -> Option<Self> {
        let mentions = |word: &str| {
            text.lines()
                .any(|line| !line.trim_start().starts_with('#') && line.contains(word))
        };
        if mentions("cilium") {
            Some(Self::Cilium)
        } else {
            (mentions("calico") || mentions("tigera")).then_some(Self::Calico)
        }
    }

    /// Returns the ports that the plugin uses between nodes by default. The sources are the pages
    /// "System Requirements" of Cilium and of Calico.
    pub fn ports(self) -> Vec<AllowedPort> {
        use AllowedFrom::{Anywhere, Nodes};
        use PortProtocol::{Tcp, Udp};

        let ports = match self {
            Self::Cilium => [
                (8472, 8472, Udp, Nodes),   // VXLAN
                (4240, 4240, Tcp, Nodes),   // health checks
                (4244, 4244, Tcp, Nodes),   // Hubble
                (51871, 51871, Udp, Nodes), // WireGuard
            ],
            Self::Calico => [
                (4789, 4789, Udp, Nodes),      // VXLAN
                (5473, 5473, Tcp, Nodes),      // Typha
                (179, 179, Tcp, Anywhere),     // BGP, whose peers can be routers
                (51820, 51821, Udp, Anywhere), // WireGuard
            ],
        };
        ports
            .into_iter()
            .map(|(first, last, protocol, from)| {
                let ports = PortRange { first, last };
                let port = PortSpec { ports, protocol };
                AllowedPort { port, from }
            })
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_mode_has_the_same_name_in_text_and_in_json() {
        for name in ["auto", "firewalld", "none"] {
            let mode: FirewallMode = name.parse().unwrap();
            assert_eq!(mode.to_string(), name);
            assert_eq!(serde_json::to_value(mode).unwrap(), name);
        }
        assert!("ufw".parse::<FirewallMode>().is_err());
    }

    #[test]
    fn a_plugin_is_recognized_outside_of_comments() {
        for (text, expected) in [
            ("spec:\n  chart: cilium\n", Some(Cni::Cilium)),
            (r#"{"plugins": [{"type": "calico"}]}"#, Some(Cni::Calico)),
            (
                "  # replaces cilium\nchart: tigera-operator",
                Some(Cni::Calico),
            ),
            ("type: calico\ntype: cilium-cni", Some(Cni::Cilium)),
            ("# calico\nchart: cert-manager", None),
            ("", None),
        ] {
            assert_eq!(Cni::named_in(text), expected, "{text}");
        }
    }
}
