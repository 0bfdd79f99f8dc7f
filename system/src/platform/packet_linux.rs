//! A packet socket that is bound to one interface. This module contains the only `unsafe` code of
//! the project, because neither the standard library nor socket2 supports link-layer addresses
//! (`sockaddr_ll`, packet(7)).
#![allow(unsafe_code)]

use std::io;
use std::mem::{MaybeUninit, offset_of, size_of};
use std::net::IpAddr;

use rustix::net::netdevice::name_to_index;
use socket2::{
    Domain, InterfaceIndexOrAddress, Protocol, SockAddr, SockAddrStorage, SockFilter, Socket, Type,
};
use tokio::time::Instant;

use super::packet::{PacketFilter, PacketSocket, ReceivedPacket};

/// The size of the receive buffer, in bytes. A longer packet is truncated, and then fails to parse.
const MTU: usize = 2048;

struct LinuxSocket {
    socket: Socket,
    index: u32,
    protocol: u16,
    mac: [u8; 6],
    /// The socket that keeps the interface in the multicast group of the filter.
    _member: Option<Socket>,
}

pub(crate) fn open_packet_socket(
    interface: &str,
    filter: &PacketFilter,
) -> io::Result<Box<dyn PacketSocket>> {
    let protocol = filter.protocol;

    // Start with protocol 0, so that no packet arrives before the filter is attached.
    let socket = Socket::new(Domain::PACKET, Type::DGRAM, Some(Protocol::from(0)))?;
    let index = name_to_index(&socket, interface)?;

    if !filter.instructions.is_empty() {
        let instructions: Vec<SockFilter> = filter
            .instructions
            .iter()
            .map(|&(code, if_true, if_false, k)| SockFilter::new(code, if_true, if_false, k))
            .collect();
        socket.attach_filter(&instructions)?;
    }
    socket.bind(&link_layer(index, protocol, None)?)?;

    let (mac, _) = hardware_address(socket.local_addr()?).ok_or_else(|| {
        io::Error::new(
            io::ErrorKind::AddrNotAvailable,
            format!("interface {interface} has no MAC address"),
        )
    })?;

    let member = filter.group.map(|group| join_group(index, group));
    Ok(Box::new(LinuxSocket {
        socket,
        index,
        protocol,
        mac,
        _member: member.transpose()?,
    }))
}

/// Joins a multicast group. While the returned socket is open, switches forward the traffic of the
/// group to this host, and the interface accepts that traffic.
fn join_group(index: u32, group: IpAddr) -> io::Result<Socket> {
    let domain = if group.is_ipv6() {
        Domain::IPV6
    } else {
        Domain::IPV4
    };
    let socket = Socket::new(domain, Type::DGRAM, Some(Protocol::UDP))?;
    match group {
        IpAddr::V4(group) => {
            socket.join_multicast_v4_n(&group, &InterfaceIndexOrAddress::Index(index))?;
        }
        IpAddr::V6(group) => socket.join_multicast_v6(&group, index)?,
    }
    Ok(socket)
}

impl PacketSocket for LinuxSocket {
    fn mac(&self) -> [u8; 6] {
        self.mac
    }

    fn send(&self, to: [u8; 6], packet: &[u8]) -> io::Result<()> {
        self.socket
            .send_to(packet, &link_layer(self.index, self.protocol, Some(to))?)
            .map(|_| ())
    }

    fn receive(&self, deadline: Instant) -> io::Result<Option<ReceivedPacket>> {
        loop {
            let remaining = deadline.saturating_duration_since(Instant::now());
            if remaining.is_zero() {
                return Ok(None);
            }

            self.socket.set_read_timeout(Some(remaining))?;
            let mut buffer = [MaybeUninit::<u8>::uninit(); MTU];
            let (length, from) = match self.socket.recv_from(&mut buffer) {
                Ok(received) => received,
                Err(e)
                    if matches!(
                        e.kind(),
                        io::ErrorKind::WouldBlock
                            | io::ErrorKind::TimedOut
                            | io::ErrorKind::Interrupted
                    ) =>
                {
                    continue;
                }
                Err(e) => return Err(e),
            };

            let Some((from, kind)) = hardware_address(from) else {
                continue;
            };
            if from == self.mac || matches!(kind, libc::PACKET_OUTGOING | libc::PACKET_LOOPBACK) {
                continue;
            }

            // SAFETY: recv_from has initialised the first `length` bytes, as socket2 documents.
            let packet = buffer
                .iter()
                .take(length)
                .map(|byte| unsafe { byte.assume_init() })
                .collect();
            return Ok(Some(ReceivedPacket { from, packet }));
        }
    }
}

fn link_layer(index: u32, protocol: u16, to: Option<[u8; 6]>) -> io::Result<SockAddr> {
    let too_large = |_| io::Error::from(io::ErrorKind::InvalidInput);
    let mut storage = SockAddrStorage::zeroed();
    // SAFETY: sockaddr_ll is a socket address type, so sockaddr_storage has sufficient size and
    // alignment. All zeroes are a valid sockaddr_ll.
    let address = unsafe { storage.view_as::<libc::sockaddr_ll>() };

    address.sll_family = libc::AF_PACKET.try_into().map_err(too_large)?;
    address.sll_protocol = protocol.to_be();
    address.sll_ifindex = index.try_into().map_err(too_large)?;
    if let Some(bytes) = to {
        address.sll_halen = 6;
        address.sll_addr[..6].copy_from_slice(&bytes);
    }

    let length = size_of::<libc::sockaddr_ll>()
        .try_into()
        .map_err(too_large)?;
    // SAFETY: The storage contains a sockaddr_ll of this length, and the family field matches that
    // type.
    Ok(unsafe { SockAddr::new(storage, length) })
}

/// Returns the MAC address and the packet type (`sll_pkttype`) from the address of a packet socket.
/// Returns `None` for another address family, or if there is no 6-byte MAC address.
fn hardware_address(from: SockAddr) -> Option<([u8; 6], u8)> {
    // The kernel omits the unused bytes of `sll_addr` from the length.
    let long_enough =
        usize::try_from(from.len()).is_ok_and(|l| l >= offset_of!(libc::sockaddr_ll, sll_addr) + 6);
    if i32::from(from.family()) != libc::AF_PACKET || !long_enough {
        return None;
    }
    let mut storage = from.as_storage();
    // SAFETY: The family is AF_PACKET, so the address is a sockaddr_ll, for which the storage has
    // sufficient size and alignment. All fields are integers. The bytes that the kernel did not
    // write are zero or stale, but initialized.
    let address = unsafe { storage.view_as::<libc::sockaddr_ll>() };
    let bytes = address.sll_addr.first_chunk::<6>()?;
    (address.sll_halen == 6).then_some((*bytes, address.sll_pkttype))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_link_layer_address_round_trips() {
        let mac = [2, 0x79, 0, 0, 0, 1];
        let address = link_layer(7, 0x0806, Some(mac)).unwrap();
        assert_eq!(hardware_address(address).unwrap().0, mac);
    }

    #[test]
    fn rejects_a_socket_address_without_a_mac_address() {
        let address = SockAddr::from("127.0.0.1:1".parse::<std::net::SocketAddr>().unwrap());
        assert!(hardware_address(address).is_none());
        assert!(
            hardware_address(link_layer(7, 0x0806, None).unwrap()).is_none(),
            "without a hardware address"
        );
    }
}
