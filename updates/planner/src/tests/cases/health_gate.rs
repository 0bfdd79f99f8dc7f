//! Decisions that depend on the baseline and on the result of the health checks.

use updates_api::Fault;
use updates_api::api::Work;

use super::*;

/// Returns the decision for an updated node, after the result has been published.
fn decide(phase: &str, health: Option<HealthResult>, more: &Value) -> String {
    let mut fields = json!({ "waitingFor": "check" });
    fields
        .as_object_mut()
        .unwrap()
        .extend(more.as_object().unwrap().clone());
    let h1 = host("h1", &json!({}))
        .in_phase(phase, &[], &fields)
        .reports("Done", &json!({}));
    decided(
        &json!({}),
        &[Host {
            health,
            ..h1.with_onset()
        }],
    )
}

#[test]
fn every_kind_of_disruption_needs_a_baseline() {
    let at = "2026-11-21T11:00:00Z";
    let command = json!({ "request": { "at": at, "command": "fix" } });
    let reboot = json!({ "request": { "at": at, "reboot": true } });
    let updates = [
        ("Downloading", &["a"][..], json!({})),
        ("Checking", &[], command),
        ("Checking", &[], reboot),
    ];

    for (phase, packages, fields) in updates {
        let h1 = host("h1", &lacks(&["a"]))
            .in_phase(phase, packages, &fields)
            .reports("Done", &json!({}));
        let drain_observation = Some(DrainObservation {
            at: now(),
            progressed_at: None,
            resources: None,
            arrivals: Vec::new(),
            blockers: Vec::new(),
            left: 0,
            ready: 0,
        });
        let h1 = Host {
            baseline: None,
            health: None,
            drain_observation,
            ..h1
        };
        assert_eq!(decided(&json!({}), &[h1]), "h1 CheckHealth", "{fields}");
    }
}

#[test]
fn the_baseline_is_recorded_only_at_the_start_of_a_download() {
    let running = || Some(HealthResult::Waiting("probes".into()));
    for (seconds, health, baseline, expected) in [
        (0, None, None, "h1 CheckHealth"),
        (0, None, Some(Baseline::empty(now())), "h1 Updating"),
        (30, running(), None, "h1 CheckHealth"),
        (30, None, None, "h1 Updating"),
    ] {
        let since = now() - SignedDuration::from_secs(seconds);
        let h1 =
            host("h1", &lacks(&["a"])).in_phase("Downloading", &["a"], &json!({ "since": since }));
        let h1 = Host {
            baseline,
            health,
            ..h1
        };

        let decision = decided(&json!({}), &[h1]);
        assert!(decision.starts_with(expected), "{seconds} s: {decision}");
    }
}

#[test]
fn every_result_has_a_timeout() {
    let late = json!({ "deadline": "2026-11-21T11:30:00Z" });
    let failed = |fault| Some(HealthResult::Failed(fault, FailedChecks::unnamed("check")));

    for (phase, next, unverified) in [
        ("Verifying", "Recovering", "Broken"),
        ("Recovering", "Finalizing", "Finalizing"),
    ] {
        assert_eq!(
            decide(phase, failed(Fault::Component), &json!({})),
            "h1 CheckHealth"
        );
        assert_eq!(decide(phase, None, &late), "h1 CheckHealth");
        for (result, expected) in [
            (HealthResult::Waiting("check".into()), unverified),
            // No other node can run the pods.
            (HealthResult::Unknown(FailedChecks::unnamed("check")), next),
        ] {
            assert_eq!(
                decide(phase, Some(result), &late),
                format!("h1 goes to {expected} None")
            );
        }
        assert_eq!(
            decide(phase, failed(Fault::Component), &late),
            "h1 goes to Broken Some(HealthCheckFailed)"
        );
        assert_eq!(
            decide(phase, Some(HealthResult::Passed), &late),
            format!("h1 goes to {next} None")
        );
    }

    // A node that passes its own checks is not broken.
    assert_eq!(
        decide("Recovering", failed(Fault::Application), &late),
        "h1 goes to Finalizing Some(HealthCheckFailed)"
    );
}

