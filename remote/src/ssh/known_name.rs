//! The name of a host in `known_hosts` files.

use std::fmt;

/// The default SSH port, which `known_hosts` entries omit.
pub(super) const DEFAULT_PORT: u16 = 22;

/// The name under which a host is looked up in `known_hosts`.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(super) enum KnownName {
    /// A `known_hosts` lookup name that consists of a lowercase hostname or IP address, and a port.
    Host(String, u16),
    /// The value of `HostKeyAlias`, which is used verbatim regardless of the port.
    Alias(String),
}

impl KnownName {
    pub(super) fn of_host(name: &str, port: u16) -> Self {
        Self::Host(name.to_ascii_lowercase(), port)
    }
}

/// Formats the name as in `known_hosts`: `host` for port 22, and `[host]:port` for other ports.
impl fmt::Display for KnownName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Host(name, port) if *port != DEFAULT_PORT => write!(f, "[{name}]:{port}"),
            Self::Host(name, _) | Self::Alias(name) => f.write_str(name),
        }
    }
}
