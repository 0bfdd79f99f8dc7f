//! Verdicts on what was seen on the wire. Pure.

use std::collections::BTreeSet;
use std::net::IpAddr;

use cluster::{PreflightCheck, VrrpVersion};
use engine::{CheckVerdict, Error, HostOption, PreflightFinding};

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

/// The hint for a cluster whose VIP another tool manages.
pub(crate) const MIGRATION_HINT: &str = "first migrate the existing VIP setup (for example \
    kube-vip or keepalived) as described in docs/guides/adopt.md";

/// Adapts the findings of [`check_wire`] to a server that smartup is about to take over. The cluster
/// of such a server has no join token, and normally no server that advertises the VIP.
pub(crate) fn for_existing_server(mut found: Vec<PreflightFinding>) -> Vec<PreflightFinding> {
    found.retain(|f| f.check != PreflightCheck::VrrpMatch || f.verdict != CheckVerdict::Warn);
    for finding in &mut found {
        if finding.verdict == CheckVerdict::Fail && finding.check != PreflightCheck::RouterId {
            finding.hint = Some(format!(
                "choose an unused address as the VIP, or {MIGRATION_HINT}. If smartup already \
                 manages the VIP on another server, check that VRRP traffic from that server \
                 reaches this host"
            ));
        }
    }
    found
}

fn already_here(vip: IpAddr) -> PreflightFinding {
    let what =
        format!("the VIP {vip} is already assigned to this host, but is not managed by smartup");
    PreflightFinding::fail(
        PreflightCheck::Vip,
        &Error::refused(what).hint(
            "remove the address from the interface and from the network configuration, or choose \
             a different VIP",
        ),
    )
}

/// Advice for servers that would not speak to a new one.
const INTRODUCE: &str = "add this host to the unicast VRRP peers of every existing server first: \
    run `smartup apply` for all hosts. Without cluster.yaml: (1) run `smartup init` on the first \
    server with --unicast-peer and all server addresses, (2) run `smartup join` again with a new \
    join token on the other existing servers, which updates their peer lists, (3) run `smartup \
    join` on this host";

fn vip_of_the_first(
    vip: IpAddr,
    seen: &WireObservation,
    ours: &[&HeardRouter],
) -> PreflightFinding {
    if seen.here {
        return already_here(vip);
    }
    if !ours.is_empty() {
        let what = format!(
            "the VIP {vip} is already in use by a VRRP router: {}",
            join_routers(ours)
        );
        let hint = "run `smartup join --role server` to join the existing cluster, or choose a different \
             VIP for a new cluster";
        return PreflightFinding::fail(PreflightCheck::Vip, &Error::refused(what).hint(hint));
    }
    if !seen.claims.is_empty() {
        return vip_taken(vip, &seen.claims);
    }
    PreflightFinding::ok(
        PreflightCheck::Vip,
        format!("the VIP {vip} is not in use on the local network"),
    )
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
        return PreflightFinding::ok(
            PreflightCheck::Vip,
            format!("the VIP {vip} is not in use on the local network"),
        );
    }
    if !settings.vrrp.unicast.is_empty() && ours.is_empty() {
        let what = format!(
            "the VIP {vip} is held by {}, which does not send VRRP advertisements to this host, \
             so both hosts would claim the VIP",
            join_macs(&answers)
        );
        return PreflightFinding::fail(PreflightCheck::Vip, &Error::refused(what).hint(INTRODUCE));
    }
    if ours.is_empty() {
        let what = format!(
            "the VIP {vip} is held by {}, but no VRRP advertisements were received for the VIP",
            join_macs(&answers)
        );
        let hint = format!(
            "check that no unrelated host uses the VIP. If the network blocks multicast \
             (224.0.0.18, ff02::12), allow multicast or set up all servers with {}. Servers that \
             cannot receive VRRP traffic from each other would all claim the VIP",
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
            "split brain: {} hosts advertise the VIP {vip}: {}",
            holders.len(),
            all.join(", ")
        );
        return PreflightFinding::warn(
            PreflightCheck::Vip,
            what,
            "check that the firewalls of these hosts allow VRRP (IP protocol 112)",
        );
    }
    PreflightFinding::ok(
        PreflightCheck::Vip,
        format!("the VIP {vip} is held by a server of the cluster"),
    )
}

