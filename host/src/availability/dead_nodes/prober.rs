//! Probes the other nodes with ICMP echo requests, and confirms a silence with TCP.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, ErrorKind};
use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::time::Duration;

use k8s_openapi::api::core::v1::Node;
use kube::ResourceExt as _;
use socket2::{Domain, Protocol, Socket, Type};
use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

use super::liveness::Liveness;
use crate::Nodes;

/// The time between two rounds of echo requests while all nodes respond.
const IDLE_INTERVAL: Duration = Duration::from_millis(500);
/// The time between two rounds of echo requests while a reply is overdue.
const FAST_INTERVAL: Duration = Duration::from_millis(100);
/// The number of nodes in a round. The limit bounds the CPU use in a large cluster, and the replies
/// fit into the default receive buffer of a socket.
const ROUND_SIZE: usize = 100;
/// The port of the kubelet, which every firewall in a cluster allows between the nodes.
const KUBELET_PORT: u16 = 10250;
/// The timeout of the TCP connection attempt that confirms a silence.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
/// An ICMP echo request without data (RFC 792), including its checksum.
const ECHO_REQUEST_V4: [u8; 8] = [8, 0, 0x84, 0x92, 0x73, 0x6d, 0, 0];
/// An `ICMPv6` echo request without data (RFC 4443). The kernel computes the checksum.
const ECHO_REQUEST_V6: [u8; 8] = [128, 0, 0, 0, 0x73, 0x6d, 0, 0];

/// The names of the nodes that do not respond to this server.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Observation {
    /// The nodes that have stopped responding.
    pub(super) silent: BTreeSet<String>,
    /// The silent nodes, and the nodes that may be silent soon.
    pub(super) doubtful: BTreeSet<String>,
}

struct Peer {
    name: String,
    liveness: Liveness,
}

/// Probes the nodes from the address `node_ip`.
pub(super) struct Prober {
    node_ip: IpAddr,
    /// A raw ICMP socket. The type only provides `send_to` and `recv_from`.
    socket: UdpSocket,
    peers: BTreeMap<IpAddr, Peer>,
    /// The position in `peers` at which the next round starts.
    position: usize,
    /// The running TCP attempts. Each returns the address, its start and whether it was unanswered.
    connections: JoinSet<(IpAddr, Instant, bool)>,
}

impl Prober {
    /// Opens the ICMP socket, which requires `CAP_NET_RAW`.
    pub(super) fn open(node_ip: IpAddr) -> io::Result<Self> {
        let socket = match node_ip {
            IpAddr::V4(_) => Socket::new(Domain::IPV4, Type::RAW, Some(Protocol::ICMPV4))?,
            IpAddr::V6(_) => Socket::new(Domain::IPV6, Type::RAW, Some(Protocol::ICMPV6))?,
        };
        socket.set_nonblocking(true)?;

        Ok(Self {
            node_ip,
            socket: socket.into(),
            peers: BTreeMap::new(),
            position: 0,
            connections: JoinSet::new(),
        })
    }

    /// Probes `nodes` and publishes each new observation, until the sender of `nodes` is dropped.
    pub(super) async fn run(
        mut self,
        mut nodes: watch::Receiver<Nodes>,
        observations: watch::Sender<Observation>,
    ) {
        loop {
            if nodes.has_changed().unwrap_or(true) {
                self.select_peers(&nodes.borrow_and_update());
            }

            let now = Instant::now();
            self.collect_responses();
            let observation = self.observe(now);
            if *observations.borrow() != observation {
                observations.send_replace(observation);
            }
            self.send_probes(now);

            if self.peers.is_empty() {
                if nodes.changed().await.is_err() {
                    return;
                }
                nodes.mark_changed();
            } else if self.peers.values().any(|peer| peer.liveness.is_late(now)) {
                sleep(FAST_INTERVAL).await;
            } else {
                sleep(IDLE_INTERVAL).await;
            }
        }
    }

    fn select_peers(&mut self, nodes: &Nodes) {
        let mut previous = std::mem::take(&mut self.peers);
        for node in nodes {
            let Some(address) = internal_address(node, self.node_ip) else {
                continue;
            };
            let liveness = previous.remove(&address).map(|peer| peer.liveness);
            let peer = Peer {
                name: node.name_any(),
                liveness: liveness.unwrap_or_default(),
            };
            self.peers.insert(address, peer);
        }
        self.peers.remove(&self.node_ip);
    }

