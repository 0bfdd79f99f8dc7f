//! Builds and parses neighbor discovery packets (RFC 4861), the IPv6 equivalent of ARP. A probe is
//! a neighbor solicitation as in duplicate address detection (RFC 4862, 5.4.2).

use std::net::{IpAddr, Ipv6Addr};

use super::checksum::{internet_checksum, pseudo_header};
use super::ip::{on_link, v6_packet};
use super::{AddressClaim, ClaimKind, MacAddress};

pub(super) const PROTOCOL: u8 = 58;

const SOLICITATION: u8 = 135;
const ADVERTISEMENT: u8 = 136;
/// The type of the option that contains the MAC address of the target (RFC 4861, 4.6.1).
const TARGET_LINK_LAYER: u8 = 2;

/// Builds a probe for `address`, and returns the destination multicast MAC address and the packet.
/// The probe is a neighbor solicitation from the unspecified address, so the reply goes to all
/// nodes.
pub(super) fn build_probe(address: Ipv6Addr) -> (MacAddress, Vec<u8>) {
    let [.., high, low] = address.segments();
    let group = Ipv6Addr::new(0xff02, 0, 0, 0, 0, 1, 0xff00 | (high & 0xff), low);

    let mut message = [&[SOLICITATION, 0, 0, 0, 0, 0, 0, 0][..], &address.octets()].concat();
    let length = u16::try_from(message.len()).unwrap_or(u16::MAX);
    let sum = internet_checksum(&[
        &pseudo_header(Ipv6Addr::UNSPECIFIED.into(), group.into(), PROTOCOL, length),
        &message,
    ]);
    message[2..4].copy_from_slice(&sum.to_be_bytes());

    let octets = group.octets();
    (
        MacAddress([0x33, 0x33, octets[12], octets[13], octets[14], octets[15]]),
        v6_packet(Ipv6Addr::UNSPECIFIED, group, PROTOCOL, &message),
    )
}

/// Returns the claim to `address` that a packet from the MAC address `from` makes, if any. A claim
/// is a neighbor advertisement for `address`, a solicitation sent from `address`, or another host's
/// probe for `address`.
pub(super) fn read_claim(
    packet: &[u8],
    from: MacAddress,
    address: Ipv6Addr,
) -> Option<AddressClaim> {
    let ip = on_link(packet, PROTOCOL)?;
    let length = u16::try_from(ip.payload.len()).ok()?;
    if internet_checksum(&[
        &pseudo_header(ip.source, ip.destination, PROTOCOL, length),
        ip.payload,
    ]) != 0
    {
        return None;
    }

    let message: &[u8; 24] = ip.payload.first_chunk()?;
    let target = Ipv6Addr::from(*message[8..].first_chunk::<16>()?);

    match message[0] {
        ADVERTISEMENT if target == address => {
            let mac = target_link_layer(ip.payload.get(24..)?).unwrap_or(from);
            Some(AddressClaim {
                mac,
                kind: ClaimKind::Holds,
            })
        }
        SOLICITATION if target == address && ip.source == IpAddr::V6(Ipv6Addr::UNSPECIFIED) => {
            Some(AddressClaim {
                mac: from,
                kind: ClaimKind::Probes,
            })
        }
        SOLICITATION if ip.source == IpAddr::V6(address) => Some(AddressClaim {
            mac: from,
            kind: ClaimKind::Holds,
        }),
        _ => None,
    }
}

fn target_link_layer(mut options: &[u8]) -> Option<MacAddress> {
    while let [kind, units, ..] = options {
        let length = usize::from(*units) * 8;
        if *kind == TARGET_LINK_LAYER {
            return options
                .get(2..)?
                .first_chunk::<6>()
                .map(|mac| MacAddress(*mac));
        }
        // An option length of 0 would cause an infinite loop (RFC 4861, 4.6).
        options = options.get(length.max(8)..)?;
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    const VIP: Ipv6Addr = Ipv6Addr::new(0xfd00, 0, 0, 0, 0, 0, 0x12, 0x3456);
    const OTHER: MacAddress = MacAddress([2, 0x79, 0, 0, 0, 2]);

    fn advertisement(target: Ipv6Addr, options: &[u8]) -> Vec<u8> {
        let source: Ipv6Addr = "fe80::2".parse().unwrap();
        let all: Ipv6Addr = "ff02::1".parse().unwrap();
        let mut message = [
            &[ADVERTISEMENT, 0, 0, 0, 0x20, 0, 0, 0][..],
            &target.octets(),
            options,
        ]
        .concat();
        let length = u16::try_from(message.len()).unwrap();
        let sum = internet_checksum(&[
            &pseudo_header(source.into(), all.into(), PROTOCOL, length),
            &message,
        ]);
        message[2..4].copy_from_slice(&sum.to_be_bytes());
        v6_packet(source, all, PROTOCOL, &message)
    }

    #[test]
    fn a_probe_goes_to_the_solicited_nodes_group() {
        let (mac, packet) = build_probe(VIP);
        assert_eq!(mac.to_string(), "33:33:ff:12:34:56");
        assert_eq!(
            Ipv6Addr::from(*packet[24..].first_chunk::<16>().unwrap()),
            "ff02::1:ff12:3456".parse::<Ipv6Addr>().unwrap()
        );
        assert_eq!(
            read_claim(&packet, OTHER, VIP),
            Some(AddressClaim {
                mac: OTHER,
                kind: ClaimKind::Probes
            }),
            "a probe from another host is recognized"
        );
    }

    #[test]
    fn a_neighbor_advertisement_is_a_claim() {
        let with_option = advertisement(VIP, &[2, 1, 2, 0x79, 0, 0, 0, 3]);
        assert_eq!(
            read_claim(&with_option, OTHER, VIP)
                .unwrap()
                .mac
                .to_string(),
            "02:79:00:00:00:03"
        );
        assert_eq!(
            read_claim(&advertisement(VIP, &[]), OTHER, VIP),
            Some(AddressClaim {
                mac: OTHER,
                kind: ClaimKind::Holds
            })
        );
        assert_eq!(
            read_claim(&with_option, OTHER, "fd00::1".parse().unwrap()),
            None
        );
        let mut damaged = with_option.clone();
        damaged[50] ^= 1;
        assert_eq!(read_claim(&damaged, OTHER, VIP), None);
    }

    #[test]
    fn a_zero_length_option_does_not_loop() {
        assert_eq!(target_link_layer(&[1, 0, 0, 0, 0, 0, 0, 0, 9]), None);
    }

    proptest::proptest! {
        #[test]
        fn arbitrary_bytes_do_not_panic(packet: Vec<u8>, options: Vec<u8>) {
            let _ = read_claim(&packet, OTHER, VIP);
            let _ = target_link_layer(&options);
            let _ = read_claim(&advertisement(VIP, &options), OTHER, VIP);
        }
    }
}
