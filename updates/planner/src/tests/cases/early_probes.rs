//! Tests of the nodes whose probes run before their update starts.

use jiff::SignedDuration;
use serde_json::{Value, json};
use updates_api::api::UpdateManagerSpec;

use super::{Host, host, lacks, now, with_finished_downloads, with_plan};
use crate::{AlertState, OperationState};

fn probed(spec: &Value, hosts: &[Host]) -> String {
    let spec: UpdateManagerSpec = serde_json::from_value(spec.clone()).unwrap();
    let hosts = with_finished_downloads(&spec, hosts);
    let (alerts, operation) = (AlertState::Quiet, OperationState::Idle);
    with_plan(&alerts, &operation, &spec, &hosts, |plan| {
        Vec::from_iter(plan.early_probes).join(" ")
    })
}

/// Returns a node whose update has been in `phase` for `seconds`.
fn updating(phase: &str, seconds: i64) -> Host {
    let since = json!({ "since": now() - SignedDuration::from_secs(seconds) });
    host("h0", &lacks(&["a"])).in_phase(phase, &["a"], &since)
}

/// Returns a node that waits for a reboot, which needs no canary.
fn waiting(name: &'static str, has_vip: bool) -> Host {
    host(
        name,
        &json!({ "reboot": { "needed": "yes" }, "hasVip": has_vip }),
    )
}

#[test]
fn only_the_next_node_is_probed_and_only_shortly_before_its_start() {
    let closed = json!({ "maintenanceWindows": [{ "schedule": "0 1 * * *", "duration": "1h" }] });
    for (spec, phase, seconds, expected) in [
        (json!({}), "Recovering", 0, "h1"),
        (json!({}), "Recovering", 59, "h1"),
        (json!({}), "Recovering", 60, ""),
        (json!({}), "Verifying", 0, ""),
        (json!({ "suspend": true }), "Recovering", 0, ""),
        (closed, "Recovering", 0, ""),
    ] {
        let hosts = [
            updating(phase, seconds),
            waiting("h1", false),
            waiting("h2", false),
        ];
        assert_eq!(probed(&spec, &hosts), expected, "{spec} {phase} {seconds}");
    }
}

#[test]
fn the_server_with_the_vip_is_probed_last() {
    let hosts = [
        updating("Recovering", 0),
        waiting("h1", true),
        waiting("h2", false),
    ];
    let servers = hosts.map(|host| Host {
        server: true,
        ..host
    });

    assert_eq!(probed(&json!({}), &servers), "h2");
    assert_eq!(probed(&json!({}), &servers[..2]), "h1");
}

#[test]
fn only_a_requested_node_is_probed_behind_a_canary() {
    for (run_requested, expected) in [(None, ""), (Some(now()), "h1")] {
        let next = Host {
            run_requested,
            ..host("h1", &lacks(&["a"]))
        };
        let hosts = [updating("Recovering", 0), next];
        assert_eq!(probed(&json!({}), &hosts), expected);
    }
}
