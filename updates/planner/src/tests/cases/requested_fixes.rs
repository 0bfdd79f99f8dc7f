//! Requests for specific fixes.

use updates_api::UpdateStage;

use super::*;

const AT: &str = "2026-11-21T11:30:00Z";

/// Returns a stable node with a request for `fix`, which requires `lib`. Both builds are within
/// their delay. `old` is due, and the host requires a reboot.
fn requested(name: &'static str) -> Host {
    let status = json!({
        "packages": { "checkedAt": AT, "available": [
            { "name": "fix=2", "installed": "fix=1", "since": AT, "requires": ["lib=2"] },
            { "name": "lib=2", "installed": "lib=1", "since": AT },
            { "name": "old=2", "installed": "old=1", "since": "2026-01-01T00:00:00Z" },
            { "name": "young=2", "installed": "young=1", "since": AT },
        ] },
        "reboot": { "needed": "yes" },
        "fix": { "request": AT, "targets": [{ "target": "fix", "missing": ["fix=2"] }] },
    });
    let request = json!({ "at": AT, "packages": ["fix"], "install": true });

    let mut host = host(name, &status);
    host.update.spec.stage = UpdateStage::Stable;
    host.update.spec.fix = serde_json::from_value(request).unwrap();
    host
}

/// Returns the packages that each node starts or its wait reason, while the window is closed.
fn steps(mut spec: Value, hosts: &[Host]) -> Vec<String> {
    spec["maintenanceWindows"] = json!([{ "schedule": "0 3 * * *", "duration": "1h" }]);
    spec["maxUnavailable"] = 9.into();
    let spec = serde_json::from_value(spec).unwrap();
    let hosts = with_finished_downloads(&spec, hosts);

    let describe = |(_, step): &(&str, NextStep)| match step {
        NextStep::Act(PlanAction::Start { transaction, .. }) => transaction
            .packages
            .iter()
            .map(updates_api::PackageId::name)
            .collect::<Vec<_>>()
            .join("+"),
        NextStep::Act(action) => describe_action(action),
        NextStep::Wait(wait) => wait.reason.to_string(),
        NextStep::Banned => "Banned".into(),
        NextStep::UpToDate => "rests".into(),
    };
    let (alerts, operation) = (AlertState::Quiet, OperationState::Idle);
    with_plan(&alerts, &operation, &spec, &hosts, |plan| {
        plan.nodes.iter().map(describe).collect()
    })
}

#[test]
fn only_the_fix_starts_and_a_selected_agent_node_is_the_canary() {
    let mut hosts = ["h1", "h2", "h3", "h4"].map(requested);
    hosts[0].server = true;
    hosts[3].update.spec.fix = None;
    hosts[3].update.spec.stage = UpdateStage::Fast;

    let waits = "WaitingForCanary";
    let expected = [waits, "fix+lib", waits, "WindowClosed"];
    assert_eq!(steps(json!({}), &hosts), expected);
}

#[test]
fn a_refused_fix_starts_neither_another_update_nor_a_reboot() {
    for (spec, reason) in [
        (json!({ "bannedPackages": ["fix=2"] }), "Banned"),
        (json!({ "bannedPackages": ["lib=2"] }), "Banned"),
        (json!({ "approval": "manual" }), "NotApproved"),
        (json!({ "suspend": true }), "ManuallySuspended"),
    ] {
        assert_eq!(steps(spec, &[requested("h1")]), [reason]);
    }
}

#[test]
fn a_request_overrides_an_earlier_backoff_for_one_attempt() {
    let after_failure = |at: &str| {
        let failure = json!({ "reason": "DrainFailed", "message": "m", "at": at });
        let retry =
            json!({ "failure": failure, "failureCount": 1, "notBefore": "2026-11-22T00:00:00Z" });
        let mut host = requested("h1");
        host.update.spec.retry = serde_json::from_value(retry).unwrap();
        steps(json!({}), &[host])
    };
    assert_eq!(after_failure("2026-11-21T11:00:00Z"), ["fix+lib"]);
    assert_eq!(after_failure("2026-11-21T11:45:00Z"), ["DrainFailed"]);
}

#[test]
fn a_deferral_ends_the_request_while_an_earlier_failure_stays_on_record() {
    let failure = |reason: &str, at: &str| json!({ "reason": reason, "message": "m", "at": at });
    let retry = json!({
        "failure": failure("InstallFailed", "2026-11-20T00:00:00Z"),
        "failureCount": 1, "notBefore": "2026-11-22T00:00:00Z",
    });
    let history = json!([{
        "transaction": "0123456789abcdef", "startedAt": AT, "finishedAt": AT,
        "packages": 2, "patches": 0, "rebooted": false, "failure": failure("DrainFailed", AT),
    }]);

    let mut host = requested("h1");
    host.update.spec.retry = serde_json::from_value(retry).unwrap();
    assert_eq!(steps(json!({}), std::slice::from_ref(&host)), ["fix+lib"]);

    host.update.status.as_mut().unwrap().history = serde_json::from_value(history).unwrap();
    assert_eq!(steps(json!({}), &[host]), ["InstallFailed"]);
}

