//! Probes of the wire: who answers for an address, and which VRRP routers announce what.

mod arp;
mod checksum;
#[cfg(fuzzing)]
pub mod fuzzing;
mod ip;
mod ndp;
mod siblings;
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
pub use vrrp::{HeardPassword, VrrpAdvert};

use socket::PacketSocket;

/// Group to which VRRP routers announce (RFC 5798, 5.1.1.2 and 5.1.2.2).
const GROUP_V4: Ipv4Addr = Ipv4Addr::new(224, 0, 0, 18);
const GROUP_V6: Ipv6Addr = Ipv6Addr::new(0xff02, 0, 0, 0, 0, 0, 0, 0x12);

/// RFC 5227 sends three probes, one to two seconds apart, and waits two more; hosts of one segment
/// answer within milliseconds, so a quarter of a second between them and half a second after the
/// last will do.
const PROBES: u32 = 3;

/// Pause between two probes; after the last one twice that.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ProbePace {
    /// A second in all: for an address that must be free.
    Careful,
    /// A third of that: for one whose holder is known.
    Quick,
}

impl ProbePace {
    fn gap(self) -> Duration {
        Duration::from_millis(if self == Self::Careful { 250 } else { 80 })
    }
}

/// A hardware address.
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

/// Way in which a host lays claim to an address.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum ClaimKind {
    /// The host has the address.
    Answers,
    /// The host is about to take the address, and asks first.
    Probes,
}

/// A host that lays claim to an address.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct AddressClaim {
    /// Hardware address.
    pub mac: MacAddress,
    /// Kind of the claim.
    pub how: ClaimKind,
}

/// A VRRP router that was heard.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HeardRouter {
    /// Hardware address.
    pub mac: MacAddress,
    /// Advert that it sent.
    pub advert: VrrpAdvert,
}

/// Asks who else has the address, by ARP or neighbour discovery. Nobody = it is free.
///
/// # Errors
/// When there is no such interface, it has no hardware address, or this is not root.
pub async fn who_has(
    interface: &InterfaceName,
    address: IpAddr,
    pace: ProbePace,
) -> Result<Vec<AddressClaim>> {
    let name = interface.clone();
    in_thread(move || probe_address(name.as_str(), address, pace.gap()))
        .await
        .map_err(|e| {
            wire_error(
                &format!("cannot check whether {address} is in use on {interface}"),
                e,
            )
        })
}

fn probe_address(interface: &str, address: IpAddr, gap: Duration) -> io::Result<Vec<AddressClaim>> {
    let mut claims = Vec::new();
    let (socket, to, packet) = match address {
        IpAddr::V4(a) => {
            let socket = PacketSocket::open(interface, arp::PROTOCOL, &[])?;
            let packet = arp::build_probe(socket.mac(), a);
            (socket, MacAddress::BROADCAST, packet)
        }
        IpAddr::V6(a) => {
            // the answer goes to the group of all nodes, which every interface with IPv6 is in
            let (to, packet) = ndp::build_probe(a);
            (
                PacketSocket::open(
                    interface,
                    ip::PROTOCOL_V6,
                    &ip::protocol_filter(ip::AT_V6, ndp::PROTOCOL),
                )?,
                to,
                packet,
            )
        }
    };
    for n in 1..=PROBES {
        socket.send(to, &packet)?;
        let until = Instant::now() + if n < PROBES { gap } else { gap * 2 };
        while let Some(received) = socket.receive(until)? {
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

/// Listens for other routers' VRRP adverts of a family until `enough` says so, or for as long as
/// `limit`. Each router is listed once for each thing that it announced.
///
/// # Errors
/// When there is no such interface, it has no hardware address, or this is not root.
pub async fn listen_for_adverts(
    interface: &InterfaceName,
    ipv6: bool,
    limit: Duration,
    enough: impl Fn(&HeardRouter) -> bool + Send + 'static,
) -> Result<Vec<HeardRouter>> {
    let name = interface.clone();
    in_thread(move || hear_adverts(name.as_str(), ipv6, limit, enough))
        .await
        .map_err(|e| {
            wire_error(
                &format!("cannot listen for VRRP advertisements on {interface}"),
                e,
            )
        })
}

fn hear_adverts(
    interface: &str,
    ipv6: bool,
    limit: Duration,
    enough: impl Fn(&HeardRouter) -> bool,
) -> io::Result<Vec<HeardRouter>> {
    let until = Instant::now() + limit;
    let (protocol, at) = if ipv6 {
        (ip::PROTOCOL_V6, ip::AT_V6)
    } else {
        (ip::PROTOCOL_V4, ip::AT_V4)
    };
    let socket = PacketSocket::open(
        interface,
        protocol,
        &ip::protocol_filter(at, vrrp::PROTOCOL),
    )?;
    let _member = join_vrrp_group(socket.index(), ipv6)?;
    let mut heard: Vec<HeardRouter> = Vec::new();
    while let Some(received) = socket.receive(until)? {
        let Some(advert) = vrrp::parse_advert(&received.packet) else {
            continue;
        };
        let one = HeardRouter {
            mac: received.from,
            advert,
        };
        let done = enough(&one);
        if !heard.contains(&one) {
            heard.push(one);
        }
        if done {
            break;
        }
    }
    Ok(heard)
}

/// Joins VRRP's group: as long as this socket lives, the interface takes what is sent there, and
/// switches forward it here.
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

fn wire_error(what: &str, e: io::Error) -> Error {
    let denied = e.kind() == io::ErrorKind::PermissionDenied;
    let error = Err::<(), _>(e)
        .context(what)
        .err()
        .unwrap_or_else(|| Error::failed(what));
    if denied {
        error.hint("run smartup as root")
    } else {
        error
    }
}
