//! Verdicts on what was seen on the wire. Pure.

use std::collections::BTreeSet;
use std::net::IpAddr;

use cluster::{PreflightCheck, VrrpVersion};
use engine::{Error, HostOption, PreflightFinding};

use crate::KeepalivedSettings;
use crate::wire::{AddressClaim, ClaimKind, HeardRouter, MacAddress, VrrpAdvert};

/// Observation of the wire before this host became a server of the cluster.
#[derive(Debug, Clone, Default)]
pub struct WireObservation {
    /// True if this host has the VIP already, though smartup did not put it there.
    pub here: bool,
    /// Claims to the VIP.
    pub claims: Vec<AddressClaim>,
    /// The VRRP routers of the VIP's family.
    pub heard: Vec<HeardRouter>,
}

/// The checks `vip` and `router-id`, and on a join `vrrp-match`.
///
/// The first server needs a VIP that nobody has. A server that joins expects the others to announce
/// it, all alike and as its ticket says: two versions, passwords or (in version 2) intervals at
/// once make every server take the VIP.
pub fn check_wire(
    settings: &KeepalivedSettings,
    joining: bool,
    seen: &WireObservation,
) -> Vec<PreflightFinding> {
    let vip = settings.vip.addr();
    let (ours, others): (Vec<&HeardRouter>, Vec<&HeardRouter>) = seen
        .heard
        .iter()
        .partition(|h| h.advert.addresses.contains(&vip));
    let mut found = vec![if joining {
        vip_of_a_joiner(settings, seen, &ours)
    } else {
        vip_of_the_first(vip, seen, &ours)
    }];
    found.push(router_id(settings, &others));
    if joining {
        found.push(vrrp_match(settings, &ours));
    }
    found
}

fn already_here(vip: IpAddr) -> PreflightFinding {
    let what =
        format!("{vip} is an address of this host already, and smartup did not put it there");
    PreflightFinding::fail(
        PreflightCheck::Vip,
        &Error::refused(what).hint(
            "take it off the interface and out of the network's configuration, or choose \
             another VIP",
        ),
    )
}

/// Advice for servers that would not speak to a new one.
const INTRODUCE: &str = "all servers have to know a new one before it takes part: with \
                         cluster.yaml, run smartup apply for all hosts; by hand, run smartup init \
                         on the first server with --unicast-peer and all addresses, then join on \
                         the others with a new ticket, and here last";

fn vip_of_the_first(
    vip: IpAddr,
    seen: &WireObservation,
    ours: &[&HeardRouter],
) -> PreflightFinding {
    if seen.here {
        return already_here(vip);
    }
    if !ours.is_empty() {
        let what = format!("{vip} is announced already: {}", join_routers(ours));
        let hint = "to make this host a server of that cluster: smartup join --role server; for a \
                    new cluster choose another VIP";
        return PreflightFinding::fail(PreflightCheck::Vip, &Error::refused(what).hint(hint));
    }
    if !seen.claims.is_empty() {
        return vip_taken(vip, &seen.claims);
    }
    PreflightFinding::ok(PreflightCheck::Vip, format!("nobody on the wire has {vip}"))
}

/// Another joiner's probe is no claim: several servers may join at the same moment.
fn vip_of_a_joiner(
    settings: &KeepalivedSettings,
    seen: &WireObservation,
    ours: &[&HeardRouter],
) -> PreflightFinding {
    let vip = settings.vip.addr();
    if seen.here {
        return already_here(vip);
    }
    let announcers: BTreeSet<MacAddress> = ours.iter().map(|h| h.mac).collect();
    let answers: Vec<AddressClaim> = seen
        .claims
        .iter()
        .filter(|c| c.how == ClaimKind::Answers)
        .cloned()
        .collect();
    let strangers: Vec<AddressClaim> = answers
        .iter()
        .filter(|c| !announcers.contains(&c.mac))
        .cloned()
        .collect();
    if answers.is_empty() && ours.is_empty() {
        return PreflightFinding::ok(PreflightCheck::Vip, format!("nobody on the wire has {vip}"));
    }
    if !settings.vrrp.unicast.is_empty() && ours.is_empty() {
        let what = format!(
            "{vip} is held by {}, which does not announce it to this host: both would have it",
            join_macs(&answers)
        );
        return PreflightFinding::fail(PreflightCheck::Vip, &Error::refused(what).hint(INTRODUCE));
    }
    if ours.is_empty() {
        let what = format!(
            "{vip} is held by {}, but no VRRP adverts of it are heard",
            join_macs(&answers)
        );
        let hint = format!(
            "Either another host uses the address, or the network blocks multicast (224.0.0.18, \
             ff02::12), in which case every server would claim the VIP. Allow multicast, or set \
             up all servers with {}",
            HostOption::Unicast
        );
        return PreflightFinding::fail(PreflightCheck::Vip, &Error::refused(what).hint(hint));
    }
    if !strangers.is_empty() {
        return vip_taken(vip, &strangers);
    }
    let holders: BTreeSet<IpAddr> = ours
        .iter()
        .filter(|h| h.advert.priority > 0)
        .map(|h| h.advert.source)
        .collect();
    if holders.len() > 1 {
        let all: Vec<String> = holders.iter().map(ToString::to_string).collect();
        let what = format!(
            "{} hosts announce {vip} at once: {}",
            holders.len(),
            all.join(", ")
        );
        return PreflightFinding::warn(
            PreflightCheck::Vip,
            what,
            "VRRP does not get from one to the other: look at their firewalls (IP protocol 112)",
        );
    }
    PreflightFinding::ok(PreflightCheck::Vip, format!("{vip} is held by the cluster"))
}

