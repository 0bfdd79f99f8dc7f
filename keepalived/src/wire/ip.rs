//! Minimal support for IPv4 (RFC 791) and IPv6 (RFC 8200) headers.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use system::platform::BpfInstruction;

/// The Ethernet protocol number of IPv4. The next constant is the number of IPv6.
pub(super) const PROTOCOL_V4: u16 = 0x0800;
pub(super) const PROTOCOL_V6: u16 = 0x86dd;

/// An IP packet that originated on the local link, as shown by a TTL or hop limit of 255.
pub(super) struct OnLink<'a> {
    pub source: IpAddr,
    pub destination: IpAddr,
    /// The payload of the IP packet, without link-layer padding.
    pub payload: &'a [u8],
}

/// Parses an IP packet from the local link. Returns `None` if the packet is incomplete or
/// fragmented, has another protocol than `protocol`, or has a TTL or hop limit other than 255.
pub(super) fn on_link(packet: &[u8], protocol: u8) -> Option<OnLink<'_>> {
    match packet.first()? >> 4 {
        4 => on_link_v4(packet, protocol),
        6 => on_link_v6(packet, protocol),
        _ => None,
    }
}

fn on_link_v4(packet: &[u8], protocol: u8) -> Option<OnLink<'_>> {
    let header: &[u8; 20] = packet.first_chunk()?;
    let header_length = usize::from(header[0] & 15) * 4;
    let total = usize::from(u16::from_be_bytes([header[2], header[3]]));
    // The mask covers the More Fragments flag and the fragment offset.
    let fragment = u16::from_be_bytes([header[6], header[7]]) & 0x3fff;
    if header_length < 20 || header[8] != 255 || header[9] != protocol || fragment != 0 {
        return None;
    }
    Some(OnLink {
        source: ipv4_at(header, 12)?.into(),
        destination: ipv4_at(header, 16)?.into(),
        payload: packet.get(header_length..total)?,
    })
}

fn on_link_v6(packet: &[u8], protocol: u8) -> Option<OnLink<'_>> {
    let header: &[u8; 40] = packet.first_chunk()?;
    let length = usize::from(u16::from_be_bytes([header[4], header[5]]));
    if header[6] != protocol || header[7] != 255 {
        return None;
    }
    Some(OnLink {
        source: ipv6_at(header, 8)?.into(),
        destination: ipv6_at(header, 24)?.into(),
        payload: packet.get(40..40 + length)?,
    })
}

/// Returns the IPv4 address at a byte offset, or `None` if the input is too short.
pub(super) fn ipv4_at(bytes: &[u8], offset: usize) -> Option<Ipv4Addr> {
    Some(Ipv4Addr::from(*bytes.get(offset..)?.first_chunk::<4>()?))
}

/// Returns the IPv6 address at a byte offset, or `None` if the input is too short.
fn ipv6_at(bytes: &[u8], offset: usize) -> Option<Ipv6Addr> {
    Some(Ipv6Addr::from(*bytes.get(offset..)?.first_chunk::<16>()?))
}

/// Builds an IPv6 packet with a hop limit of 255.
pub(super) fn v6_packet(
    source: Ipv6Addr,
    destination: Ipv6Addr,
    protocol: u8,
    payload: &[u8],
) -> Vec<u8> {
    let [high, low] = u16::try_from(payload.len())
        .unwrap_or(u16::MAX)
        .to_be_bytes();
    [
        &[0x60, 0, 0, 0, high, low, protocol, 255],
        &source.octets()[..],
        &destination.octets()[..],
        payload,
    ]
    .concat()
}

/// Returns a classic BPF filter that accepts only packets whose IP header has `protocol` at
/// `offset`. The filter prevents the kernel from copying all other traffic of a busy interface to
/// the socket.
pub(super) fn protocol_filter(offset: u32, protocol: u8) -> [BpfInstruction; 4] {
    // Load the byte. Accept the entire packet if the byte equals the protocol, and drop the packet
    // otherwise. The opcodes are from linux/bpf_common.h.
    [
        (0x30, 0, 0, offset),
        (0x15, 0, 1, u32::from(protocol)),
        (0x06, 0, 0, u32::MAX),
        (0x06, 0, 0, 0),
    ]
}

/// The byte offset of the Protocol field in an IPv4 header. The next constant is the offset of the
/// Next Header field in an IPv6 header.
pub(super) const PROTOCOL_OFFSET_V4: u32 = 9;
pub(super) const PROTOCOL_OFFSET_V6: u32 = 6;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn accepts_only_complete_on_link_packets() {
        let packet = v6_packet(
            "fe80::1".parse().unwrap(),
            "ff02::12".parse().unwrap(),
            112,
            &[1, 2, 3],
        );
        let padded = [&packet[..], &[0; 9]].concat();
        let parsed = on_link(&padded, 112).unwrap();
        assert_eq!(
            (parsed.payload, parsed.source.to_string()),
            (&[1, 2, 3][..], "fe80::1".to_owned())
        );
        assert!(on_link(&packet, 58).is_none(), "another protocol");
        assert!(
            on_link(&packet[..packet.len() - 1], 112).is_none(),
            "truncated"
        );
        let mut routed = packet.clone();
        routed[7] = 254;
        assert!(on_link(&routed, 112).is_none(), "forwarded by a router");
    }

    proptest::proptest! {
        #[test]
        fn arbitrary_bytes_do_not_panic(packet: Vec<u8>, protocol: u8) {
            let _ = on_link(&packet, protocol);
        }

        #[test]
        fn an_arbitrary_header_does_not_panic(mut packet in proptest::collection::vec(proptest::num::u8::ANY, 20..80), is_ipv4: bool) {
            packet[0] = (packet[0] & 15) | if is_ipv4 { 0x40 } else { 0x60 };
            packet[if is_ipv4 { 8 } else { 7 }] = 255;
            let protocol = packet[if is_ipv4 { 9 } else { 6 }];
            let _ = on_link(&packet, protocol);
        }
    }
}
