//! Tests for rolling updates across node groups.

use std::collections::BTreeMap;

use jiff::{SignedDuration, Timestamp};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use serde_json::{Value, json};
use updates_api::NodeCordon;
use updates_api::api::{ClusterReport, RolloutStatuses, UpdateManagerSpec, UpdateManagerStatus};

use crate::report::simulation::SimulatedNode;
use crate::report::simulation::simulate_updates;
use crate::{AlertState, EtcdState, NextStep, NodeInput, OperationState, PlanInput, plan_updates};

fn now() -> Timestamp {
    "2026-11-21T12:00:00Z".parse().unwrap()
}

/// Returns a simulated node with the given labels and one available package. The fields of `status`
/// override the default status.
fn node(name: &str, labels: &[(&str, &str)], status: Value) -> SimulatedNode {
    let available = json!([{ "name": "bash-5-1.noarch", "since": "2026-11-01T00:00:00Z" }]);
    let mut all = json!({
        "agentVersion": "1", "reportedAt": now(), "kernel": "6.1", "check": "a",
        "bootId": "6a8e1b6c-0b0e-4b0e-9d3b-0123456789ab",
        "packages": { "checkedAt": now(), "available": available },
    });
    let Value::Object(status) = status else {
        panic!("the status must be a JSON object")
    };
    all.as_object_mut().unwrap().extend(status);
    let spec = json!({ "stage": "fast", "requestedStage": "fast", "check": "a" });
    let update = json!({
        "apiVersion": "maintenance.virtuozzo.io/v1", "kind": "NodeUpdate",
        "metadata": { "name": name }, "spec": spec, "status": all,
    });
    SimulatedNode {
        name: name.into(),
        uid: format!("uid-{name}"),
        labels: labels
            .iter()
            .map(|(k, v)| ((*k).into(), (*v).into()))
            .collect(),
        ready: true,
        unready_since: None,
        server: false,
        cordon: NodeCordon::No,
        run_requested: None,
        update: serde_json::from_value(update).unwrap(),
    }
}

/// Simulates the updates. Returns the start time of each node in hours and minutes from now,
/// followed by the wait reason of each node that is not updated.
fn forecast(spec: Value, nodes: Vec<SimulatedNode>) -> String {
    let spec: UpdateManagerSpec = serde_json::from_value(spec).unwrap();
    let status = UpdateManagerStatus::default();
    let found = simulate_updates(&spec, status, nodes, Vec::new(), now());
    let mut starts = BTreeMap::<_, Vec<String>>::new();
    for planned in found.planned {
        starts
            .entry(planned.start_time)
            .or_default()
            .push(planned.node);
    }
    let after = |at: Timestamp| {
        let minutes = at.duration_since(now()).as_mins();
        format!("{}:{:02}", minutes / 60, minutes % 60)
    };
    let planned = starts
        .iter()
        .map(|(at, nodes)| format!("{} {}", after(*at), nodes.join(" ")));
    let waiting = found
        .waiting
        .iter()
        .map(|waiting| format!("{}: {}", waiting.node, waiting.reason));
    planned.chain(waiting).collect::<Vec<_>>().join("\n")
}

