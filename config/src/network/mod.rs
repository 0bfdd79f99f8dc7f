//! Validated addresses, ports, firewall settings and VRRP settings.

pub(crate) mod address;
pub(crate) mod api_address;
pub(crate) mod firewall;
pub(crate) mod ports;
pub(crate) mod vrrp;
