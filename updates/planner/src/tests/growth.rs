//! Tests that the time of a pass grows in proportion to the number of packages.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use jiff::Timestamp;
use serde_json::json;
use updates_api::NodeCordon;
use updates_api::api::{RolloutStatuses, UpdateManagerSpec};

use crate::report::simulation::SimulatedNode;
use crate::{
    AlertState, EtcdState, NodeInput, OperationState, PlanInput, plan_and_assess, track_exposures,
};

/// Returns the shortest of three passes over a node that lacks `count` fixes. Half of them are new packages.
fn time_pass(count: usize) -> Duration {
    let now: Timestamp = "2026-11-21T12:00:00Z".parse().unwrap();
    let available: Vec<_> = (0..count)
        .map(|n| {
            let installed = n.is_multiple_of(2).then(|| format!("package{n}=1"));
            json!({ "name": format!("package{n}=2"), "installed": installed, "since": now, "security": {} })
        })
        .collect();
    let update = json!({
        "apiVersion": "maintenance.virtuozzo.io/v1", "kind": "NodeUpdate", "metadata": { "name": "h1" },
        "spec": { "stage": "fast", "requestedStage": "fast", "check": "a" },
        "status": {
            "agentVersion": "1", "reportedAt": now, "kernel": "6.1", "check": "a",
            "bootId": "6a8e1b6c-0b0e-4b0e-9d3b-0123456789ab",
            "packages": { "checkedAt": now, "available": available },
        },
    });
    let node = SimulatedNode {
        name: "h1".into(),
        uid: "h1".into(),
        labels: BTreeMap::new(),
        ready: true,
        unready_since: None,
        server: false,
        cordon: NodeCordon::No,
        run_requested: None,
        update: serde_json::from_value(update).unwrap(),
    };

    let pass = |_| {
        let input = PlanInput {
            spec: Some(&UpdateManagerSpec::default()),
            is_stopped: false,
            rollout_statuses: &RolloutStatuses::default(),
            cluster_reports: &[],
            nodes: &[NodeInput::from(&node)],
            locks: &[],
            etcd: &EtcdState::External,
            operation: &OperationState::Idle,
            alerts: &AlertState::Quiet,
            drain_pause: None,
        };
        let start = Instant::now();
        let (mut plan, assessments) = plan_and_assess(&input, now);
        track_exposures(&mut plan.rollout_statuses, &input, now);
        assert_eq!(assessments[0].fixes.len(), count);
        start.elapsed()
    };
    (0..3).map(pass).min().unwrap()
}

#[test]
fn the_time_for_security_fixes_is_not_quadratic() {
    let (few, many) = (time_pass(200), time_pass(6_000));
    // A linear pass needs 30 times as long. The rest is a margin for a busy machine.
    assert!(many < few * 150, "{few:?} {many:?}");
}
