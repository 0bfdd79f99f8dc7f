use jiff::SignedDuration;
use serde_json::json;
use updates_api::NodeCordon;
use updates_api::api::RolloutStatuses;

use super::*;
use crate::report::simulation::SimulatedNode;
use crate::{AlertState, EtcdState, NodeInput, OperationState, PlanInput, plan_and_assess};

const NOW: &str = "2026-11-21T12:00:00Z";

fn now() -> Timestamp {
    NOW.parse().unwrap()
}

/// A test node with its `NodeUpdate`. `update` is `None` if the update agent has not reported.
struct Host {
    name: &'static str,
    labels: BTreeMap<String, String>,
    update: Option<NodeUpdate>,
}

fn host(name: &'static str, labels: &[(&str, &str)], report: impl Into<serde_json::Value>) -> Host {
    let report = report.into();
    let labels = labels
        .iter()
        .map(|(k, v)| ((*k).to_owned(), (*v).to_owned()))
        .collect();
    let update = (!report.is_null()).then(|| {
        let mut status = json!({ "agentVersion": "1", "reportedAt": NOW, "kernel": "6.1.0", "check": "", "bootId": "00000000-0000-0000-0000-000000000001" });
        status.as_object_mut().unwrap().extend(report.as_object().unwrap().clone());
        let spec = json!({ "stage": "stable", "requestedStage": "auto", "check": "" });
        serde_json::from_value(json!({
            "apiVersion": "maintenance.virtuozzo.io/v1", "kind": "NodeUpdate", "metadata": { "name": name }, "spec": spec, "status": status,
        }))
        .unwrap()
    });
    Host {
        name,
        labels,
        update,
    }
}

fn nodes(hosts: &[Host]) -> Vec<StatusInput<'_>> {
    hosts
        .iter()
        .map(|h| StatusInput {
            name: h.name,
            labels: &h.labels,
            update: h.update.as_ref(),
        })
        .collect()
}

fn spec(spec: serde_json::Value) -> UpdateManagerSpec {
    serde_json::from_value(spec).unwrap()
}

fn packages(since: &[(&str, &str)]) -> serde_json::Value {
    let available: Vec<_> = since
        .iter()
        .map(|(name, since)| json!({ "name": name, "since": since }))
        .collect();
    json!({ "checkedAt": NOW, "available": available })
}

/// Assigns the stages, runs the planner, and returns the status of each node, sorted by name.
fn statuses(spec: Option<&UpdateManagerSpec>, hosts: &[Host]) -> (Vec<NodeStatus>, NodeSummary) {
    let desired = desired_specs(Some(spec.ok_or("invalid")), None, &nodes(hosts), None);
    let simulated = hosts.iter().map(|host| SimulatedNode {
        name: host.name.into(),
        uid: host.name.into(),
        labels: host.labels.clone(),
        ready: true,
        unready_since: None,
        server: false,
        cordon: NodeCordon::No,
        run_requested: None,
        update: host.update.clone().map(|update| NodeUpdate {
            spec: desired[host.name].clone(),
            ..update
        }),
    });
    let mut simulated: Vec<_> = simulated.collect();
    simulated.sort_by(|a, b| a.name.cmp(&b.name));

    let input = PlanInput {
        spec,
        is_stopped: spec.is_some_and(UpdateManagerSpec::is_stopped),
        rollout_statuses: &RolloutStatuses::default(),
        cluster_reports: &[],
        nodes: &simulated.iter().map(NodeInput::from).collect::<Vec<_>>(),
        locks: &[],
        etcd: &EtcdState::External,
        operation: &OperationState::Idle,
        alerts: &AlertState::Quiet,
        drain_pause: None,
    };
    let (_, assessed) = plan_and_assess(&input, now());
    let entries = input
        .nodes
        .iter()
        .zip(&assessed)
        .map(|(node, assessment)| node_status(spec, &node.node, assessment));
    (entries.collect(), summarize_nodes(&assessed))
}

