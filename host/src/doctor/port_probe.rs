//! Connectivity between hosts: temporary listeners on this host, and probes of the ports of other
//! hosts.

use std::io::ErrorKind;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use config::{PortProtocol, Role, TcpPort};
use remote::protocol::{HostPort, PortProbe, PortProbeResult};
use system::Machine;
use tokio::task::JoinSet;
use tokio::time::timeout;

/// The etcd ports, which must be reachable between servers.
pub const ETCD: [HostPort; 2] = [tcp_port(2379), tcp_port(2380)];
/// The kubelet port, which must be reachable on every node.
pub const KUBELET: HostPort = tcp_port(10250);
/// The VXLAN port of flannel, which must be reachable between all nodes.
pub const VXLAN: HostPort = HostPort {
    port: 8472,
    transport: PortProtocol::Udp,
};

const fn tcp_port(port: u16) -> HostPort {
    HostPort {
        port,
        transport: PortProtocol::Tcp,
    }
}

pub fn api_port(port: TcpPort) -> HostPort {
    tcp_port(port.get())
}

/// Returns the ports that other hosts must reach on a host with this role
/// (docs/reference/networking.md). The ports of an external CNI plugin are unknown.
pub fn required_ports(role: Role, port: TcpPort, external_cni: bool) -> Vec<HostPort> {
    let mut ports = match role {
        Role::Server => [api_port(port)].into_iter().chain(ETCD).collect(),
        Role::Agent => Vec::new(),
    };
    ports.push(KUBELET);
    if !external_cni {
        ports.push(VXLAN);
    }
    ports
}

/// The timeout of a port probe. The timeout covers TCP's first retransmission after 1 s (RFC 6298,
/// 2.1). The timeout also covers the three attempts of 1 s each after which the kernel reports an
/// unreachable neighbor (`mcast_solicit` and `retrans_time` in arp(7)).
pub const PROBE_TIMEOUT: Duration = Duration::from_secs(4);

/// A set of temporary listeners on this host, which other hosts probe to test connectivity.
/// Dropping the value closes the ports.
pub struct OpenPorts {
    /// The ports on which a temporary listener was started. Excludes the requested ports that could
    /// not be bound, such as ports in use.
    pub open: Vec<HostPort>,
    _listeners: JoinSet<()>,
}

impl OpenPorts {
    /// Listens on `ports` at a local `address`. A TCP listener sends `password` to each client. A
    /// UDP listener echoes each datagram that equals `password`.
    pub async fn open(
        machine: &Machine,
        address: IpAddr,
        ports: &[HostPort],
        password: &str,
    ) -> Self {
        let mut open = Vec::new();
        let mut listeners = JoinSet::new();
        for port in ports {
            let at = SocketAddr::new(address, port.port);
            if let Ok(listener) = machine.serve_password(port.transport, at, password).await {
                listeners.spawn(listener);
                open.push(*port);
            }
        }
        Self {
            open,
            _listeners: listeners,
        }
    }
}

/// Probes all ports concurrently, and returns the results in the same order.
pub async fn probe_ports(
    machine: &Machine,
    probes: &[PortProbe],
    password: &str,
) -> Vec<PortProbeResult> {
    let all = probes.iter().map(|probe| async {
        let request = async {
            if probe.transport == PortProtocol::Tcp && !probe.smartup {
                return machine
                    .connect_tcp(probe.at, PROBE_TIMEOUT)
                    .await
                    .map(|()| true);
            }
            machine
                .request_password(probe.transport, probe.at, password)
                .await
        };

        match timeout(PROBE_TIMEOUT, request).await {
            Err(_) => PortProbeResult::TimedOut,
            Ok(Ok(true)) => PortProbeResult::Open,
            Ok(Ok(false)) => PortProbeResult::UnexpectedPeer,
            Ok(Err(e)) => classify_error(&e),
        }
    });
    futures::future::join_all(all).await
}

fn classify_error(e: &std::io::Error) -> PortProbeResult {
    match e.kind() {
        ErrorKind::ConnectionRefused => PortProbeResult::Refused,
        ErrorKind::HostUnreachable | ErrorKind::NetworkUnreachable => PortProbeResult::Unreachable,
        ErrorKind::TimedOut => PortProbeResult::TimedOut,
        _ => PortProbeResult::Failed(e.to_string()),
    }
}

#[cfg(test)]
mod tests {
    use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};

    use tokio::net::{TcpListener, UdpSocket};

    use super::*;

    /// Returns a loopback address on which no other test can take a released port.
    fn localhost() -> IpAddr {
        let test = (std::process::id(), std::thread::current().id());
        let hash = BuildHasherDefault::<DefaultHasher>::default().hash_one(test);
        let [first, second, ..] = hash.to_le_bytes();
        [127, first, second, 2].into()
    }

    async fn free(transport: PortProtocol) -> HostPort {
        let at = (localhost(), 0);
        let port = match transport {
            PortProtocol::Tcp => TcpListener::bind(at)
                .await
                .unwrap()
                .local_addr()
                .unwrap()
                .port(),
            PortProtocol::Udp => UdpSocket::bind(at)
                .await
                .unwrap()
                .local_addr()
                .unwrap()
                .port(),
        };
        HostPort { port, transport }
    }

    fn at(port: HostPort) -> PortProbe {
        PortProbe {
            at: (localhost(), port.port).into(),
            transport: port.transport,
            smartup: true,
        }
    }

    #[tokio::test]
    async fn a_listener_checks_the_password_and_closes_when_dropped() {
        let requested = [free(PortProtocol::Tcp).await, free(PortProtocol::Udp).await];
        let ports = OpenPorts::open(&Machine::local(), localhost(), &requested, "sesame").await;
        assert_eq!(ports.open, requested);
        let probes = requested.map(at);
        assert_eq!(
            probe_ports(&Machine::local(), &probes, "sesame").await,
            [PortProbeResult::Open, PortProbeResult::Open]
        );
        // A listener ignores a datagram with the password of another run.
        assert_eq!(
            probe_ports(&Machine::local(), &probes, "barley").await,
            [PortProbeResult::UnexpectedPeer, PortProbeResult::TimedOut]
        );
        assert!(
            OpenPorts::open(&Machine::local(), localhost(), &requested, "sesame")
                .await
                .open
                .is_empty(),
            "the ports should be in use"
        );
        drop(ports);
        // The sockets close when their aborted tasks are next polled.
        let closed = async {
            while probe_ports(&Machine::local(), &probes, "sesame").await
                != [PortProbeResult::Refused, PortProbeResult::Refused]
            {
                tokio::task::yield_now().await;
            }
        };
        timeout(Duration::from_secs(10), closed).await.unwrap();
    }

    #[tokio::test]
    async fn any_listener_passes_a_probe_that_does_not_expect_smartup() {
        let listener = TcpListener::bind((localhost(), 0)).await.unwrap();
        let port = tcp_port(listener.local_addr().unwrap().port());
        let plain = PortProbe {
            smartup: false,
            ..at(port)
        };
        assert_eq!(
            probe_ports(&Machine::local(), &[plain], "sesame").await,
            [PortProbeResult::Open]
        );
    }
}