fn vip_taken(vip: IpAddr, by: &[AddressClaim]) -> PreflightFinding {
    let verb = if by.iter().all(|c| c.how == ClaimKind::Probes) {
        "is about to be taken"
    } else {
        "is taken"
    };
    let what = format!(
        "{vip} {verb} by another host on the wire: {}",
        join_macs(by)
    );
    PreflightFinding::fail(
        PreflightCheck::Vip,
        &Error::refused(what).hint(
            "choose an address that nobody has, or find that host by its hardware address and \
             take it off there",
        ),
    )
}

fn router_id(settings: &KeepalivedSettings, others: &[&HeardRouter]) -> PreflightFinding {
    let id = settings.vrrp.router_id;
    let same: Vec<&HeardRouter> = others
        .iter()
        .filter(|h| h.advert.router_id == id.get())
        .copied()
        .collect();
    if same.is_empty() {
        return PreflightFinding::ok(
            PreflightCheck::RouterId,
            format!("nobody else on the wire uses the VRRP router id {id}"),
        );
    }
    let what = format!(
        "the VRRP router id {id} is used by another router: {}",
        join_routers(&same)
    );
    let hint = "choose a VIP with another last number (the id is derived from it), or give the \
                other router another id";
    PreflightFinding::fail(PreflightCheck::RouterId, &Error::refused(what).hint(hint))
}

fn vrrp_match(settings: &KeepalivedSettings, ours: &[&HeardRouter]) -> PreflightFinding {
    let vip = settings.vip.addr();
    let vrrp = &settings.vrrp;
    let differing: Vec<&HeardRouter> = ours
        .iter()
        .filter(|h| !settings_match(settings, &h.advert))
        .copied()
        .collect();
    if !differing.is_empty() {
        let wrong_password = differing.iter().any(|h| {
            h.advert.version == vrrp.version.number()
                && h.advert.password.is_some()
                && !password_is(settings, &h.advert)
        });
        let mut what = format!(
            "this host would speak VRRP version {} with id {} each {} s, but the servers do \
             not: {}",
            vrrp.version.number(),
            vrrp.router_id,
            vrrp.advert,
            join_routers(&differing)
        );
        if wrong_password {
            what.push_str("; their password is another one");
        }
        let hint = format!(
            "With different VRRP settings, every server claims the VIP. To use the settings of \
             the cluster, list its servers in cluster.yaml and run `smartup apply`, or join with \
             a token from `smartup ticket --role server`. If the cluster was installed manually, \
             run `smartup init --vip {vip}` on its first server before you create the token"
        );
        return PreflightFinding::fail(PreflightCheck::VrrpMatch, &Error::refused(what).hint(hint));
    }
    if ours.is_empty() {
        let hint = "look whether a server holds the VIP (smartup status there), and whether the \
                    network lets multicast through";
        return PreflightFinding::warn(
            PreflightCheck::VrrpMatch,
            format!(
                "no VRRP adverts of {vip} are heard: no server holds it, or multicast is blocked"
            ),
            hint,
        );
    }
    PreflightFinding::ok(
        PreflightCheck::VrrpMatch,
        format!(
            "the servers speak VRRP version {} each {} s, as this host will",
            vrrp.version.number(),
            vrrp.advert
        ),
    )
}

