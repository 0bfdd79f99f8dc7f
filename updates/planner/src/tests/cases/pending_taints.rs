//! Tests of the nodes that get the taint for a pending drain.

use jiff::SignedDuration;
use serde_json::{Value, json};
use updates_api::api::UpdateManagerSpec;

use super::{Host, host, lacks, now, with_finished_downloads, with_plan};
use crate::{AlertState, OperationState};

/// Returns the names of the tainted nodes, after all downloads have finished.
fn tainted(alerts: &AlertState, spec: &Value, hosts: &[Host]) -> String {
    let spec: UpdateManagerSpec = serde_json::from_value(spec.clone()).unwrap();
    let hosts = with_finished_downloads(&spec, hosts);
    with_plan(alerts, &OperationState::Idle, &spec, &hosts, |plan| {
        Vec::from_iter(plan.awaiting_drain).join(" ")
    })
}

/// Returns an up-to-date node whose update finished `minutes` ago.
fn updated(minutes: i64) -> Host {
    let at = now() - SignedDuration::from_mins(minutes);
    let run = json!({ "transaction": "0123456789abcdef", "startedAt": at, "finishedAt": at, "packages": 1, "patches": 0, "rebooted": true });
    host("h0", &json!({ "history": [run] }))
}

#[test]
fn pods_avoid_only_the_nodes_that_are_drained_soon() {
    let hosts = [
        updated(1),
        host("h1", &lacks(&["linux-image"])),
        host("h2", &lacks(&["bash"])),
        host("h3", &json!({ "reboot": { "needed": "yes" } })),
    ];
    assert_eq!(tainted(&AlertState::Quiet, &json!({}), &hosts), "h1 h3");

    for spec in [
        json!({ "drain": { "preferNoScheduleTaint": false } }),
        json!({ "suspend": true }),
        json!({ "maintenanceWindows": [{ "schedule": "0 1 * * *", "duration": "1h" }] }),
    ] {
        assert_eq!(tainted(&AlertState::Quiet, &spec, &hosts), "", "{spec}");
    }
}

#[test]
fn an_alert_removes_the_taints_only_after_the_rollout_has_stalled() {
    let alerts = AlertState::Firing(vec!["NodeDown".into()]);
    let spec = json!({ "alerts": { "blocking": { "prometheusUrl": "http://prometheus" } } });
    for (minutes, expected) in [(9, "h1"), (10, "")] {
        let hosts = [updated(minutes), host("h1", &lacks(&["linux-image"]))];
        assert_eq!(tainted(&alerts, &spec, &hosts), expected);
    }
}

#[test]
fn pods_avoid_nodes_with_a_request_that_drains() {
    let requested = |name, mut request: Value| {
        request["at"] = json!(now());
        Host {
            request: serde_json::from_value(request).unwrap(),
            ..host(name, &lacks(&[]))
        }
    };
    let hosts = [
        requested("h1", json!({ "reboot": true })),
        requested("h2", json!({ "command": "clean", "drain": true })),
        requested("h3", json!({ "command": "clean" })),
    ];
    assert_eq!(tainted(&AlertState::Quiet, &json!({}), &hosts), "h1 h2");
}
