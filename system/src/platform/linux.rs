//! The Linux implementation of the platform functions.

use std::fs::File;
use std::io;
use std::os::fd::AsFd as _;
use std::path::Path;

use rustix::fs::{Mode, OFlags, ResolveFlags, openat2};
use rustix::net::{AddressFamily, SocketFlags, SocketType, netlink, socket_with};
use rustix::process::{DumpableBehavior, set_dumpable_behavior};
use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};
use rustix::time::{ClockId, clock_gettime};

use super::OpenMode;

/// Disables core dumps, and prevents other processes of the same user from reading the memory of
/// this process.
pub fn protect_memory() -> io::Result<()> {
    Ok(set_dumpable_behavior(DumpableBehavior::NotDumpable)?)
}

/// Returns the size of the main memory of this host, in bytes.
pub fn total_memory() -> io::Result<u64> {
    let info = rustix::system::sysinfo();
    Ok(info.totalram.saturating_mul(u64::from(info.mem_unit)))
}

/// Returns the time since the boot of this host in seconds, including any time in suspend.
pub fn uptime() -> io::Result<i64> {
    Ok(clock_gettime(ClockId::Boottime).tv_sec)
}

/// Opens a non-blocking netlink socket to the netfilter subsystem of the kernel.
pub fn open_netfilter_socket() -> io::Result<File> {
    let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
    let protocol = Some(netlink::NETFILTER);
    let socket = socket_with(AddressFamily::NETLINK, SocketType::RAW, flags, protocol)?;
    Ok(File::from(socket))
}

/// Moves the calling thread into a network `namespace`, such as `/proc/1/ns/net`.
pub fn enter_network_namespace(namespace: &File) -> io::Result<()> {
    let kind = Some(LinkNameSpaceType::Network);
    Ok(move_into_link_name_space(namespace.as_fd(), kind)?)
}

/// Opens `path` as if `root` were the root directory. Fails if the path contains a symbolic link.
pub(crate) fn open_without_links(root: &File, path: &Path, mode: OpenMode) -> io::Result<File> {
    let flags = match mode {
        OpenMode::Path => OFlags::PATH,
        OpenMode::Read => OFlags::RDONLY,
    };
    let resolve = ResolveFlags::IN_ROOT | ResolveFlags::NO_SYMLINKS;
    Ok(openat2(root, path, flags | OFlags::CLOEXEC, Mode::empty(), resolve)?.into())
}
