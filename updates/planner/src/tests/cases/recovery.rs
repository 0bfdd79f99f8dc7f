//! Single decisions about trial boots and rollbacks. The scenarios in integration/simulation run
//! complete rollbacks.

use updates_api::Fault;
use updates_api::api::{Change, PeriodResult, Probe, Reason, Work};

use super::*;

fn with_record(mut status: Value, fields: &Value) -> Value {
    let mut record = json!({ "transaction": "0123456789abcdef", "packages": [package("a")] });
    let fields = fields.as_object().unwrap().clone();
    record.as_object_mut().unwrap().extend(fields);
    status["rollbacks"] = json!([record]);
    status
}

#[test]
fn a_check_that_cannot_run_at_its_deadline_rolls_back_any_node_but_the_last() {
    let status = with_record(json!({}), &json!({ "state": "Available" }));
    let fields = json!({ "deadline": now(), "baseline": Baseline::empty(now()) });

    for (phase, next) in [("Verifying", "Recovering"), ("Recovering", "Finalizing")] {
        let mut h1 = host("h1", &status)
            .in_phase(phase, &["a"], &fields)
            .reports("Done", &json!({}));
        h1.health = Some(HealthResult::Unknown(FailedChecks::unnamed("dns")));

        for (ready, expected) in [
            (
                true,
                "Draining(Isolation) Some(HealthCheckFailed)".to_owned(),
            ),
            (false, format!("{next} None")),
        ] {
            let h2 = Host {
                ready,
                ..host("h2", &json!({}))
            };
            let decision = decided(&json!({}), &[h1.clone(), h2]);
            assert!(
                decision.starts_with(&format!("h1 goes to {expected}")),
                "{phase}: {decision}"
            );
        }

        let result = next_transaction(h1).periods[0].result;
        assert_eq!(result, PeriodResult::Incomplete, "{phase}");
    }
}

/// Returns a node whose reboot has timed out, and that has returned with the kernel 6.2 in `trial_boot`.
fn late_host(trial_boot: &Value, check: Option<&str>) -> Host {
    let status = json!({ "kernel": "6.2", "boot": { "trialBoot": trial_boot } });
    let status = with_record(status, &json!({ "state": "Available" }));
    let failure =
        json!({ "reason": "RebootFailed", "check": check, "message": "timed out", "at": now() });

    let mut h1 = host("h1", &status)
        .in_phase(
            "Verifying",
            &["a"],
            &json!({ "kernel": "6.2", "failure": failure }),
        )
        .booted(true)
        .with_result(PeriodResult::NodeFailed)
        .with_period(Change::Repair)
        .reports("Done", &json!({}));
    h1.update.status.as_mut().unwrap().boot_id =
        "00000000-0000-0000-0000-000000000002".parse().ok();
    h1
}

#[test]
fn a_kernel_that_has_started_late_is_checked_instead_of_rolled_back() {
    let running = json!({ "kernel": "6.2", "state": "Running" });
    let postponed = json!({ "kernel": "6.2", "state": "Running", "fallbackPostponed": "quorum" });

    for (trial_boot, check, rolls_back) in [
        (&running, None, false),
        (&running, Some("pod-start"), true),
        (&postponed, None, true),
        (&Value::Null, None, true),
    ] {
        let t = next_transaction(late_host(trial_boot, check));
        assert_eq!(
            (t.has_rollback(), t.failure.is_some(), t.is_broken()),
            (rolls_back, rolls_back, false),
            "{trial_boot} {check:?}"
        );
    }
}

#[test]
fn a_late_boot_releases_its_versions_at_once() {
    let (state, spec) = (
        (&AlertState::Quiet, &OperationState::Idle),
        UpdateManagerSpec::default(),
    );
    let h1 = late_host(&json!({ "kernel": "6.2", "state": "Running" }), None);
    let h2 = host("h2", &lacks(&["a"]));

    let stored = with_canary_results(state, &spec, &[h1.clone(), h2.clone()]);
    assert_eq!(stored.diagnosis.suspects.len(), 1);

    let suspects = with_stored_plan(state, &stored, &spec, &[h1.advanced(), h2], |plan| {
        plan.rollout_statuses.diagnosis.suspects
    });
    assert_eq!(suspects, []);
}

