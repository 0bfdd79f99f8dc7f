//! Fuzzes the fields of the UpdateManager and of node reports, edits of the UpdateManager, and the
//! URLs of notification services.
#![no_main]

use std::collections::BTreeMap;
use std::fmt::Debug;

use integration_fuzz::{round_trip, split_input};
use jiff::{SignedDuration, Timestamp};
use libfuzzer_sys::{Corpus, fuzz_target};
use serde::{Serialize, de::DeserializeOwned};
use serde_json::{Value, json};
use updates_api::api::{
    NodeUpdate, NodeUpdateSpec, NodeUpdateStatus, RolloutStatuses, UpdateManagerSpec,
    UpdateManagerStatus,
};
use updates_api::edit::{ManagerEdit, apply_edits};
use updates_api::{
    AlertPattern, BootId, CronSchedule, HealthExpression, HostCommand, HostPath, IntOrPercent,
    LabelValue, MaintenanceWindow, MetadataKey, NamePattern, NodeCordon, NodePolicy, NodeRequest,
    NotifyTarget, NotifyTemplate, NotifyValues, PackageId, PatchName, PodSelector,
    PublicationDates, ServiceName, TimeZoneName, UpdateItem, UpdateStage, WebUrl, WindowDuration,
    WindowGate, window_gate,
};
use updates_health::compare::ProbeResults;
use updates_planner::node_status::StatusInput;
use updates_planner::{AlertState, EtcdState, NodeInput, OperationState, PlanInput, plan_updates};

fuzz_target!(|data: &[u8]| -> Corpus {
    match split_input(data) {
        Some((b'a', text)) => scalar_values(text),
        Some((b'b', text)) => windows(text),
        Some((b'c', json)) => manager(json),
        Some((b'd', json)) => node(json),
        Some((b'e', json)) => edits(json),
        Some((b'f', address)) => notify_url(address),
        Some((b'g', source)) => health_expression(source),
        _ => return Corpus::Reject,
    }
    Corpus::Keep
});

fn notify_url(address: &str) {
    let Ok(target) = address.parse::<NotifyTarget>() else {
        return;
    };
    let values = NotifyValues {
        cluster: "demo",
        event: "test",
        message: "\"hello\"",
    };
    assert!(target.message_limit(None, values) >= 1000);

    let requests = target.requests(None, values);
    assert!(!requests.is_empty());
    for request in requests {
        assert!(matches!(request.url.scheme(), "http" | "https"));
        let is_json = serde_json::from_str::<Value>(&request.body).is_ok();
        assert!(is_json && request.body.contains("hello"));
    }
}

fn now() -> Timestamp {
    Timestamp::constant(1_797_000_000, 0)
}

fn scalar_values(text: &str) {
    if let Some(share) = round_trip::<IntOrPercent>(text) {
        assert!(share.count_of(10) >= 1);
    }
    round_trip::<WindowDuration>(text);
    round_trip::<TimeZoneName>(text);
    round_trip::<PackageId>(text);
    round_trip::<PatchName>(text);
    round_trip::<UpdateItem>(text);
    round_trip::<NodePolicy>(text);
    round_trip::<UpdateStage>(text);
    round_trip::<BootId>(text);
    round_trip::<WebUrl>(text);
    round_trip::<HostPath>(text);
    round_trip::<HostCommand>(text);
    round_trip::<ServiceName>(text);
    round_trip::<MetadataKey>(text);
    round_trip::<LabelValue>(text);
    round_trip::<PodSelector>(text);
    round_trip::<NotifyTemplate>(text);
    if let Some(pattern) = round_trip::<NamePattern>(text) {
        assert!(pattern.matches(text) && pattern.matches(&text.replace('*', "")));
    }
    if let Some(pattern) = round_trip::<AlertPattern>(text) {
        pattern.is_match("KubeNodeNotReady");
    }
}

/// Parses a CEL expression, and evaluates the expression for the object of its unit tests.
fn health_expression(source: &str) {
    if let Ok(expression) = source.parse::<HealthExpression>() {
        let object = json!({ "n": 3, "s": "é", "list": [{ "type": "Ready" }], "none": null });
        let _ = expression.evaluate(&object);
    }
}

/// Parses a schedule, a duration and a time zone from consecutive lines. Asserts that the openings
/// of the maintenance window are in ascending order, and that the window is open at each opening.
fn windows(text: &str) {
    let mut lines = text.lines();
    let Some(schedule) = lines.next().and_then(round_trip::<CronSchedule>) else {
        return;
    };
    let duration = lines.next().and_then(|line| line.parse().ok());
    let window = MaintenanceWindow {
        schedule,
        duration: duration.unwrap_or_else(|| "2h".parse().expect("a duration")),
        time_zone: lines.next().and_then(|line| line.parse().ok()),
    };
    let mut last = now();
    for opening in window.openings(now(), 4) {
        assert!(
            last < opening.from && opening.from < opening.until,
            "{window:?}"
        );
        assert_eq!(
            window.open_at(opening.from),
            Some(opening.until),
            "{window:?}"
        );
        last = opening.from;
    }
    match window_gate(&[window], &[], now()) {
        WindowGate::Open(until) => assert!(until > now()),
        WindowGate::Closed(next) => assert!(next.is_none_or(|next| next > now())),
        WindowGate::Always => unreachable!("there is a window"),
    }
}

