//! Evaluates an observation of the layer 2 network for the preflight checks. This module performs
//! no I/O.

use std::collections::BTreeSet;
use std::net::IpAddr;

use config::{PreflightCheck, VrrpVersion};
use system::{CheckVerdict, Error, HostOption, PreflightFinding};

use crate::KeepalivedSettings;
use crate::wire::{AddressClaim, ClaimKind, MacAddress, ObservedRouter, VrrpAdvertisement};

/// The VIP claims and VRRP advertisements that a host observes on the layer 2 network before the
/// host becomes a server of the cluster.
#[derive(Debug, Clone, Default)]
pub struct WireObservation {
    /// True if the VIP is already assigned to this host, but is not managed by smartup.
    pub has_unmanaged_vip: bool,
    /// The hosts that hold the VIP or probe for the VIP.
    pub claims: Vec<AddressClaim>,
    /// The VRRP routers that advertise addresses of the same IP family as the VIP.
    pub routers: Vec<ObservedRouter>,
}

/// Evaluates an observation of the layer 2 network, and returns the findings of the preflight
/// checks `vip` and `router-id`, and also of `vrrp-match` if `joining` is true.
///
/// The first server requires an unused VIP. For a joining server, the existing servers must
/// advertise the VIP with the VRRP settings from the join token. If the versions, the passwords or
/// (in version 2) the intervals differ, every server claims the VIP.
pub fn check_wire(
    settings: &KeepalivedSettings,
    joining: bool,
    observation: &WireObservation,
) -> Vec<PreflightFinding> {
    let vip = settings.vip.addr();
    let (vip_routers, other_routers): (Vec<&ObservedRouter>, Vec<&ObservedRouter>) = observation
        .routers
        .iter()
        .partition(|h| h.advertisement.addresses.contains(&vip));
    let mut found = vec![if joining {
        check_vip_for_join(settings, observation, &vip_routers)
    } else {
        check_vip_for_init(vip, observation, &vip_routers)
    }];
    found.push(router_id(settings, &other_routers));
    if joining {
        found.push(vrrp_match(settings, &vip_routers));
    }
    found
}

/// The hint for a cluster whose VIP another tool manages.
pub(crate) const MIGRATION_HINT: &str = "first migrate the existing VIP setup (for example \
    kube-vip or keepalived) as described in docs/guides/setup/adopt.md";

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

fn vip_already_assigned(vip: IpAddr) -> PreflightFinding {
    let message =
        format!("the VIP {vip} is already assigned to this host, but is not managed by smartup");
    PreflightFinding::fail(
        PreflightCheck::Vip,
        &Error::refused(message).hint(
            "remove the address from the interface and from the network configuration, or choose \
             a different VIP",
        ),
    )
}

/// The hint for a joining server that is missing from the unicast peers of the existing servers.
const UNICAST_PEER_HINT: &str = "add this host to the unicast VRRP peers of every existing server first: \
    run `smartup apply` for all hosts. Without cluster.yaml: (1) run `smartup init` on the first \
    server with --unicast-peer and all server addresses, (2) repeat the `smartup join` command with a new \
    join token on the other existing servers, which updates their peer lists, (3) run the `smartup \
    join` command on this host";

fn check_vip_for_init(
    vip: IpAddr,
    observation: &WireObservation,
    vip_routers: &[&ObservedRouter],
) -> PreflightFinding {
    if observation.has_unmanaged_vip {
        return vip_already_assigned(vip);
    }

    if !vip_routers.is_empty() {
        let message = format!(
            "the VIP {vip} is already in use by a VRRP router: {}",
            join_routers(vip_routers)
        );
        let hint = "run `smartup join --role server --join-token-file FILE` to join the existing \
             cluster, or choose a different VIP for a new cluster";
        return PreflightFinding::fail(PreflightCheck::Vip, &Error::refused(message).hint(hint));
    }

    if !observation.claims.is_empty() {
        return vip_taken(vip, &observation.claims);
    }
    PreflightFinding::ok(
        PreflightCheck::Vip,
        format!("the VIP {vip} is not in use on the local network"),
    )
}

