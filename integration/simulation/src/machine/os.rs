//! The system calls of a simulated host.

use std::fs::{File, Metadata};
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use config::PortProtocol;
use system::platform::{PacketFilter, PacketWork};
use system::{Os, PortServer};

use super::{Process, SMARTUP};
use crate::{API_PORT, Layer};

const GIB: u64 = 1 << 30;
const SSH_PORT: u16 = 22;
const ETCD_CLIENT_PORT: u16 = 2379;
const ETCD_PEER_PORT: u16 = 2380;
const KUBELET_PORT: u16 = 10250;

#[async_trait]
impl Os for Process {
    fn hostname(&self) -> String {
        self.world.state().hosts[self.host].name.clone()
    }

    fn kernel_release(&self) -> String {
        let kernel = self.world.state().hosts[self.host].machine.kernel.clone();
        kernel.unwrap_or_else(|| "6.12.0".into())
    }

    fn is_root(&self) -> bool {
        true
    }

    fn now(&self) -> jiff::Timestamp {
        self.world.state().read_clock()
    }

    fn uptime(&self) -> Duration {
        self.world.state().uptime(self.host)
    }

    fn boot_time(&self) -> io::Result<jiff::Timestamp> {
        Ok(self.world.state().hosts[self.host].machine.booted_at)
    }

    /// The inode change time cannot be set, so the models store the virtual time in the mtime.
    fn changed_at(&self, file: &Metadata) -> Option<jiff::Timestamp> {
        file.modified().ok()?.try_into().ok()
    }

    fn sync_disks(&self) {}

    fn kernel_build(&self) -> String {
        "#1".into()
    }

    fn open_current_exe(&self) -> io::Result<File> {
        File::open(self.world.disk(self.host).path(SMARTUP))
    }

    fn capacity(&self, real_path: &Path) -> io::Result<u64> {
        real_path.metadata().map(|_| 200 * GIB)
    }

    fn process_id(&self) -> u32 {
        self.pid
    }

    fn env_var(&self, _name: &str) -> Option<String> {
        None
    }

    fn current_exe(&self) -> io::Result<PathBuf> {
        Ok(SMARTUP.into())
    }

    fn total_memory(&self) -> io::Result<u64> {
        Ok(8 * GIB)
    }

    fn free_space(&self, real_path: &Path) -> io::Result<u64> {
        real_path.metadata().map(|_| 100 * GIB)
    }

    /// A path without write permissions represents a read-only mount.
    fn is_read_only(&self, real_path: &Path) -> io::Result<bool> {
        Ok(real_path.metadata()?.permissions().readonly())
    }

    async fn connect_tcp(&self, address: SocketAddr) -> io::Result<()> {
        self.world
            .query(self.host, Layer::Os, format!("connect {address}"))?;

        let state = self.world.state();
        let peer = state
            .host_at(self.host, address.ip())
            .ok_or(io::ErrorKind::HostUnreachable)?;
        let is_listening = match address.port() {
            SSH_PORT => true,
            API_PORT | ETCD_CLIENT_PORT | ETCD_PEER_PORT => state.running_member(peer).is_some(),
            KUBELET_PORT => state.hosts[peer].k3s.as_ref().is_some_and(|k3s| k3s.ready),
            _ => false,
        };
        if is_listening {
            Ok(())
        } else {
            Err(io::ErrorKind::ConnectionRefused.into())
        }
    }

    async fn serve_password(
        &self,
        protocol: PortProtocol,
        address: SocketAddr,
        password: &str,
    ) -> io::Result<PortServer> {
        self.world
            .query(self.host, Layer::Os, format!("listen {address}"))?;

        let password = Arc::<str>::from(password);
        let listeners = &mut self.world.state().hosts[self.host].machine.listeners;
        listeners.insert((protocol, address.port()), Arc::downgrade(&password));
        Ok(Box::pin(async move {
            let _open = password;
            std::future::pending::<()>().await;
        }))
    }

    async fn request_password(
        &self,
        protocol: PortProtocol,
        address: SocketAddr,
        password: &str,
    ) -> io::Result<bool> {
        self.world
            .query(self.host, Layer::Os, format!("connect {address}"))?;

        let state = self.world.state();
        let peer = state
            .host_at(self.host, address.ip())
            .ok_or(io::ErrorKind::HostUnreachable)?;
        let listener = state.hosts[peer]
            .machine
            .listeners
            .get(&(protocol, address.port()));
        let served = listener
            .and_then(std::sync::Weak::upgrade)
            .ok_or(io::ErrorKind::ConnectionRefused)?;
        Ok(*served == *password)
    }

    async fn with_packet_socket(
        &self,
        _interface: String,
        filter: PacketFilter,
        work: PacketWork,
    ) -> io::Result<()> {
        self.world.with_packet_socket(self.host, &filter, work)
    }

    fn source_address(&self, destination: IpAddr) -> io::Result<IpAddr> {
        self.world
            .query(self.host, Layer::Os, format!("route to {destination}"))?;
        Ok(self.world.state().hosts[self.host].address)
    }

    fn kill_process(&self, _pid: u32) -> io::Result<()> {
        self.world.change(self.host, Layer::Os, "kill")
    }

    fn log(&self, entry: &str) -> io::Result<()> {
        self.world.state().hosts[self.host]
            .machine
            .audit_log
            .push(entry.into());
        Ok(())
    }
}