#[test]
fn a_local_rollback_withholds_its_versions_until_a_release() {
    let restored = json!({ "state": "Restored", "trigger": "Local" });
    let mut h1 = host("h1", &with_record(lacks(&["a"]), &restored)).in_phase(
        "Finalizing",
        &["a"],
        &json!({}),
    );
    h1.update.spec.set_transaction(None);
    h1.locked = false;
    let plan = |h1: &Host, stored: &RolloutStatuses| {
        let state = (&AlertState::Quiet, &OperationState::Idle);
        let spec = UpdateManagerSpec::default();
        with_stored_plan(state, stored, &spec, std::slice::from_ref(h1), |plan| {
            (plan.nodes[0].1.clone(), plan.rollout_statuses)
        })
    };

    let (next, stored) = plan(&h1, &RolloutStatuses::default());
    let NextStep::Act(PlanAction::RecordPeriod(rollback)) = next else {
        panic!("{next:?}")
    };
    h1.update.spec.add_evidence([*rollback]);

    let (next, mut stored) = plan(&h1, &stored);
    assert!(matches!(next, NextStep::Wait(wait) if wait.reason == Reason::Suspect));

    let versions = [package("a").parse().unwrap()].into();
    let annotation = stored.diagnosis.release_annotation(&versions, "");
    stored.diagnosis.apply_release(&annotation);
    for _ in 0..2 {
        let next;
        (next, stored) = plan(&h1, &stored);
        assert!(matches!(
            next,
            NextStep::Act(PlanAction::SetDownload(Some(_)))
        ));
    }
}

#[test]
fn a_host_that_cannot_reboot_is_not_drained_for_a_kernel() {
    for (other, phase) in [
        ("a", "Installing"),
        ("runc", "Draining"),
        ("mesh", "Draining"),
    ] {
        let mut status = lacks(&["kernel", other]);
        status["packages"]["available"][1]["disruptiveTrigger"] = json!(other == "mesh");
        status["reboot"] = json!({ "needed": "no", "blockedBy": "fstab" });
        let h1 = host("h1", &status)
            .in_phase("Downloading", &["kernel", other], &json!({}))
            .reports("Done", &json!({ "drainFirst": true }));
        assert_eq!(
            decided(&json!({}), &[h1]),
            format!("h1 goes to {phase} None")
        );
    }
}

/// Returns an idle node that has passed its checks with the package `a`, and can roll that package back.
fn updated_host(name: &'static str) -> Host {
    let status = with_record(json!({}), &json!({ "state": "Available" }));
    let mut node = host(name, &status).in_phase("Finalizing", &["a"], &json!({}));
    node.update.spec.set_transaction(None);
    node.locked = false;
    node
}

#[test]
fn a_failing_server_releases_the_vip_as_soon_as_another_server_is_ready() {
    let mut h1 = host("h1", &json!({ "hasVip": true })).in_phase(
        "Verifying",
        &["a"],
        &json!({ "since": now() }),
    );
    (h1.server, h1.cordon) = (true, NodeCordon::Ours);
    h1.health = Some(HealthResult::Failed(
        Fault::Driver,
        FailedChecks::unnamed("csi"),
    ));

    for (ready, phase) in [(false, "Verifying"), (true, "ReleasingVip")] {
        let h2 = Host {
            server: true,
            ready,
            ..host("h2", &json!({}))
        };
        let decision = decided(&json!({}), &[h1.clone(), h2]);
        assert!(
            decision.starts_with(&format!("h1 goes to {phase}")),
            "{decision}"
        );
    }
}

#[test]
fn a_skipped_probe_moves_no_pod_to_a_peer_that_can_be_the_cause() {
    let mut h1 = updated_host("h1")
        .in_phase("Verifying", &[], &json!({ "id": "1".repeat(16) }))
        .booted(false);
    h1.update.spec.evidence[0].skipped = vec![Probe::Pods];
    h1.health = Some(HealthResult::Failed(
        Fault::Network,
        FailedChecks::unnamed("network/pods"),
    ));
    let t = h1.transaction();
    (t.work, t.periods[0].change, t.remaining_pods) = (Work::Check, Change::Check, None);
    let hosts = [h1, host("h2", &json!({})), host("h3", &json!({}))];

    for (count, phase) in [(2, "RollingBack"), (3, "Draining(Isolation)")] {
        let decision = decided(&json!({}), &hosts[..count]);
        assert!(
            decision.starts_with(&format!("h1 goes to {phase}")),
            "{decision}"
        );
    }
}