/// Returns the `vip` finding for a joining server. Ignores the probes of other hosts, because
/// several servers can join at the same time.
fn check_vip_for_join(
    settings: &KeepalivedSettings,
    observation: &WireObservation,
    vip_routers: &[&ObservedRouter],
) -> PreflightFinding {
    let vip = settings.vip.addr();
    if observation.has_unmanaged_vip {
        return vip_already_assigned(vip);
    }

    let advertisers: BTreeSet<MacAddress> = vip_routers.iter().map(|h| h.mac).collect();
    let replies: Vec<AddressClaim> = observation
        .claims
        .iter()
        .filter(|c| c.kind == ClaimKind::Holds)
        .cloned()
        .collect();
    let conflicts: Vec<AddressClaim> = replies
        .iter()
        .filter(|c| !advertisers.contains(&c.mac))
        .cloned()
        .collect();

    if replies.is_empty() && vip_routers.is_empty() {
        return PreflightFinding::ok(
            PreflightCheck::Vip,
            format!("the VIP {vip} is not in use on the local network"),
        );
    }
    if !settings.vrrp.unicast.is_empty() && vip_routers.is_empty() {
        let message = format!(
            "the VIP {vip} is held by {}, which does not send VRRP advertisements to this host, \
             so both hosts would claim the VIP",
            join_macs(&replies)
        );
        return PreflightFinding::fail(
            PreflightCheck::Vip,
            &Error::refused(message).hint(UNICAST_PEER_HINT),
        );
    }

    if vip_routers.is_empty() {
        let message = format!(
            "the VIP {vip} is held by {}, but no VRRP advertisements were received for the VIP",
            join_macs(&replies)
        );
        let hint = format!(
            "check that no unrelated host uses the VIP. If the network blocks multicast \
             (224.0.0.18, ff02::12), allow multicast or set up all servers with {}. Servers that \
             cannot receive VRRP traffic from each other would all claim the VIP",
            HostOption::Unicast.in_both_syntaxes(None)
        );
        return PreflightFinding::fail(PreflightCheck::Vip, &Error::refused(message).hint(hint));
    }
    if !conflicts.is_empty() {
        return vip_taken(vip, &conflicts);
    }

    let holders: BTreeSet<IpAddr> = vip_routers
        .iter()
        .filter(|h| h.advertisement.priority > 0)
        .map(|h| h.advertisement.source)
        .collect();
    if holders.len() > 1 {
        let all: Vec<String> = holders.iter().map(ToString::to_string).collect();
        let message = format!(
            "split brain: {} hosts advertise the VIP {vip}: {}",
            holders.len(),
            all.join(", ")
        );
        return PreflightFinding::warn(
            PreflightCheck::Vip,
            message,
            "check that the firewalls of these hosts allow VRRP (IP protocol 112)",
        );
    }

    PreflightFinding::ok(
        PreflightCheck::Vip,
        format!("the VIP {vip} is held by a server of the cluster"),
    )
}

fn vip_taken(vip: IpAddr, claims: &[AddressClaim]) -> PreflightFinding {
    let verb = if claims.iter().all(|c| c.kind == ClaimKind::Probes) {
        "is being claimed"
    } else {
        "is already in use"
    };
    let message = format!(
        "the VIP {vip} {verb} by another host (MAC address {})",
        join_macs(claims)
    );
    PreflightFinding::fail(
        PreflightCheck::Vip,
        &Error::refused(message)
            .hint("choose an unused address as the VIP, or remove the address from the other host"),
    )
}

fn router_id(settings: &KeepalivedSettings, other_routers: &[&ObservedRouter]) -> PreflightFinding {
    let id = settings.vrrp.router_id;
    let conflicting: Vec<&ObservedRouter> = other_routers
        .iter()
        .filter(|h| h.advertisement.router_id == id.get())
        .copied()
        .collect();
    if conflicting.is_empty() {
        return PreflightFinding::ok(
            PreflightCheck::RouterId,
            format!("VRRP router ID {id} is not used by another router on the local network"),
        );
    }

    let message = format!(
        "VRRP router ID {id} is already in use: {}",
        join_routers(&conflicting)
    );
    let hint = format!(
        "for a new cluster or a new VIP, choose an unused ID with {}. Otherwise, change the router \
         ID of the other VRRP router",
        HostOption::RouterId.in_both_syntaxes(None)
    );
    PreflightFinding::fail(
        PreflightCheck::RouterId,
        &Error::refused(message).hint(hint),
    )
}

