//! Probes the layer 2 network for hosts that use an address, and listens for VRRP advertisements.

mod arp;
mod checksum;
#[cfg(fuzzing)]
pub mod fuzzing;
mod ip;
mod ndp;
mod siblings;
mod vrrp;

use std::fmt;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::time::Duration;

use config::InterfaceName;
use system::platform::{PacketFilter, PacketSocket};
use system::{Context as _, Error, Machine, Result};
use tokio::time::Instant;

pub use siblings::without_sibling_nics;
pub use vrrp::{ObservedPassword, VrrpAdvertisement};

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

/// The way in which a host claims an IP address.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum ClaimKind {
    /// The host already uses the IP address that it claims.
    Holds,
    /// The host is about to use the address, and first probes for a conflict.
    Probes,
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct AddressClaim {
    pub mac: MacAddress,
    /// Whether the host holds the IP address or only probes for the address.
    pub kind: ClaimKind,
}

/// A VRRP router from which an advertisement was received.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ObservedRouter {
    pub mac: MacAddress,
    pub advertisement: VrrpAdvertisement,
}

/// Probes `address` with ARP or neighbor discovery, and returns the claims of other hosts. An empty
/// result means that no other host uses the address.
///
/// # Errors
/// Fails if the interface does not exist or has no MAC address, or if the process lacks root
/// privileges.
pub async fn who_has(
    machine: &Machine,
    interface: &InterfaceName,
    address: IpAddr,
    pace: ProbePace,
) -> Result<Vec<AddressClaim>> {
    let filter = match address {
        IpAddr::V4(_) => PacketFilter {
            protocol: arp::PROTOCOL,
            instructions: Vec::new(),
            group: None,
        },
        // The reply goes to the all-nodes multicast group, which every IPv6 interface has joined.
        IpAddr::V6(_) => PacketFilter {
            protocol: ip::PROTOCOL_V6,
            instructions: ip::protocol_filter(ip::PROTOCOL_OFFSET_V6, ndp::PROTOCOL).to_vec(),
            group: None,
        },
    };

    machine
        .with_packet_socket(interface, filter, move |socket| {
            probe_address(socket, address, pace.interval())
        })
        .await
        .map_err(|e| {
            wire_error(
                &format!("cannot check whether {address} is in use on {interface}"),
                e,
            )
        })
}

fn probe_address(
    socket: &dyn PacketSocket,
    address: IpAddr,
    interval: Duration,
) -> io::Result<Vec<AddressClaim>> {
    let own_mac = MacAddress(socket.mac());
    let (MacAddress(to), packet) = match address {
        IpAddr::V4(a) => (MacAddress::BROADCAST, arp::build_probe(own_mac, a)),
        IpAddr::V6(a) => ndp::build_probe(a),
    };

    let mut claims = Vec::new();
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
                IpAddr::V6(a) => ndp::read_claim(&received.packet, MacAddress(received.from), a),
            };
            claims.extend(claim.filter(|c| c.mac != own_mac));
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
    machine: &Machine,
    interface: &InterfaceName,
    ipv6: bool,
    timeout: Duration,
    is_done: impl Fn(&ObservedRouter) -> bool + Send + 'static,
) -> Result<Vec<ObservedRouter>> {
    let (protocol, offset, group) = if ipv6 {
        (ip::PROTOCOL_V6, ip::PROTOCOL_OFFSET_V6, GROUP_V6.into())
    } else {
        (ip::PROTOCOL_V4, ip::PROTOCOL_OFFSET_V4, GROUP_V4.into())
    };
    let filter = PacketFilter {
        protocol,
        instructions: ip::protocol_filter(offset, vrrp::PROTOCOL).to_vec(),
        group: Some(group),
    };

    machine
        .with_packet_socket(interface, filter, move |socket| {
            receive_advertisements(socket, timeout, is_done)
        })
        .await
        .map_err(|e| {
            wire_error(
                &format!("cannot listen for VRRP advertisements on {interface}"),
                e,
            )
        })
}

fn receive_advertisements(
    socket: &dyn PacketSocket,
    timeout: Duration,
    is_done: impl Fn(&ObservedRouter) -> bool,
) -> io::Result<Vec<ObservedRouter>> {
    let deadline = Instant::now() + timeout;
    let mut routers: Vec<ObservedRouter> = Vec::new();
    while let Some(received) = socket.receive(deadline)? {
        let Some(advertisement) = vrrp::parse_advertisement(&received.packet) else {
            continue;
        };

        let router = ObservedRouter {
            mac: MacAddress(received.from),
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