    fn collect_responses(&mut self) {
        while let Some(Ok((address, started, is_unanswered))) = self.connections.try_join_next() {
            if let Some(peer) = self.peers.get_mut(&address) {
                peer.liveness.record_connection(started, is_unanswered);
            }
        }

        // The limit keeps a flood of ICMP packets from blocking the thread.
        let mut packet = [0; 128];
        for _ in 0..10 * ROUND_SIZE {
            let Ok((length, source)) = self.socket.recv_from(&mut packet) else {
                break;
            };
            if is_echo_reply(&packet[..length], source.ip())
                && let Some(peer) = self.peers.get_mut(&source.ip())
            {
                peer.liveness = Liveness::Responding;
            }
        }
    }

    fn observe(&self, now: Instant) -> Observation {
        let names = |test: fn(&Liveness, Instant) -> bool| {
            self.peers
                .values()
                .filter(|p| test(&p.liveness, now))
                .map(|peer| peer.name.clone())
                .collect()
        };
        Observation {
            silent: names(Liveness::is_silent),
            doubtful: names(Liveness::is_doubtful),
        }
    }

    /// Probes the next [`ROUND_SIZE`] nodes, and every node whose reply is overdue.
    fn send_probes(&mut self, now: Instant) {
        let round = self.position..self.position + ROUND_SIZE;
        self.position = if round.end < self.peers.len() {
            round.end
        } else {
            0
        };

        for (index, (&address, peer)) in self.peers.iter_mut().enumerate() {
            if !round.contains(&index) && !peer.liveness.is_late(now) {
                continue;
            }

            let request = match address {
                IpAddr::V4(_) => &ECHO_REQUEST_V4,
                IpAddr::V6(_) => &ECHO_REQUEST_V6,
            };
            // A request that has not left this host shows nothing about the other host.
            if self.socket.send_to(request, (address, 0)).is_ok() {
                peer.liveness.record_probe(now);
            }

            if peer.liveness.start_connection(now) {
                let attempt = async move { (address, now, is_port_unanswered(address).await) };
                self.connections.spawn(attempt);
            }
        }
    }
}

/// Returns the `InternalIP` of a node that has the IP family of `like`.
fn internal_address(node: &Node, like: IpAddr) -> Option<IpAddr> {
    node.status
        .as_ref()?
        .addresses
        .iter()
        .flatten()
        .filter(|address| address.type_ == "InternalIP")
        .filter_map(|address| address.address.parse::<IpAddr>().ok())
        .find(|address| address.is_ipv4() == like.is_ipv4())
}

/// Returns true if a packet from a raw socket is an echo reply. Only an IPv4 packet includes its IP
/// header (raw(7)).
fn is_echo_reply(packet: &[u8], source: IpAddr) -> bool {
    match (source, packet.first()) {
        (IpAddr::V4(_), Some(first)) => packet.get(usize::from(first & 0x0f) * 4) == Some(&0),
        (_, first) => first == Some(&129),
    }
}

/// Returns true if the host neither accepts nor refuses a connection to the kubelet.
async fn is_port_unanswered(address: IpAddr) -> bool {
    let connection = TcpStream::connect(SocketAddr::new(address, KUBELET_PORT));
    match timeout(CONNECT_TIMEOUT, connection).await {
        Ok(Ok(_)) => false,
        Ok(Err(error)) => error.kind() == ErrorKind::HostUnreachable,
        Err(_) => true,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_echo_reply_counts_as_a_response() {
        let [v4, v6] = ["10.0.0.11", "fd00::11"].map(|a| a.parse::<IpAddr>().unwrap());
        let with_header = |icmp_type| [&[0x45][..], &[0; 19], &[icmp_type, 0]].concat();

        assert!(is_echo_reply(&with_header(0), v4));
        assert!(!is_echo_reply(&with_header(8), v4));
        assert!(!is_echo_reply(&[0x45], v4));
        assert!(is_echo_reply(&[129, 0], v6));
        assert!(!is_echo_reply(&ECHO_REQUEST_V6, v6));
    }

    #[tokio::test]
    async fn a_host_with_a_stopped_kubelet_still_answers() {
        assert!(!is_port_unanswered("127.0.0.1".parse().unwrap()).await);
    }
}
