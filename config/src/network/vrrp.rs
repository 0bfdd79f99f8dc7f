//! The VRRP settings that must match on all servers.

use std::fmt;
use std::net::IpAddr;
use std::str::FromStr;
use std::time::Duration;

use derive_more::Display;
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use crate::{AuthPass, InvalidInput};

/// The virtual router ID, from 1 to 255, which distinguishes the virtual routers on one network
/// segment (RFC 5798, section 5.2.3).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize, Display)]
#[serde(try_from = "u8", into = "u8")]
pub struct RouterId(u8);

impl RouterId {
    /// Derives the router ID from the VIP, so that every host computes the same ID.
    ///
    /// For IPv4, the ID is the last byte of the address, so two clusters in one /24 network get
    /// different IDs. For IPv6, or if the last byte is 0, the ID is a byte of the hash of the
    /// address.
    pub fn for_vip(vip: IpAddr) -> Self {
        let byte = match vip {
            IpAddr::V4(a) if a.octets()[3] != 0 => a.octets()[3],
            IpAddr::V4(a) => hash_byte(&a.octets()),
            IpAddr::V6(a) => hash_byte(&a.octets()),
        };
        Self(byte)
    }

    pub fn get(self) -> u8 {
        self.0
    }
}

fn hash_byte(bytes: &[u8]) -> u8 {
    Sha256::digest(bytes)
        .iter()
        .copied()
        .find(|b| *b != 0)
        .unwrap_or(1)
}

impl TryFrom<u8> for RouterId {
    type Error = InvalidInput;
    fn try_from(n: u8) -> Result<Self, InvalidInput> {
        if n == 0 {
            Err(invalid_router_id(n))
        } else {
            Ok(Self(n))
        }
    }
}

impl FromStr for RouterId {
    type Err = InvalidInput;
    fn from_str(s: &str) -> Result<Self, InvalidInput> {
        Self::try_from(s.parse::<u8>().map_err(|_| invalid_router_id(s))?)
    }
}

fn invalid_router_id(value: impl fmt::Display) -> InvalidInput {
    InvalidInput::new("VRRP router ID", value, "must be between 1 and 255")
}

impl From<RouterId> for u8 {
    fn from(r: RouterId) -> Self {
        r.0
    }
}

/// The VRRP priority of a healthy server, from 2 to 254.
///
/// Priority 1 is reserved for a server that is not ready, and 255 for the address owner. The
/// priority matters only if several servers claim the VIP at the same time, because no server
/// preempts another. The value is derived from the host part of the node address. If two values are
/// equal, the higher address wins (RFC 5798, section 6.4.3).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct VrrpPriority(u8);

impl VrrpPriority {
    /// Returns the VRRP priority of the server that has the node address `addr`.
    pub fn for_node(addr: IpAddr) -> Self {
        let host = match addr {
            IpAddr::V4(a) => u16::from_be_bytes([a.octets()[2], a.octets()[3]]),
            IpAddr::V6(a) => a.segments()[7],
        };
        let [_, low] = (host % 253 + 2).to_be_bytes();
        Self(low)
    }

    pub fn get(self) -> u8 {
        self.0
    }
}

/// The interval between VRRP advertisements, in centiseconds, which is the unit of VRRPv3 (RFC
/// 5798, section 5.2.7).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "u16", into = "u16")]
pub struct AdvertInterval(u16);

impl AdvertInterval {
    /// An advertisement interval of 0.1 s. The measured failover time after a power loss is 0.4 s,
    /// which is three intervals plus the skew time.
    pub const FAST: Self = Self(10);
    /// An advertisement interval of 1 s, which is the minimum for VRRPv2.
    pub const SECOND: Self = Self(100);

    pub fn centiseconds(self) -> u16 {
        self.0
    }

    pub fn as_duration(self) -> Duration {
        Duration::from_millis(u64::from(self.0) * 10)
    }

    /// Returns the time to listen for VRRP advertisements in order to detect every active router.
    ///
    /// The time is 1.2 advertisement intervals, which leaves a margin for a late advertisement. The
    /// minimum is 1.2 s, because other routers can use the VRRP default interval of 1 s. If the
    /// interval is unknown, call this method on [`Self::SECOND`].
    pub fn listen_duration(self) -> Duration {
        self.as_duration().max(Self::SECOND.as_duration()) * 6 / 5
    }
}

impl TryFrom<u16> for AdvertInterval {
    type Error = InvalidInput;
    fn try_from(n: u16) -> Result<Self, InvalidInput> {
        if (1..=4095).contains(&n) {
            Ok(Self(n))
        } else {
            Err(InvalidInput::new(
                "VRRP advertisement interval",
                n,
                "must be between 1 and 4095 centiseconds",
            ))
        }
    }
}

impl From<AdvertInterval> for u16 {
    fn from(a: AdvertInterval) -> Self {
        a.0
    }
}

impl fmt::Display for AdvertInterval {
    /// Formats the interval in seconds, as keepalived's `advert_int` requires.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.0.is_multiple_of(100) {
            write!(f, "{}", self.0 / 100)
        } else {
            write!(
                f,
                "{}",
                format!("{}.{:02}", self.0 / 100, self.0 % 100).trim_end_matches('0')
            )
        }
    }
}

