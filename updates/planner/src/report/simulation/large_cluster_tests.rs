//! Tests that the shortcuts for large clusters do not change the forecast.

use serde_json::{Value, json};

use super::*;

fn now() -> Timestamp {
    "2026-11-21T12:00:00Z".parse().unwrap()
}

fn nightly() -> Value {
    json!([{ "schedule": "0 1 * * *", "duration": "4h" }])
}

/// Returns a node that lacks a kernel and `extra`, and whose last update has taken `minutes`.
fn node(number: usize, stage: &str, minutes: usize, extra: Option<&str>) -> SimulatedNode {
    let name = format!("n{number:04}");
    let available: Vec<_> = ["kernel-6-1.noarch"]
        .into_iter()
        .chain(extra)
        .map(|name| json!({ "name": name, "since": "2026-01-01T00:00:00Z" }))
        .collect();
    let run = json!({
        "transaction": "0123456789abcdef", "packages": 1, "patches": 0, "rebooted": false,
        "startedAt": "2026-10-01T01:00:00Z", "finishedAt": format!("2026-10-01T01:{minutes}:00Z"),
    });
    let update = json!({
        "apiVersion": "maintenance.virtuozzo.io/v1", "kind": "NodeUpdate", "metadata": { "name": name },
        "spec": { "stage": stage, "requestedStage": stage, "check": "a" },
        "status": {
            "agentVersion": "1", "reportedAt": now(), "kernel": "6.1", "check": "a", "history": [run],
            "bootId": "6a8e1b6c-0b0e-4b0e-9d3b-0123456789ab",
            "packages": { "checkedAt": now(), "available": available },
        },
    });
    SimulatedNode {
        uid: format!("uid-{name}"),
        name,
        labels: BTreeMap::from([("rack".into(), (number % 3).to_string())]),
        ready: true,
        unready_since: None,
        server: false,
        cordon: NodeCordon::No,
        run_requested: None,
        update: serde_json::from_value(update).unwrap(),
    }
}

fn alike(count: usize) -> Vec<SimulatedNode> {
    (0..count).map(|n| node(n, "fast", 10, None)).collect()
}

/// Returns nodes with different stages, durations and packages. Three of them are servers.
fn mixed() -> Vec<SimulatedNode> {
    (0..24)
        .map(|n: usize| {
            let stage = if n < 6 { "fast" } else { "stable" };
            let extra = n.is_multiple_of(4).then_some("zsh-5-1.noarch");
            SimulatedNode {
                server: n % 8 == 7,
                ..node(n, stage, 10 + n % 5 * 7, extra)
            }
        })
        .collect()
}

/// Returns nodes with two security fixes. Only the kernel waits for the canary's night.
fn with_fixes() -> Vec<SimulatedNode> {
    let mut nodes: Vec<_> = (0..8)
        .map(|n| node(n, "fast", 10, Some("zsh-5-1.noarch")))
        .collect();
    for node in &mut nodes {
        let status = node.update.as_mut().unwrap().status.as_mut().unwrap();
        for build in &mut status.packages.as_mut().unwrap().available {
            build.security = serde_json::from_value(json!({ "names": ["CVE-2026-1000"] })).unwrap();
        }
    }
    nodes
}

fn forecast(spec: &UpdateManagerSpec, nodes: Vec<SimulatedNode>) -> UpdateForecast {
    let status = UpdateManagerStatus::default();
    simulate_updates(spec, status, nodes, Vec::new(), now())
}

fn simulation(spec: &UpdateManagerSpec, nodes: Vec<SimulatedNode>) -> Simulation<'_> {
    Simulation {
        spec,
        rollout_statuses: RolloutStatuses::default(),
        drain_pause: None,
        nodes,
        locks: Vec::new(),
        drain_observations: BTreeMap::new(),
        jobs: BTreeMap::new(),
        default_duration: DEFAULT_DURATION,
        now: now(),
        planned: Vec::new(),
    }
}

/// Runs every pass over all nodes, without any limit.
fn exact_forecast(spec: &UpdateManagerSpec, nodes: Vec<SimulatedNode>) -> Vec<PlannedUpdate> {
    let count = nodes.len();
    let mut simulation = simulation(spec, nodes);
    while simulation.planned.len() < count || !simulation.locks.is_empty() {
        let decided = simulation.decide_next();
        if simulation.complete_downloads(&decided) {
            continue;
        }
        let observed = simulation.observe_groups(&decided);
        if !(simulation.apply_actions(&decided) | simulation.run_hosts() | observed) {
            let at = simulation.next_time(&decided).unwrap();
            assert!(at < later(now(), FORECAST_PERIOD * 4));
            simulation.advance_to(at);
        }
    }
    simulation.planned
}

