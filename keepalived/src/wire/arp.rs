//! Builds and parses ARP packets for IPv4 over Ethernet (RFC 826), to detect whether an address is
//! in use (RFC 5227).

use std::net::Ipv4Addr;

use super::ip::ipv4_at;
use super::{AddressClaim, ClaimKind, MacAddress};

pub(super) const PROTOCOL: u16 = 0x0806;

const REQUEST: u16 = 1;
/// The fixed start of an ARP packet: hardware type Ethernet, protocol type IPv4, and address
/// lengths of 6 and 4 bytes.
const HEADER: [u8; 6] = [0, 1, 8, 0, 6, 4];

/// Builds an ARP probe for `address` (RFC 5227, 2.1.1). A probe is a request with the sender IP
/// address 0.0.0.0, so that other hosts do not update their ARP caches.
pub(super) fn build_probe(own: MacAddress, address: Ipv4Addr) -> Vec<u8> {
    let [high, low] = REQUEST.to_be_bytes();
    [
        &HEADER[..],
        &[high, low],
        &own.0,
        &Ipv4Addr::UNSPECIFIED.octets(),
        &[0; 6],
        &address.octets(),
    ]
    .concat()
}

/// Returns the claim to `address` that an ARP packet makes, if any. A claim is any packet sent from
/// `address`, or another host's probe for `address` (RFC 5227, 2.1.1).
pub(super) fn read_claim(packet: &[u8], address: Ipv4Addr) -> Option<AddressClaim> {
    let packet: &[u8; 28] = packet.first_chunk()?;
    if packet[..6] != HEADER {
        return None;
    }

    let operation = u16::from_be_bytes([packet[6], packet[7]]);
    let mac = MacAddress(*packet[8..].first_chunk()?);
    let sender = ipv4_at(packet, 14)?;
    let target = ipv4_at(packet, 24)?;

    let kind = if sender == address {
        ClaimKind::Holds
    } else if operation == REQUEST && sender.is_unspecified() && target == address {
        ClaimKind::Probes
    } else {
        return None;
    };
    Some(AddressClaim { mac, kind })
}

#[cfg(test)]
mod tests {
    use super::*;

    const OWN: MacAddress = MacAddress([2, 0x79, 0, 0, 0, 1]);
    const VIP: Ipv4Addr = Ipv4Addr::new(10, 0, 0, 10);

    /// An ARP reply from 02:79:00:00:00:02 for 10.0.0.10, captured with tcpdump. Includes the
    /// Ethernet padding.
    const REPLY: [u8; 46] = {
        let mut p = [0; 46];
        let head = [
            0, 1, 8, 0, 6, 4, 0, 2, 2, 0x79, 0, 0, 0, 2, 10, 0, 0, 10, 2, 0x79, 0, 0, 0, 1,
        ];
        let mut n = 0;
        while n < head.len() {
            p[n] = head[n];
            n += 1;
        }
        p
    };

    #[test]
    fn an_arp_reply_is_a_claim() {
        let claim = read_claim(&REPLY, VIP).unwrap();
        assert_eq!(
            (claim.mac.to_string().as_str(), claim.kind),
            ("02:79:00:00:00:02", ClaimKind::Holds)
        );
        assert_eq!(super::read_claim(&REPLY, Ipv4Addr::new(10, 0, 0, 11)), None);
        assert_eq!(super::read_claim(&REPLY[..27], VIP), None);
    }

    #[test]
    fn an_arp_probe_is_a_claim_but_a_request_is_not() {
        let mut packet = build_probe(OWN, VIP);
        assert_eq!(packet.len(), 28);
        assert_eq!(
            read_claim(&packet, VIP),
            Some(AddressClaim {
                mac: OWN,
                kind: ClaimKind::Probes
            })
        );
        packet[14..18].copy_from_slice(&[10, 0, 0, 12]);
        assert_eq!(
            read_claim(&packet, VIP),
            None,
            "10.0.0.12 only sends an ARP request for the VIP"
        );
    }

    #[test]
    fn an_arp_announcement_is_a_claim() {
        let mut packet = build_probe(OWN, VIP);
        packet[14..18].copy_from_slice(&VIP.octets());
        assert_eq!(
            read_claim(&packet, VIP),
            Some(AddressClaim {
                mac: OWN,
                kind: ClaimKind::Holds
            })
        );
    }

    proptest::proptest! {
        #[test]
        fn arbitrary_bytes_do_not_panic(packet: Vec<u8>, vip: u32) {
            let _ = read_claim(&packet, vip.into());
        }

        #[test]
        fn an_arp_probe_round_trips(mac: [u8; 6], vip in 1_u32..) {
            proptest::prop_assert_eq!(read_claim(&build_probe(MacAddress(mac), vip.into()), vip.into()), Some(AddressClaim { mac: MacAddress(mac), kind: ClaimKind::Probes }));
        }
    }
}