#[test]
fn the_window_applies_again_after_the_installation() {
    let mut host = requested("h1");
    let listing = host.update.status.as_mut().unwrap().packages.as_mut();
    let fix = &mut listing.unwrap().available[0];
    (fix.name, fix.installed) = ("fix=3".parse().unwrap(), "fix=2".parse().ok());
    assert_eq!(steps(json!({}), &[host]), ["WindowClosed"]);
}

#[test]
fn an_update_in_progress_continues() {
    for packages in [json!(["old=2"]), json!(["fix=2", "lib=2"])] {
        let host = requested("h1")
            .in_phase("Downloading", &[], &json!({ "packages": packages }))
            .reports("Done", &json!({}));
        assert_eq!(steps(json!({}), &[host]), ["goes to Installing None"]);
    }
}

/// Returns a node with a request for all security fixes, for which the node has found `missing`.
fn patching_all(missing: &[&str]) -> Host {
    let request = json!({ "at": AT, "security": true, "install": true });
    let builds = json!({ "target": "security fixes", "missing": missing });
    let lookup = json!({ "request": AT, "targets": [builds] });

    let mut host = requested("h1");
    host.update.spec.fix = serde_json::from_value(request).unwrap();
    host.update.status.as_mut().unwrap().fix = serde_json::from_value(lookup).unwrap();
    host
}

#[test]
fn all_security_fixes_get_one_update_and_one_reboot() {
    let mut host = patching_all(&["fix=2", "young=2"]);
    let status = host.update.status.as_mut().unwrap();
    status.rollback_forecast = serde_json::from_value(json!({ "manual": ["young"] })).unwrap();
    let first = steps(json!({}), std::slice::from_ref(&host));
    assert_eq!(first, ["fix+lib+young"]);

    let history = json!([{
        "transaction": "0123456789abcdef", "startedAt": AT, "finishedAt": AT,
        "packages": 2, "patches": 0, "rebooted": true,
    }]);
    host.update.status.as_mut().unwrap().history = serde_json::from_value(history).unwrap();
    assert_eq!(steps(json!({}), &[host]), ["WindowClosed"]);
}

#[test]
fn all_security_fixes_include_the_reboot_for_an_installed_fix() {
    let mut host = patching_all(&[]);
    let idle = steps(json!({}), std::slice::from_ref(&host));
    assert_eq!(idle, ["WindowClosed"]);

    let update = json!({ "name": "dbus=2", "since": AT, "security": {} });
    let blocked = json!([{ "update": update, "cause": "NotRunning", "message": "m" }]);
    let status = host.update.status.as_mut().unwrap();
    status.boot_id = "00000000-0000-0000-0000-000000000001".parse().ok();
    status.packages.as_mut().unwrap().blocked = serde_json::from_value(blocked).unwrap();
    assert_eq!(steps(json!({}), &[host]), [""], "a start without packages");
}

#[test]
fn a_banned_or_excluded_fix_does_not_hold_the_reboot_for_an_installed_fix() {
    let mut host = patching_all(&["fix=2"]);
    let update = json!({ "name": "dbus=2", "since": AT, "security": {} });
    let blocked = json!([{ "update": update, "cause": "NotRunning", "message": "m" }]);
    let status = host.update.status.as_mut().unwrap();
    status.boot_id = "00000000-0000-0000-0000-000000000001".parse().ok();
    status.packages.as_mut().unwrap().blocked = serde_json::from_value(blocked).unwrap();
    let hosts = [host];

    assert_eq!(steps(json!({}), &hosts), ["fix+lib"]);
    for spec in [
        json!({ "bannedPackages": ["fix=2"] }),
        json!({ "bannedPackages": ["lib=2"] }),
        json!({ "excludedPackages": ["fix"] }),
    ] {
        assert_eq!(steps(spec, &hosts), [""], "a start without packages");
    }
}

#[test]
fn a_request_that_joins_aborts_no_update() {
    let request =
        json!({ "at": "2026-11-21T11:45:00Z", "since": AT, "packages": ["fix", "young"] });
    let mut host = requested("h1")
        .in_phase(
            "Downloading",
            &[],
            &json!({ "packages": ["fix=2", "lib=2"] }),
        )
        .reports("Done", &json!({}));
    host.update.spec.fix = serde_json::from_value(request).unwrap();
    assert_eq!(steps(json!({}), &[host]), ["goes to Installing None"]);
}

#[test]
fn the_builds_of_a_withdrawn_request_are_not_installed() {
    let mut host = requested("h1");
    let withdrawn = json!({ "target": "young", "missing": ["young=2"] });
    let lookup = host.update.status.as_mut().unwrap().fix.as_mut().unwrap();
    lookup
        .targets
        .push(serde_json::from_value(withdrawn).unwrap());
    assert_eq!(steps(json!({}), &[host]), ["fix+lib"]);
}
