//! The system calls that concern neither files nor commands.

use std::fs::{File, Metadata};
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::os::unix::fs::MetadataExt as _;
use std::os::unix::net::UnixDatagram;
use std::path::{Path, PathBuf};
use std::time::Duration;

use async_trait::async_trait;
use config::PortProtocol;
use rustix::process::{Pid, Signal};
use rustix::system::uname;
use rustix::time::{ClockId, clock_gettime};

use crate::machine::port_test;
use crate::machine::port_test::PortServer;
use crate::platform::{self, PacketFilter, PacketWork};

/// The socket for the native protocol of the systemd journal (systemd.journal-fields(7)).
const JOURNAL_SOCKET: &str = "/run/systemd/journal/socket";
/// The port of the discard service (RFC 863). A route lookup requires some port.
const DISCARD_PORT: u16 = 9;

/// The kernel of a host. The methods of [`crate::Machine`] with the same names give the details.
#[async_trait]
pub trait Os: Send + Sync {
    fn hostname(&self) -> String;
    fn kernel_release(&self) -> String;
    fn kernel_build(&self) -> String;
    fn is_root(&self) -> bool;
    /// Returns the time of the wall clock.
    fn now(&self) -> jiff::Timestamp;
    /// Returns the time of the monotonic clock.
    fn uptime(&self) -> Duration;
    fn boot_time(&self) -> io::Result<jiff::Timestamp>;
    /// Returns the inode change time of a file.
    fn changed_at(&self, file: &Metadata) -> Option<jiff::Timestamp>;
    /// Writes all modified files to their disks.
    fn sync_disks(&self);
    fn process_id(&self) -> u32;
    fn env_var(&self, name: &str) -> Option<String>;
    /// Returns the host path of the running binary.
    fn current_exe(&self) -> io::Result<PathBuf>;
    fn open_current_exe(&self) -> io::Result<File>;
    /// Returns the size in bytes of the file system of `real_path`.
    fn capacity(&self, real_path: &Path) -> io::Result<u64>;
    /// Returns the size of the main memory in bytes.
    fn total_memory(&self) -> io::Result<u64>;
    /// Returns the available bytes at `real_path`, which includes the host's root directory.
    fn free_space(&self, real_path: &Path) -> io::Result<u64>;
    fn is_read_only(&self, real_path: &Path) -> io::Result<bool>;
    /// Opens and closes a TCP connection, without a timeout.
    async fn connect_tcp(&self, address: SocketAddr) -> io::Result<()>;
    /// Opens a port for a connectivity test.
    async fn serve_password(
        &self,
        protocol: PortProtocol,
        address: SocketAddr,
        password: &str,
    ) -> io::Result<PortServer>;
    /// Returns true if the listener at `address` responds with `password`.
    async fn request_password(
        &self,
        protocol: PortProtocol,
        address: SocketAddr,
        password: &str,
    ) -> io::Result<bool>;
    /// Opens a packet socket, and returns when `work` has finished.
    async fn with_packet_socket(
        &self,
        interface: String,
        filter: PacketFilter,
        work: PacketWork,
    ) -> io::Result<()>;
    fn source_address(&self, destination: IpAddr) -> io::Result<IpAddr>;
    /// Kills a process if the process exists.
    fn kill_process(&self, pid: u32) -> io::Result<()>;
    /// Sends an entry in the native protocol to the systemd journal.
    fn log(&self, entry: &str) -> io::Result<()>;
}

/// The kernel on which this process runs.
pub(super) struct LocalOs;

#[async_trait]
impl Os for LocalOs {
    fn hostname(&self) -> String {
        uname().nodename().to_string_lossy().into_owned()
    }

    fn kernel_release(&self) -> String {
        uname().release().to_string_lossy().into_owned()
    }

    fn kernel_build(&self) -> String {
        uname().version().to_string_lossy().into_owned()
    }

    fn is_root(&self) -> bool {
        rustix::process::geteuid().is_root()
    }

