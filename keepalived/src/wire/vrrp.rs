//! Parses advertisements of VRRP version 2 (RFC 3768) and version 3 (RFC 5798).

use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use super::checksum::{internet_checksum, pseudo_header};
use super::ip::{OnLink, on_link};

pub(super) const PROTOCOL: u8 = 112;

const ADVERTISEMENT: u8 = 1;
/// The authentication type for a cleartext password (RFC 2338, 5.3.6.2). RFC 3768 removed this
/// type, but keepalived still supports the type.
const PASSWORD: u8 = 1;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct VrrpAdvertisement {
    /// The source IP address of the advertisement. With IPv6, the address is usually link-local.
    pub source: IpAddr,
    /// The VRRP version, which is 2 or 3.
    pub version: u8,
    pub router_id: u8,
    /// The VRRP priority of the sender, from 1 to 255. The value 0 means that the sender is giving
    /// up the master role.
    pub priority: u8,
    /// The advertisement interval, in centiseconds.
    pub interval: u16,
    pub addresses: Vec<IpAddr>,
    /// The cleartext password of VRRP version 2. `None` if the advertisement has no password.
    pub password: Option<ObservedPassword>,
}

/// The password from a received VRRP advertisement. `Debug` redacts the password.
#[derive(Clone, PartialEq, Eq)]
pub struct ObservedPassword([u8; 8]);

impl ObservedPassword {
    #[cfg(test)]
    pub(crate) fn of(bytes: [u8; 8]) -> Self {
        Self(bytes)
    }

    /// Returns true if the received password equals `password`, padded with zeroes to 8 bytes.
    pub fn matches(&self, password: &str) -> bool {
        let mut bytes = [0; 8];
        bytes
            .iter_mut()
            .zip(password.bytes())
            .for_each(|(to, from)| *to = from);
        password.len() <= 8 && self.0 == bytes
    }
}

impl fmt::Debug for ObservedPassword {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Password(redacted)")
    }
}

/// Parses an IP packet as a VRRP advertisement. Returns `None` unless the packet is a complete
/// advertisement with a valid checksum from the local link.
pub(super) fn parse_advertisement(packet: &[u8]) -> Option<VrrpAdvertisement> {
    let ip = on_link(packet, PROTOCOL)?;
    let header: &[u8; 8] = ip.payload.first_chunk()?;

    let version = header[0] >> 4;
    let kind = header[0] & 15;
    let count = usize::from(header[3]);
    if kind != ADVERTISEMENT || header[1] == 0 {
        return None;
    }

    let width = if ip.source.is_ipv4() { 4 } else { 16 };
    let addresses = ip
        .payload
        .get(8..8 + count * width)?
        .chunks_exact(width)
        .filter_map(read_address)
        .collect();

    let (interval, password) = match version {
        2 if ip.source.is_ipv4() && has_plain_checksum(&ip) => {
            let password = if header[4] == PASSWORD {
                ip.payload
                    .get(8 + count * width..)
                    .and_then(|b| b.first_chunk::<8>())
                    .map(|b| ObservedPassword(*b))
            } else {
                None
            };
            (u16::from(header[5]) * 100, password)
        }
        // Some IPv4 implementations omit the pseudo header from the checksum, because RFC 5798,
        // 5.2.8 is ambiguous.
        3 if has_pseudo_header_checksum(&ip)
            || (ip.source.is_ipv4() && has_plain_checksum(&ip)) =>
        {
            (u16::from_be_bytes([header[4] & 15, header[5]]), None)
        }
        _ => return None,
    };

    Some(VrrpAdvertisement {
        source: ip.source,
        version,
        router_id: header[1],
        priority: header[2],
        interval,
        addresses,
        password,
    })
}

/// Returns true if the checksum of a VRRP advertisement is valid without the IP pseudo header.
fn has_plain_checksum(ip: &OnLink<'_>) -> bool {
    internet_checksum(&[ip.payload]) == 0
}

fn has_pseudo_header_checksum(ip: &OnLink<'_>) -> bool {
    let length = u16::try_from(ip.payload.len()).unwrap_or(u16::MAX);
    internet_checksum(&[
        &pseudo_header(ip.source, ip.destination, PROTOCOL, length),
        ip.payload,
    ]) == 0
}