#[test]
fn nodes_without_the_symptom_keep_a_banned_version() {
    let spec = serde_json::from_value(json!({ "maxUnavailable": 3 })).unwrap();
    let ban = json!({
        "versions": [package("a")], "node": "h0", "transaction": "2".repeat(16), "at": now(), "symptom": "Boot", "message": "",
    });
    let mut stored = RolloutStatuses::default();
    stored
        .diagnosis
        .bans
        .push(serde_json::from_value(ban).unwrap());
    let mut starts = |hosts: &[Host]| {
        let state = (&AlertState::Quiet, &OperationState::Idle);
        with_stored_plan(state, &stored.clone(), &spec, hosts, |plan| {
            stored = plan.rollout_statuses.clone();
            describe_plan(plan)
                .matches("rollback of an earlier update")
                .count()
        })
    };
    assert_eq!(starts(&[updated_host("h1"), updated_host("h2")]), 0);
}

#[test]
fn a_recall_needs_a_workload_that_has_not_worked_with_the_version() {
    use crate::due::recall::{FailingWorkload, recalls};

    // h1 has the version, and h2 lacks it.
    let is_recalled = |drained: usize, after_boot: bool, failing: &[&str], working: &[&str]| {
        let ban = json!({
            "versions": [package("a")], "node": "h0", "transaction": "2".repeat(16), "at": now(), "message": "",
            "symptom": "Workload", "workload": "Deployment/default/shop", "afterBoot": after_boot,
        });
        let bans: [updates_api::api::Ban; 1] = [serde_json::from_value(ban).unwrap()];
        let entry = json!({
            "transaction": "3".repeat(16), "ready": 2,
            "owner": { "kind": "Deployment", "namespace": "default", "name": "web" },
            "wait": { "deadline": now(), "message": "", "failing": failing, "nodes": working },
        });
        let mut hosts = [updated_host("h1"), host("h2", &lacks(&["a"]))];
        hosts[drained].update.spec.disrupted.workloads =
            vec![serde_json::from_value(entry).unwrap()];

        let state = (&AlertState::Quiet, &OperationState::Idle);
        let (stored, spec) = (RolloutStatuses::default(), UpdateManagerSpec::default());
        with_input(state, &stored, &spec, &hosts, |input| {
            recalls(&input.nodes[0], &bans, &FailingWorkload::all(input))[0].has_symptom
        })
    };

    assert!(is_recalled(1, false, &["h1"], &["h2"]));
    assert!(!is_recalled(1, false, &["h2"], &[]));
    assert!(!is_recalled(1, false, &["h1", "h2"], &[]), "fails anyway");
    assert!(!is_recalled(1, false, &["h1"], &["h1"]), "a pod works");
    assert!(
        !is_recalled(0, false, &["h1"], &[]),
        "worked before the drain"
    );
    assert!(is_recalled(0, true, &["h1"], &[]), "worked before the boot");
}

#[test]
fn a_rollback_does_not_remove_a_kernel_that_boots_again() {
    use updates_api::api::{Step, Version};

    let no_loader = json!({ "noFallback": "no boot loader" });
    for (running, boot, is_removed) in [
        ("6.2", no_loader.clone(), false),
        ("6.1", no_loader, true),
        ("6.2", json!({}), true),
    ] {
        let status = json!({ "kernel": running, "boot": boot });
        let status = with_record(status, &json!({ "state": "Restored" }));
        let failure = json!({ "reason": "HealthCheckFailed", "message": "dns", "at": now() });
        let mut h1 = host("h1", &status)
            .in_phase(
                "Verifying",
                &["a"],
                &json!({ "kernel": "6.2", "failure": failure }),
            )
            .booted(true)
            .with_result(PeriodResult::NodeFailed)
            .with_period(Change::Rollback);
        let t = h1.transaction();
        t.periods[1].versions.clear();
        t.step = Step::RollingBack {
            updates: vec![t.id.clone()],
        };

        let next = next_transaction(h1.reports("Done", &json!({})));
        let removed = &next.periods[1].versions;
        assert!(removed.contains(&Version::Package(package("a").parse().unwrap())));
        assert_eq!(
            removed.contains(&Version::of_kernel("6.2")),
            is_removed,
            "{running} {boot}"
        );
    }
}