/// Asserts that a valid value survives a JSON round trip. Returns `None` if `json` is invalid.
fn json_round_trip<T: Serialize + DeserializeOwned + Debug>(json: &str) -> Option<T> {
    let parsed: T = serde_json::from_str(json).ok()?;
    let written = serde_json::to_value(&parsed).expect("serialization succeeds");
    let reparsed: T =
        serde_json::from_value(written.clone()).expect("the serialized form is valid");
    assert_eq!(serde_json::to_value(&reparsed).ok(), Some(written));
    Some(parsed)
}

fn manager(json: &str) {
    json_round_trip::<UpdateManagerStatus>(json);
    if let Some(spec) = json_round_trip::<UpdateManagerSpec>(json) {
        window_gate(&spec.maintenance_windows, &spec.blackouts, now());
    }
}

/// Parses fuzz input as a `NodeUpdate`, given as `{"spec": …, "status": …}`, only the spec, or only
/// the status. Runs the planner on a complete object, and asserts that settling the publication
/// dates of a status is idempotent. Also parses the input as probe results and as a request.
fn node(json: &str) {
    json_round_trip::<NodeUpdateSpec>(json);
    json_round_trip::<ProbeResults>(json);
    if let Some(request) = NodeRequest::from_annotation(json) {
        request.is_valid_at(now());
    }
    if let Ok(Value::Object(mut object)) = serde_json::from_str(json)
        && let Some(spec) = object.remove("spec")
        && let Ok(spec) = serde_json::from_value::<NodeUpdateSpec>(spec)
    {
        let mut update = NodeUpdate::new("h1", spec);
        let status = object.remove("status").map(serde_json::from_value);
        update.status = status.and_then(Result::ok);
        plan(&update);
    }
    if let Some(mut status) = json_round_trip::<NodeUpdateStatus>(json) {
        let mut dates = PublicationDates::default();
        let since = now().checked_sub(SignedDuration::from_hours(1)).ok();
        dates.settle_dates("h1", &mut status, since, now());
        let settled = status.clone();
        dates.settle_dates("h1", &mut status, since, now());
        assert!(status == settled, "the second call changed the dates");
    }
}

/// Asserts that edits of an arbitrary UpdateManager are idempotent.
fn edits(json: &str) {
    let Ok(mut manager) = serde_json::from_str::<Value>(json) else {
        return;
    };
    let edits = [
        ManagerEdit::Ban("bash-5.2-1.x86_64".parse().expect("a package")),
        ManagerEdit::Approve("123-4-r5".parse().expect("a patch")),
        ManagerEdit::Suspend,
        ManagerEdit::SuspendAndAbort,
    ];
    let now = jiff::Timestamp::UNIX_EPOCH;
    let Ok(edited) = apply_edits(&manager, &edits, now) else {
        return;
    };
    // The API server stores only strings as annotations.
    let annotations = manager["metadata"]["annotations"].as_object();
    let is_storable = annotations.is_none_or(|all| all.values().all(Value::is_string));
    if let Some(patch) = edited.patch
        && is_storable
    {
        merge(&mut manager, &patch);
        let repeated = apply_edits(&manager, &edits, now).expect("the same edits succeeded before");
        assert_eq!(repeated.patch, None);
    }
}

/// Applies a JSON merge patch (RFC 7396), like the API server.
fn merge(target: &mut Value, patch: &Value) {
    let Value::Object(changes) = patch else {
        *target = patch.clone();
        return;
    };

    let mut fields = target.as_object().cloned().unwrap_or_default();
    for (key, value) in changes {
        if value.is_null() {
            fields.remove(key);
        } else {
            merge(fields.entry(key.as_str()).or_insert(Value::Null), value);
        }
    }
    *target = Value::Object(fields);
}

/// Runs the planner for a server and an agent that have the same `NodeUpdate`, and asserts that the
/// plan has an entry for each node.
fn plan(update: &NodeUpdate) {
    let labels = BTreeMap::new();
    let node = |name, server| NodeInput {
        baseline: None,
        health: None,
        moves: None,
        sample: None,
        node: StatusInput {
            name,
            labels: &labels,
            update: Some(update),
        },
        uid: name,
        ready: true,
        unready_since: None,
        other_maintenance: None,
        server,
        cordon: NodeCordon::No,
        run_requested: None,
        drain_observation: None,
        job: None,
        request: None,
        plan: None,
        watched_since: None,
        quiet_since: Some(now()),
    };
    let nodes = [node("h1", true), node("h2", false)];
    let spec = UpdateManagerSpec::default();
    let input = PlanInput {
        spec: Some(&spec),
        is_stopped: spec.is_stopped(),
        rollout_statuses: &RolloutStatuses::default(),
        cluster_reports: &[],
        nodes: &nodes,
        locks: &[],
        etcd: &EtcdState::External,
        operation: &OperationState::Idle,
        alerts: &AlertState::Quiet,
        drain_pause: None,
    };
    assert_eq!(plan_updates(&input, now()).nodes.len(), nodes.len());
}