fn settings_match(settings: &KeepalivedSettings, advert: &VrrpAdvert) -> bool {
    let vrrp = &settings.vrrp;
    advert.version == vrrp.version.number()
        && advert.router_id == vrrp.router_id.get()
        && advert.interval == vrrp.advert.centiseconds()
        && password_is(settings, advert)
}

fn password_is(settings: &KeepalivedSettings, advert: &VrrpAdvert) -> bool {
    match (&settings.vrrp.version, &advert.password) {
        (VrrpVersion::V2(ours), Some(theirs)) => theirs.matches(ours.expose()),
        (VrrpVersion::V2(_), None) => false,
        (VrrpVersion::V3, _) => true,
    }
}

fn join_macs(claims: &[AddressClaim]) -> String {
    let all: BTreeSet<MacAddress> = claims.iter().map(|c| c.mac).collect();
    all.iter()
        .map(ToString::to_string)
        .collect::<Vec<_>>()
        .join(", ")
}

/// The routers that were heard, each once: its priority may have changed meanwhile.
fn join_routers(heard: &[&HeardRouter]) -> String {
    let lines: BTreeSet<String> = heard
        .iter()
        .map(|h| {
            let a = &h.advert;
            let addresses: Vec<String> = a.addresses.iter().map(ToString::to_string).collect();
            let seconds = f64::from(a.interval) / 100.0;
            format!(
                "{} ({}) announces {} as id {}, version {}, each {seconds} s",
                a.source,
                h.mac,
                addresses.join(" "),
                a.router_id,
                a.version
            )
        })
        .collect();
    lines.into_iter().collect::<Vec<_>>().join("; ")
}

#[cfg(test)]
mod tests {
    use engine::{CheckVerdict, ErrorKind};
    use proptest::prelude::*;

    use super::*;
    use crate::config::tests::settings;
    use crate::wire::HeardPassword;

    fn mac(n: u8) -> MacAddress {
        MacAddress([2, 0x79, 0, 0, 0, n])
    }

    /// What the server 10.0.0.<n> announces with the settings of the others.
    fn heard(n: u8) -> HeardRouter {
        HeardRouter {
            mac: mac(n),
            advert: VrrpAdvert {
                source: IpAddr::from([10, 0, 0, n]),
                version: 3,
                router_id: 10,
                priority: n,
                interval: 10,
                addresses: vec!["10.0.0.10".parse().unwrap()],
                password: None,
            },
        }
    }

    fn answers(n: u8) -> AddressClaim {
        AddressClaim {
            mac: mac(n),
            how: ClaimKind::Answers,
        }
    }

    fn probes(n: u8) -> AddressClaim {
        AddressClaim {
            mac: mac(n),
            how: ClaimKind::Probes,
        }
    }

