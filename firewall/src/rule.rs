//! A firewall rule, and the state of the rule on a host.

use config::{PortProtocol, PortRange, PortSpec};
use derive_more::Display;
use ipnet::IpNet;
use serde::{Deserialize, Serialize};

/// A kind of incoming traffic that the host firewall must allow.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, Display)]
#[serde(rename_all = "snake_case")]
pub enum FirewallRule {
    #[display("{ports}/{protocol}")]
    Port {
        ports: PortRange,
        /// The transport protocol that the firewall rule allows: TCP or UDP.
        protocol: PortProtocol,
    },
    /// A firewall rule that allows the VRRP advertisements of other servers (IP protocol 112).
    #[display("VRRP")]
    Vrrp,
    /// A firewall rule that allows all traffic from a network. With firewalld, the network is added
    /// to the zone `trusted`.
    #[display("all traffic from {net}")]
    Source {
        /// The source network that the firewall rule allows, without host bits.
        net: IpNet,
    },
}

impl FirewallRule {
    /// The firewalld rich rule that accepts VRRP, in the form that firewalld prints.
    pub(crate) const VRRP: &'static str = "rule protocol value=\"vrrp\" accept";

    /// Returns true if the rule allows all traffic from a network.
    pub(crate) fn is_source(&self) -> bool {
        matches!(self, Self::Source { .. })
    }

    /// Returns true if the rules are equal, or if this port range contains the ports of `other`.
    pub(crate) fn covers(&self, other: &Self) -> bool {
        match (self, other) {
            (
                Self::Port { ports, protocol },
                Self::Port {
                    ports: inner,
                    protocol: inner_protocol,
                },
            ) => protocol == inner_protocol && ports.covers(*inner),
            _ => self == other,
        }
    }
}

impl From<PortSpec> for FirewallRule {
    fn from(PortSpec { ports, protocol }: PortSpec) -> Self {
        Self::Port { ports, protocol }
    }
}

/// The state of a required firewall rule in one zone. A rule also counts as present if a wider rule
/// covers the traffic.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct RuleState {
    /// The firewalld zone in which the rule was checked. `None` with ufw, and while firewalld is
    /// stopped.
    pub zone: Option<String>,
    pub rule: FirewallRule,
    /// True if the rule is currently in effect. `None` if the state is unknown.
    pub runtime: Option<bool>,
    /// True if the rule is in effect after a reload or a reboot. `None` if the state is unknown.
    pub permanent: Option<bool>,
}

impl RuleState {
    /// Returns true if the rule is known to be missing from the runtime or the permanent
    /// configuration.
    pub(crate) fn is_missing(&self) -> bool {
        self.runtime == Some(false) || self.permanent == Some(false)
    }
}