fn completion(forecast: &UpdateForecast) -> Option<Timestamp> {
    let updates = forecast.extrapolation.updates.iter();
    updates.map(|update| update.end_time).max()
}

#[test]
fn passes_over_a_few_nodes_give_the_plan_of_passes_over_all_nodes() {
    let groups = json!([
        { "name": "first", "nodeSelector": { "rack": "0" }, "soakTime": "2h" },
        { "name": "second", "nodeSelector": { "rack": "1" }, "soakTime": "1h", "maxUnavailable": "25%" },
    ]);
    for settings in [
        json!({}),
        json!({ "maintenanceWindows": nightly() }),
        json!({ "maintenanceWindows": nightly(), "maxUnavailable": "20%" }),
        json!({ "maxUnavailable": 3, "groups": groups }),
        json!({ "maxUnavailable": 3, "rollout": { "topologyKeys": ["rack"] } }),
        json!({ "healthChecks": { "settleTime": "5m" } }),
    ] {
        let spec: UpdateManagerSpec = serde_json::from_value(settings.clone()).unwrap();
        let by_node = |mut planned: Vec<PlannedUpdate>| {
            planned.sort_by(|a, b| a.node.cmp(&b.node));
            planned
        };
        for nodes in [alike(12), mixed()] {
            let exact = by_node(exact_forecast(&spec, nodes.clone()));
            assert_eq!(by_node(forecast(&spec, nodes).planned), exact, "{settings}");
        }
    }
}

#[test]
fn passes_over_a_few_nodes_respect_the_wait_for_a_canary() {
    let spec: UpdateManagerSpec =
        serde_json::from_value(json!({ "maintenanceWindows": nightly() })).unwrap();
    let exact = exact_forecast(&spec, with_fixes());
    let counts: Vec<_> = exact.iter().map(|update| update.packages.len()).collect();
    assert_eq!(counts, [2, 1, 1, 1, 1, 1, 1, 1]);

    assert_eq!(forecast(&spec, with_fixes()).planned[..8], exact);
}

#[test]
fn an_update_in_progress_is_neither_planned_nor_waiting() {
    let spec = UpdateManagerSpec::default();
    let mut simulation = simulation(&spec, alike(2));
    while simulation.planned.is_empty() {
        let decided = simulation.decide_next();
        if !simulation.complete_downloads(&decided) {
            simulation.apply_actions(&decided);
        }
    }

    let (status, Simulation { nodes, locks, .. }) = (UpdateManagerStatus::default(), simulation);
    let found = simulate_updates(&spec, status, nodes, locks, now());
    let updates: Vec<_> = found
        .updates()
        .map(|u| (u.node.as_str(), u.packages.len()))
        .collect();
    assert_eq!(updates, [("n0000", 1), ("n0001", 1)]);
    assert_eq!((found.running.len(), found.waiting.len()), (1, 0));
    assert_eq!(found.extrapolation.undated, 0);
    assert_ne!(found.running[0].reboot, PlannedReboot::No);
}

#[test]
fn the_extrapolation_continues_a_plan_beyond_its_week() {
    let weekly = json!([{ "schedule": "0 1 * * 0", "duration": "2h" }]);
    let spec: UpdateManagerSpec =
        serde_json::from_value(json!({ "maintenanceWindows": weekly })).unwrap();
    let found = forecast(&spec, alike(30));
    assert_eq!(found.planned.len() + found.extrapolation.updates.len(), 30);

    let exact = exact_forecast(&spec, alike(30));
    assert_eq!(completion(&found), exact.iter().map(|p| p.end_time).max());
}

#[test]
fn the_completion_covers_the_nodes_beyond_the_first_100_updates() {
    let spec: UpdateManagerSpec =
        serde_json::from_value(json!({ "maintenanceWindows": nightly() })).unwrap();
    let mut nodes = alike(301);
    let label = updates_api::names::SUSPEND_LABEL;
    nodes[300].labels.insert(label.into(), "true".into());

    let found = forecast(&spec, nodes);
    assert!(found.more);
    assert_eq!(found.planned.len(), MAX_PLANNED_UPDATES);
    assert_eq!(found.extrapolation.updates.len(), 200);
    assert_eq!(found.extrapolation.undated, 1);
    // The canary has the first night, and each further night has 24 nodes.
    assert_eq!(completion(&found), "2026-12-05T02:50:00Z".parse().ok());
}
