//! TCP and UDP ports, as firewall rules specify them.

use std::fmt;
use std::str::FromStr;

use derive_more::Display;
use serde::{Deserialize, Serialize};

use crate::InvalidInput;
use crate::names::string_serde;

/// An inclusive range of ports: `22` or `2379-2380`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct PortRange {
    /// The first port of the range, inclusive.
    pub first: u16,
    /// The last port of the range, inclusive. Equal to `first` for a single port.
    pub last: u16,
}

impl PortRange {
    pub fn single(port: u16) -> Self {
        Self {
            first: port,
            last: port,
        }
    }

    pub fn covers(self, other: Self) -> bool {
        self.first <= other.first && other.last <= self.last
    }
}

impl fmt::Display for PortRange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.first == self.last {
            self.first.fmt(f)
        } else {
            write!(f, "{}-{}", self.first, self.last)
        }
    }
}

impl FromStr for PortRange {
    type Err = String;
    fn from_str(s: &str) -> Result<Self, String> {
        let number = |n: &str| {
            n.trim()
                .parse::<u16>()
                .map_err(|_| format!("invalid port or port range '{s}'"))
        };
        let (first, last) = s.split_once('-').unwrap_or((s, s));
        let ports = Self {
            first: number(first)?,
            last: number(last)?,
        };
        if ports.first > ports.last {
            Err(format!(
                "invalid port range '{s}': the first port is greater than the last port"
            ))
        } else {
            Ok(ports)
        }
    }
}

impl TryFrom<String> for PortRange {
    type Error = String;
    fn try_from(s: String) -> Result<Self, String> {
        s.parse()
    }
}

impl From<PortRange> for String {
    fn from(p: PortRange) -> Self {
        p.to_string()
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum PortProtocol {
    Tcp,
    Udp,
}

impl PortProtocol {
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Tcp => "tcp",
            Self::Udp => "udp",
        }
    }
}

impl fmt::Display for PortProtocol {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

/// Ports with their protocol: `9100/tcp` or `30000-30010/udp`. Parsing rejects port 0.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize, Display,
)]
#[serde(try_from = "String", into = "String")]
#[display("{ports}/{protocol}")]
pub struct PortSpec {
    pub ports: PortRange,
    pub protocol: PortProtocol,
}

impl FromStr for PortSpec {
    type Err = InvalidInput;
    fn from_str(s: &str) -> Result<Self, InvalidInput> {
        let invalid = |reason: &str| InvalidInput::new("port", s, reason);
        let (ports, protocol) = match s.split_once('/') {
            Some((ports, "tcp")) => (ports, PortProtocol::Tcp),
            Some((ports, "udp")) => (ports, PortProtocol::Udp),
            _ => {
                return Err(invalid(
                    "must end with /tcp or /udp, for example 9100/tcp or 30000-30010/udp",
                ));
            }
        };
        match ports.parse::<PortRange>() {
            Ok(ports) if ports.first > 0 => Ok(Self { ports, protocol }),
            _ => Err(invalid(
                "must start with a number between 1 and 65535, or with an ascending range such as \
                 30000-30010",
            )),
        }
    }
}

string_serde!(PortSpec);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ranges_use_the_syntax_of_firewalld() {
        let (first, last) = (2379, 2380);
        assert_eq!("2379-2380".parse(), Ok(PortRange { first, last }));
        assert_eq!("22".parse(), Ok(PortRange::single(22)));
        for bad in ["", "x", "2-1", "1-2-3", "70000", "-1"] {
            assert!(bad.parse::<PortRange>().is_err(), "{bad}");
        }
    }

    #[test]
    fn a_port_spec_requires_a_protocol_and_valid_ports() {
        for text in ["9100/tcp", "30000-30010/udp", "1-65535/tcp"] {
            let spec: PortSpec = text.parse().unwrap();
            assert_eq!(serde_json::to_value(spec).unwrap(), text);
        }
        for bad in ["9100", "9100/sctp", "/tcp", "0/tcp", "0-9/udp", "2-1/tcp"] {
            assert!(bad.parse::<PortSpec>().is_err(), "{bad}");
        }
    }

    proptest::proptest! {
        #[test]
        fn a_range_covers_its_ports(a: u16, b: u16, c: u16) {
            let [first, middle, last] = { let mut s = [a, b, c]; s.sort_unstable(); s };
            let all = PortRange { first, last };
            assert!(all.covers(PortRange::single(middle)) && all.covers(all));
            assert_eq!(PortRange::single(middle).covers(all), first == last);
            assert_eq!(all.to_string().parse::<PortRange>().unwrap(), all);
        }
    }
}
