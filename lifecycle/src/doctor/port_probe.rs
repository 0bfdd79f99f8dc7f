//! Connectivity between hosts: temporary listeners on this host, and probes of the ports of other
//! hosts.

use std::io::ErrorKind;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use cluster::{Role, TcpPort};
use fleet::protocol::{HostPort, PortProbe, ProbeAnswer, Transport};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream, UdpSocket};
use tokio::task::JoinSet;
use tokio::time::timeout;

/// etcd, between servers.
pub const ETCD: [HostPort; 2] = [tcp_port(2379), tcp_port(2380)];
/// The kubelet, of every node.
pub const KUBELET: HostPort = tcp_port(10250);
/// flannel's VXLAN, between all nodes.
pub const VXLAN: HostPort = HostPort {
    port: 8472,
    transport: Transport::Udp,
};

const fn tcp_port(port: u16) -> HostPort {
    HostPort {
        port,
        transport: Transport::Tcp,
    }
}

/// The API's port.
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

/// Long enough for TCP's second try, after one second (RFC 6298, 2.1), and for the kernel to find
/// that there is no such neighbour, in three of a second each (`mcast_solicit` and `retrans_time`
/// in arp(7)).
pub const LIMIT: Duration = Duration::from_secs(4);
/// Datagrams get lost: so many are sent, evenly within [`LIMIT`].
const TRIES: u32 = 5;

/// Temporary listeners on this host. Dropping the value closes the ports.
pub struct OpenPorts {
    /// Those that could be opened: the others are in use.
    pub open: Vec<HostPort>,
    _keepers: JoinSet<()>,
}

impl OpenPorts {
    /// Opens these at an address of this host's own. Whoever connects is told the password; whoever
    /// sends it is sent it back.
    pub async fn open(address: IpAddr, ports: &[HostPort], password: &str) -> Self {
        let mut open = Vec::new();
        let mut keepers = JoinSet::new();
        for port in ports {
            let at = SocketAddr::new(address, port.port);
            let password = password.as_bytes().to_vec();
            match port.transport {
                Transport::Tcp => {
                    let Ok(listener) = TcpListener::bind(at).await else {
                        continue;
                    };
                    keepers.spawn(keep_tcp(listener, password));
                }
                Transport::Udp => {
                    let Ok(socket) = UdpSocket::bind(at).await else {
                        continue;
                    };
                    keepers.spawn(keep_udp(socket, password));
                }
            }
            open.push(*port);
        }
        Self {
            open,
            _keepers: keepers,
        }
    }
}

async fn keep_tcp(listener: TcpListener, password: Vec<u8>) {
    loop {
        match listener.accept().await {
            // so little fits into the socket's buffer at once
            Ok((mut stream, _)) => drop(stream.write_all(&password).await),
            // out of files: others will be closed
            Err(_) => tokio::time::sleep(Duration::from_millis(50)).await,
        }
    }
}

async fn keep_udp(socket: UdpSocket, password: Vec<u8>) {
    let mut buffer = [0; 128];
    loop {
        match socket.recv_from(&mut buffer).await {
            Ok((n, from)) if buffer[..n] == password => drop(socket.send_to(&password, from).await),
            Ok(_) => {}
            Err(_) => tokio::time::sleep(Duration::from_millis(50)).await,
        }
    }
}

/// Probes all ports concurrently, and returns the results in the same order.
pub async fn probe_ports(at: &[PortProbe], password: &str) -> Vec<ProbeAnswer> {
    let all = at.iter().map(|probe| async {
        let asked = async {
            match probe.transport {
                Transport::Tcp => try_tcp(probe, password.as_bytes()).await,
                Transport::Udp => try_udp(probe.at, password.as_bytes()).await,
            }
        };
        match timeout(LIMIT, asked).await {
            Err(_) => ProbeAnswer::TimedOut,
            Ok(Ok(answer)) => answer,
            Ok(Err(e)) => answer_of(&e),
        }
    });
    futures::future::join_all(all).await
}