    fn now(&self) -> jiff::Timestamp {
        jiff::Timestamp::now()
    }

    fn uptime(&self) -> Duration {
        // The monotonic clock is never negative.
        clock_gettime(ClockId::Monotonic)
            .try_into()
            .unwrap_or_default()
    }

    fn boot_time(&self) -> io::Result<jiff::Timestamp> {
        Ok(self.now() - jiff::SignedDuration::from_secs(platform::uptime()?))
    }

    fn changed_at(&self, file: &Metadata) -> Option<jiff::Timestamp> {
        jiff::Timestamp::from_second(file.ctime()).ok()
    }

    fn sync_disks(&self) {
        rustix::fs::sync();
    }

    fn process_id(&self) -> u32 {
        std::process::id()
    }

    fn env_var(&self, name: &str) -> Option<String> {
        std::env::var(name).ok()
    }

    fn current_exe(&self) -> io::Result<PathBuf> {
        std::env::current_exe()
    }

    fn open_current_exe(&self) -> io::Result<File> {
        File::open(self.current_exe()?)
    }

    fn capacity(&self, real_path: &Path) -> io::Result<u64> {
        let disk = rustix::fs::statvfs(real_path)?;
        Ok(disk.f_blocks.saturating_mul(disk.f_frsize))
    }

    fn total_memory(&self) -> io::Result<u64> {
        platform::total_memory()
    }

    fn free_space(&self, real_path: &Path) -> io::Result<u64> {
        let disk = rustix::fs::statvfs(real_path)?;
        Ok(disk.f_bavail.saturating_mul(disk.f_frsize))
    }

    fn is_read_only(&self, real_path: &Path) -> io::Result<bool> {
        let flags = rustix::fs::statvfs(real_path)?.f_flag;
        Ok(flags.contains(rustix::fs::StatVfsMountFlags::RDONLY))
    }

    async fn connect_tcp(&self, address: SocketAddr) -> io::Result<()> {
        tokio::net::TcpStream::connect(address).await.map(drop)
    }

    async fn serve_password(
        &self,
        protocol: PortProtocol,
        address: SocketAddr,
        password: &str,
    ) -> io::Result<PortServer> {
        port_test::serve(protocol, address, password).await
    }

    async fn request_password(
        &self,
        protocol: PortProtocol,
        address: SocketAddr,
        password: &str,
    ) -> io::Result<bool> {
        match protocol {
            PortProtocol::Tcp => port_test::request_tcp(address, password.as_bytes()).await,
            PortProtocol::Udp => port_test::request_udp(address, password.as_bytes()).await,
        }
    }

    async fn with_packet_socket(
        &self,
        interface: String,
        filter: PacketFilter,
        work: PacketWork,
    ) -> io::Result<()> {
        let run =
            move || platform::open_packet_socket(&interface, &filter).map(|socket| work(&*socket));
        tokio::task::spawn_blocking(run).await?
    }

    fn source_address(&self, destination: IpAddr) -> io::Result<IpAddr> {
        let any: IpAddr = match destination {
            IpAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
            IpAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
        };

        let socket = UdpSocket::bind((any, 0))?;
        socket.connect((destination, DISCARD_PORT))?;
        Ok(socket.local_addr()?.ip())
    }

    fn kill_process(&self, pid: u32) -> io::Result<()> {
        let pid = i32::try_from(pid)
            .ok()
            .and_then(Pid::from_raw)
            .ok_or(io::ErrorKind::InvalidInput)?;

        match rustix::process::kill_process(pid, Signal::KILL) {
            Ok(()) | Err(rustix::io::Errno::SRCH) => Ok(()),
            Err(e) => Err(e.into()),
        }
    }

    fn log(&self, entry: &str) -> io::Result<()> {
        let socket = UnixDatagram::unbound()?;
        socket.send_to(entry.as_bytes(), JOURNAL_SOCKET).map(drop)
    }
}
