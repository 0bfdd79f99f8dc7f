//! The wait for running Jobs before an update starts.

use serde_json::from_value;
use updates_api::api::Reason;

use super::pauses::{needing_reboot, steps, with_pause};
use super::*;

/// Returns a node that needs a reboot, and whose update could start `minutes` ago while `jobs` were running.
fn waiting(name: &'static str, minutes: i64, jobs: &[&str]) -> Host {
    let mut host = needing_reboot(host(name, &json!({})));
    let since = now() - SignedDuration::from_mins(minutes);
    host.update.spec.job_wait = from_value(json!({ "since": since, "jobs": jobs })).unwrap();
    host
}

/// Returns the end of the node's wait for Jobs in minutes from now, and whether the controller lists its Jobs.
fn decision(spec: &Value, host: Host) -> (Option<i64>, bool) {
    with_pause(None, spec, &[host], |input| {
        let plan = plan_updates(input, now());
        let wait = plan.nodes[0].1.wait();
        let end = wait
            .filter(|wait| wait.reason == Reason::Deferred)
            .and_then(crate::Wait::end_time);
        (
            end.map(|end| end.duration_since(now()).as_mins()),
            !plan.job_checks.is_empty(),
        )
    })
}

fn daily_window(hour: u8) -> Value {
    json!({ "maintenanceWindows": [{ "schedule": format!("0 {hour} * * *"), "duration": "4h" }] })
}

#[test]
fn a_node_waits_for_its_jobs_once_and_for_a_limited_time() {
    let job = ["Job n/backup"];
    for (spec, minutes, jobs, expected) in [
        (json!({}), 10, &job[..], (Some(170), true)),
        (json!({}), 180, &job[..], (None, false)),
        (json!({}), 10, &[][..], (None, false)),
        (daily_window(11), 10, &job[..], (Some(120), true)),
        (daily_window(9), 10, &job[..], (None, false)),
        // The wait of an earlier window does not count, so the controller checks again.
        (daily_window(11), 24 * 60, &job[..], (None, true)),
    ] {
        let found = decision(&spec, waiting("h1", minutes, jobs));
        assert_eq!(found, expected, "{spec} after {minutes} minutes");
    }
}

#[test]
fn an_update_that_must_fit_its_window_still_fits_after_the_wait() {
    let mut spec = daily_window(11);
    spec["rollout"] = json!({ "fitWindow": true });

    let found = decision(&spec, waiting("h1", 10, &["Job n/backup"]));
    assert_eq!(found, (Some(60), true));
}

#[test]
fn only_the_start_of_an_update_that_nobody_has_requested_needs_the_jobs() {
    let due = || needing_reboot(host("h1", &json!({})));
    let requested = |host: Host| Host {
        run_requested: Some(now()),
        ..host
    };

    assert_eq!(decision(&json!({}), due()), (None, true));
    assert_eq!(decision(&json!({}), host("h1", &json!({}))), (None, false));
    assert_eq!(decision(&daily_window(1), due()), (None, false));
    assert_eq!(decision(&json!({}), requested(due())), (None, false));

    let host = requested(waiting("h1", 10, &["Job n/backup"]));
    assert_eq!(decision(&json!({}), host), (None, false));
}

#[test]
fn other_nodes_go_first() {
    let hosts = [
        waiting("h1", 10, &["Job n/backup"]),
        needing_reboot(host("h2", &json!({}))),
    ];
    assert_eq!(
        steps(None, &json!({}), &hosts),
        "h1 Deferred; h2 starts in 0: []"
    );
}