fn vrrp_match(settings: &KeepalivedSettings, vip_routers: &[&ObservedRouter]) -> PreflightFinding {
    let vip = settings.vip.addr();
    let vrrp = &settings.vrrp;
    let differing: Vec<&ObservedRouter> = vip_routers
        .iter()
        .filter(|h| !settings_match(settings, &h.advertisement))
        .copied()
        .collect();

    if !differing.is_empty() {
        let wrong_password = differing.iter().any(|h| {
            h.advertisement.version == vrrp.version.number()
                && h.advertisement.password.is_some()
                && !password_matches(settings, &h.advertisement)
        });
        let mut message = format!(
            "the VRRP settings of this host (version {}, router ID {}, interval {}s) do not match \
             the existing servers: {}",
            vrrp.version.number(),
            vrrp.router_id,
            vrrp.advert_interval,
            join_routers(&differing)
        );
        if wrong_password {
            message.push_str("; the VRRP password differs");
        }
        let hint = "to avoid a split brain, use the VRRP settings of the cluster: run `smartup \
            apply` with all servers in cluster.yaml, or join with a token from `smartup token \
            create --role server`. If the cluster was installed without smartup, run the `smartup \
            join` command with --vip, and pass the keepalived password with --auth-pass-file";
        return PreflightFinding::fail(
            PreflightCheck::VrrpMatch,
            &Error::refused(message).hint(hint),
        );
    }

    if vip_routers.is_empty() {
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
            vrrp.advert_interval
        ),
    )
}

fn settings_match(settings: &KeepalivedSettings, advertisement: &VrrpAdvertisement) -> bool {
    let vrrp = &settings.vrrp;
    advertisement.version == vrrp.version.number()
        && advertisement.router_id == vrrp.router_id.get()
        && advertisement.interval == vrrp.advert_interval.centiseconds()
        && password_matches(settings, advertisement)
}

fn password_matches(settings: &KeepalivedSettings, advertisement: &VrrpAdvertisement) -> bool {
    match (&settings.vrrp.version, &advertisement.password) {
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

/// Describes the routers in one line. Lists each router once, even if the priority changed between
/// advertisements.
fn join_routers(routers: &[&ObservedRouter]) -> String {
    let lines: BTreeSet<String> = routers
        .iter()
        .map(|h| {
            let a = &h.advertisement;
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
            (f.verdict, f.kind),
            (CheckVerdict::Fail, ErrorKind::Refused),
            "{}",
            f.message
        );
        assert!(f.message.contains(message), "{}", f.message);
    }

    fn assert_all_ok(found: &[PreflightFinding]) {
        assert!(
            found.iter().all(|f| f.verdict == CheckVerdict::Ok),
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
        assert_eq!(finding_of(&found, "vrrp-match").verdict, CheckVerdict::Warn);
        assert_eq!(finding_of(&found, "vip").verdict, CheckVerdict::Ok);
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
            .verdict,
            CheckVerdict::Warn,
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
            finding_of(&check_wire(&settings(false, None, &[]), true, &both), "vip").verdict,
            CheckVerdict::Warn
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
            !format!("{found:?}").contains("mypasswd")
                && !format!("{found:?}").contains("other\\0")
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
            let in_use = observation.has_unmanaged_vip || !observation.claims.is_empty() || observation.routers.iter().any(|h| h.advertisement.addresses.contains(&vip) || h.advertisement.router_id == 10);
            prop_assert_eq!(found.iter().any(|f| f.verdict == CheckVerdict::Fail), in_use);
        }

        #[test]
        fn vrrp_match_fails_exactly_if_the_settings_differ(observation in any_observation()) {
            let found = check_wire(&settings(false, None, &[]), true, &observation);
            let vip: IpAddr = "10.0.0.10".parse().unwrap();
            let mismatch = observation.routers.iter().any(|h| h.advertisement.addresses.contains(&vip) && (h.advertisement.version, h.advertisement.router_id, h.advertisement.interval) != (3, 10, 10));
            prop_assert_eq!(finding_of(&found, "vrrp-match").verdict == CheckVerdict::Fail, mismatch);
        }
    }
}