fn vip_taken(vip: IpAddr, by: &[AddressClaim]) -> PreflightFinding {
    let verb = if by.iter().all(|c| c.how == ClaimKind::Probes) {
        "is being claimed"
    } else {
        "is already in use"
    };
    let what = format!(
        "the VIP {vip} {verb} by another host (MAC address {})",
        join_macs(by)
    );
    PreflightFinding::fail(
        PreflightCheck::Vip,
        &Error::refused(what)
            .hint("choose an unused address as the VIP, or remove the address from the other host"),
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
            format!("VRRP router ID {id} is not used by another router on the local network"),
        );
    }
    let what = format!(
        "VRRP router ID {id} is already in use: {}",
        join_routers(&same)
    );
    let hint = "change the router ID of the other VRRP router, or choose a different VIP. smartup \
        derives the router ID from the VIP (for IPv4, from the last octet)";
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
            "the VRRP settings of this host (version {}, router ID {}, interval {}s) do not match \
             the existing servers: {}",
            vrrp.version.number(),
            vrrp.router_id,
            vrrp.advert,
            join_routers(&differing)
        );
        if wrong_password {
            what.push_str("; the VRRP password differs");
        }
        let hint = "to avoid a split brain, use the VRRP settings of the cluster: run `smartup \
            apply` with all servers in cluster.yaml, or join with a token from `smartup token \
            create --role server`. If the cluster was installed without smartup, run `smartup \
            join` with --vip, and pass the keepalived password with --auth-pass-file";
        return PreflightFinding::fail(PreflightCheck::VrrpMatch, &Error::refused(what).hint(hint));
    }
    if ours.is_empty() {
        let hint = "run `smartup status --local` on the servers to check that a server holds the \
            VIP. Also check that the network allows multicast";
        return PreflightFinding::warn(
            PreflightCheck::VrrpMatch,
            format!(
                "no VRRP advertisements were received for the VIP {vip}: either no server holds \
                 the VIP, or multicast is blocked"
            ),
            hint,
        );
    }
    PreflightFinding::ok(
        PreflightCheck::VrrpMatch,
        format!(
            "the VRRP settings match the existing servers (version {}, interval {}s)",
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
                "{} ({}) advertises {} with router ID {}, version {}, interval {seconds}s",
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
    use engine::ErrorKind;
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
            "in use by another host (MAC address 02:79:00:00:00:09)",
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
            "is being claimed",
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
            "already assigned to this host",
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
            "in use by a VRRP router: 10.0.0.12 (02:79:00:00:00:0c) advertises 10.0.0.10 with \
             router ID 10, version 3, interval 0.1s",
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
                "10.0.0.5 (02:79:00:00:00:05) advertises 10.0.0.200 with router ID 10, version 2, \
             interval 1s",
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
        refused(&found, "vip", "no VRRP advertisements");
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
            "does not send VRRP advertisements to this host",
        );
        assert_eq!(
            of(
                &check_wire(&s, true, &WireObservation::default()),
                "vrrp-match"
            )
            .verdict,
            CheckVerdict::Warn,
            "no server holds the VIP"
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
            "already in use by another host",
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
                "version 2, interval 1s",
            ),
            (
                VrrpAdvert {
                    interval: 20,
                    ..heard(12).advert
                },
                "interval 0.2s",
            ),
            (
                VrrpAdvert {
                    router_id: 51,
                    ..heard(12).advert
                },
                "with router ID 51",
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
            assert!(hint.contains("--auth-pass-file"), "{hint}");
        }
    }

    #[test]
    fn an_existing_server_is_referred_to_the_migration() {
        let check = |seen: &WireObservation| {
            for_existing_server(check_wire(&settings(false, None, &[]), true, seen))
        };
        all_ok(&check(&WireObservation::default()));
        let found = check(&WireObservation {
            claims: vec![answers(12)],
            ..WireObservation::default()
        });
        let hint = of(&found, "vip").hint.as_deref().unwrap();
        assert!(hint.contains("adopt.md") && !hint.contains("multicast"));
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
        refused(&found, "vrrp-match", "the VRRP password differs");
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
