//! Checks of the VIP and of VRRP, based on the traffic on the layer 2 network.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use config::{AdvertInterval, InterfaceName};
use keepalived::wire::{self, ClaimKind, MacAddress, ObservedRouter};
use keepalived::{KeepalivedSettings, WireObservation};
use system::{HostFacts, Machine, Result};

use super::finding::DoctorFinding;
use crate::membership::Membership;

const VIP: &str = "vip";
const DUPLICATE: &str = "vip-duplicate";

/// Returns the VIP if this host shares a layer 2 network with the VIP. Other hosts receive neither
/// VRRP advertisements nor ARP replies for the VIP.
pub(crate) fn on_link_vip(member: &Membership, facts: &HostFacts) -> Option<IpAddr> {
    let vip = member.vip()?.addr();
    (member.vrrp.is_some() || facts.is_on_link(&member.interface, vip)).then_some(vip)
}

/// The ARP or neighbor discovery replies for the VIP and the VRRP routers that were observed on the
/// layer 2 network, excluding this host.
pub struct NetworkState {
    /// The MAC addresses that reply to ARP or neighbor discovery requests for the VIP.
    responders: BTreeSet<MacAddress>,
    /// The VRRP routers that advertise in the address family of the VIP.
    routers: Vec<ObservedRouter>,
}

/// Probes for the hosts that hold the VIP, and concurrently listens for VRRP advertisements.
///
/// # Errors
/// Fails if packets cannot be sent or received on the interface.
pub async fn observe_network(
    machine: &Machine,
    interface: &InterfaceName,
    vip: IpAddr,
    interval: Option<AdvertInterval>,
) -> Result<NetworkState> {
    let duration = interval.unwrap_or(AdvertInterval::SECOND).listen_duration();
    let (responders, routers) = keepalived::observe_vip(machine, interface, vip, duration).await?;
    Ok(NetworkState {
        responders,
        routers,
    })
}

impl NetworkState {
    /// Returns the hosts that advertise the VIP. Excludes priority 0, which announces that a host
    /// is releasing the VIP.
    fn vip_advertisers(&self, vip: IpAddr) -> BTreeMap<MacAddress, IpAddr> {
        self.routers
            .iter()
            .filter(|h| h.advertisement.addresses.contains(&vip) && h.advertisement.priority > 0)
            .map(|h| (h.mac, h.advertisement.source))
            .collect()
    }

    /// Returns the findings `vip` and `vip-duplicate` for a cluster member. `holds_vip` is true if
    /// this host holds the VIP.
    pub fn check_vip(&self, vip: IpAddr, holds_vip: bool) -> [DoctorFinding; 2] {
        let advertisers = self.vip_advertisers(vip);
        [
            self.check_holder(vip, holds_vip, &advertisers),
            self.check_duplicate(vip, holds_vip, &advertisers),
        ]
    }

    /// Checks that exactly one host holds the VIP.
    fn check_holder(
        &self,
        vip: IpAddr,
        holds_vip: bool,
        advertisers: &BTreeMap<MacAddress, IpAddr>,
    ) -> DoctorFinding {
        let others: Vec<String> = advertisers.values().map(ToString::to_string).collect();
        match (holds_vip, others.as_slice()) {
            (true, []) => DoctorFinding::ok(
                VIP,
                format!("this host holds the VIP {vip}, and no other host advertises it"),
            ),
            (true, others) => split_brain(
                vip,
                others.len() + 1,
                &format!("this host, {}", others.join(", ")),
            ),
            (false, [one]) => DoctorFinding::ok(VIP, format!("the VIP {vip} is held by {one}")),
            // This host does not receive the unicast advertisements between other hosts.
            (false, []) if !self.responders.is_empty() => DoctorFinding::ok(
                VIP,
                format!("the VIP {vip} is held by {}", join_macs(&self.responders)),
            ),
            (false, []) => DoctorFinding::fail(
                VIP,
                format!("no server holds the VIP {vip}"),
                "run `smartup doctor` to check that keepalived and the Kubernetes API are healthy \
                 on at least one server",
            ),
            (false, others) => split_brain(vip, others.len(), &others.join(", ")),
        }
    }

    /// Checks that every host that responds for the VIP also advertises the VIP with VRRP.
    fn check_duplicate(
        &self,
        vip: IpAddr,
        holds_vip: bool,
        advertisers: &BTreeMap<MacAddress, IpAddr>,
    ) -> DoctorFinding {
        let unexpected: BTreeSet<MacAddress> = self
            .responders
            .iter()
            .filter(|m| !advertisers.contains_key(m))
            .copied()
            .collect();

        // Other hosts do not receive unicast advertisements.
        let holder_is_unknown = !holds_vip && advertisers.is_empty();
        if unexpected.is_empty() || (holder_is_unknown && unexpected.len() == 1) {
            return DoctorFinding::ok(
                DUPLICATE,
                format!("no IP address conflict for the VIP {vip}"),
            );
        }

        if holder_is_unknown {
            let reason = format!(
                "several MAC addresses respond for the VIP {vip}, and can belong to one server \
                 with several network interfaces: {}",
                join_macs(&unexpected)
            );
            let hint = "run `smartup doctor --local` on the server that holds the VIP";
            return DoctorFinding::unknown(DUPLICATE, reason, Some(hint.to_owned()));
        }

        let message = format!(
            "IP address conflict: the VIP {vip} is also used by {}",
            join_macs(&unexpected)
        );
        DoctorFinding::fail(
            DUPLICATE,
            message,
            "find the host by its MAC address (in `ip neigh` or the MAC table of the switch), and \
             remove the VIP from that host",
        )
    }