#[test]
fn a_repair_does_not_clear_the_failure() {
    for reason in ["HealthCheckFailed", "RebootFailed"] {
        let failure = json!({ "reason": reason, "message": "check", "at": "2026-11-21T11:30:00Z" });
        let h1 = host("h1", &json!({}))
            .in_phase("Verifying", &[], &json!({ "failure": failure }))
            .with_period(Change::Repair)
            .reports("Done", &json!({}));
        assert_eq!(
            decided(&json!({}), &[h1]),
            format!("h1 goes to Recovering Some({reason})")
        );
    }
}

#[test]
fn an_aborted_drain_waits_for_the_evicted_pods() {
    let fields = json!({ "baseline": Baseline::empty(now()) });
    let h1 = host("h1", &lacks(&["a"])).in_phase_with(
        Drain::BeforeInstallation,
        "Draining",
        &["a"],
        &fields,
    );
    let h1 = Host {
        cordon: NodeCordon::Ours,
        ..h1
    };
    let halt = json!({ "suspend": true, "suspension": { "abort": true } });
    assert_eq!(
        decided(&halt, &[h1]),
        "h1 goes to Recovering Some(ManuallySuspended)"
    );
}

#[test]
fn the_next_node_waits_for_the_settle_time() {
    let mut h1 = host("h1", &json!({}));
    h1.update.spec.finished_at =
        serde_json::from_value(json!(now() - SignedDuration::from_hours(1))).unwrap();
    let hosts = [h1, host("h2", &json!({ "reboot": { "needed": "yes" } }))];
    let decide =
        |settle: &str| decided(&json!({ "healthChecks": { "settleTime": settle } }), &hosts);

    assert!(decide("2h").contains("h2 Queued"), "{}", decide("2h"));
    assert!(decide("1h").contains("h2 starts"), "{}", decide("1h"));
}

#[test]
fn a_ready_node_with_a_silent_update_agent_is_checked() {
    for phase in ["Installing", "Rebooting"] {
        for (minutes, expected) in [(0, "h1 Updating"), (2, "h1 CheckHealth")] {
            let h1 = Host {
                health: None,
                quiet: Some(minutes),
                ..host("h1", &lacks(&["a"])).in_phase_with(
                    Drain::BeforeReboot,
                    phase,
                    &["a"],
                    &json!({}),
                )
            };
            assert_eq!(decided(&json!({}), &[h1]), expected, "{phase}");
        }
    }
}

/// Returns a node that has installed a package that can be rolled back, and has failed a check
/// for `minutes`.
fn failing(fault: Fault, minutes: i64) -> Host {
    let since = now() - SignedDuration::from_mins(minutes);
    let deadline = since + SignedDuration::from_mins(20);
    let fields = json!({ "since": since, "deadline": deadline, "waitingFor": "check" });

    let record = json!({ "transaction": "0123456789abcdef", "state": "Available" });
    let h1 = host("h1", &json!({ "rollbacks": [record] })).in_phase("Verifying", &["a"], &fields);
    Host {
        health: Some(HealthResult::Failed(fault, FailedChecks::unnamed("check"))),
        ..h1.reports("Done", &json!({}))
    }
}

fn decided_with_peer(h1: Host) -> String {
    let decision = decided(&json!({}), &[h1, host("h2", &json!({}))]);
    decision.split("; ").next().unwrap().to_owned()
}

#[test]
fn every_failed_check_drains_the_node_at_once() {
    for (fault, failure) in [
        (Fault::Network, "Some(HealthCheckFailed)"),
        (Fault::Driver, "None"),
        (Fault::Component, "None"),
    ] {
        let decision = decided_with_peer(failing(fault, 0));
        assert_eq!(
            decision,
            format!("h1 goes to Draining(Isolation) {failure}")
        );
    }
}