/// The VRRP protocol version. Servers with different versions cause a split brain.
#[derive(Debug, Clone)]
pub enum VrrpVersion {
    /// VRRPv2, with a plain-text password and one advertisement per second, as in Virtuozzo's
    /// manual.
    V2(AuthPass),
    /// VRRPv3, which has no password and supports advertisement intervals as short as one
    /// centisecond.
    V3,
}

impl VrrpVersion {
    /// Returns 2 or 3, the value of the version field in a VRRP packet.
    pub fn number(&self) -> u8 {
        match self {
            VrrpVersion::V2(_) => 2,
            VrrpVersion::V3 => 3,
        }
    }
}

/// The VRRP settings that must match on all servers.
#[derive(Debug, Clone)]
pub struct VrrpSettings {
    /// The VRRP version, including the password for version 2.
    pub version: VrrpVersion,
    pub router_id: RouterId,
    pub advert_interval: AdvertInterval,
    /// The addresses of the servers as VRRP unicast peers, for networks without multicast. An empty
    /// list selects multicast.
    pub unicast: Vec<IpAddr>,
}

impl VrrpSettings {
    /// Returns the VRRP settings for a VIP. Selects version 2 if `auth` contains a password, and
    /// version 3 otherwise.
    ///
    /// # Errors
    /// Fails if a password is combined with an IPv6 VIP, because VRRPv2 supports only IPv4 (RFC
    /// 3768). Also fails if a unicast peer is not in the IP family of the VIP.
    pub fn for_vip(
        vip: IpAddr,
        auth: Option<AuthPass>,
        unicast: Vec<IpAddr>,
    ) -> Result<Self, InvalidInput> {
        let (version, advert_interval) = match auth {
            Some(_) if vip.is_ipv6() => {
                return Err(InvalidInput::invalid_secret(
                    "VRRP password",
                    "a password requires VRRP version 2, which does not support IPv6",
                ));
            }
            Some(pass) => (VrrpVersion::V2(pass), AdvertInterval::SECOND),
            None => (VrrpVersion::V3, AdvertInterval::FAST),
        };

        if let Some(other) = unicast.iter().find(|a| a.is_ipv4() != vip.is_ipv4()) {
            return Err(InvalidInput::new(
                "unicast peer",
                other,
                "must have the same IP family as the VIP",
            ));
        }

        Ok(Self {
            version,
            router_id: RouterId::for_vip(vip),
            advert_interval,
            unicast,
        })
    }

    /// Returns true if both settings have the same VRRP version, password, router ID and
    /// advertisement interval. Ignores the unicast peers.
    pub fn agrees_with(&self, other: &Self) -> bool {
        let same_version = match (&self.version, &other.version) {
            (VrrpVersion::V2(a), VrrpVersion::V2(b)) => a.expose() == b.expose(),
            (VrrpVersion::V3, VrrpVersion::V3) => true,
            _ => false,
        };
        same_version
            && self.router_id == other.router_id
            && self.advert_interval == other.advert_interval
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn router_id_and_priority_are_derived_from_addresses() {
        assert_eq!(RouterId::for_vip("10.0.0.10".parse().unwrap()).get(), 10);
        assert_ne!(RouterId::for_vip("10.0.1.0".parse().unwrap()).get(), 0);
        assert_eq!(
            RouterId::for_vip("fd00::10".parse().unwrap()),
            RouterId::for_vip("fd00::10".parse().unwrap())
        );
        let p = |s: &str| VrrpPriority::for_node(s.parse().unwrap()).get();
        assert!(p("10.0.0.11") != p("10.0.0.12") && p("10.0.0.11") != p("10.0.0.13"));
        assert!((0..=255).all(|host| p(&format!("10.0.0.{host}")) > 1));
    }

    #[test]
    fn formats_the_interval_in_seconds_for_keepalived() {
        for (n, s) in [
            (10, "0.1"),
            (20, "0.2"),
            (5, "0.05"),
            (100, "1"),
            (125, "1.25"),
            (4095, "40.95"),
        ] {
            assert_eq!(AdvertInterval::try_from(n).unwrap().to_string(), s);
        }
    }

    #[test]
    fn the_listen_duration_exceeds_the_interval_and_the_default_interval() {
        for (centiseconds, millis) in [(10, 1200), (100, 1200), (125, 1500), (4095, 49_140)] {
            let interval = AdvertInterval::try_from(centiseconds).unwrap();
            assert_eq!(interval.listen_duration(), Duration::from_millis(millis));
        }
    }

    #[test]
    fn a_password_means_version_2() {
        let v = VrrpSettings::for_vip(
            "10.0.0.10".parse().unwrap(),
            Some(AuthPass::parse("mypasswd").unwrap()),
            vec![],
        )
        .unwrap();
        assert_eq!(
            (v.version.number(), v.advert_interval),
            (2, AdvertInterval::SECOND)
        );
        assert!(
            VrrpSettings::for_vip(
                "fd00::10".parse().unwrap(),
                Some(AuthPass::parse("x").unwrap()),
                vec![]
            )
            .is_err()
        );
    }

    proptest::proptest! {
        #[test]
        fn priorities_and_ids_are_in_range(a: u32, b: u128) {
            for ip in [IpAddr::V4(a.into()), IpAddr::V6(b.into())] {
                assert!((2..=254).contains(&VrrpPriority::for_node(ip).get()));
                assert_ne!(RouterId::for_vip(ip).get(), 0);
            }
        }
    }
}
