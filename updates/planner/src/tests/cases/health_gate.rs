//! Decisions that depend on the baseline and on the verdict of the health checks.

use super::*;

/// Returns the decision for an updated node, after the verdict has been published.
fn decide(phase: &str, health: Option<Verdict>, more: &Value) -> String {
    let mut fields = json!({ "hostModified": true, "waitingFor": "check" });
    fields
        .as_object_mut()
        .unwrap()
        .extend(more.as_object().unwrap().clone());
    let h1 = host("h1", &json!({}))
        .in_phase(phase, &[], &fields)
        .reports("Done", &json!({}));
    decided(&json!({}), &[Host { health, ..h1 }])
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
fn only_evidence_passes_or_fails_an_update() {
    let late = json!({ "deadline": "2026-11-21T11:30:00Z" });
    let failed = || Some(Verdict::Failed(updates_api::Fault::Network, "check".into()));

    for (phase, next) in [("Verifying", "Recovering"), ("Recovering", "Finalizing")] {
        assert_eq!(decide(phase, failed(), &json!({})), "h1 CheckHealth");
        assert_eq!(decide(phase, None, &late), "h1 CheckHealth");
        assert_eq!(
            decide(phase, Some(Verdict::Waiting("check".into())), &late),
            "h1 CheckHealth"
        );
        assert_eq!(
            decide(phase, Some(Verdict::Unknown("check".into())), &late),
            "h1 goes to Broken None"
        );
        assert_eq!(
            decide(phase, failed(), &late),
            "h1 goes to Broken Some(HealthCheckFailed)"
        );
        assert_eq!(
            decide(phase, Some(Verdict::Passed), &late),
            format!("h1 goes to {next} None")
        );
    }
}

#[test]
fn a_repair_does_not_clear_the_failure() {
    for reason in ["HealthCheckFailed", "RebootFailed"] {
        let failure = json!({ "reason": reason, "message": "check", "at": "2026-11-21T11:30:00Z" });
        for (recovering, next) in [(false, "Recovering"), (true, "Finalizing")] {
            let fields = json!({ "failure": failure, "recovering": recovering });
            assert_eq!(
                decide("Broken", Some(Verdict::Passed), &fields),
                format!("h1 goes to {next} Some({reason})")
            );
        }
    }
}

#[test]
fn an_aborted_drain_waits_for_the_evicted_pods() {
    let fields = json!({ "baseline": Baseline::empty(now()) });
    let h1 = host("h1", &lacks(&["a"])).in_phase("Draining", &["a"], &fields);
    let h1 = Host {
        cordon: NodeCordon::Ours,
        ..h1
    };
    let halt = json!({ "suspend": true, "abortOnSuspend": true });
    assert_eq!(
        decided(&halt, &[h1]),
        "h1 goes to Recovering Some(ClusterSuspended)"
    );
}

#[test]
fn the_checks_continue_during_the_settle_time() {
    let fields = json!({ "hostModified": true, "waitingFor": "the end of settleTime" });
    let decide = |settle: &str, health| {
        let h1 = host("h1", &json!({})).in_phase("Recovering", &[], &fields);
        decided(&json!({ "settleTime": settle }), &[Host { health, ..h1 }])
    };
    assert_eq!(decide("2h", Some(Verdict::Passed)), "h1 Updating");
    assert_eq!(decide("1h", None), "h1 CheckHealth");
    assert_eq!(
        decide("1h", Some(Verdict::Passed)),
        "h1 goes to Finalizing None"
    );
}

#[test]
fn a_ready_node_with_a_silent_update_agent_is_checked() {
    for phase in ["Installing", "Rebooting"] {
        for (minutes, expected) in [(0, "h1 Updating"), (2, "h1 CheckHealth")] {
            let fields = json!({ "hostModified": true });
            let h1 = Host {
                health: None,
                quiet: Some(minutes),
                ..host("h1", &lacks(&["a"])).in_phase(phase, &["a"], &fields)
            };
            assert_eq!(decided(&json!({}), &[h1]), expected, "{phase}");
        }
    }
}