/// Formats the status of each node as one line.
fn lines(spec: Option<&UpdateManagerSpec>, hosts: &[Host]) -> String {
    let line = |status: NodeStatus| {
        let json = serde_json::to_value(&status).unwrap();
        format!(
            "{} {} {} {} {}",
            status.id,
            status.kernel.unwrap_or_default(),
            json["stageName"],
            json["readyKernel"],
            json["rpmPackages"]
        )
    };
    statuses(spec, hosts)
        .0
        .into_iter()
        .map(line)
        .collect::<Vec<_>>()
        .join("\n")
}

const POLICY: &str = "maintenance.virtuozzo.io/auto-updates-policy";
const SUSPENDED: &str = "maintenance.virtuozzo.io/suspend";

#[test]
fn reports_every_state_with_its_reason() {
    let recent = packages(&[
        ("bash-5-1.x86_64", "2026-11-20T00:00:00Z"),
        ("vim-9-1.x86_64", "2026-11-20T00:00:00Z"),
    ]);
    let old = packages(&[
        ("bash-5-1.x86_64", "2026-10-01T00:00:00Z"),
        ("vim-1:9-1.x86_64", "2026-10-01T00:00:00Z"),
    ]);
    let patch = json!({ "checkedAt": NOW, "available": [{ "name": "123-4-r5", "since": "2026-10-01T00:00:00Z" }] });
    let none = json!({ "checkedAt": NOW, "available": [] });
    let all = |more: serde_json::Value| {
        let mut report = json!({ "packages": none, "patches": none });
        report
            .as_object_mut()
            .unwrap()
            .extend(more.as_object().unwrap().clone());
        report
    };
    let hosts = vec![
        host("current", &[], all(json!({}))),
        host("young", &[], all(json!({ "packages": recent }))),
        host(
            "young-fast",
            &[(POLICY, "fast")],
            all(json!({ "packages": recent })),
        ),
        host("old", &[], all(json!({ "packages": old }))),
        host("patch", &[], all(json!({ "patches": patch }))),
        host("no-patches", &[], json!({ "packages": none })),
        host("no-packages", &[], json!({ "patches": none })),
        host(
            "unlooked",
            &[],
            all(json!({ "packages": { "available": [] } })),
        ),
        host(
            "failed",
            &[],
            all(
                json!({ "packages": { "checkedAt": NOW, "error": "dnf: exit code 1", "available": [] } }),
            ),
        ),
        host(
            "silent",
            &[],
            all(json!({ "reportedAt": "2026-11-20T10:59:59Z" })),
        ),
        host("new", &[], serde_json::Value::Null),
        host(
            "labelled",
            &[(SUSPENDED, "")],
            all(json!({ "packages": old, "storageServices": ["vstorage-csd.service"] })),
        ),
        host(
            "storage",
            &[],
            all(json!({ "storageServices": ["vstorage-csd.service"] })),
        ),
        host("nonsense", &[(POLICY, "fats")], all(json!({}))),
        host(
            "partial",
            &[],
            all(
                json!({ "packages": { "checkedAt": NOW, "unreachable": ["gone: Usable URL not found"], "available": [] } }),
            ),
        ),
        host(
            "partial-old",
            &[],
            all(
                json!({ "packages": { "checkedAt": NOW, "unreachable": ["gone: Usable URL not found"], "available": old["available"] } }),
            ),
        ),
    ];
    let open = spec(json!({ "bannedPackages": ["vim-9-1.x86_64"] }));
    insta::assert_snapshot!(lines(Some(&open), &hosts), @r#"
    current 6.1.0 "stable" {"status":"UpToDate"} {"status":"UpToDate"}
    failed 6.1.0 "stable" {"status":"UpToDate"} {"reason":"CheckFailed","status":"Unknown"}
    labelled 6.1.0 "stable" {"reason":"ManuallySuspended","status":"Suspended"} {"numberOfPackagesToUpdate":1,"reason":"ManuallySuspended","status":"Suspended"}
    new  null {"reason":"NotReported","status":"Unknown"} {"reason":"NotReported","status":"Unknown"}
    no-packages 6.1.0 "stable" {"status":"UpToDate"} {"reason":"NotReported","status":"Unknown"}
    no-patches 6.1.0 "stable" {"status":"UpToDate"} {"status":"UpToDate"}
    nonsense 6.1.0 "stable" {"reason":"InvalidSpec","status":"Suspended"} {"reason":"InvalidSpec","status":"Suspended"}
    old 6.1.0 "stable" {"status":"UpToDate"} {"numberOfPackagesToUpdate":1,"reason":"Queued","status":"Pending"}
    partial 6.1.0 "stable" {"status":"UpToDate"} {"reason":"CheckFailed","status":"Unknown"}
    partial-old 6.1.0 "stable" {"status":"UpToDate"} {"numberOfPackagesToUpdate":1,"reason":"Queued","status":"Pending"}
    patch 6.1.0 "stable" {"reason":"Updating","status":"Pending"} {"status":"UpToDate"}
    silent 6.1.0 "stable" {"reason":"NotReported","status":"Unknown"} {"reason":"NotReported","status":"Unknown"}
    storage 6.1.0 "stable" {"reason":"ManuallySuspended","status":"Suspended"} {"reason":"ManuallySuspended","status":"Suspended"}
    unlooked 6.1.0 "stable" {"status":"UpToDate"} {"reason":"NotReported","status":"Unknown"}
    young 6.1.0 "stable" {"status":"UpToDate"} {"numberOfPackagesToUpdate":1,"reason":"WaitingForStageDelay","status":"Pending","until":"2027-01-01T00:00:00Z"}
    young-fast 6.1.0 "fast" {"status":"UpToDate"} {"numberOfPackagesToUpdate":1,"reason":"Queued","status":"Pending"}
    "#);
    let closed = spec(
        json!({ "maintenanceWindows": [{ "schedule": "0 1 * * *", "duration": "1h" }], "bannedPatches": ["123-4-r5"] }),
    );
    insta::assert_snapshot!(lines(Some(&closed), &hosts[2..5]), @r#"
    old 6.1.0 "stable" {"status":"UpToDate"} {"numberOfPackagesToUpdate":2,"reason":"WindowClosed","status":"Pending","until":"2026-11-22T01:00:00Z"}
    patch 6.1.0 "stable" {"status":"UpToDate"} {"status":"UpToDate"}
    young-fast 6.1.0 "fast" {"status":"UpToDate"} {"numberOfPackagesToUpdate":2,"reason":"WindowClosed","status":"Pending","until":"2026-11-22T01:00:00Z"}
    "#);
    insta::assert_snapshot!(lines(Some(&spec(json!({ "suspend": true }))), &hosts[10..13]), @r#"
    labelled 6.1.0 "stable" {"reason":"ManuallySuspended","status":"Suspended"} {"numberOfPackagesToUpdate":2,"reason":"ManuallySuspended","status":"Suspended"}
    new  null {"reason":"ManuallySuspended","status":"Suspended"} {"reason":"ManuallySuspended","status":"Suspended"}
    storage 6.1.0 "stable" {"reason":"ManuallySuspended","status":"Suspended"} {"reason":"ManuallySuspended","status":"Suspended"}
    "#);
    insta::assert_snapshot!(lines(None, &hosts[..2]), @r#"
    current 6.1.0 "stable" {"reason":"InvalidSpec","status":"Suspended"} {"reason":"InvalidSpec","status":"Suspended"}
    young 6.1.0 "stable" {"reason":"InvalidSpec","status":"Suspended"} {"numberOfPackagesToUpdate":2,"reason":"InvalidSpec","status":"Suspended"}
    "#);

    let (_, summary) = statuses(Some(&open), &hosts);
    assert_eq!((summary.unchecked, summary.with_all_fixes), (7, 9));
    assert_eq!(
        (
            summary.nodes,
            summary.up_to_date,
            summary.pending,
            summary.suspended,
            summary.unknown
        ),
        (16, 2, 5, 3, 6)
    );
}

#[test]
fn hold_reasons_list_node_reasons_before_cluster_reasons() {
    let hosts = [host(
        "h1",
        &[(SUSPENDED, "x"), (POLICY, "no"), ("disk", "hdd")],
        serde_json::Value::Null,
    )];
    let spec = spec(
        json!({ "suspend": true, "suspension": { "storageNodeSelector": { "disk": "hdd" } } }),
    );
    let all = [
        Hold::NodeSuspended,
        Hold::InvalidStage,
        Hold::ClusterSuspended,
        Hold::StorageNode,
    ];
    assert_eq!(hold_reasons(Some(&spec), &nodes(&hosts)[0], now()), all);
}

#[test]
fn detects_storage_nodes_by_service_or_label_unless_disabled() {
    let service = json!({ "storageServices": ["vstorage-mdsd.service"] });
    let hosts = [
        host("service", &[], service),
        host("label", &[("a", "1"), ("b", "2")], json!({})),
        host("half", &[("a", "1")], json!({})),
    ];
    let held = |value| {
        let spec = spec(value);
        nodes(&hosts)
            .iter()
            .filter(|n| !hold_reasons(Some(&spec), n, now()).is_empty())
            .map(|n| n.name)
            .collect::<Vec<_>>()
            .join(" ")
    };
    assert_eq!(held(json!({})), "service");
    assert_eq!(
        held(json!({ "suspension": { "storageNodeSelector": { "a": "1", "b": "2" } } })),
        "label"
    );
    assert_eq!(held(json!({ "suspension": { "storageNodes": false } })), "");
}

#[test]
fn image_based_hosts_keep_their_own_updater() {
    let hosts = [
        host("image", &[], json!({ "rebootOnly": true })),
        host("plain", &[], json!({})),
    ];
    let nodes = nodes(&hosts);
    let observe = |value| {
        let spec = spec(value);
        let desired = desired_specs(Some(Ok(&spec)), None, &nodes, None);
        let of_node = |node: &StatusInput<'_>| {
            (
                hold_reasons(Some(&spec), node, now()),
                desired[node.name].host.installer,
            )
        };
        nodes.iter().map(of_node).collect::<Vec<_>>()
    };
    let managed = (vec![], Installer::Smartup);
    assert_eq!(observe(json!({})), [(vec![], Installer::Host), managed]);
}

#[test]
fn a_ban_or_a_request_triggers_a_new_check() {
    let hosts = [host("h1", &[], json!({}))];
    let nodes = nodes(&hosts);
    let check = |value, requested| {
        desired_specs(Some(Ok(&spec(value))), requested, &nodes, None)["h1"]
            .check
            .clone()
    };
    let plain = check(json!({}), None);
    assert_eq!(plain, check(json!({ "suspend": true }), None));
    let mut others = vec![
        check(json!({ "bannedPackages": ["a-1-1.noarch"] }), None),
        check(json!({ "bannedPatches": ["1-2-r3"] }), None),
        check(json!({}), Some(NOW)),
        plain,
    ];
    others.sort();
    others.dedup();
    assert_eq!(others.len(), 4);
    assert_eq!(
        desired_specs(Some(Err("invalid")), None, &nodes, None)["h1"].check,
        "",
        "an invalid spec keeps the previous check token"
    );
}

#[test]
fn excluded_packages_are_not_counted() {
    let since = "2026-01-01T00:00:00Z";
    let listing = packages(&[("bash=5", since), ("zfs-dkms:amd64=2", since)]);
    let hosts = [host("h1", &[], json!({ "packages": listing }))];
    let count = |pattern: &str| {
        let spec = spec(json!({ "excludedPackages": [pattern] }));
        let items = statuses(Some(&spec), &hosts).0.remove(0).rpm_packages;
        (items.status, items.number_of_packages_to_update)
    };
    assert_eq!(count("zfs"), (State::Pending, Some(2)));
    assert_eq!(count("*-dkms"), (State::Pending, Some(1)));
    assert_eq!(count("*"), (State::UpToDate, None));
}

#[test]
fn desired_spec_keeps_the_download_request() {
    let mut hosts = [host("h1", &[], json!({}))];
    let request = json!({ "id": "0123456789abcdef", "packages": ["bash=5"], "since": NOW });
    hosts[0].update.as_mut().unwrap().spec.download = serde_json::from_value(request).unwrap();
    let desired = desired_specs(Some(Ok(&spec(json!({})))), None, &nodes(&hosts), None);
    let before = &hosts[0].update.as_ref().unwrap().spec;
    assert!(before.download.is_some());
    assert_eq!(desired["h1"].download, before.download);
}

#[test]
fn keeps_an_assigned_stage_but_not_a_removed_stage_request() {
    let mut hosts = [host("h1", &[], json!({})), host("h2", &[], json!({}))];
    hosts[1].update.as_mut().unwrap().spec.requested_stage = "slow".parse().unwrap();
    hosts[1].update.as_mut().unwrap().spec.stage = UpdateStage::Slow;
    let nodes = nodes(&hosts);
    let desired = desired_specs(None, None, &nodes, None);
    assert_eq!(desired["h1"].stage, UpdateStage::Stable, "kept");
    // h2 gets a new stage. A single node would be stable, but h1 already fills that share.
    assert_eq!(
        (desired["h2"].stage, desired["h2"].requested_stage),
        (UpdateStage::Slow, NodePolicy::Auto)
    );
}

#[test]
fn conditions_list_silent_agents_and_keep_their_transition_time() {
    let names = ["a", "b", "c", "d", "e", "f", "g", "h", "i", "j", "k", "l"];
    let hosts = names.map(|name| host(name, &[], serde_json::Value::Null));
    let nodes = nodes(&hosts);
    let describe = |conditions: &[Condition]| {
        let line = |c: &Condition| {
            format!(
                "{} {} {} {} {:?}",
                c.type_, c.status, c.reason, c.last_transition_time.0, c.message
            )
        };
        conditions.iter().map(line).collect::<Vec<_>>().join("\n")
    };
    let first = manager_conditions(&[], None, &nodes, Some(1), now());
    let later = now().checked_add(SignedDuration::from_hours(1)).unwrap();
    let second = manager_conditions(
        &first,
        Some("spec.maintenanceWindows[0].timeZone: no such zone"),
        &nodes[..2],
        Some(2),
        later,
    );
    insta::assert_snapshot!(format!("{}\n\n{}", describe(&first), describe(&second)), @r#"
    SpecValid True ValidSpec 2026-11-21T12:00:00Z "the spec is valid"
    AgentsReporting False AgentsNotReporting 2026-11-21T12:00:00Z "no recent report from the update agent on a, b, c, d, e, f, g, h, i, j and 2 more"

    SpecValid False InvalidSpec 2026-11-21T13:00:00Z "no update starts until the spec is fixed: spec.maintenanceWindows[0].timeZone: no such zone"
    AgentsReporting False AgentsNotReporting 2026-11-21T12:00:00Z "no recent report from the update agent on a, b"
    "#);
}

#[test]
fn k3s_is_pending_even_if_the_host_installs_its_own_packages() {
    let hosts = [("a", "bash=5"), ("b", "k3s=1.37.3+k3s1")].map(|(name, package)| {
        let packages = packages(&[(package, "2026-10-01T00:00:00Z")]);
        host(name, &[], json!({ "packages": packages }))
    });
    let spec = spec(json!({ "host": { "installer": "host" } }));
    let lines = lines(Some(&spec), &hosts);
    let pending: Vec<_> = lines.lines().map(|l| l.contains("Queued")).collect();
    assert_eq!(pending, [false, true], "{lines}");
}

#[test]
fn a_suspension_expires_only_if_every_hold_has_an_end() {
    let (soon, later) = ("2026-11-22T00:00:00Z", "2026-11-23T00:00:00Z");
    let (expired, timed) = ("until-20261121T120000Z", "until-20261122T000000Z");
    let both = json!({ "suspend": true, "suspension": { "until": soon } });
    for (label, settings, holds, end) in [
        (expired, json!({ "suspension": { "until": NOW } }), 0, None),
        (timed, json!({}), 1, Some(soon)),
        (
            timed,
            json!({ "suspension": { "until": later } }),
            2,
            Some(later),
        ),
        (timed, both, 2, None),
        (
            "until-monday",
            json!({ "suspension": { "until": soon } }),
            2,
            None,
        ),
    ] {
        let hosts = [host("h1", &[(SUSPENDED, label)], json!({}))];
        let (spec, node) = (spec(settings), nodes(&hosts)[0]);
        assert_eq!(hold_reasons(Some(&spec), &node, now()).len(), holds);
        let end = end.map(|end| end.parse().unwrap());
        assert_eq!(hold_end(Some(&spec), &node, now()), end);
    }
}

#[test]
fn a_host_gets_its_updater_back_only_after_its_update() {
    let mut hosts = [host("busy", &[], json!({})), host("idle", &[], json!({}))];
    let update = json!({
        "id": "0123456789abcdef", "packages": ["bash=5"], "reboot": "never", "startedAt": NOW,
        "phase": "Checking", "since": NOW, "deadline": NOW,
    });
    hosts[0].update.as_mut().unwrap().spec.transaction = serde_json::from_value(update).unwrap();

    let pilot = spec(json!({ "pilotNodes": ["other"] }));
    let reboots_only = spec(json!({ "host": { "installer": "host" } }));
    for manager in [None, Some(Ok(&pilot)), Some(Ok(&reboots_only))] {
        let desired = desired_specs(manager, None, &nodes(&hosts), None);
        assert_eq!(desired["busy"].host.installer, Installer::Smartup);
        assert_eq!(desired["idle"].host.installer, Installer::Host);
    }
}

#[test]
fn a_node_outside_the_pilot_is_reported_but_neither_patched_nor_rebooted() {
    let outdated = json!({ "packages": packages(&[("bash=5", "2020-01-01T00:00:00Z")]) });
    let hosts = [
        host("a", &[], outdated.clone()),
        host(
            "b",
            &[],
            json!({ "packages": packages(&[]), "reboot": { "needed": updates_api::api::Tristate::Yes } }),
        ),
        host("pilot", &[], outdated),
    ];
    let pilot = spec(json!({ "pilotNodes": ["pilot"] }));

    let desired = desired_specs(Some(Ok(&pilot)), None, &nodes(&hosts), None);
    assert_eq!(desired["a"].host.installer, Installer::Host);
    assert_eq!(desired["pilot"].host.installer, Installer::Smartup);

    let (found, _) = statuses(Some(&pilot), &hosts);
    assert_eq!(found[0].rpm_packages.reason, Some(Reason::HostManaged));
    assert_eq!(found[1].rpm_packages.reason, None);
    assert!(matches!(
        found[2].rpm_packages.reason,
        Some(Reason::Queued | Reason::Updating)
    ));
}

#[test]
fn a_node_is_not_shown_as_watched_during_an_update() {
    let until = "2026-11-21T13:00:00Z";
    let watched = |name, transaction: serde_json::Value| {
        let mut host = host(name, &[], json!({ "packages": packages(&[]) }));
        let spec = &mut host.update.as_mut().unwrap().spec;
        let watch = json!({ "transaction": "0123456789abcdef", "since": NOW, "until": until });
        spec.watch = serde_json::from_value(watch).unwrap();
        spec.transaction = serde_json::from_value(transaction).unwrap();
        host
    };
    let update = json!({
        "id": "fedcba9876543210", "packages": ["bash=5"], "reboot": "never", "startedAt": NOW,
        "phase": "Checking", "since": NOW, "deadline": "2026-11-21T12:05:00Z",
    });
    let hosts = [watched("idle", json!(null)), watched("updating", update)];

    let (found, _) = statuses(Some(&UpdateManagerSpec::default()), &hosts);
    assert_eq!(found[0].watched_until, Some(Time(until.parse().unwrap())));
    assert_eq!(found[1].watched_until, None);
}
