//! The addresses and listening sockets of a host.

pub(crate) mod addresses;
pub(crate) mod listeners;
pub(crate) mod overlap;
pub(crate) mod placement;
