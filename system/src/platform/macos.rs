//! The macOS implementation of the platform functions. Each function that only a host needs fails.

use std::fs::File;
use std::io;
use std::path::Path;

use rustix::process::{Resource, Rlimit, setrlimit};

use super::packet::{PacketFilter, PacketSocket};
use super::{OpenMode, unsupported};

/// Disables core dumps of this process and its child processes.
pub fn protect_memory() -> io::Result<()> {
    let limit = Rlimit {
        current: Some(0),
        maximum: Some(0),
    };
    Ok(setrlimit(Resource::Core, limit)?)
}

/// Always fails, because sysinfo(2) requires Linux.
pub fn total_memory() -> io::Result<u64> {
    Err(unsupported("reading the memory size"))
}

/// Always fails, because `CLOCK_BOOTTIME` requires Linux.
pub fn uptime() -> io::Result<i64> {
    Err(unsupported("reading the uptime"))
}

/// Always fails, because netlink requires Linux.
pub fn open_netfilter_socket() -> io::Result<File> {
    Err(unsupported("opening a netlink socket"))
}

/// Always fails, because only Linux has network namespaces.
pub fn enter_network_namespace(_namespace: &File) -> io::Result<()> {
    Err(unsupported("entering a network namespace"))
}

/// Always fails, because only Linux has packet sockets.
pub(crate) fn open_packet_socket(
    _interface: &str,
    _filter: &PacketFilter,
) -> io::Result<Box<dyn PacketSocket>> {
    Err(unsupported("opening a packet socket"))
}

/// Always fails, because openat2(2) requires Linux.
pub(crate) fn open_without_links(_root: &File, _path: &Path, _mode: OpenMode) -> io::Result<File> {
    Err(unsupported("opening a file below another root"))
}
