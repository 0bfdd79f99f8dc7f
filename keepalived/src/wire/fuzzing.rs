//! The fuzzing entry point for the ARP, neighbor discovery and VRRP parsers.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use super::checksum::{internet_checksum, pseudo_header};
use super::ip::v6_packet;
use super::{MacAddress, arp, ndp, vrrp};

/// Parses `packet` unchanged, and then as the payload of an IPv6 packet with a valid header and
/// checksum.
pub fn read_packet(packet: &[u8]) {
    read_any(packet);
    let source = Ipv6Addr::LOCALHOST;
    let group = Ipv6Addr::UNSPECIFIED;

    for (protocol, offset) in [(vrrp::PROTOCOL, 6), (ndp::PROTOCOL, 2)] {
        let mut payload = packet.to_vec();
        let Some(sum) = payload.get_mut(offset..offset + 2) else {
            continue;
        };
        sum.fill(0);

        let length = u16::try_from(payload.len()).unwrap_or(u16::MAX);
        let head = pseudo_header(source.into(), group.into(), protocol, length);
        let sum = internet_checksum(&[&head, &payload]).to_be_bytes();
        payload[offset..offset + 2].copy_from_slice(&sum);

        read_any(&v6_packet(source, group, protocol, &payload));
    }
}

fn read_any(packet: &[u8]) {
    let own = MacAddress([2, 0, 0, 0, 0, 1]);
    let _ = arp::read_claim(packet, Ipv4Addr::new(10, 0, 0, 10));
    let _ = ndp::read_claim(packet, own, Ipv6Addr::LOCALHOST);
    if let Some(advertisement) = vrrp::parse_advertisement(packet) {
        let is_v4 = |address: &IpAddr| address.is_ipv4() == advertisement.source.is_ipv4();
        assert!(advertisement.addresses.iter().all(is_v4));
        assert!(advertisement.router_id != 0 && matches!(advertisement.version, 2 | 3));
    }
}
