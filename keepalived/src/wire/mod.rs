//! Probes the layer 2 network for hosts that use an address, and listens for VRRP advertisements.

mod arp;
mod checksum;
#[cfg(fuzzing)]
pub mod fuzzing;
mod ip;
mod ndp;
mod siblings;
#[cfg_attr(not(target_os = "linux"), path = "socket_unsupported.rs")]
mod socket;
mod vrrp;

use std::fmt;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::time::{Duration, Instant};

use cluster::InterfaceName;
use engine::{Context as _, Error, Result};
use socket2::{Domain, InterfaceIndexOrAddress, Protocol, Socket, Type};

pub use siblings::without_sibling_nics;
pub use vrrp::{ObservedPassword, VrrpAdvertisement};

use socket::PacketSocket;

/// The IPv4 multicast group to which VRRP routers send advertisements (RFC 5798, 5.1.1.2). The next
/// constant is the IPv6 group (5.1.2.2).
const GROUP_V4: Ipv4Addr = Ipv4Addr::new(224, 0, 0, 18);
const GROUP_V6: Ipv6Addr = Ipv6Addr::new(0xff02, 0, 0, 0, 0, 0, 0, 0x12);

/// The number of ARP or neighbor discovery probes that test whether an IP address is in use. RFC
/// 5227 sends three probes 1 to 2 s apart, and then waits 2 s. Hosts on the same segment reply
/// within milliseconds, so an interval of 250 ms and a final wait of 500 ms are sufficient.
const PROBE_COUNT: u32 = 3;

/// A choice of the interval between the probes that test whether an IP address is in use. The wait
/// after the last probe is twice as long.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ProbePace {
    /// The slow pace, at which the ARP or neighbor discovery probes take 1 s in total. Use this
    /// pace for an IP address that must be unused.
    Careful,
    /// The fast pace, at which the ARP or neighbor discovery probes take 320 ms in total. Use this
    /// pace for an IP address that a known host holds.
    Quick,
}

impl ProbePace {
    fn interval(self) -> Duration {
        Duration::from_millis(if self == Self::Careful { 250 } else { 80 })
    }
}

/// An Ethernet MAC address.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct MacAddress(pub [u8; 6]);

impl MacAddress {
    const BROADCAST: Self = Self([0xff; 6]);
}

impl fmt::Display for MacAddress {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let bytes: Vec<String> = self.0.iter().map(|byte| format!("{byte:02x}")).collect();
        out.write_str(&bytes.join(":"))
    }
}

/// A classic BPF instruction: the opcode, the jump offsets for true and for false, and the operand.
type BpfInstruction = (u16, u8, u8, u32);

/// A received packet and the MAC address of the sender.
struct ReceivedPacket {
    /// The MAC address of the sender.
    from: MacAddress,
    /// The bytes of the packet, starting at the network-layer header.
    packet: Vec<u8>,
}

/// The way in which a host claims an IP address.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum ClaimKind {
    /// The host already uses the IP address that it claims.
    Holds,
    /// The host is about to use the address, and first probes for a conflict.
    Probes,
}

/// The claim of a host to an IP address.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct AddressClaim {
    /// The MAC address of the host that claims the IP address.
    pub mac: MacAddress,
    /// Whether the host holds the IP address or only probes for the address.
    pub kind: ClaimKind,
}

/// A VRRP router from which an advertisement was received.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ObservedRouter {
    /// The source MAC address of the advertisement.
    pub mac: MacAddress,
    /// The VRRP advertisement that the router sent.
    pub advertisement: VrrpAdvertisement,
}

/// Probes `address` with ARP or neighbor discovery, and returns the claims of other hosts. An empty
/// result means that no other host uses the address.
///
/// # Errors
/// Fails if the interface does not exist or has no MAC address, or if the process lacks root
/// privileges.
pub async fn who_has(
    interface: &InterfaceName,
    address: IpAddr,
    pace: ProbePace,
) -> Result<Vec<AddressClaim>> {
    let name = interface.clone();
    in_thread(move || probe_address(name.as_str(), address, pace.interval()))
        .await
        .map_err(|e| {
            wire_error(
                &format!("cannot check whether {address} is in use on {interface}"),
                e,
            )
        })
}

