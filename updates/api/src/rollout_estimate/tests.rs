use serde_json::{Value, json};

use super::*;

fn now() -> Timestamp {
    "2026-11-21T12:00:00Z".parse().unwrap()
}

fn nightly() -> Value {
    json!([{ "schedule": "0 1 * * *", "duration": "4h" }])
}

fn with_estimate<T>(spec: Value, nodes: usize, read: impl FnOnce(&RolloutEstimate<'_>) -> T) -> T {
    let spec: UpdateManagerSpec = serde_json::from_value(spec).unwrap();
    let names: Vec<_> = (0..nodes).map(|n| format!("n{n}")).collect();
    let labels = BTreeMap::new();
    let nodes = names.iter().map(|name| (name.as_str(), &labels));
    read(&RolloutEstimate::new(&spec, nodes))
}

fn warning(spec: Value, nodes: usize) -> Option<String> {
    with_estimate(spec, nodes, |estimate| {
        estimate.capacity_warning(None, now())
    })
}

#[test]
fn seven_nights_suffice_for_24_nodes_each() {
    let spec = json!({ "maintenanceWindows": nightly() });
    assert_eq!(warning(spec.clone(), 7 * 24), None);
    insta::assert_snapshot!(warning(spec, 7 * 24 + 1).unwrap(), @"at 10 min per node, the updates cannot reach all 169 nodes before a security fix is overdue; set `maxUnavailable` to at least 2");
}

#[test]
fn the_named_value_is_the_lowest_that_suffices() {
    let weekly = json!([{ "schedule": "0 1 * * 0", "duration": "4h" }]);
    for (windows, nodes, needed) in [(nightly(), 400, 3), (weekly, 200, 5), (json!([]), 2100, 3)] {
        let with = |slots: u32| {
            let spec = json!({ "maintenanceWindows": windows, "maxUnavailable": slots });
            warning(spec, nodes)
        };
        let ending = format!("at least {needed}");
        assert!(with(1).unwrap().ends_with(&ending), "{nodes}");
        assert!(with(needed - 1).is_some(), "{nodes}");
        assert_eq!(with(needed), None);
    }
}

#[test]
fn the_limit_of_a_group_counts_and_nodes_outside_a_pilot_do_not() {
    let groups = json!([{ "name": "all", "maxUnavailable": 1 }]);
    let spec = json!({ "maintenanceWindows": nightly(), "maxUnavailable": 9, "groups": groups });
    let text = warning(spec, 200).unwrap();
    assert!(text.ends_with("2 for the cluster and its node groups"));

    let spec = json!({ "maintenanceWindows": nightly(), "pilotNodes": ["n1"] });
    assert_eq!(warning(spec, 200), None);
}

#[test]
fn updates_wait_for_a_slot_and_for_the_soak_time_of_earlier_groups() {
    let groups = json!([{ "name": "dev", "nodeSelector": { "env": "dev" }, "soakTime": "2h" }]);
    let queue = [0, 0, 1].map(|group| QueuedUpdate {
        group,
        not_before: now(),
        duration: SignedDuration::from_mins(30),
    });
    let running = [now() + SignedDuration::from_mins(10)];

    let spec = json!({ "maxUnavailable": 2, "groups": groups });
    let starts = with_estimate(spec, 4, |estimate| estimate.start_times(&running, &queue));
    let minutes: Vec<_> = starts
        .iter()
        .map(|start| start.unwrap().duration_since(now()).as_mins())
        .collect();
    assert_eq!(minutes, [0, 10, 160]);
}