fn answer_of(e: &std::io::Error) -> ProbeAnswer {
    match e.kind() {
        ErrorKind::ConnectionRefused => ProbeAnswer::Refused,
        ErrorKind::HostUnreachable | ErrorKind::NetworkUnreachable => ProbeAnswer::Unreachable,
        ErrorKind::TimedOut => ProbeAnswer::TimedOut,
        _ => ProbeAnswer::Failed(e.to_string()),
    }
}

async fn try_tcp(probe: &PortProbe, password: &[u8]) -> std::io::Result<ProbeAnswer> {
    let mut stream = TcpStream::connect(probe.at).await?;
    if !probe.smartup {
        return Ok(ProbeAnswer::Open);
    }
    let mut said = vec![0; password.len()];
    Ok(match stream.read_exact(&mut said).await {
        Ok(_) if said == password => ProbeAnswer::Open,
        _ => ProbeAnswer::UnexpectedPeer,
    })
}

async fn try_udp(at: SocketAddr, password: &[u8]) -> std::io::Result<ProbeAnswer> {
    let any: IpAddr = if at.is_ipv6() {
        std::net::Ipv6Addr::UNSPECIFIED.into()
    } else {
        std::net::Ipv4Addr::UNSPECIFIED.into()
    };
    let socket = UdpSocket::bind((any, 0)).await?;
    socket.connect(at).await?;
    let mut buffer = [0; 128];
    for _ in 0..TRIES {
        socket.send(password).await?;
        if let Ok(received) = timeout(LIMIT / TRIES, socket.recv(&mut buffer)).await {
            let n = received?;
            return Ok(if &buffer[..n] == password {
                ProbeAnswer::Open
            } else {
                ProbeAnswer::UnexpectedPeer
            });
        }
    }
    Ok(ProbeAnswer::TimedOut)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn localhost() -> IpAddr {
        "127.0.0.1".parse().unwrap()
    }

    /// A port that nobody has, just now.
    async fn free(transport: Transport) -> HostPort {
        let at = (localhost(), 0);
        let port = match transport {
            Transport::Tcp => TcpListener::bind(at)
                .await
                .unwrap()
                .local_addr()
                .unwrap()
                .port(),
            Transport::Udp => UdpSocket::bind(at)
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
        let wanted = [free(Transport::Tcp).await, free(Transport::Udp).await];
        let ports = OpenPorts::open(localhost(), &wanted, "sesame").await;
        assert_eq!(ports.open, wanted);
        let probes = wanted.map(at);
        assert_eq!(
            probe_ports(&probes, "sesame").await,
            [ProbeAnswer::Open, ProbeAnswer::Open]
        );
        // A listener ignores a datagram with the password of another run.
        assert_eq!(
            probe_ports(&probes, "barley").await,
            [ProbeAnswer::UnexpectedPeer, ProbeAnswer::TimedOut]
        );
        assert!(
            OpenPorts::open(localhost(), &wanted, "sesame")
                .await
                .open
                .is_empty(),
            "they are in use"
        );
        drop(ports);
        // the sockets go with their tasks, which end when they are next looked at
        let gone = async {
            while probe_ports(&probes, "sesame").await
                != [ProbeAnswer::Refused, ProbeAnswer::Refused]
            {
                tokio::task::yield_now().await;
            }
        };
        timeout(Duration::from_secs(10), gone).await.unwrap();
    }

    #[tokio::test]
    async fn whoever_takes_connections_there_will_do_where_k3s_runs() {
        let listener = TcpListener::bind((localhost(), 0)).await.unwrap();
        let port = tcp_port(listener.local_addr().unwrap().port());
        let plain = PortProbe {
            smartup: false,
            ..at(port)
        };
        assert_eq!(probe_ports(&[plain], "sesame").await, [ProbeAnswer::Open]);
    }
}
