//! The floating address as it is on the wire.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use cluster::InterfaceName;
use engine::{HostFacts, Result};
use keepalived::wire::{self, ClaimKind, HeardRouter, MacAddress, ProbePace};
use keepalived::{KeepalivedSettings, WireObservation};

use super::finding::DoctorFinding;
use crate::membership::Membership;

const VIP: &str = "vip";
const DUPLICATE: &str = "vip-duplicate";

/// Routers announce each second at most, so this hears them all.
const LISTEN: Duration = Duration::from_millis(1200);

/// Returns the VIP if this host shares a layer 2 network with the VIP. Other hosts receive neither
/// VRRP advertisements nor ARP replies for the VIP.
pub(crate) fn on_link_vip(member: &Membership, facts: &HostFacts) -> Option<IpAddr> {
    let vip = member.vip()?.addr();
    (member.vrrp.is_some() || facts.is_on_link(&member.interface, vip)).then_some(vip)
}

/// Observation of the wire, without this host itself.
pub struct WireState {
    /// Hosts that answer for the VIP.
    answers: BTreeSet<MacAddress>,
    /// VRRP routers of its family.
    heard: Vec<HeardRouter>,
}

/// Asks who has the VIP, and listens meanwhile.
///
/// # Errors
/// When the wire cannot be used.
pub async fn observe_wire(
    interface: &InterfaceName,
    vip: IpAddr,
    interval: Option<Duration>,
) -> Result<WireState> {
    let limit = interval.map_or(LISTEN, |i| LISTEN.max(i.mul_f32(1.2)));
    let (claims, heard) = tokio::try_join!(
        wire::who_has(interface, vip, ProbePace::Careful),
        wire::listen_for_adverts(interface, vip.is_ipv6(), limit, |_| false)
    )?;
    let claims = wire::without_sibling_nics(interface, vip, claims, &heard).await?;
    // other hosts may be looking at the same moment: who asks does not have it
    let answers = claims
        .into_iter()
        .filter(|c| c.how == ClaimKind::Answers)
        .map(|c| c.mac)
        .collect();
    Ok(WireState { answers, heard })
}

impl WireState {
    /// Hosts that announce the VIP, and want to go on doing so.
    fn vip_announcers(&self, vip: IpAddr) -> BTreeMap<MacAddress, IpAddr> {
        self.heard
            .iter()
            .filter(|h| h.advert.addresses.contains(&vip) && h.advert.priority > 0)
            .map(|h| (h.mac, h.advert.source))
            .collect()
    }

    /// The checks `vip` and `vip-duplicate` on a host of the cluster. `here`: whether this host has
    /// the VIP.
    pub fn check_vip(&self, vip: IpAddr, here: bool) -> [DoctorFinding; 2] {
        let announcers = self.vip_announcers(vip);
        [
            self.check_holder(vip, here, &announcers),
            self.check_duplicate(vip, here, &announcers),
        ]
    }