    fn of<'a>(found: &'a [PreflightFinding], name: &str) -> &'a PreflightFinding {
        found.iter().find(|f| f.check.name() == name).unwrap()
    }

    fn refused(found: &[PreflightFinding], name: &str, what: &str) {
        let f = of(found, name);
        assert_eq!(
            (f.verdict, f.kind),
            (CheckVerdict::Fail, ErrorKind::Refused),
            "{}",
            f.what
        );
        assert!(f.what.contains(what), "{}", f.what);
    }

    fn all_ok(found: &[PreflightFinding]) {
        assert!(
            found.iter().all(|f| f.verdict == CheckVerdict::Ok),
            "{found:#?}"
        );
    }

    #[test]
    fn a_quiet_wire_is_for_the_first_server() {
        let s = settings(false, None, &[]);
        all_ok(&check_wire(&s, false, &WireObservation::default()));
        let other = HeardRouter {
            advert: VrrpAdvert {
                router_id: 77,
                addresses: vec!["10.0.0.77".parse().unwrap()],
                ..heard(5).advert
            },
            ..heard(5)
        };
        all_ok(&check_wire(
            &s,
            false,
            &WireObservation {
                heard: vec![other],
                ..WireObservation::default()
            },
        ));
    }

    #[test]
    fn the_first_server_takes_nobodys_address() {
        let s = settings(false, None, &[]);
        refused(
            &check_wire(
                &s,
                false,
                &WireObservation {
                    claims: vec![answers(9)],
                    ..WireObservation::default()
                },
            ),
            "vip",
            "taken by another host on the wire: 02:79:00:00:00:09",
        );
        refused(
            &check_wire(
                &s,
                false,
                &WireObservation {
                    claims: vec![probes(9)],
                    ..WireObservation::default()
                },
            ),
            "vip",
            "about to be taken",
        );
        refused(
            &check_wire(
                &s,
                false,
                &WireObservation {
                    here: true,
                    ..WireObservation::default()
                },
            ),
            "vip",
            "address of this host",
        );
        let found = check_wire(
            &s,
            false,
            &WireObservation {
                claims: vec![answers(12)],
                heard: vec![heard(12)],
                ..WireObservation::default()
            },
        );
        refused(
            &found,
            "vip",
            "announced already: 10.0.0.12 (02:79:00:00:00:0c) announces 10.0.0.10 as id 10, version 3, each 0.1 s",
        );
        assert!(
            of(&found, "vip")
                .hint
                .as_ref()
                .unwrap()
                .contains("smartup join")
        );
    }

    #[test]
    fn a_foreign_router_with_our_id_is_refused() {
        let foreign = HeardRouter {
            advert: VrrpAdvert {
                version: 2,
                interval: 100,
                addresses: vec!["10.0.0.200".parse().unwrap()],
                ..heard(5).advert
            },
            ..heard(5)
        };
        for joining in [false, true] {
            let seen = WireObservation {
                heard: vec![foreign.clone()],
                ..WireObservation::default()
            };
            refused(
                &check_wire(&settings(false, None, &[]), joining, &seen),
                "router-id",
                "10.0.0.5 (02:79:00:00:00:05) announces 10.0.0.200 as id 10, version 2, each 1 s",
            );
        }
    }

    #[test]
    fn a_joiner_finds_the_cluster() {
        let s = settings(false, None, &[]);
        // another joiner probes at the same moment
        all_ok(&check_wire(
            &s,
            true,
            &WireObservation {
                claims: vec![answers(12), probes(13)],
                heard: vec![heard(12)],
                ..WireObservation::default()
            },
        ));
    }

    #[test]
    fn a_joiner_is_warned_when_nothing_is_heard() {
        let found = check_wire(
            &settings(false, None, &[]),
            true,
            &WireObservation::default(),
        );
        assert_eq!(of(&found, "vrrp-match").verdict, CheckVerdict::Warn);
        assert_eq!(of(&found, "vip").verdict, CheckVerdict::Ok);
        let found = check_wire(
            &settings(false, None, &[]),
            true,
            &WireObservation {
                claims: vec![answers(12)],
                ..WireObservation::default()
            },
        );
        refused(&found, "vip", "no VRRP adverts");
    }

    #[test]
    fn with_unicast_the_others_know_a_joiner_first() {
        let s = settings(false, None, &["10.0.0.11", "10.0.0.12"]);
        all_ok(&check_wire(
            &s,
            true,
            &WireObservation {
                claims: vec![answers(12)],
                heard: vec![heard(12)],
                ..WireObservation::default()
            },
        ));
        let not_announced = WireObservation {
            claims: vec![answers(12)],
            ..WireObservation::default()
        };
        refused(
            &check_wire(&s, true, &not_announced),
            "vip",
            "which does not announce it to this host",
        );
        assert_eq!(
            of(
                &check_wire(&s, true, &WireObservation::default()),
                "vrrp-match"
            )
            .verdict,
            CheckVerdict::Warn,
            "nobody has the VIP"
        );
        refused(
            &check_wire(
                &s,
                false,
                &WireObservation {
                    claims: vec![answers(12)],
                    ..WireObservation::default()
                },
            ),
            "vip",
            "taken",
        );
    }

    #[test]
    fn a_stranger_with_the_vip_is_refused_beside_the_cluster() {
        let found = check_wire(
            &settings(false, None, &[]),
            true,
            &WireObservation {
                claims: vec![answers(9), answers(12)],
                heard: vec![heard(12)],
                ..WireObservation::default()
            },
        );
        refused(&found, "vip", "02:79:00:00:00:09");
        assert!(!of(&found, "vip").what.contains("00:0c"));
    }

    #[test]
    fn two_holders_at_once_are_worth_a_warning() {
        let both = WireObservation {
            claims: vec![answers(12), answers(13)],
            heard: vec![heard(12), heard(13)],
            ..WireObservation::default()
        };
        assert_eq!(
            of(&check_wire(&settings(false, None, &[]), true, &both), "vip").verdict,
            CheckVerdict::Warn
        );
        let resigned = HeardRouter {
            advert: VrrpAdvert {
                priority: 0,
                ..heard(12).advert
            },
            ..heard(12)
        };
        all_ok(&check_wire(
            &settings(false, None, &[]),
            true,
            &WireObservation {
                heard: vec![resigned, heard(13)],
                ..both
            },
        ));
    }

    #[test]
    fn a_joiner_of_another_kind_is_refused() {
        let v3 = settings(false, None, &[]);
        for (change, said) in [
            (
                VrrpAdvert {
                    version: 2,
                    interval: 100,
                    ..heard(12).advert
                },
                "version 2, each 1 s",
            ),
            (
                VrrpAdvert {
                    interval: 20,
                    ..heard(12).advert
                },
                "each 0.2 s",
            ),
            (
                VrrpAdvert {
                    router_id: 51,
                    ..heard(12).advert
                },
                "as id 51",
            ),
        ] {
            let seen = WireObservation {
                heard: vec![HeardRouter {
                    advert: change,
                    ..heard(12)
                }],
                ..WireObservation::default()
            };
            let found = check_wire(&v3, true, &seen);
            refused(&found, "vrrp-match", said);
            let hint = of(&found, "vrrp-match").hint.as_deref().unwrap();
            assert!(hint.contains("smartup init --vip 10.0.0.10"), "{hint}");
        }
    }

    #[test]
    fn a_joiner_with_another_password_is_refused() {
        let v2 = settings(false, Some("mypasswd"), &[]);
        let with = |password: Option<&[u8; 8]>| {
            let advert = VrrpAdvert {
                version: 2,
                interval: 100,
                password: password.map(|p| HeardPassword::of(*p)),
                ..heard(12).advert
            };
            WireObservation {
                heard: vec![HeardRouter {
                    advert,
                    ..heard(12)
                }],
                ..WireObservation::default()
            }
        };
        all_ok(&check_wire(&v2, true, &with(Some(b"mypasswd"))));
        let found = check_wire(&v2, true, &with(Some(b"other\0\0\0")));
        refused(&found, "vrrp-match", "their password is another one");
        assert!(
            !format!("{found:?}").contains("mypasswd")
                && !format!("{found:?}").contains("other\\0")
        );
        refused(
            &check_wire(&v2, true, &with(None)),
            "vrrp-match",
            "version 2",
        );
    }

    fn any_heard() -> impl Strategy<Value = HeardRouter> {
        (
            1_u8..5,
            2_u8..=3,
            9_u8..12,
            0_u8..3,
            prop::sample::select(vec![10_u16, 20, 100]),
            9_u8..12,
        )
            .prop_map(
                |(n, version, router_id, priority, interval, vip)| HeardRouter {
                    mac: mac(n),
                    advert: VrrpAdvert {
                        source: IpAddr::from([10, 0, 0, n]),
                        version,
                        router_id,
                        priority,
                        interval,
                        addresses: vec![IpAddr::from([10, 0, 0, vip])],
                        password: None,
                    },
                },
            )
    }

    fn any_seen() -> impl Strategy<Value = WireObservation> {
        let claim = (1_u8..5, any::<bool>()).prop_map(|(n, answers)| AddressClaim {
            mac: mac(n),
            how: if answers {
                ClaimKind::Answers
            } else {
                ClaimKind::Probes
            },
        });
        (
            any::<bool>(),
            prop::collection::vec(claim, 0..4),
            prop::collection::vec(any_heard(), 0..4),
        )
            .prop_map(|(here, claims, heard)| WireObservation {
                here,
                claims,
                heard,
            })
    }

    proptest! {
        #[test]
        fn the_first_server_starts_only_where_nobody_has_the_vip_or_the_id(seen in any_seen()) {
            let found = check_wire(&settings(false, None, &[]), false, &seen);
            let vip: IpAddr = "10.0.0.10".parse().unwrap();
            let busy = seen.here || !seen.claims.is_empty() || seen.heard.iter().any(|h| h.advert.addresses.contains(&vip) || h.advert.router_id == 10);
            prop_assert_eq!(found.iter().any(|f| f.verdict == CheckVerdict::Fail), busy);
        }

        #[test]
        fn nobody_joins_those_who_speak_otherwise(seen in any_seen()) {
            let found = check_wire(&settings(false, None, &[]), true, &seen);
            let vip: IpAddr = "10.0.0.10".parse().unwrap();
            let other = seen.heard.iter().any(|h| h.advert.addresses.contains(&vip) && (h.advert.version, h.advert.router_id, h.advert.interval) != (3, 10, 10));
            prop_assert_eq!(of(&found, "vrrp-match").verdict == CheckVerdict::Fail, other);
        }
    }
}
