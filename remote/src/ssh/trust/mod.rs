//! Verifies the keys of hosts.

pub(super) mod host_key;
pub(super) mod known_hosts;
