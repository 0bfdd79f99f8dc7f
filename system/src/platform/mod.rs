//! The differences between the Linux binary and the macOS client.
//!
//! The macOS client manages hosts over SSH and through the Kubernetes API, and never acts as a
//! host. This module wraps the system calls that only Linux has, so that the code for hosts
//! compiles on both systems. On macOS, those wrappers fail with [`io::ErrorKind::Unsupported`].

mod packet;
#[cfg(target_os = "linux")]
mod packet_linux;
#[cfg_attr(target_os = "linux", path = "linux.rs")]
#[cfg_attr(not(target_os = "linux"), path = "macos.rs")]
mod system;

use std::io;

pub use packet::{BpfInstruction, PacketFilter, PacketSocket, PacketWork, ReceivedPacket};
#[cfg(target_os = "linux")]
pub(crate) use packet_linux::open_packet_socket;
#[cfg(not(target_os = "linux"))]
pub(crate) use system::open_packet_socket;
pub(crate) use system::open_without_links;
pub use system::{
    enter_network_namespace, open_netfilter_socket, protect_memory, total_memory, uptime,
};

use crate::{Error, Result};

/// The purpose for which a file is opened.
#[derive(Debug, Clone, Copy)]
pub(crate) enum OpenMode {
    /// Only the metadata is read (`O_PATH` in open(2)).
    Path,
    Read,
}

/// True if this binary is built for Linux, and can therefore run on a cluster host.
pub const IS_LINUX: bool = cfg!(target_os = "linux");

/// Checks that this binary can act on the local host. `operation` is the subject of the error
/// message, for example `smartup init`.
///
/// # Errors
/// Returns `Invalid` unless this binary is built for Linux.
pub fn require_linux(operation: &str) -> Result<()> {
    if IS_LINUX {
        return Ok(());
    }
    Err(Error::invalid(format!(
        "{operation} requires Linux, because this machine cannot be a cluster host"
    ))
    .hint(
        "run the command on a Linux host, or manage the hosts over SSH with a cluster config \
         (`-f FILE`)",
    ))
}

/// Returns the error for an `operation` that only the Linux kernel supports.
pub fn unsupported(operation: &str) -> io::Error {
    io::Error::new(
        io::ErrorKind::Unsupported,
        format!("{operation} requires Linux"),
    )
}
