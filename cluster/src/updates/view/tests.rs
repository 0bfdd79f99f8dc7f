use k3s_fake_api::apply_merge_patch;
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

/// Returns the fields of a `NodeUpdate` with a check for updates from `minutes` ago.
fn checked(minutes: i64, error: Option<&str>) -> Value {
    let at = now().timestamp() - jiff::SignedDuration::from_mins(minutes);
    json!({ "status": { "reportedAt": at, "packages": { "checkedAt": at, "error": error, "available": [] } } })
}

/// Returns the fields of a `NodeUpdate` with an update in progress.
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

fn show(manager: Value, reports: &Reports) -> String {
    format_status(&StoredManager::parse(manager), reports, &now())
}

fn obstacle(manager: Value, node: &str) -> Option<String> {
    let manager = StoredManager::parse(manager);
    current_obstacle(&manager.spec.valid, manager.status().unwrap().node(node))
}

#[test]
fn an_invalid_report_makes_only_its_node_unknown() {
    let up_to_date = json!({ "status": "UpToDate" });
    let nodes = ["bad", "good"].map(|id| node(id, &up_to_date, &up_to_date));
    let invalid = json!({ "status": { "hasVip": "perhaps" } });
    let reports = reports_of([("bad", invalid), ("good", checked(0, None))]);

    insta::assert_snapshot!(show(json!({ "status": { "nodes": nodes } }), &reports), @r#"
    NODE   STAGE   KERNEL           LIVE PATCHES   PACKAGES     LAST REPORT   NEXT WINDOW   REASON
    bad    slow    6.1.0-40-amd64   unknown        unknown      -             any time      the node's report is invalid
    good   slow    6.1.0-40-amd64   up to date     up to date   now           any time      -

    No maintenance windows are configured. Updates can start at any time.
    On bad: cannot parse the NodeUpdate: Invalid type string "perhaps". Expected a boolean
    On bad: missing security fixes are unknown without a recent and complete check
    "#);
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
fn a_group_without_windows_has_the_windows_of_the_cluster() {
    let window = |schedule| json!([{ "schedule": schedule, "duration": "1h" }]);
    let groups = json!([
        { "name": "own", "nodeSelector": { "a": "b" }, "maintenanceWindows": window("0 2 * * *") },
        { "name": "empty", "maintenanceWindows": [] },
    ]);
    let pending = json!({ "status": "Pending" });
    let nodes =
        ["own", "empty"].map(|id| merged(node(id, &pending, &pending), &json!({ "group": id })));
    let spec = json!({ "maintenanceWindows": window("0 1 * * *"), "groups": groups });

    let shown = show(
        json!({ "spec": spec, "status": { "nodes": nodes } }),
        &Reports::new(),
    );
    let rows: Vec<_> = shown.lines().collect();
    assert!(
        rows[1].contains("(02:00 UTC)") && rows[2].contains("(01:00 UTC)"),
        "{shown}"
    );
}

#[test]
fn describes_rollbacks_trials_and_image_hosts() {
    let at = now().timestamp();
    let history = json!([{
        "transaction": "0123456789abcdef", "startedAt": at, "finishedAt": at, "packages": 1, "patches": 0,
        "rebooted": true, "rollback": { "outcome": "Succeeded" },
    }]);
    let broken = json!({ "phase": "Broken", "rollback": { "outcome": "Ineffective", "message": "network/dns" } });
    let boot = json!({ "trial": { "kernel": "6.2", "state": "BootFailed" } });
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
        ("n3", json!({ "status": { "rebootOnly": true } })),
    ]);

    let lines = [
        describe_progress(&CanaryStatus::default(), &reports),
        describe_host_needs(&reports),
    ];
    insta::assert_snapshot!(lines.concat().join("\n"), @"
    On n1: the rollback did not help: network/dns
    On n2: kernel 6.2 failed to boot, so the previous kernel is running
    On n2: an update was rolled back
    On n3: reboot only: an image-based host installs updates with its own tool
    ");
}

#[test]
fn describes_every_reason() {
    let up_to_date = json!({ "status": "UpToDate" });
    let unsupported = json!({ "status": "UpToDate", "reason": "NotSupported" });
    let due =
        json!({ "status": "Pending", "reason": "WindowClosed", "numberOfPackagesToUpdate": 3 });
    let suspended = |reason: &str| json!({ "status": "Suspended", "reason": reason });
    let unknown = |reason: &str| json!({ "status": "Unknown", "reason": reason });
    let nodes = [
        node("n1", &up_to_date, &up_to_date),
        node("n2", &unsupported, &due),
        node(
            "n3",
            &suspended("ManuallySuspended"),
            &suspended("ManuallySuspended"),
        ),
        node(
            "n4",
            &suspended("StorageNode"),
            &json!({ "status": "Suspended", "reason": "StorageNode", "numberOfPackagesToUpdate": 12 }),
        ),
        node("n5", &up_to_date, &unknown("CheckFailed")),
        node(
            "n6",
            &unknown("AgentNotReporting"),
            &unknown("AgentNotReporting"),
        ),
        json!({ "id": "n7", "readyKernel": { "status": "Unknown", "reason": "NotReported" }, "rpmPackages": unknown("NotReported") }),
        node(
            "n8",
            &json!({ "status": "Installing" }),
            &json!({ "status": "Held", "reason": "WaitsForItsTurn" }),
        ),
        node("n10", &suspended("InvalidStage"), &suspended("InvalidSpec")),
        node(
            "n11",
            &up_to_date,
            &json!({ "status": "UpToDate", "numberOfPackagesToUpdate": 1 }),
        ),
    ];
    let manager = json!({
        "spec": { "maintenanceWindows": [
            { "schedule": "0 1 * * 1-5", "duration": "1h30m" }, { "schedule": "0 22 * * 0", "duration": "1h" }, { "schedule": "@daily" },
        ] },
        "status": { "nodes": nodes, "conditions": [
            condition("SpecValid", "@daily: is not a schedule"),
            condition("AgentsReporting", "no report from n6, n7"),
            condition("Degraded", ""),
        ] },
    });
    let reports = reports_of([
        ("n1", checked(0, None)),
        ("n2", checked(12, None)),
        ("n5", checked(130, Some("dnf: no route to host"))),
        ("n6", checked(4000, None)),
    ]);
    insta::assert_snapshot!(show(manager, &reports), @r#"
    NODE   STAGE   KERNEL           LIVE PATCHES    PACKAGES                  LAST REPORT   NEXT WINDOW                       REASON
    n1     slow    6.1.0-40-amd64   up to date      up to date                now           Sun 11-22 23:00 CET (22:00 UTC)   -
    n2     slow    6.1.0-40-amd64   not supported   pending, 3 available      12 min ago    Sun 11-22 23:00 CET (22:00 UTC)   no maintenance window is open
    n3     slow    6.1.0-40-amd64   suspended       suspended                 -             -                                 the node has the label maintenance.virtuozzo.io/suspend
    n4     slow    6.1.0-40-amd64   suspended       suspended, 12 available   -             -                                 updates are suspended on storage nodes
    n5     slow    6.1.0-40-amd64   up to date      unknown                   2 h ago       Sun 11-22 23:00 CET (22:00 UTC)   the check for updates failed
    n6     slow    6.1.0-40-amd64   unknown         unknown                   2 d ago       Sun 11-22 23:00 CET (22:00 UTC)   the update agent has not reported for more than 25 hours
    n7     -       -                unknown         unknown                   -             Sun 11-22 23:00 CET (22:00 UTC)   the update agent has not reported yet
    n8     slow    6.1.0-40-amd64   Installing      Held                      -             Sun 11-22 23:00 CET (22:00 UTC)   WaitsForItsTurn
    n10    slow    6.1.0-40-amd64   suspended       suspended                 -             -                                 the UpdateManager spec is invalid; the node's stage label is not fast, slow, stable or auto
    n11    slow    6.1.0-40-amd64   up to date      up to date, 1 available   -             Sun 11-22 23:00 CET (22:00 UTC)   -

    No maintenance window is open.
    The next maintenance window opens on Sun 2026-11-22 23:00 CET (Sun 2026-11-22 22:00 UTC).
    Invalid maintenance window: {"schedule":"@daily"}
    Invalid UpdateManager: @daily: is not a schedule
    The status may be outdated: no report from n6, n7
    On n5: dnf: no route to host
    On n3, n4, n5, n6, n7 and 3 more: missing security fixes are unknown without a recent and complete check
    "#);
}

#[test]
fn shows_queue_positions_phases_and_retry_times() {
    let due = |id: &str, reason: &str| {
        node(
            id,
            &json!({ "status": "UpToDate" }),
            &json!({ "status": "Pending", "reason": reason, "until": matches!(id, "n4" | "n5").then_some("2026-11-21T18:00:00Z") }),
        )
    };
    let nodes = [
        due("n1", "Queued"),
        due("n2", "Queued"),
        due("n3", "Updating"),
        due("n4", "RetryLater"),
        due("n5", "PodDisruptionBudget"),
        due("n6", "WindowClosed"),
        due("n7", "Broken"),
    ];
    let at = now().timestamp();
    let deferral = |reason: &str, message: &str| {
        let failure = json!({ "reason": reason, "message": message, "at": at });
        json!({ "spec": { "retry": { "failure": failure, "notBefore": at, "failureCount": 1 } } })
    };
    let draining = updating(&json!({ "phase": "Draining" }));
    let budget = "PodDisruptionBudget default/kept: pod web";
    let reports = reports_of([
        ("n1", json!({ "status": { "lastUpdate": at } })),
        ("n2", json!({})),
        (
            "n3",
            merged(draining, &deferral("Crashed", "the time before")),
        ),
        ("n4", deferral("InstallFailed", "postinst of bash")),
        ("n5", deferral("PodDisruptionBudget", budget)),
        ("n6", deferral("Crashed", "it did")),
        ("n7", updating(&json!({ "phase": "Broken" }))),
    ]);
    let shown = show(json!({ "status": { "nodes": nodes } }), &reports);
    let reasons: Vec<_> = shown
        .lines()
        .filter(|line| line.starts_with('n'))
        .filter_map(|line| line.split("any time   ").nth(1))
        .collect();
    insta::assert_snapshot!(reasons.join("\n"), @"
    the node is queued behind other nodes (position 2)
    the node is queued behind other nodes (position 1)
    an update is in progress: Draining
    the last update failed and will be retried: postinst of bash; waiting until Sat 2026-11-21 19:00 CET (Sat 2026-11-21 18:00 UTC)
    a pod disruption budget or an unrecovered workload blocks the drain: PodDisruptionBudget default/kept: pod web; waiting until Sat 2026-11-21 19:00 CET (Sat 2026-11-21 18:00 UTC)
    no maintenance window is open
    the node has not recovered from its update
    ");
}

#[test]
fn names_unrecovered_workloads_and_skipped_checks_after_the_update() {
    let (id, at) = ("0123456789abcdef", now().timestamp());
    let workload = json!({
        "transaction": id, "owner": { "kind": "Deployment", "namespace": "shop", "name": "web" }, "ready": 2,
        "wait": { "deadline": at, "message": "Deployment/shop/web: no image" },
    });
    let run = json!({
        "transaction": id, "startedAt": at, "finishedAt": at, "packages": 1, "patches": 0, "rebooted": true,
        "skippedChecks": "network/dns: refused",
    });
    let update = json!({ "spec": { "disrupted": { "workloads": [workload] } }, "status": { "history": [run] } });

    let shown = show(json!({}), &reports_of([("n1", update)]));
    for line in [
        "On n1: not recovered from the drain: Deployment/shop/web: no image",
        "On n1: these checks did not verify the latest update: network/dns: refused",
    ] {
        assert!(shown.contains(line), "{shown}");
    }
}

#[test]
fn shows_the_cluster_wide_status() {
    let render = |spec: Value| show(json!({ "spec": spec }), &Reports::new());
    insta::assert_snapshot!(render(json!({})), @"
    The operator has not reported any node status yet.

    No maintenance windows are configured. Updates can start at any time.
    ");
    insta::assert_snapshot!(render(json!({ "suspend": true, "maintenanceWindows": [{ "schedule": "30 13 * * *", "duration": "1h", "timeZone": "Europe/Berlin" }] })), @"
    The operator has not reported any node status yet.

    Updates are suspended for the cluster. Run `smartup updates resume` to resume updates.
    A maintenance window is open until Sat 2026-11-21 14:30 CET (Sat 2026-11-21 13:30 UTC).
    The next maintenance window opens on Sun 2026-11-22 13:30 CET (Sun 2026-11-22 12:30 UTC).
    ");
}

#[test]
fn describes_the_obstacle_to_a_requested_update() {
    let items = |status: &str, reason: Option<&str>| json!({ "status": status, "reason": reason });
    let up_to_date = items("UpToDate", None);
    let due = |reason| items("Pending", Some(reason));
    let nodes = [
        node("due", &up_to_date, &items("Pending", None)),
        node("closed", &up_to_date, &due("WindowClosed")),
        node("failed", &up_to_date, &due("RetryLater")),
        node(
            "current",
            &items("UpToDate", Some("NotSupported")),
            &up_to_date,
        ),
        node(
            "held",
            &items("Suspended", Some("ManuallySuspended")),
            &items("Suspended", Some("ManuallySuspended")),
        ),
        node("alerts", &due("AlertsFiring"), &up_to_date),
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
    held: the node has the label maintenance.virtuozzo.io/suspend
    alerts: blocking alerts are firing, or Prometheus is unreachable
    new: -
    ");
    assert_eq!(
        obstacle(json!({ "suspend": true }), "due"),
        describe_reason(&Reason::ManuallySuspended)
    );
}

#[test]
fn groups_hosts_with_the_same_problem() {
    let reboot = |reboot: Value| json!({ "status": { "reboot": reboot } });
    let outdated =
        json!({ "needed": "no", "outdatedServices": ["auditd.service", "cron.service"] });
    let unknown = json!({ "needed": "unknown", "message": "the host has no kernel of its own" });
    let reports = reports_of([
        ("a", reboot(outdated.clone())),
        ("b", reboot(unknown)),
        ("c", reboot(outdated)),
        ("d", json!({})),
    ]);
    insta::assert_snapshot!(describe_host_needs(&reports).join("\n"), @"
    On b: cannot determine whether a reboot is required: the host has no kernel of its own
    On a, c: restart the services that still use outdated files, or reboot: auditd.service, cron.service
    ");
}

#[test]
fn reboot_blocker_is_read_from_the_status_and_shown() {
    let reboot = json!({ "needed": "yes", "blockedBy": "kernel 6.2 has no initrd" });
    let reports = reports_of([("a", json!({ "status": { "reboot": reboot } }))]);
    assert_eq!(
        describe_host_needs(&reports),
        ["On a: reboots are blocked: kernel 6.2 has no initrd"]
    );
}

#[test]
fn a_ban_names_the_fixes_that_it_blocks() {
    let at = now().timestamp();
    let fixes = ["ssl=2", "xml=2"].map(|name| json!({ "name": name, "since": at, "security": {} }));
    let status = json!({ "reportedAt": at, "packages": { "checkedAt": at, "available": fixes } });
    let reports = reports_of([("a", json!({ "status": status }))]);

    let packages = json!({ "status": "Blocked", "reason": "Banned" });
    let nodes = [node("a", &json!({ "status": "UpToDate" }), &packages)];
    let manager = json!({ "spec": { "bannedPackages": ["ssl=2"] }, "status": { "nodes": nodes } });
    let shown = show(manager, &reports);
    let reason = "1 of 2 fixes blocked by a ban or an exclusion: ssl=2\n";
    assert!(shown.contains(reason), "{shown}");
}

#[test]
fn download_is_no_obstacle_to_a_requested_update() {
    let packages = json!({ "status": "Pending", "reason": "Downloading" });
    let nodes = [node("a", &json!({ "status": "UpToDate" }), &packages)];
    let manager = json!({ "status": { "nodes": nodes } });
    assert_eq!(obstacle(manager, "a"), None);
}

#[test]
fn lists_missing_security_fixes_with_their_nodes() {
    let report_missing = |fixes: &[(&str, &[&str])]| {
        let fixes = fixes.iter().map(|(build, names)| json!({ "name": build, "since": "2026-11-20T00:00:00Z", "security": { "names": names } }));
        json!({ "status": { "packages": { "available": fixes.collect::<Vec<_>>() } } })
    };
    let bash: (&str, &[&str]) = ("bash-5.2-2.x86_64", &["CVE-2026-1", "CVE-2026-2"]);
    let mut reports =
        reports_of(["a", "b", "c", "d", "e", "f"].map(|name| (name, report_missing(&[bash]))));
    reports.extend(reports_of([(
        "g",
        report_missing(&[("curl=8.5.0-3", &[])]),
    )]));
    insta::assert_snapshot!(missing_fixes_table(&reports).unwrap(), @"
    MISSING SECURITY FIX   ADVISORIES               NODES              SINCE
    bash-5.2-2.x86_64      CVE-2026-1, CVE-2026-2   a, b, c, d, e, f   2026-11-20
    curl=8.5.0-3           -                        g                  2026-11-20
    ");
    assert_eq!(missing_fixes_table(&Reports::new()), None);
}

#[test]
fn shows_the_failure_and_the_wait_of_an_update_in_progress() {
    let transaction = json!({
        "phase": "Broken", "waitingFor": "pod-start: pending",
        "failure": { "reason": "HealthCheckFailed", "message": "network/dns: timed out", "at": now().timestamp() },
    });
    let reports = reports_of([("h1", updating(&transaction))]);

    insta::assert_snapshot!(describe_progress(&CanaryStatus::default(), &reports).join("\n"), @r"
    On h1: the update did not succeed: HealthCheckFailed: network/dns: timed out
    On h1: the update is waiting: pod-start: pending
    ");
}

#[test]
fn shows_why_a_host_does_not_recover_by_itself() {
    let trial = json!({ "kernel": "6.2", "state": "Running", "fallbackPostponed": "no quorum" });
    let status = json!({ "boot": { "trial": trial }, "guardError": "the unit is masked" });
    let reports = reports_of([("h1", json!({ "status": status }))]);

    insta::assert_snapshot!(describe_progress(&CanaryStatus::default(), &reports).join("\n"), @r"
    On h1: kernel 6.2 is running on trial
    On h1: the return to the previous kernel is postponed: no quorum
    On h1: the host cannot roll back without the controller: the unit is masked
    ");
}

#[test]
fn a_stopped_controller_does_not_leave_nodes_up_to_date() {
    let at = now().timestamp();
    let fix = json!({ "name": "ssl=2", "since": at, "security": {} });
    let blocked =
        json!([{ "update": fix, "cause": "Held", "message": "run `apt-mark unhold ssl`" }]);
    let status = json!({ "reportedAt": at, "packages": { "checkedAt": at, "available": [], "blocked": blocked } });
    let reports = reports_of([
        ("held", json!({ "status": status })),
        ("stale", checked(26 * 60, None)),
    ]);

    let up_to_date = json!({ "status": "UpToDate" });
    let nodes = ["held", "stale"]
        .map(|id| json!({ "id": id, "readyKernel": up_to_date, "rpmPackages": up_to_date }));
    let webhook = condition("NotificationsDelivered", "HTTP 403");
    let manager = json!({ "status": { "nodes": nodes, "conditions": [webhook] } });
    insta::assert_snapshot!(show(manager, &reports), @"
    NODE    STAGE   KERNEL   LIVE PATCHES   PACKAGES   LAST REPORT   NEXT WINDOW   REASON
    held    -       -        up to date     blocked    now           any time      the package manager holds or locks the package
    stale   -       -        up to date     unknown    26 h ago      any time      the last successful check for updates is more than 25 hours old

    No maintenance windows are configured. Updates can start at any time.
    Notifications are failing (after a fix, run `smartup updates test-notification`): HTTP 403
    On held: ssl=2: run `apt-mark unhold ssl`
    On stale: missing security fixes are unknown without a recent and complete check

    MISSING SECURITY FIX   ADVISORIES   NODES   SINCE
    ssl=2                  -            held    2026-11-21
    ");
}
