use std::collections::BTreeMap;

use serde_json::{Value, from_value, json};
use updates_api::NodeCordon;

use super::*;
use crate::report::simulation::{SimulatedNode, current_fixes};

const NOW: &str = "2026-11-21T12:00:00Z";
const OLD: &str = "2026-09-01T00:00:00Z";

fn fix(name: &str, since: &str) -> Value {
    json!({ "name": name, "installed": "ssl=1", "since": since, "security": {} })
}

fn listing(available: &[Value]) -> Value {
    json!({ "checkedAt": NOW, "available": available })
}

fn blocked(update: &Value, cause: &str) -> Value {
    let mut listing = listing(&[]);
    listing["blocked"] = json!([{ "update": update, "cause": cause, "message": "remedy" }]);
    listing
}

fn nightly() -> Value {
    json!({ "maintenanceWindows": [{ "schedule": "0 1 * * *", "duration": "1h" }] })
}

fn waiting(reason: Reason, until: &str) -> PatchStatus {
    PatchStatus::Waiting {
        reason,
        until: Some(until.parse().unwrap()),
    }
}

fn report_with(spec: Value, stored: Value, packages: &Value, reboot: &str) -> FixReport {
    let update = json!({
        "metadata": {},
        "spec": { "stage": "stable", "requestedStage": "auto", "check": "" },
        "status": {
            "agentVersion": "1", "reportedAt": NOW, "kernel": "6.1", "check": "", "packages": packages,
            "bootId": "00000000-0000-0000-0000-000000000001", "reboot": { "needed": reboot },
        },
    });
    let node = SimulatedNode {
        name: "h1".into(),
        uid: "uid".into(),
        labels: BTreeMap::new(),
        ready: true,
        unready_since: None,
        server: false,
        cordon: NodeCordon::No,
        run_requested: None,
        update: Some(from_value(update).unwrap()),
    };
    let (spec, stored) = (from_value(spec).unwrap(), from_value(stored).unwrap());
    current_fixes(&spec, &stored, &[node], &[], NOW.parse().unwrap())
        .remove("h1")
        .unwrap()
}

fn report(spec: Value, packages: &Value) -> FixReport {
    report_with(spec, json!({}), packages, "no")
}

#[test]
fn a_missing_fix_is_waiting_or_blocked() {
    let old = fix("ssl=2", OLD);
    let due = listing(std::slice::from_ref(&old));
    for (spec, packages, expected) in [
        (
            json!({}),
            &listing(&[fix("ssl=2", NOW)]),
            waiting(Reason::WaitingForStageDelay, "2026-11-22T12:00:00Z"),
        ),
        (
            json!({ "blackouts": [{ "from": "2026-11-22", "to": "2026-11-30" }] }),
            &listing(&[fix("ssl=2", NOW)]),
            waiting(Reason::WindowClosed, "2026-12-01T00:00:00Z"),
        ),
        (
            nightly(),
            &due,
            waiting(Reason::WindowClosed, "2026-11-22T01:00:00Z"),
        ),
        (
            json!({ "bannedPackages": ["ssl=2"] }),
            &due,
            PatchStatus::Blocked(Reason::Banned),
        ),
        (
            json!({ "excludedPackages": ["ssl"] }),
            &listing(&[fix("ssl=2", NOW)]),
            PatchStatus::Blocked(Reason::Banned),
        ),
        (
            json!({ "approval": "manual" }),
            &due,
            PatchStatus::Blocked(Reason::NotApproved),
        ),
        (
            json!({ "suspend": true }),
            &due,
            PatchStatus::Blocked(Reason::ManuallySuspended),
        ),
        (
            json!({ "host": { "installer": "host" } }),
            &due,
            PatchStatus::of(Reason::HostManaged, None),
        ),
        (
            json!({}),
            &blocked(&old, "Held"),
            PatchStatus::Blocked(Reason::BlockedOnHost),
        ),
        (
            json!({}),
            &blocked(&old, "NotRunning"),
            PatchStatus::Blocked(Reason::BlockedOnHost),
        ),
    ] {
        let report = report(spec, packages);
        assert_eq!((&report.status, &report.fixes[0].1), (&expected, &expected));
    }
}