fn probe_address(
    interface: &str,
    address: IpAddr,
    interval: Duration,
) -> io::Result<Vec<AddressClaim>> {
    let mut claims = Vec::new();
    let (socket, to, packet) = match address {
        IpAddr::V4(a) => {
            let socket = PacketSocket::open(interface, arp::PROTOCOL, &[])?;
            let packet = arp::build_probe(socket.mac(), a);
            (socket, MacAddress::BROADCAST, packet)
        }
        IpAddr::V6(a) => {
            // The reply goes to the all-nodes multicast group, which every IPv6 interface has
            // joined.
            let (to, packet) = ndp::build_probe(a);
            (
                PacketSocket::open(
                    interface,
                    ip::PROTOCOL_V6,
                    &ip::protocol_filter(ip::PROTOCOL_OFFSET_V6, ndp::PROTOCOL),
                )?,
                to,
                packet,
            )
        }
    };
    for n in 1..=PROBE_COUNT {
        socket.send(to, &packet)?;
        let deadline = Instant::now()
            + if n < PROBE_COUNT {
                interval
            } else {
                interval * 2
            };
        while let Some(received) = socket.receive(deadline)? {
            let claim = match address {
                IpAddr::V4(a) => arp::read_claim(&received.packet, a),
                IpAddr::V6(a) => ndp::read_claim(&received.packet, received.from, a),
            };
            claims.extend(claim.filter(|c| c.mac != socket.mac()));
        }
    }
    claims.sort();
    claims.dedup();
    Ok(claims)
}

/// Listens for the IPv4 or IPv6 VRRP advertisements of other routers until `is_done` returns true
/// or `timeout` elapses. Returns one entry for each distinct advertisement of each router.
///
/// # Errors
/// Fails if the interface does not exist or has no MAC address, or if the process lacks root
/// privileges.
pub async fn listen_for_advertisements(
    interface: &InterfaceName,
    ipv6: bool,
    timeout: Duration,
    is_done: impl Fn(&ObservedRouter) -> bool + Send + 'static,
) -> Result<Vec<ObservedRouter>> {
    let name = interface.clone();
    in_thread(move || receive_advertisements(name.as_str(), ipv6, timeout, is_done))
        .await
        .map_err(|e| {
            wire_error(
                &format!("cannot listen for VRRP advertisements on {interface}"),
                e,
            )
        })
}

fn receive_advertisements(
    interface: &str,
    ipv6: bool,
    timeout: Duration,
    is_done: impl Fn(&ObservedRouter) -> bool,
) -> io::Result<Vec<ObservedRouter>> {
    let deadline = Instant::now() + timeout;
    let (protocol, offset) = if ipv6 {
        (ip::PROTOCOL_V6, ip::PROTOCOL_OFFSET_V6)
    } else {
        (ip::PROTOCOL_V4, ip::PROTOCOL_OFFSET_V4)
    };
    let socket = PacketSocket::open(
        interface,
        protocol,
        &ip::protocol_filter(offset, vrrp::PROTOCOL),
    )?;
    let _member = join_vrrp_group(socket.index(), ipv6)?;
    let mut routers: Vec<ObservedRouter> = Vec::new();
    while let Some(received) = socket.receive(deadline)? {
        let Some(advertisement) = vrrp::parse_advertisement(&received.packet) else {
            continue;
        };
        let router = ObservedRouter {
            mac: received.from,
            advertisement,
        };
        let done = is_done(&router);
        if !routers.contains(&router) {
            routers.push(router);
        }
        if done {
            break;
        }
    }
    Ok(routers)
}

/// Joins the VRRP multicast group. While the returned socket is open, switches forward the traffic
/// of the group to this host, and the interface accepts that traffic.
fn join_vrrp_group(index: u32, ipv6: bool) -> io::Result<Socket> {
    let domain = if ipv6 { Domain::IPV6 } else { Domain::IPV4 };
    let socket = Socket::new(domain, Type::DGRAM, Some(Protocol::UDP))?;
    if ipv6 {
        socket.join_multicast_v6(&GROUP_V6, index)?;
    } else {
        socket.join_multicast_v4_n(&GROUP_V4, &InterfaceIndexOrAddress::Index(index))?;
    }
    Ok(socket)
}

async fn in_thread<T: Send + 'static>(
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    tokio::task::spawn_blocking(work)
        .await
        .map_err(io::Error::other)?
}

fn wire_error(message: &str, e: io::Error) -> Error {
    let denied = e.kind() == io::ErrorKind::PermissionDenied;
    let error = Err::<(), _>(e)
        .context(message)
        .err()
        .unwrap_or_else(|| Error::failed(message));
    if denied {
        error.hint("run smartup as root")
    } else {
        error
    }
}
