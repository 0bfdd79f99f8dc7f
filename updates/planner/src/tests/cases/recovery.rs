//! Single decisions about trial boots and rollbacks. The scenarios in integration/simulation run
//! complete rollbacks.

use updates_api::api::Reason;

use super::*;

/// Returns the status fields of a node that has a record of the installation of the package `a`.
fn with_record(mut status: Value, fields: &Value) -> Value {
    let mut record = json!({ "transaction": "0123456789abcdef", "packages": [package("a")] });
    let fields = fields.as_object().unwrap().clone();
    record.as_object_mut().unwrap().extend(fields);
    status["rollbacks"] = json!([record]);
    status
}

#[test]
fn a_check_that_cannot_run_at_its_deadline_has_failed() {
    let status = with_record(json!({}), &json!({ "state": "Available" }));
    let fields = json!({ "deadline": now(), "baseline": Baseline::empty(now()) });
    let mut h1 = host("h1", &status)
        .in_phase("Verifying", &["a"], &fields)
        .reports("Done", &json!({}));
    h1.health = Some(Verdict::Unknown("dns".into()));
    assert_eq!(
        decided(&json!({}), &[h1]),
        "h1 goes to RollingBack Some(HealthCheckFailed)"
    );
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
            (plan.nodes[0].1.clone(), plan.standings)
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
    let annotation = stored.canary.release_annotation(&versions, "");
    stored.canary.apply_release(&annotation);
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
    for (other, phase) in [("a", "Installing"), ("runc", "Draining")] {
        let mut status = lacks(&["kernel", other]);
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