#[test]
fn a_failed_stale_or_partial_check_is_unknown_even_during_a_suspension() {
    for (field, value, reason) in [
        ("error", json!("no lists"), Reason::CheckFailed),
        (
            "checkedAt",
            json!("2026-11-20T10:59:59Z"),
            Reason::NotReported,
        ),
        ("unreachable", json!(["vendor"]), Reason::CheckFailed),
    ] {
        let mut packages = listing(&[]);
        packages[field] = value;
        let in_cluster = report(json!({}), &packages);
        assert_eq!(in_cluster.status, PatchStatus::Unknown(reason.clone()));
        assert_eq!(
            report(json!({ "suspend": true }), &packages).unchecked,
            Some(reason)
        );

        let local = FixReport::of_listing(&from_value(packages).unwrap(), NOW.parse().unwrap());
        assert_eq!(local, in_cluster);
    }
}

#[test]
fn a_package_is_one_fix_that_counts_from_its_oldest_build() {
    let report = report(nightly(), &listing(&[fix("ssl=2", OLD), fix("ssl=3", NOW)]));
    let [(fix, _)] = &report.fixes[..] else {
        panic!("{report:?}")
    };
    assert_eq!(
        (fix.build.to_string(), fix.since),
        ("ssl=3".into(), OLD.parse().unwrap())
    );
}

#[test]
fn a_fix_that_awaits_a_reboot_is_blocked_only_if_reboots_are_disabled() {
    let packages = blocked(&fix("ssl=2", OLD), "NotRunning");
    for (spec, expected) in [
        (
            nightly(),
            waiting(Reason::WindowClosed, "2026-11-22T01:00:00Z"),
        ),
        (
            json!({ "reboot": "never" }),
            PatchStatus::Blocked(Reason::BlockedOnHost),
        ),
    ] {
        let report = report_with(spec, json!({}), &packages, "yes");
        assert_eq!((&report.status, &report.fixes[0].1), (&expected, &expected));
    }
}

#[test]
fn a_held_ordinary_update_is_not_missing_but_a_kept_back_update_is() {
    let update = json!({ "name": "vim=2", "since": OLD });
    let status = |cause| report(json!({}), &blocked(&update, cause)).status;
    assert_eq!(status("Held"), PatchStatus::UpToDate);
    assert_eq!(
        status("KeptBack"),
        PatchStatus::Blocked(Reason::BlockedOnHost)
    );
}

#[test]
fn a_report_keeps_a_cause_that_only_the_controller_observes() {
    let items = json!({ "status": "Blocked", "reason": "ClusterUnhealthy" });
    let stored = json!({ "nodes": [{ "id": "h1", "readyKernel": items, "rpmPackages": items }] });
    let report = report_with(json!({}), stored, &listing(&[fix("ssl=2", OLD)]), "no");
    assert_eq!(
        report.fixes[0].1,
        PatchStatus::Blocked(Reason::ClusterUnhealthy)
    );
}

#[test]
fn a_suspect_kernel_does_not_explain_another_fix_that_is_not_running() {
    let stored = json!({ "diagnosis": { "evidence": [{
        "node": "h1", "transaction": "0123456789abcdef",
        "versions": ["kernel/6.2"], "since": NOW, "change": "Reboot", "booted": true,
        "failure": { "reason": "RebootFailed", "message": "", "at": NOW },
    }] } });
    for (build, reason) in [
        ("linux-image-6.2=6.2", Reason::Suspect),
        ("ssl=2", Reason::BlockedOnHost),
    ] {
        let update = json!({ "name": build, "since": OLD, "security": {} });
        let packages = blocked(&update, "NotRunning");
        let report = report_with(json!({}), stored.clone(), &packages, "no");
        assert_eq!(report.fixes[0].1.reason(), Some(&reason), "{build}");
    }
}