fn read_address(bytes: &[u8]) -> Option<IpAddr> {
    match bytes.len() {
        4 => bytes.first_chunk::<4>().map(|b| Ipv4Addr::from(*b).into()),
        _ => bytes.first_chunk::<16>().map(|b| Ipv6Addr::from(*b).into()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::ip::v6_packet;

    fn v4_packet(payload: &[u8]) -> Vec<u8> {
        let total = u16::try_from(20 + payload.len()).unwrap().to_be_bytes();
        [
            &[
                0x45, 0xc0, total[0], total[1], 0, 1, 0, 0, 255, 112, 0, 0, 10, 0, 0, 11, 224, 0,
                0, 18,
            ],
            payload,
        ]
        .concat()
    }

    fn with_checksum(mut payload: Vec<u8>, pseudo: &[u8]) -> Vec<u8> {
        let sum = internet_checksum(&[pseudo, &payload]).to_be_bytes();
        payload[6..8].copy_from_slice(&sum);
        payload
    }

    fn v4_pseudo(length: u16) -> Vec<u8> {
        pseudo_header(
            "10.0.0.11".parse().unwrap(),
            "224.0.0.18".parse().unwrap(),
            112,
            length,
        )
    }

    fn v3_for(addresses: &[[u8; 4]]) -> Vec<u8> {
        let count = u8::try_from(addresses.len()).unwrap();
        let payload = [&[0x31, 10, 12, count, 0, 10, 0, 0], &addresses.concat()[..]].concat();
        let length = u16::try_from(payload.len()).unwrap();
        v4_packet(&with_checksum(payload, &v4_pseudo(length)))
    }

    #[test]
    fn version_3() {
        let packet = v3_for(&[[10, 0, 0, 10], [10, 0, 0, 9]]);
        let advertisement = parse_advertisement(&[&packet[..], &[0; 10]].concat()).unwrap();
        let expected = VrrpAdvertisement {
            source: "10.0.0.11".parse().unwrap(),
            version: 3,
            router_id: 10,
            priority: 12,
            interval: 10,
            addresses: vec!["10.0.0.10".parse().unwrap(), "10.0.0.9".parse().unwrap()],
            password: None,
        };
        assert_eq!(advertisement, expected);
        for n in 20..packet.len() {
            let mut damaged = packet.clone();
            damaged[n] ^= 0x41;
            assert_eq!(parse_advertisement(&damaged), None, "byte {n}");
        }
    }

    #[test]
    fn version_3_with_the_older_checksum() {
        let payload = with_checksum(vec![0x31, 10, 12, 1, 0, 10, 0, 0, 10, 0, 0, 10], &[]);
        assert_eq!(
            parse_advertisement(&v4_packet(&payload)).unwrap().version,
            3
        );
    }

    #[test]
    fn version_3_over_ipv6() {
        let (source, group): (Ipv6Addr, Ipv6Addr) =
            ("fe80::1".parse().unwrap(), "ff02::12".parse().unwrap());
        let vip: Ipv6Addr = "fd00::10".parse().unwrap();
        let payload = [&[0x31, 77, 12, 1, 0, 100, 0, 0], &vip.octets()[..]].concat();
        let pseudo = pseudo_header(source.into(), group.into(), 112, 24);
        let packet = v6_packet(source, group, 112, &with_checksum(payload.clone(), &pseudo));
        let advertisement = parse_advertisement(&packet).unwrap();
        assert_eq!(
            (
                advertisement.addresses,
                advertisement.interval,
                advertisement.router_id
            ),
            (vec![vip.into()], 100, 77)
        );
        assert_eq!(
            parse_advertisement(&v6_packet(source, group, 112, &with_checksum(payload, &[]))),
            None,
            "IPv6 always sums the pseudo header"
        );
    }

    #[test]
    fn version_2_with_a_password_that_is_not_shown() {
        let payload = [
            &[0x21, 51, 100, 1, 1, 1, 0, 0, 10, 0, 0, 10][..],
            b"mypass\0\0",
        ]
        .concat();
        let advertisement = parse_advertisement(&v4_packet(&with_checksum(payload, &[]))).unwrap();
        assert_eq!(
            (
                advertisement.version,
                advertisement.router_id,
                advertisement.interval
            ),
            (2, 51, 100)
        );
        assert!(!format!("{advertisement:?}").contains("mypass"));
        let password = advertisement.password.unwrap();
        assert!(
            password.matches("mypass")
                && !password.matches("mypasswd")
                && !password.matches("mypass\0\0x")
        );
    }

    #[test]
    fn parses_an_advertisement_with_priority_zero() {
        let payload = with_checksum(
            vec![0x31, 10, 0, 1, 0, 10, 0, 0, 10, 0, 0, 10],
            &v4_pseudo(12),
        );
        assert_eq!(
            parse_advertisement(&v4_packet(&payload)).unwrap().priority,
            0
        );
    }

    proptest::proptest! {
        #[test]
        fn arbitrary_bytes_do_not_panic(packet: Vec<u8>, payload: Vec<u8>) {
            let _ = parse_advertisement(&packet);
            let _ = parse_advertisement(&v4_packet(&payload));
        }

        #[test]
        fn an_arbitrary_body_with_a_valid_checksum_does_not_panic(payload in proptest::collection::vec(proptest::num::u8::ANY, 8..64), is_version_2: bool) {
            let mut payload = payload;
            payload[0] = if is_version_2 { 0x21 } else { 0x31 };
            payload[6..8].fill(0);
            let _ = parse_advertisement(&v4_packet(&with_checksum(payload, &[])));
        }
    }
}
