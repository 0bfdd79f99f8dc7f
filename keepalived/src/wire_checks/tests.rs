use proptest::prelude::*;
use system::ErrorKind;

use super::*;
use crate::config::tests::settings;
use crate::wire::ObservedPassword;

fn mac(n: u8) -> MacAddress {
    MacAddress([2, 0x79, 0, 0, 0, n])
}

/// Returns a router at 10.0.0.`n` that advertises the VIP with the VRRP settings of the
/// cluster.
fn router(n: u8) -> ObservedRouter {
    ObservedRouter {
        mac: mac(n),
        advertisement: VrrpAdvertisement {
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

fn reply(n: u8) -> AddressClaim {
    AddressClaim {
        mac: mac(n),
        kind: ClaimKind::Holds,
    }
}

fn probe(n: u8) -> AddressClaim {
    AddressClaim {
        mac: mac(n),
        kind: ClaimKind::Probes,
    }
}

fn finding_of<'a>(found: &'a [PreflightFinding], name: &str) -> &'a PreflightFinding {
    found.iter().find(|f| f.check.name() == name).unwrap()
}

fn assert_refused(found: &[PreflightFinding], name: &str, message: &str) {
    let f = finding_of(found, name);
    assert_eq!(
        (f.outcome, f.kind),
        (PreflightOutcome::Fail, ErrorKind::Refused),
        "{}",
        f.message
    );
    assert!(f.message.contains(message), "{}", f.message);
}

fn assert_all_ok(found: &[PreflightFinding]) {
    assert!(
        found.iter().all(|f| f.outcome == PreflightOutcome::Ok),
        "{found:#?}"
    );
}

#[test]
fn the_first_server_accepts_an_unused_vip() {
    let s = settings(false, None, &[]);
    assert_all_ok(&check_wire(&s, false, &WireObservation::default()));
    let other = ObservedRouter {
        advertisement: VrrpAdvertisement {
            router_id: 77,
            addresses: vec!["10.0.0.77".parse().unwrap()],
            ..router(5).advertisement
        },
        ..router(5)
    };
    assert_all_ok(&check_wire(
        &s,
        false,
        &WireObservation {
            routers: vec![other],
            ..WireObservation::default()
        },
    ));
}

#[test]
fn the_first_server_rejects_a_vip_in_use() {
    let s = settings(false, None, &[]);
    assert_refused(
        &check_wire(
            &s,
            false,
            &WireObservation {
                claims: vec![reply(9)],
                ..WireObservation::default()
            },
        ),
        "vip",
        "in use by another host (MAC address 02:79:00:00:00:09)",
    );
    assert_refused(
        &check_wire(
            &s,
            false,
            &WireObservation {
                claims: vec![probe(9)],
                ..WireObservation::default()
            },
        ),
        "vip",
        "is being claimed",
    );
    assert_refused(
        &check_wire(
            &s,
            false,
            &WireObservation {
                has_unmanaged_vip: true,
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
            claims: vec![reply(12)],
            routers: vec![router(12)],
            ..WireObservation::default()
        },
    );
    assert_refused(
        &found,
        "vip",
        "in use by a VRRP router: 10.0.0.12 (02:79:00:00:00:0c) advertises 10.0.0.10 with \
         router ID 10, version 3, interval 0.1s",
    );
    assert!(
        finding_of(&found, "vip")
            .hint
            .as_ref()
            .unwrap()
            .contains("smartup join")
    );
}

#[test]
fn a_foreign_router_with_our_id_is_refused() {
    let foreign = ObservedRouter {
        advertisement: VrrpAdvertisement {
            version: 2,
            interval: 100,
            addresses: vec!["10.0.0.200".parse().unwrap()],
            ..router(5).advertisement
        },
        ..router(5)
    };
    for joining in [false, true] {
        let observation = WireObservation {
            routers: vec![foreign.clone()],
            ..WireObservation::default()
        };
        assert_refused(
            &check_wire(&settings(false, None, &[]), joining, &observation),
            "router-id",
            "10.0.0.5 (02:79:00:00:00:05) advertises 10.0.0.200 with router ID 10, version 2, \
         interval 1s",
        );
    }
}

#[test]
fn a_joining_server_accepts_the_advertised_vip() {
    let s = settings(false, None, &[]);
    // Another joining server probes at the same time.
    assert_all_ok(&check_wire(
        &s,
        true,
        &WireObservation {
            claims: vec![reply(12), probe(13)],
            routers: vec![router(12)],
            ..WireObservation::default()
        },
    ));
}

#[test]
fn a_joining_server_reports_missing_advertisements() {
    let found = check_wire(
        &settings(false, None, &[]),
        true,
        &WireObservation::default(),
    );
    assert_eq!(
        finding_of(&found, "vrrp-match").outcome,
        PreflightOutcome::Warn
    );
    assert_eq!(finding_of(&found, "vip").outcome, PreflightOutcome::Ok);
    let found = check_wire(
        &settings(false, None, &[]),
        true,
        &WireObservation {
            claims: vec![reply(12)],
            ..WireObservation::default()
        },
    );
    assert_refused(&found, "vip", "no VRRP advertisements");
}

#[test]
fn a_joining_server_must_already_be_a_unicast_peer() {
    let s = settings(false, None, &["10.0.0.11", "10.0.0.12"]);
    assert_all_ok(&check_wire(
        &s,
        true,
        &WireObservation {
            claims: vec![reply(12)],
            routers: vec![router(12)],
            ..WireObservation::default()
        },
    ));
    let not_announced = WireObservation {
        claims: vec![reply(12)],
        ..WireObservation::default()
    };
    assert_refused(
        &check_wire(&s, true, &not_announced),
        "vip",
        "does not send VRRP advertisements to this host",
    );
    assert_eq!(
        finding_of(
            &check_wire(&s, true, &WireObservation::default()),
            "vrrp-match"
        )
        .outcome,
        PreflightOutcome::Warn,
        "no server holds the VIP"
    );
    assert_refused(
        &check_wire(
            &s,
            false,
            &WireObservation {
                claims: vec![reply(12)],
                ..WireObservation::default()
            },
        ),
        "vip",
        "already in use by another host",
    );
}

#[test]
fn rejects_a_vip_that_an_unrelated_host_also_holds() {
    let found = check_wire(
        &settings(false, None, &[]),
        true,
        &WireObservation {
            claims: vec![reply(9), reply(12)],
            routers: vec![router(12)],
            ..WireObservation::default()
        },
    );
    assert_refused(&found, "vip", "02:79:00:00:00:09");
    assert!(!finding_of(&found, "vip").message.contains("00:0c"));
}

#[test]
fn warns_if_two_servers_advertise_the_vip() {
    let both = WireObservation {
        claims: vec![reply(12), reply(13)],
        routers: vec![router(12), router(13)],
        ..WireObservation::default()
    };
    assert_eq!(
        finding_of(&check_wire(&settings(false, None, &[]), true, &both), "vip").outcome,
        PreflightOutcome::Warn
    );
    let resigned = ObservedRouter {
        advertisement: VrrpAdvertisement {
            priority: 0,
            ..router(12).advertisement
        },
        ..router(12)
    };
    assert_all_ok(&check_wire(
        &settings(false, None, &[]),
        true,
        &WireObservation {
            routers: vec![resigned, router(13)],
            ..both
        },
    ));
}

#[test]
fn rejects_a_join_with_different_vrrp_settings() {
    let v3 = settings(false, None, &[]);
    for (advertisement, expected) in [
        (
            VrrpAdvertisement {
                version: 2,
                interval: 100,
                ..router(12).advertisement
            },
            "version 2, interval 1s",
        ),
        (
            VrrpAdvertisement {
                interval: 20,
                ..router(12).advertisement
            },
            "interval 0.2s",
        ),
        (
            VrrpAdvertisement {
                router_id: 51,
                ..router(12).advertisement
            },
            "with router ID 51",
        ),
    ] {
        let observation = WireObservation {
            routers: vec![ObservedRouter {
                advertisement,
                ..router(12)
            }],
            ..WireObservation::default()
        };
        let found = check_wire(&v3, true, &observation);
        assert_refused(&found, "vrrp-match", expected);
        let hint = finding_of(&found, "vrrp-match").hint.as_deref().unwrap();
        assert!(hint.contains("--auth-pass-file"), "{hint}");
    }
}

#[test]
fn an_existing_server_is_referred_to_the_migration() {
    let check = |observation: &WireObservation| {
        for_existing_server(check_wire(&settings(false, None, &[]), true, observation))
    };
    assert_all_ok(&check(&WireObservation::default()));
    let found = check(&WireObservation {
        claims: vec![reply(12)],
        ..WireObservation::default()
    });
    let hint = finding_of(&found, "vip").hint.as_deref().unwrap();
    assert!(hint.contains("adopt.md") && !hint.contains("multicast"));
}

#[test]
fn rejects_a_join_with_a_different_vrrp_password() {
    let v2 = settings(false, Some("mypasswd"), &[]);
    let with_password = |password: Option<&[u8; 8]>| {
        let advertisement = VrrpAdvertisement {
            version: 2,
            interval: 100,
            password: password.map(|p| ObservedPassword::of(*p)),
            ..router(12).advertisement
        };
        WireObservation {
            routers: vec![ObservedRouter {
                advertisement,
                ..router(12)
            }],
            ..WireObservation::default()
        }
    };
    assert_all_ok(&check_wire(&v2, true, &with_password(Some(b"mypasswd"))));
    let found = check_wire(&v2, true, &with_password(Some(b"other\0\0\0")));
    assert_refused(&found, "vrrp-match", "the VRRP password differs");
    assert!(
        !format!("{found:?}").contains("mypasswd") && !format!("{found:?}").contains("other\\0")
    );
    assert_refused(
        &check_wire(&v2, true, &with_password(None)),
        "vrrp-match",
        "version 2",
    );
}

fn any_router() -> impl Strategy<Value = ObservedRouter> {
    (
        1_u8..5,
        2_u8..=3,
        9_u8..12,
        0_u8..3,
        prop::sample::select(vec![10_u16, 20, 100]),
        9_u8..12,
    )
        .prop_map(
            |(n, version, router_id, priority, interval, vip)| ObservedRouter {
                mac: mac(n),
                advertisement: VrrpAdvertisement {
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

fn any_observation() -> impl Strategy<Value = WireObservation> {
    let claim = (1_u8..5, any::<bool>()).prop_map(|(n, holds)| AddressClaim {
        mac: mac(n),
        kind: if holds {
            ClaimKind::Holds
        } else {
            ClaimKind::Probes
        },
    });
    (
        any::<bool>(),
        prop::collection::vec(claim, 0..4),
        prop::collection::vec(any_router(), 0..4),
    )
        .prop_map(|(has_unmanaged_vip, claims, routers)| WireObservation {
            has_unmanaged_vip,
            claims,
            routers,
        })
}

proptest! {
    #[test]
    fn the_first_server_requires_an_unused_vip_and_router_id(observation in any_observation()) {
        let found = check_wire(&settings(false, None, &[]), false, &observation);
        let vip: IpAddr = "10.0.0.10".parse().unwrap();
        let in_use = observation.has_unmanaged_vip || !observation.claims.is_empty() || observation.routers.iter().any(|router| router.advertisement.addresses.contains(&vip) || router.advertisement.router_id == 10);
        prop_assert_eq!(found.iter().any(|f| f.outcome == PreflightOutcome::Fail), in_use);
    }

    #[test]
    fn vrrp_match_fails_exactly_if_the_settings_differ(observation in any_observation()) {
        let found = check_wire(&settings(false, None, &[]), true, &observation);
        let vip: IpAddr = "10.0.0.10".parse().unwrap();
        let mismatch = observation.routers.iter().any(|router| router.advertisement.addresses.contains(&vip) && (router.advertisement.version, router.advertisement.router_id, router.advertisement.interval) != (3, 10, 10));
        prop_assert_eq!(finding_of(&found, "vrrp-match").outcome == PreflightOutcome::Fail, mismatch);
    }
}
