use jiff::Zoned;
use kubernetes_fake_api::apply_merge_patch;
use serde_json::{Value, json};

use super::super::stored::Report;
use super::*;

fn now() -> Zoned {
    "2026-11-21T14:00:00+01:00[Europe/Berlin]".parse().unwrap()
}

fn node(id: &str, patches: &Value, packages: &Value) -> Value {
    json!({ "id": id, "kernel": "6.1.0-40-amd64", "stageName": "slow", "readyKernel": patches, "rpmPackages": packages })
}

fn condition(type_: &str, message: &str) -> Value {
    json!({ "type": type_, "status": "False", "reason": "Test", "message": message, "lastTransitionTime": now().timestamp() })
}

fn merged(mut object: Value, patch: &Value) -> Value {
    apply_merge_patch(&mut object, patch);
    object
}

fn updating(fields: &Value) -> Value {
    let at = now().timestamp();
    let required =
        json!({ "id": "0123456789abcdef", "reboot": "never", "startedAt": at, "since": at });
    json!({ "spec": { "transaction": merged(required, fields) } })
}

/// Adds the required fields to the `NodeUpdate` fields of each node, and parses the objects.
fn reports_of<'a>(nodes: impl IntoIterator<Item = (&'a str, Value)>) -> Reports {
    let parse = |(name, fields): (&str, Value)| {
        let required = json!({
            "metadata": { "name": name },
            "spec": { "stage": "slow", "requestedStage": "auto", "check": "" },
            "status": { "agentVersion": "1", "reportedAt": now().timestamp(), "kernel": "6", "check": "" },
        });
        let report: Report = serde_json::from_value(merged(required, &fields)).unwrap();
        (report.node, report.update)
    };
    nodes.into_iter().map(parse).collect()
}

fn show_with(manager: Value, reports: &Reports, has_controller: bool) -> String {
    let view = StatusView {
        manager: &StoredManager::parse(manager),
        reports,
        has_controller,
        now: now().timestamp(),
    };
    format_status(view)
}

fn show(manager: Value, reports: &Reports) -> String {
    show_with(manager, reports, true)
}

fn obstacle(manager: Value, node: &str) -> Option<String> {
    let manager = StoredManager::parse(manager);
    current_obstacle(&manager.spec.valid, manager.status().unwrap().node(node))
}

#[test]
fn an_invalid_manager_is_shown_without_a_controller() {
    let spec = json!({ "suspend": true, "rollout": { "fitWindow": "perhaps" } });
    let manager = json!({ "spec": spec, "status": { "nodes": 7 } });
    let shown = show(manager, &Reports::new());
    for text in ["nodes is unknown", "Updates are suspended", "perhaps"] {
        assert!(shown.contains(text), "{shown}");
    }
}