#[test]
fn only_a_boot_or_a_driver_is_a_reason_for_patience() {
    for (fault, rebooted, patience) in [
        (Fault::Component, false, 2),
        (Fault::Driver, false, 20),
        (Fault::Network, true, 5),
        (Fault::Component, true, 20),
    ] {
        let after = |minutes| {
            let h1 = failing(fault, minutes)
                .booted(rebooted)
                .with_result(PeriodResult::Unsteady)
                .with_onset();
            decided_with_peer(Host {
                cordon: NodeCordon::Ours,
                ..h1
            })
        };
        assert_eq!(after(patience - 1), "h1 CheckHealth", "{fault:?}");
        assert_eq!(
            after(patience),
            "h1 goes to RollingBack Some(HealthCheckFailed)",
            "{fault:?}"
        );
    }
}

#[test]
fn a_check_that_passes_after_minutes_needs_a_trial_unless_a_boot_explains_the_delay() {
    let after_wait = |fault, booted, work| {
        let mut h1 = Host {
            cordon: NodeCordon::Ours,
            ..failing(fault, 3).booted(booted)
        };
        h1.transaction().work = work;
        if decided_with_peer(h1.clone()) == "h1 goes to Verifying None" {
            h1 = h1.advanced();
        }
        h1.update.status.as_mut().unwrap().boot_id =
            "00000000-0000-0000-0000-000000000002".parse().ok();
        decided_with_peer(Host {
            health: Some(HealthResult::Passed),
            ..h1
        })
    };
    let (failed, passed) = (
        "h1 goes to RollingBack Some(HealthCheckFailed)",
        "h1 goes to Recovering None",
    );

    assert_eq!(after_wait(Fault::Driver, false, Work::Install), failed);
    assert_eq!(after_wait(Fault::Network, true, Work::Install), failed);
    assert_eq!(after_wait(Fault::Driver, true, Work::Install), passed);
    assert_eq!(after_wait(Fault::Driver, false, Work::Trial), failed);
}

#[test]
fn the_time_without_a_controller_does_not_count() {
    let h1 = Host {
        cordon: NodeCordon::Ours,
        watched: 19,
        ..failing(Fault::Driver, 600)
            .with_result(PeriodResult::Unsteady)
            .with_onset()
    };
    assert_eq!(decided_with_peer(h1), "h1 CheckHealth");
}

/// Returns a cordoned node that still fails after the rollback of its packages.
fn restored(fault: Fault) -> Host {
    Host {
        cordon: NodeCordon::Ours,
        ..failing(fault, 0).with_period(Change::Rollback)
    }
}

#[test]
fn a_restored_node_that_still_fails_reboots_without_a_wait() {
    assert_eq!(
        decided_with_peer(restored(Fault::Driver)),
        "h1 goes to Draining(Rollback) None"
    );
}

#[test]
fn a_rollback_overrides_a_pdb_only_for_pods_that_cannot_serve() {
    let refused = "h1 goes to Verifying Some(PodDisruptionBudget)";
    let rebooted = "h1 goes to Rebooting None";

    for (fault, minutes, ready_pods, is_ready, expected) in [
        (Fault::Network, 19, 0, false, "h1 Evict"),
        (Fault::Network, 20, 1, true, rebooted),
        (Fault::Component, 20, 0, true, rebooted),
        (Fault::Component, 20, 1, false, rebooted),
        (Fault::Component, 20, 1, true, refused),
    ] {
        let mut draining = restored(fault).advanced();
        let t = draining.transaction();
        t.since.0 -= SignedDuration::from_mins(minutes);
        t.deadline.as_mut().unwrap().0 = t.since.0 + SignedDuration::from_mins(20);
        t.waiting_for = Some("db".into());

        let h1 = Host {
            ready: is_ready,
            drain_observation: Some(DrainObservation {
                at: now(),
                progressed_at: None,
                resources: None,
                arrivals: Vec::new(),
                blockers: vec![PodBlocker::Budget("db".into())],
                left: 1,
                ready: ready_pods,
            }),
            ..draining
        };
        assert_eq!(decided_with_peer(h1), expected, "{fault:?} {ready_pods}");
    }
}
