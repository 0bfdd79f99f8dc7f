//! Attributes ARP replies to hosts that have several NICs in the VIP's subnet.
//!
//! By default, Linux replies to an ARP request for any of its addresses on every NIC (`arp_ignore`
//! in the kernel's ip-sysctl documentation). One host can therefore claim the VIP with several MAC
//! addresses.

use std::collections::BTreeSet;
use std::net::IpAddr;

use config::InterfaceName;
use system::{Machine, Result};

use super::{AddressClaim, ClaimKind, MacAddress, ObservedRouter, ProbePace, who_has};

/// Removes the claims that come from another NIC of this host, or from another NIC of a host that
/// advertises the VIP. Claims to an IPv6 VIP stay unchanged, because only the NIC that has an IPv6
/// address replies to neighbor discovery.
///
/// If a MAC address replies for the VIP without advertising it, this function probes the source
/// address of each advertiser. Each probe takes 0.3 s.
///
/// # Errors
/// Fails if a probe cannot be sent. See [`who_has`].
pub async fn without_sibling_nics(
    machine: &Machine,
    interface: &InterfaceName,
    vip: IpAddr,
    mut claims: Vec<AddressClaim>,
    routers: &[ObservedRouter],
) -> Result<Vec<AddressClaim>> {
    if vip.is_ipv6() {
        return Ok(claims);
    }

    let own = own_macs(machine)?;
    claims.retain(|claim| !own.contains(&claim.mac.to_string()));

    let advertisers = Advertisers::of(vip, routers);
    for source in &advertisers.sources {
        if advertisers.explain_all(&claims) {
            break;
        }
        let replies = who_has(machine, interface, *source, ProbePace::Quick).await?;
        advertisers.remove_siblings(&mut claims, &replies);
    }
    Ok(claims)
}

/// Returns the MAC addresses of all interfaces of this host, as sysfs prints them.
fn own_macs(machine: &Machine) -> Result<BTreeSet<String>> {
    // An interface can disappear at any time. A missing address only keeps a claim.
    Ok(machine
        .fs
        .entries("/sys/class/net")?
        .into_iter()
        .filter_map(|link| machine.fs.read_to_string(link.join("address")).ok())
        .map(|mac| mac.trim().to_owned())
        .collect())
}

/// The MAC addresses and IP addresses of the hosts that send VRRP advertisements for the VIP.
struct Advertisers {
    /// The source MAC addresses of the VRRP advertisements for the VIP.
    macs: BTreeSet<MacAddress>,
    /// The source IP addresses of the VRRP advertisements for the VIP, excluding the VIP itself.
    sources: BTreeSet<IpAddr>,
}

impl Advertisers {
    fn of(vip: IpAddr, routers: &[ObservedRouter]) -> Self {
        let advertisers = routers
            .iter()
            .filter(|router| router.advertisement.addresses.contains(&vip));
        Self {
            macs: advertisers.clone().map(|router| router.mac).collect(),
            // A probe for the VIP itself would attribute every claim to the advertiser.
            sources: advertisers
                .map(|router| router.advertisement.source)
                .filter(|source| *source != vip)
                .collect(),
        }
    }

    /// Returns true if every MAC address that holds the VIP according to `claims` also sends VRRP
    /// advertisements for the VIP.
    fn explain_all(&self, claims: &[AddressClaim]) -> bool {
        replying(claims).all(|mac| self.macs.contains(&mac))
    }

    /// Removes the VIP claims that come from another NIC of an advertising host. Such a NIC appears
    /// in `replies`, the ARP replies for the host's own address, but sends no VRRP advertisements.
    fn remove_siblings(&self, claims: &mut Vec<AddressClaim>, replies: &[AddressClaim]) {
        claims.retain(|claim| {
            self.macs.contains(&claim.mac) || !replying(replies).any(|mac| mac == claim.mac)
        });
    }
}

fn replying(claims: &[AddressClaim]) -> impl Iterator<Item = MacAddress> {
    claims
        .iter()
        .filter(|claim| claim.kind == ClaimKind::Holds)
        .map(|claim| claim.mac)
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use super::*;
    use crate::wire::VrrpAdvertisement;

    const VIP: IpAddr = IpAddr::V4(Ipv4Addr::new(10, 0, 0, 10));

    fn claim(nic: u8, kind: ClaimKind) -> AddressClaim {
        AddressClaim {
            mac: MacAddress([2, 0x79, 0, 0, 0, nic]),
            kind,
        }
    }

    fn reply(nic: u8) -> AddressClaim {
        claim(nic, ClaimKind::Holds)
    }

    /// Returns an advertisement for `address` from 10.0.0.`host`, whose NIC has the same number.
    fn advertisement(host: u8, address: IpAddr) -> ObservedRouter {
        ObservedRouter {
            mac: reply(host).mac,
            advertisement: VrrpAdvertisement {
                source: IpAddr::from([10, 0, 0, host]),
                version: 3,
                router_id: 10,
                priority: 100,
                interval: 10,
                addresses: vec![address],
                password: None,
            },
        }
    }

    #[test]
    fn a_second_nic_is_removed_and_another_host_remains() {
        let advertisers = Advertisers::of(VIP, &[advertisement(11, VIP)]);
        let mut claims = vec![reply(11), reply(61), reply(99)];
        let replies = [reply(11), reply(61), claim(99, ClaimKind::Probes)];
        advertisers.remove_siblings(&mut claims, &replies);
        assert_eq!(claims, [reply(11), reply(99)]);
    }

    #[test]
    fn only_an_unexplained_reply_requires_a_probe() {
        let advertisers = Advertisers::of(VIP, &[advertisement(11, VIP)]);
        assert!(advertisers.explain_all(&[reply(11), claim(12, ClaimKind::Probes)]));
        assert!(!advertisers.explain_all(&[reply(11), reply(61)]));
    }

    #[test]
    fn neither_another_virtual_router_nor_the_vip_is_probed() {
        let routers = [
            advertisement(10, VIP),
            advertisement(11, VIP),
            advertisement(12, IpAddr::from([10, 0, 0, 77])),
        ];
        let expected = BTreeSet::from([IpAddr::from([10, 0, 0, 11])]);
        assert_eq!(Advertisers::of(VIP, &routers).sources, expected);
    }
}