#[test]
fn parallel_groups_are_updated_together() {
    let sequences = [1, 2, 3, 4, 5, 6].map(|n: u8| {
        let parallel_with = (n > 3).then(|| (n - 3).to_string());
        let selector = json!({ "orch_seq": n.to_string() });
        json!({ "name": n.to_string(), "nodeSelector": selector, "parallelWith": parallel_with })
    });
    let nodes = (1..=6).flat_map(|n: u8| {
        let sequence = n.to_string();
        ["a", "b"].map(|which| {
            node(
                &format!("{which}{n}"),
                &[("orch_seq", &sequence)],
                json!({}),
            )
        })
    });
    let nodes = nodes.chain([node("none", &[], json!({}))]).collect();
    insta::assert_snapshot!(forecast(json!({ "groups": sequences, "maxUnavailable": 4 }), nodes), @r"
    0:00 a1
    1:00 b1 a4 b4
    2:00 a2 b2 a5 b5
    3:00 a3 b3 a6 b6
    4:00 none
    ");
}

#[test]
fn production_waits_for_the_soak_time_of_development() {
    let groups = json!([
        { "name": "dev", "nodeSelector": { "env": "dev" }, "soakTime": "24h" },
        { "name": "prod", "maintenanceWindows": [{ "schedule": "0 22 * * *", "duration": "2h" }] },
    ]);
    let nodes = |status: Value| {
        vec![
            node("d1", &[("env", "dev")], status),
            node("d2", &[("env", "dev")], json!({})),
            node("p1", &[], json!({})),
        ]
    };
    let output = forecast(json!({ "groups": groups }), nodes(json!({})));
    insta::assert_snapshot!(output, @r"
    0:00 d1
    1:00 d2
    34:00 p1
    ");
    // The update agents of `dev` may not have checked for updates yet.
    let nothing_available = json!({ "packages": { "checkedAt": now(), "available": [] } });
    let nodes = vec![
        node("d1", &[("env", "dev")], nothing_available),
        node("p1", &[], json!({})),
    ];
    insta::assert_snapshot!(forecast(json!({ "groups": groups }), nodes), @"34:00 p1");
}

/// Returns true if a node starts to download its package after the upstream cluster has reported
/// `updates`. An error means that the upstream cluster is unreachable.
fn follows_upstream(updates: Result<Value, String>) -> bool {
    let spec = json!({ "rollout": { "upstreamClusters": [{ "name": "dev", "soakTime": "24h" }] } });
    let spec: UpdateManagerSpec = serde_json::from_value(spec).unwrap();
    let long_ago = now() - SignedDuration::from_hours(100);
    let status = updates.map(|updates| {
        let status = json!({
            "nodes": 1, "healthySince": long_ago, "updates": [updates],
            "reboots": { "needed": false, "since": long_ago },
        });
        serde_json::from_value(status).unwrap()
    });
    let reports = [ClusterReport {
        name: "dev".parse().unwrap(),
        status,
    }];

    let node = node("p1", &[], json!({}));
    let nodes = [NodeInput::from(&node)];
    let run_planner = |rollout_statuses: &RolloutStatuses| {
        let input = PlanInput {
            spec: Some(&spec),
            is_stopped: spec.is_stopped(),
            rollout_statuses,
            cluster_reports: &reports,
            nodes: &nodes,
            locks: &[],
            etcd: &EtcdState::External,
            operation: &OperationState::Idle,
            alerts: &AlertState::Quiet,
            drain_pause: None,
        };
        let plan = plan_updates(&input, now());
        let acts = plan
            .nodes
            .iter()
            .any(|(_, next)| matches!(next, NextStep::Act(_)));
        (plan.rollout_statuses, acts)
    };

    // A report takes effect in the pass after the one that stores the report.
    let (stored, _) = run_planner(&RolloutStatuses::default());
    run_planner(&stored).1
}

#[test]
fn a_cluster_waits_for_the_soak_time_of_its_upstream_cluster() {
    let packages = ["bash-5-1.noarch"];
    let installed = |hours| {
        let since = now() - SignedDuration::from_hours(hours);
        Ok(json!({ "packages": packages, "since": since }))
    };

    assert!(!follows_upstream(Err("unreachable".into())));
    assert!(!follows_upstream(Ok(json!({ "packages": packages }))));
    assert!(!follows_upstream(installed(5)));
    assert!(follows_upstream(installed(30)));
}

#[test]
fn an_empty_group_does_not_delay_later_groups() {
    let groups = json!([{ "name": "dev", "nodeSelector": { "env": "dev" }, "soakTime": "24h" }]);
    let nodes = vec![node("p1", &[], json!({}))];
    insta::assert_snapshot!(forecast(json!({ "groups": groups }), nodes), @"0:00 p1");
}

#[test]
fn later_groups_wait_for_a_node_that_failed() {
    let groups = json!([{ "name": "dev", "nodeSelector": { "env": "dev" } }, { "name": "prod" }]);
    let mut failed = node("d1", &[("env", "dev")], json!({}));
    let failure = json!({ "reason": "InstallFailed", "message": "it did", "at": now() });
    let later = now() + SignedDuration::from_hours(24 * 30);
    failed.update.as_mut().unwrap().spec.retry = serde_json::from_value(
        json!({ "failure": failure, "notBefore": later, "failureCount": 1 }),
    )
    .unwrap();
    let nodes = vec![
        failed,
        node("d2", &[("env", "dev")], json!({})),
        node("p1", &[], json!({})),
    ];
    let spec = json!({ "groups": groups });
    insta::assert_snapshot!(forecast(spec, nodes), @"
    0:00 d2
    d1: InstallFailed
    p1: WaitingForCanary
    ");
}

#[test]
fn updates_one_node_per_rack_at_a_time() {
    let nodes = ["r1", "r1", "r1", "r2", "r2"]
        .iter()
        .zip(1..)
        .map(|(rack, n)| node(&format!("n{n}"), &[("rack", rack)], json!({})));
    let spec = json!({ "rollout": { "topologyKeys": ["rack", "zone"] }, "maxUnavailable": 5 });
    insta::assert_snapshot!(forecast(spec.clone(), nodes.clone().collect()), @r"
    0:00 n1
    1:00 n4 n2
    2:00 n3 n5
    ");
    let mut with_not_ready: Vec<_> = nodes.collect();
    with_not_ready[0].ready = false;
    insta::assert_snapshot!(forecast(spec, with_not_ready), @r"
    0:00 n4
    1:00 n5
    n1: NodeNotReady
    n2: Queued
    n3: Queued
    ");
}

#[test]
fn reboots_without_packages_follow_the_group_order() {
    let groups = json!([
        { "name": "dev", "nodeSelector": { "env": "dev" }, "soakTime": "6h" },
        { "name": "prod" },
    ]);
    let needs = json!({ "packages": null, "reboot": { "needed": "yes" } });
    let nodes = vec![
        node("d1", &[("env", "dev")], needs.clone()),
        node("p1", &[], needs.clone()),
        node("p2", &[], needs),
    ];
    insta::assert_snapshot!(forecast(json!({ "groups": groups }), nodes), @r"
    0:00 d1
    6:39 p1
    7:18 p2
    ");
}

/// Runs the planner once and describes the resulting status of the bash package in the group `dev`:
/// the hours since the group has had the package, whether no installation was observed
/// (`untested`), and whether the group is unhealthy (`held`).
fn next_group_status(before: &Value, dev: Vec<SimulatedNode>) -> String {
    let since = |hours: i64| json!(now() - SignedDuration::from_hours(hours));
    let groups = json!([{ "name": "dev", "nodeSelector": { "env": "dev" }, "soakTime": "24h" }]);
    let spec: UpdateManagerSpec = serde_json::from_value(json!({ "groups": groups })).unwrap();
    let mut updates = before.clone();
    updates["packages"] = json!(["bash-5-1.noarch"]);
    if let Some(hours) = before["since"].as_i64() {
        updates["since"] = since(hours);
    }
    let healthy_since = before["recovers"].is_null().then(|| since(100));
    let rollout_statuses = json!({ "groups": [{
        "name": "dev", "nodes": 1, "healthySince": healthy_since, "updates": [updates],
        "reboots": { "needed": false, "since": since(100) },
    }] });
    let rollout_statuses: RolloutStatuses = serde_json::from_value(rollout_statuses).unwrap();
    let nodes: Vec<_> = dev
        .into_iter()
        .chain([node("p1", &[], json!({}))])
        .collect();
    let inputs: Vec<_> = nodes.iter().map(NodeInput::from).collect();
    let input = PlanInput {
        spec: Some(&spec),
        is_stopped: spec.is_stopped(),
        rollout_statuses: &rollout_statuses,
        cluster_reports: &[],
        nodes: &inputs,
        locks: &[],
        etcd: &EtcdState::External,
        operation: &OperationState::Idle,
        alerts: &AlertState::Quiet,
        drain_pause: None,
    };
    let plan = plan_updates(&input, now());
    let dev = &plan.rollout_statuses.groups[0];
    let held = if dev.unhealthy_reason.is_some() {
        ", held"
    } else {
        ""
    };
    match dev.updates.as_slice() {
        [updates] => {
            let hours = |since: &Time| format!("{} h", now().duration_since(since.0).as_hours());
            let age = updates.since.as_ref().map_or("lacks it".into(), hours);
            let untested = if updates.untested { ", untested" } else { "" };
            format!("{age}{untested}{held}")
        }
        other => format!("{other:?}"),
    }
}

#[test]
fn an_update_is_proven_only_if_installed_and_the_group_stays_healthy() {
    let dev = |status: Value| node("d1", &[("env", "dev")], status);
    let current = || dev(json!({ "packages": { "checkedAt": now(), "available": [] } }));
    let lacking = || dev(json!({}));
    let mut failed_check = lacking();
    let status = failed_check
        .update
        .as_mut()
        .unwrap()
        .status
        .as_mut()
        .unwrap();
    status.packages.as_mut().unwrap().error = Some("locked".into());
    let mut unreachable = current();
    unreachable.ready = false;
    let mut installed = current();
    let transaction = json!({
        "id": "0123456789abcdef", "packages": ["bash-5-1.noarch"], "reboot": "never",
        "startedAt": now(), "phase": "Finalizing", "since": now(),
        "periods": [{ "node": "h1", "transaction": "0123456789abcdef", "since": now(), "change": "Install", "result": "Passed" }],
    });
    installed.update.as_mut().unwrap().spec.transaction =
        serde_json::from_value(transaction).unwrap();
    let (lacked, tried) = (json!({ "untested": true }), json!({}));
    let (soaking, soaked) = (json!({ "since": 5 }), json!({ "since": 30 }));
    let (soaking_recovered, soaked_recovered) = (
        json!({ "since": 5, "recovers": true }),
        json!({ "since": 30, "recovers": true }),
    );
    let output = [
        ("it vanished from the lists", &lacked, vec![current()]),
        ("it is installed, and looked at", &lacked, vec![installed]),
        ("that went well", &tried, vec![current()]),
        ("a look failed", &tried, vec![failed_check]),
        ("a node more lacks it", &soaking, vec![current(), lacking()]),
        (
            "later groups have it already",
            &soaked,
            vec![current(), lacking()],
        ),
        ("a node is unreachable", &soaking, vec![unreachable]),
        ("it is back", &soaking_recovered, vec![current()]),
        (
            "later groups had it before",
            &soaked_recovered,
            vec![current()],
        ),
        ("the last node is gone", &lacked, vec![]),
    ]
    .map(|(case, before, dev)| format!("{case}: {}", next_group_status(before, dev)));
    insta::assert_snapshot!(output.join("\n"), @"
    it vanished from the lists: 0 h, untested
    it is installed, and looked at: lacks it
    that went well: 0 h
    a look failed: lacks it, held
    a node more lacks it: lacks it
    later groups have it already: 30 h
    a node is unreachable: 5 h, held
    it is back: 0 h
    later groups had it before: 30 h
    the last node is gone: 0 h, untested
    ");
}