    /// Exactly one host holds it.
    fn check_holder(
        &self,
        vip: IpAddr,
        here: bool,
        announcers: &BTreeMap<MacAddress, IpAddr>,
    ) -> DoctorFinding {
        let others: Vec<String> = announcers.values().map(ToString::to_string).collect();
        match (here, others.as_slice()) {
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
            // unicast adverts are not for us to hear
            (false, []) if !self.answers.is_empty() => DoctorFinding::ok(
                VIP,
                format!("the VIP {vip} is held by {}", join_macs(&self.answers)),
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

    /// Nobody answers for it who does not announce it.
    fn check_duplicate(
        &self,
        vip: IpAddr,
        here: bool,
        announcers: &BTreeMap<MacAddress, IpAddr>,
    ) -> DoctorFinding {
        let strangers: BTreeSet<MacAddress> = self
            .answers
            .iter()
            .filter(|m| !announcers.contains_key(m))
            .copied()
            .collect();
        // Other hosts do not receive unicast advertisements.
        let holder_is_unknown = !here && announcers.is_empty();
        if strangers.is_empty() || (holder_is_unknown && strangers.len() == 1) {
            return DoctorFinding::ok(
                DUPLICATE,
                format!("no IP address conflict for the VIP {vip}"),
            );
        }
        if holder_is_unknown {
            let why = format!(
                "several MAC addresses respond for the VIP {vip}, and can belong to one server \
                 with several network interfaces: {}",
                join_macs(&strangers)
            );
            let hint = "run `smartup doctor --local` on the server that holds the VIP";
            return DoctorFinding::unknown(DUPLICATE, why, Some(hint.to_owned()));
        }
        let what = format!(
            "IP address conflict: the VIP {vip} is also used by {}",
            join_macs(&strangers)
        );
        DoctorFinding::fail(
            DUPLICATE,
            what,
            "find the host by its MAC address (in `ip neigh` or the MAC table of the switch), and \
             remove the VIP from that host",
        )
    }

    /// The checks `router-id` and `vrrp-match` on a server.
    pub fn check_settings(&self, settings: &KeepalivedSettings, here: bool) -> Vec<DoctorFinding> {
        let vip = settings.vip.addr();
        let ours = self.heard.iter().any(|h| h.advert.addresses.contains(&vip));
        let mut found = self.through_keepalived(settings);
        if here && !ours {
            // who holds it hears nobody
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

    /// The checks `vip` and `router-id` on a host that is to be a server.
    pub fn check_free(&self, settings: &KeepalivedSettings) -> Vec<DoctorFinding> {
        let mut found = self.through_keepalived(settings);
        found.retain(|f| f.check != "vrrp-match");
        found
    }

    fn through_keepalived(&self, settings: &KeepalivedSettings) -> Vec<DoctorFinding> {
        let claims = self
            .answers
            .iter()
            .map(|mac| wire::AddressClaim {
                mac: *mac,
                how: ClaimKind::Answers,
            })
            .collect();
        let seen = WireObservation {
            here: false,
            claims,
            heard: self.heard.clone(),
        };
        keepalived::check_wire(settings, true, &seen)
            .into_iter()
            .map(DoctorFinding::from)
            .collect()
    }
}

fn split_brain(vip: IpAddr, count: usize, who: &str) -> DoctorFinding {
    let hint = "allow VRRP (IP protocol 112) between all servers. The network must forward \
        multicast traffic unless VRRP is configured for unicast";
    DoctorFinding::fail(
        VIP,
        format!("split brain: {count} hosts hold the VIP {vip} ({who})"),
        hint,
    )
}

fn join_macs(of: &BTreeSet<MacAddress>) -> String {
    of.iter()
        .map(ToString::to_string)
        .collect::<Vec<_>>()
        .join(", ")
}

#[cfg(test)]
mod tests {
    use keepalived::wire::VrrpAdvert;

    use super::super::finding::DoctorVerdict;
    use super::*;

    fn vip() -> IpAddr {
        "10.0.0.10".parse().unwrap()
    }

    fn mac(n: u8) -> MacAddress {
        MacAddress([2, 0x79, 0, 0, 0, n])
    }

    fn announces(n: u8, priority: u8) -> HeardRouter {
        let source = IpAddr::from([10, 0, 0, n]);
        HeardRouter {
            mac: mac(n),
            advert: VrrpAdvert {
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

    fn judged(
        here: bool,
        answers: &[u8],
        heard: Vec<HeardRouter>,
    ) -> (DoctorVerdict, DoctorVerdict, String) {
        let wire = WireState {
            answers: answers.iter().map(|n| mac(*n)).collect(),
            heard,
        };
        let [holder, duplicate] = wire.check_vip(vip(), here);
        (
            holder.verdict,
            duplicate.verdict,
            format!("{}; {}", holder.message, duplicate.message),
        )
    }

    #[test]
    fn one_holder_is_fine_wherever_it_is_seen_from() {
        use DoctorVerdict::Ok;
        for (here, answers, heard) in [
            (true, &[][..], vec![]),
            (false, &[11], vec![announces(11, 100)]),
            // unicast
            (false, &[11], vec![]),
            // it has just moved from h12 to h11
            (false, &[11], vec![announces(11, 100), announces(12, 0)]),
            (true, &[], vec![announces(12, 0)]),
        ] {
            let (holder, duplicate, what) = judged(here, answers, heard);
            assert_eq!((holder, duplicate), (Ok, Ok), "{what}");
        }
    }

    #[test]
    fn two_that_announce_are_a_split_brain_and_one_that_only_answers_is_a_stranger() {
        let (holder, duplicate, what) = judged(true, &[12], vec![announces(12, 100)]);
        assert_eq!(
            (holder, duplicate),
            (DoctorVerdict::Fail, DoctorVerdict::Ok),
            "{what}"
        );
        assert!(what.contains("10.0.0.10 (this host, 10.0.0.12)"), "{what}");
        let (holder, duplicate, what) = judged(true, &[99], vec![]);
        assert_eq!(
            (holder, duplicate),
            (DoctorVerdict::Ok, DoctorVerdict::Fail),
            "{what}"
        );
        let (holder, duplicate, what) = judged(false, &[11, 99], vec![announces(11, 100)]);
        assert_eq!(
            (holder, duplicate),
            (DoctorVerdict::Ok, DoctorVerdict::Fail),
            "{what}"
        );
        assert!(what.ends_with(" 02:79:00:00:00:63"), "{what}");
    }

    #[test]
    fn several_replies_without_an_advertisement_prove_no_conflict() {
        let (holder, duplicate, what) = judged(false, &[11, 61], vec![]);
        assert_eq!(
            (holder, duplicate),
            (DoctorVerdict::Ok, DoctorVerdict::Unknown),
            "{what}"
        );
    }

    #[test]
    fn nobody() {
        assert_eq!(judged(false, &[], vec![]).0, DoctorVerdict::Fail);
    }
}