#[test]
fn describes_rollbacks_and_trial_boots() {
    let at = now().timestamp();
    let history = json!([{
        "transaction": "0123456789abcdef", "startedAt": at, "finishedAt": at, "packages": 1, "patches": 0,
        "rebooted": true, "rollback": { "outcome": "Succeeded" },
    }]);
    let period = |change: &str, result: &str| json!({ "node": "n1", "transaction": "0123456789abcdef", "since": at, "change": change, "result": result });
    let mut rollback = period("Rollback", "NetworkFailed");
    rollback["failure"] =
        json!({ "reason": "HealthCheckFailed", "message": "network/dns", "at": at });
    let periods = [
        period("Install", "NetworkFailed"),
        rollback,
        period("Repair", "Pending"),
    ];
    let broken = json!({ "phase": "Verifying", "periods": periods });
    let boot = json!({ "trialBoot": { "kernel": "6.2", "state": "BootFailed" } });
    let reports = reports_of([
        (
            "n1",
            merged(
                updating(&broken),
                &json!({ "status": { "history": history } }),
            ),
        ),
        (
            "n2",
            json!({ "status": { "history": history, "boot": boot } }),
        ),
    ]);

    let lines = [describe_progress(&reports), describe_host_needs(&reports)];
    insta::assert_snapshot!(lines.concat().join("\n"), @"
    On n1: the rollback did not help: network/dns
    On n2: kernel 6.2 failed to boot, so the previous kernel is running
    On n2: an update was rolled back
    ");
}

#[test]
fn a_healthy_cluster_has_one_table_and_one_more_line() {
    let at = now().timestamp();
    let pending = |id: &str, reason: &str| {
        let packages = json!({ "status": "Pending", "reason": reason });
        merged(
            node(id, &json!({ "status": "UpToDate" }), &packages),
            &json!({ "missingFixes": 1, "nextUpdate": at, "watchedUntil": at, "group": "dev" }),
        )
    };
    let newer_k3s = json!({ "message": "k3s is available", "remedy": "Upgrade.", "since": at });
    let manager = json!({
        "spec": { "groups": [{ "name": "dev" }], "blackouts": [{ "from": "2026-12-20", "to": "2027-01-15" }] },
        "status": {
            "overview": { "cluster": "demo", "verdict": "demo: The verdict.", "findings": [newer_k3s] },
            "nodes": [pending("n1", "WindowClosed"), pending("n2", "WaitingForStageDelay")],
            "notices": [{ "kind": "K3sPatchUnknown", "subject": "1.36", "nodes": ["n1"], "nodeCount": 1 }],
            "conditions": [condition("DisruptionBudgetsRespected", "forced")],
        },
    });
    let reboot = json!({ "needed": "unknown", "message": "no kernel", "outdatedServices": ["cron.service"] });
    let reports = reports_of([(
        "n1",
        json!({ "status": { "reboot": reboot, "rebootOnly": true } }),
    )]);

    insta::assert_snapshot!(show(manager.clone(), &reports), @"
    demo: The verdict.

    NODE   STATUS                 MISSING FIXES   NEXT UPDATE                WATCHED UNTIL              GROUP
    n1     WindowClosed           1               Sat 2026-11-21 13:00 UTC   Sat 2026-11-21 13:00 UTC   dev
    n2     WaitingForStageDelay   1               Sat 2026-11-21 13:00 UTC   Sat 2026-11-21 13:00 UTC   dev

    To install the fixes now, run `smartup updates run --all --security`. To list the missing fixes, run `smartup updates report`.
    ");

    let group = json!({ "name": "dev", "nodes": 2, "unhealthyReason": "n1 is down", "reboots": { "needed": false, "since": at } });
    let shown = show(
        merged(manager, &json!({ "status": { "groups": [group] } })),
        &reports,
    );
    assert!(shown.contains("unhealthy: n1 is down"), "{shown}");
}

#[test]
fn describes_the_obstacle_to_a_requested_update() {
    let items = |status: &str, reason: Option<&str>| json!({ "status": status, "reason": reason });
    let up_to_date = items("UpToDate", None);
    let due = |reason| items("Pending", Some(reason));
    let nodes = [
        node("due", &up_to_date, &items("Pending", None)),
        node("closed", &up_to_date, &due("WindowClosed")),
        node(
            "failed",
            &up_to_date,
            &merged(due("InstallFailed"), &json!({ "until": now().timestamp() })),
        ),
        node("current", &items("UpToDate", None), &up_to_date),
        node(
            "held",
            &items("Suspended", Some("ManuallySuspended")),
            &items("Suspended", Some("ManuallySuspended")),
        ),
        node("alerts", &due("ClusterUnhealthy"), &up_to_date),
    ];
    let obstacle = |spec: Value, id: &str| {
        obstacle(json!({ "spec": spec, "status": { "nodes": nodes } }), id)
            .unwrap_or_else(|| "-".into())
    };
    let all = [
        "due", "closed", "failed", "current", "held", "alerts", "new",
    ]
    .map(|id| format!("{id}: {}", obstacle(json!({}), id)));
    insta::assert_snapshot!(all.join("\n"), @"
    due: -
    closed: -
    failed: -
    current: the node has no updates that are ready to install
    held: a label or a setting suspends updates
    alerts: unavailable nodes, etcd or alerts make an update unsafe
    new: -
    ");
    assert_eq!(
        obstacle(json!({ "suspend": true }), "due"),
        "updates are suspended for the cluster"
    );
}

#[test]
fn reboot_blocker_is_read_from_the_status_and_shown() {
    let reboot = json!({ "needed": "no", "blockedBy": "kernel 6.2 has no initrd" });
    let reports = reports_of([("a", json!({ "status": { "reboot": reboot } }))]);
    assert_eq!(
        describe_host_needs(&reports),
        ["On a: reboots are blocked: kernel 6.2 has no initrd"]
    );
}

#[test]
fn download_is_no_obstacle_to_a_requested_update() {
    let packages = json!({ "status": "Pending", "reason": "Queued" });
    let nodes = [node("a", &json!({ "status": "UpToDate" }), &packages)];
    let manager = json!({ "status": { "nodes": nodes } });
    assert_eq!(obstacle(manager, "a"), None);
}

#[test]
fn shows_the_failure_and_the_wait_of_an_update_in_progress() {
    let transaction = json!({
        "phase": "Verifying", "waitingFor": "pod-start: pending",
        "failure": { "reason": "HealthCheckFailed", "message": "network/dns: timed out", "at": now().timestamp() },
    });
    let reports = reports_of([("h1", updating(&transaction))]);

    insta::assert_snapshot!(describe_progress( &reports).join("\n"), @r"
    On h1: the update did not succeed: HealthCheckFailed: network/dns: timed out
    On h1: the update is waiting: pod-start: pending
    ");
}

#[test]
fn shows_why_a_host_does_not_recover_by_itself() {
    let trial_boot =
        json!({ "kernel": "6.2", "state": "Running", "fallbackPostponed": "no quorum" });
    let status = json!({ "boot": { "trialBoot": trial_boot }, "guardError": "the unit is masked" });
    let reports = reports_of([("h1", json!({ "status": status }))]);

    insta::assert_snapshot!(describe_progress( &reports).join("\n"), @r"
    On h1: kernel 6.2 is running on trial
    On h1: the return to the previous kernel is postponed: no quorum
    On h1: the host cannot roll back without the controller: the unit is masked
    ");
}

/// Returns an `UpdateManager` with one finding, and a node in each common state.
fn busy_manager() -> Value {
    let up_to_date = json!({ "status": "UpToDate" });
    let pending = |id: &str, reason: &str| {
        let packages =
            json!({ "status": "Pending", "reason": reason, "numberOfPackagesToUpdate": 119 });
        merged(
            node(id, &up_to_date, &packages),
            &json!({ "missingFixes": 46 }),
        )
    };
    let next = json!({ "nextUpdate": "2026-11-22T00:00:00Z" });
    let nodes = [
        node("current", &up_to_date, &up_to_date),
        pending("updating", "Updating"),
        merged(
            pending("ip-10-0-0-1.internal", "WaitingForStageDelay"),
            &next,
        ),
        merged(pending("blocked", "PodDisruptionBudget"), &next),
        node(
            "newer",
            &up_to_date,
            &json!({ "status": "Held", "reason": "WaitsForItsTurn" }),
        ),
    ];

    let finding = json!({
        "reason": "PodDisruptionBudget", "nodes": ["blocked"], "message": "shop/db", "remedy": "Add a replica.",
        "since": now().timestamp(), "needsAction": true,
    });
    let window = json!({ "schedule": "0 1 * * 0", "duration": "4h", "timeZone": "Europe/Berlin" });
    json!({
        "spec": { "maintenanceWindows": [window], "bannedPackages": ["ssl=2"] },
        "status": {
            "overview": { "cluster": "demo", "verdict": "demo: The verdict.", "findings": [finding] },
            "nodes": nodes,
            "conditions": [condition("NotificationsDelivered", "HTTP 403"), condition("Degraded", "")],
        },
    })
}

#[test]
fn starts_with_the_verdict_and_explains_each_reason_once() {
    let reports = reports_of([
        ("updating", updating(&json!({ "phase": "Draining" }))),
        ("newer", json!({ "status": { "hasVip": "perhaps" } })),
    ]);
    let shown = show(busy_manager(), &reports);

    let table = shown.split("\n\n").nth(1).unwrap();
    assert!(table.lines().all(|row| row.len() <= 100), "{table}");
    insta::assert_snapshot!(shown, @r#"
    demo: The verdict.
    Add a replica.

    NODE                   STATUS                 MISSING FIXES   ALL UPDATES   NEXT UPDATE
    current                UpToDate               -               -             -
    updating               Draining               46              119           -
    ip-10-0-0-1.internal   WaitingForStageDelay   46              119           Sun 2026-11-22 01:00 CET
    blocked                PodDisruptionBudget    46              119           Sun 2026-11-22 01:00 CET
    newer                  WaitsForItsTurn        -               -             -

    PodDisruptionBudget on blocked: shop/db.
    WaitsForItsTurn: WaitsForItsTurn. For details, run `smartup updates history newer`.
    Banned: ssl=2.
    Notifications are failing (after a fix, run `smartup updates test-notification`): HTTP 403
    On newer: cannot parse the NodeUpdate: invalid type: string "perhaps", expected a boolean
    To follow the progress, run `smartup updates status --watch`. To list the missing fixes, run `smartup updates report`.
    "#);
}

#[test]
fn a_stopped_controller_does_not_leave_nodes_up_to_date() {
    insta::assert_snapshot!(show_with(busy_manager(), &Reports::new(), false), @"
    demo: The patch status is unknown, and no update starts. Action is needed: no controller of the operator is running.
    Check the controller with `kubectl -n vz-maintenance-operator get pods`.

    NODE                   STATUS    MISSING FIXES   ALL UPDATES
    current                Unknown   -               -
    updating               Unknown   46              119
    ip-10-0-0-1.internal   Unknown   46              119
    blocked                Unknown   46              119
    newer                  Unknown   -               -

    Banned: ssl=2.
    Notifications are failing (after a fix, run `smartup updates test-notification`): HTTP 403
    To list the missing fixes, run `smartup updates report`.
    ");
}

#[test]
fn omits_empty_columns_and_shows_the_window() {
    let up_to_date = json!({ "status": "UpToDate" });
    let window =
        json!({ "schedule": "30 13 * * *", "duration": "1h", "timeZone": "Europe/Berlin" });
    let manager = json!({
        "spec": { "maintenanceWindows": [window] },
        "status": { "overview": { "cluster": "demo", "verdict": "demo: The verdict." }, "nodes": [node("n1", &up_to_date, &up_to_date)] },
    });
    insta::assert_snapshot!(show(manager, &Reports::new()), @"
    demo: The verdict.

    NODE   STATUS
    n1     UpToDate

    A maintenance window is open until Sat 2026-11-21 14:30 CET.
    ");
}

#[test]
fn lists_watched_nodes_only_while_a_controller_runs() {
    let items = json!({ "status": "UpToDate" });
    let window = json!({ "schedule": "0 1 * * *", "duration": "1h", "timeZone": "Europe/Berlin" });
    let shown = |until: Option<&str>, has_controller: bool| {
        let watched = merged(
            node("n1", &items, &items),
            &json!({ "watchedUntil": until }),
        );
        let manager = json!({
            "spec": { "maintenanceWindows": [window] },
            "status": { "nodes": [watched, node("n2", &items, &items)] },
        });
        show_with(manager, &Reports::new(), has_controller)
    };

    let until = Some("2026-11-22T00:30:00Z");
    assert!(
        shown(until, true).contains("WATCHED UNTIL\nn1     UpToDate   Sun 2026-11-22 01:30 CET")
    );
    assert!(!shown(until, false).contains("WATCHED"));
    assert!(!shown(None, true).contains("WATCHED"));
}