    /// Returns the findings `router-id` and `vrrp-match` for a server.
    pub fn check_settings(
        &self,
        settings: &KeepalivedSettings,
        holds_vip: bool,
    ) -> Vec<DoctorFinding> {
        let vip = settings.vip.addr();
        let is_advertised = self
            .routers
            .iter()
            .any(|h| h.advertisement.addresses.contains(&vip));
        let mut found = self.run_keepalived_checks(settings);
        if holds_vip && !is_advertised {
            // The other servers send no advertisements while this server holds the VIP.
            found.retain(|f| f.check != "vrrp-match");
            found.push(DoctorFinding::ok(
                "vrrp-match",
                "no VRRP advertisements from other servers to compare, because this server holds \
                 the VIP",
            ));
        }
        found.retain(|f| f.check != VIP);
        found
    }

    /// Returns the findings `vip` and `router-id` for a host that will become a server.
    pub fn check_free(&self, settings: &KeepalivedSettings) -> Vec<DoctorFinding> {
        let mut found = self.run_keepalived_checks(settings);
        found.retain(|f| f.check != "vrrp-match");
        found
    }

    fn run_keepalived_checks(&self, settings: &KeepalivedSettings) -> Vec<DoctorFinding> {
        let claims = self
            .responders
            .iter()
            .map(|mac| wire::AddressClaim {
                mac: *mac,
                kind: ClaimKind::Holds,
            })
            .collect();
        let observation = WireObservation {
            has_unmanaged_vip: false,
            claims,
            routers: self.routers.clone(),
        };
        keepalived::check_wire(settings, true, &observation)
            .into_iter()
            .map(DoctorFinding::from)
            .collect()
    }
}

fn split_brain(vip: IpAddr, count: usize, hosts: &str) -> DoctorFinding {
    let hint = "allow VRRP (IP protocol 112) between all servers. The network must forward \
        multicast traffic unless VRRP is configured for unicast";
    DoctorFinding::fail(
        VIP,
        format!("split brain: {count} hosts hold the VIP {vip} ({hosts})"),
        hint,
    )
}

fn join_macs(macs: &BTreeSet<MacAddress>) -> String {
    macs.iter()
        .map(ToString::to_string)
        .collect::<Vec<_>>()
        .join(", ")
}

#[cfg(test)]
mod tests {
    use keepalived::wire::VrrpAdvertisement;

    use super::super::finding::DoctorVerdict;
    use super::*;

    fn vip() -> IpAddr {
        "10.0.0.10".parse().unwrap()
    }

    fn mac(n: u8) -> MacAddress {
        MacAddress([2, 0x79, 0, 0, 0, n])
    }

    fn router(n: u8, priority: u8) -> ObservedRouter {
        let source = IpAddr::from([10, 0, 0, n]);
        ObservedRouter {
            mac: mac(n),
            advertisement: VrrpAdvertisement {
                source,
                version: 3,
                router_id: 10,
                priority,
                interval: 10,
                addresses: vec![vip()],
                password: None,
            },
        }
    }

    fn evaluate(
        holds_vip: bool,
        responders: &[u8],
        routers: Vec<ObservedRouter>,
    ) -> (DoctorVerdict, DoctorVerdict, String) {
        let wire = NetworkState {
            responders: responders.iter().map(|n| mac(*n)).collect(),
            routers,
        };
        let [holder, duplicate] = wire.check_vip(vip(), holds_vip);
        (
            holder.verdict,
            duplicate.verdict,
            format!("{}; {}", holder.message, duplicate.message),
        )
    }

    #[test]
    fn a_single_vip_owner_passes_on_every_host() {
        use DoctorVerdict::Ok;
        for (holds_vip, responders, routers) in [
            (true, &[][..], vec![]),
            (false, &[11], vec![router(11, 100)]),
            // The servers use unicast VRRP.
            (false, &[11], vec![]),
            // The VIP has just moved from h12 to h11.
            (false, &[11], vec![router(11, 100), router(12, 0)]),
            (true, &[], vec![router(12, 0)]),
        ] {
            let (holder, duplicate, message) = evaluate(holds_vip, responders, routers);
            assert_eq!((holder, duplicate), (Ok, Ok), "{message}");
        }
    }

    #[test]
    fn distinguishes_a_split_brain_from_an_address_conflict() {
        let (holder, duplicate, message) = evaluate(true, &[12], vec![router(12, 100)]);
        assert_eq!(
            (holder, duplicate),
            (DoctorVerdict::Fail, DoctorVerdict::Ok),
            "{message}"
        );
        assert!(
            message.contains("10.0.0.10 (this host, 10.0.0.12)"),
            "{message}"
        );
        let (holder, duplicate, message) = evaluate(true, &[99], vec![]);
        assert_eq!(
            (holder, duplicate),
            (DoctorVerdict::Ok, DoctorVerdict::Fail),
            "{message}"
        );
        let (holder, duplicate, message) = evaluate(false, &[11, 99], vec![router(11, 100)]);
        assert_eq!(
            (holder, duplicate),
            (DoctorVerdict::Ok, DoctorVerdict::Fail),
            "{message}"
        );
        assert!(message.ends_with(" 02:79:00:00:00:63"), "{message}");
    }

    #[test]
    fn several_replies_without_an_advertisement_prove_no_conflict() {
        let (holder, duplicate, message) = evaluate(false, &[11, 61], vec![]);
        assert_eq!(
            (holder, duplicate),
            (DoctorVerdict::Ok, DoctorVerdict::Unknown),
            "{message}"
        );
    }

    #[test]
    fn fails_if_no_host_holds_the_vip() {
        assert_eq!(evaluate(false, &[], vec![]).0, DoctorVerdict::Fail);
    }
}
