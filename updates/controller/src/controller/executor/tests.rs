mod early_probes;
mod jobs;

use std::cell::Cell;

use jiff::SignedDuration;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use kubernetes_fake_api::{FakeApi, status};
use serde_json::{Value, json};
use updates_api::api::{
    Change, Period, Reason, RolloutStatuses, Step, UpdateBackoff, UpdateFailure,
};
use updates_api::{NodeCordon, names};
use updates_planner::{EtcdVoter, JobState};
use updates_runtime::slot_leases::{self, LABEL};

use super::super::observed::NodeView;
use super::notifier::WebhookStatus;
use super::planning::{CACHE_TTL, UNHEALTHY_ETCD_TTL, etcd_expiry};
use super::*;
use crate::controller::http_client;
use crate::controller::maintenance_conditions::MaintenanceConditions;
use crate::controller::pilot::KuredBlocker;

const OPERATOR_API: &str = "/apis/maintenance.virtuozzo.io/v1/namespaces/vz-maintenance-operator";
const LEASES: &str = "/apis/coordination.k8s.io/v1/namespaces/vz-maintenance-operator/leases";

fn now() -> Timestamp {
    "2026-11-21T12:00:00Z".parse().unwrap()
}

fn transaction(phase: &str) -> UpdateTransaction {
    let at = now();
    let object = json!({ "id": "0123456789abcdef", "packages": ["bash-5-1.noarch"], "reboot": "never", "startedAt": at, "since": at, "phase": phase });
    serde_json::from_value(object).unwrap()
}

fn transaction_after(changes: &[Change], phase: &str) -> UpdateTransaction {
    let mut t = transaction(phase);
    t.periods = changes
        .iter()
        .map(|change| Period::new("h1", &t.id, *change, now()))
        .collect();
    t
}

fn update_path(node: &str) -> String {
    format!("{OPERATOR_API}/nodeupdates/{node}")
}

fn node_path(node: &str) -> String {
    format!("/api/v1/nodes/{node}")
}

/// Returns a fake API and the matching observed cluster. `nodes` lists each node with an optional
/// transaction.
fn cluster(
    nodes: &[(&str, Option<UpdateTransaction>)],
    spec: &Value,
) -> (FakeApi, ObservedCluster) {
    let api = FakeApi::default();
    let mut observed = ObservedCluster {
        plans: BTreeMap::new(),
        cluster_reports: Vec::new(),
        kured: Vec::new(),
        manager: None,
        nodes: BTreeMap::new(),
        updates: BTreeMap::new(),
    };
    api.put(
        &format!("{OPERATOR_API}/updatemanagers/default"),
        json!({ "spec": spec }),
    );
    let manager = api
        .get(&format!("{OPERATOR_API}/updatemanagers/default"))
        .unwrap();
    let mut object: Value =
        json!({ "apiVersion": "maintenance.virtuozzo.io/v1", "kind": "UpdateManager" });
    object
        .as_object_mut()
        .unwrap()
        .extend(manager.as_object().unwrap().clone());
    observed.manager = Some(Arc::new(super::super::observed::ManagerView::of(
        &serde_json::from_value(object).unwrap(),
    )));
    for (name, transaction) in nodes {
        let uid = format!("uid-{name}");
        api.put(
            &node_path(name),
            json!({ "metadata": { "uid": uid }, "spec": {} }),
        );
        let owner = json!([{ "apiVersion": "v1", "kind": "Node", "name": name, "uid": uid }]);
        let mut spec = json!({ "stage": "fast", "requestedStage": "fast", "check": "a" });
        if let Some(transaction) = transaction {
            spec["transaction"] = json!(transaction);
        }
        let update = json!({ "apiVersion": "maintenance.virtuozzo.io/v1", "kind": "NodeUpdate", "metadata": { "ownerReferences": owner }, "spec": spec });
        api.put(&update_path(name), update);
        observed.updates.insert(
            (*name).to_owned(),
            Arc::new(serde_json::from_value(api.get(&update_path(name)).unwrap()).unwrap()),
        );
        let node = NodeView {
            uid,
            labels: BTreeMap::new(),
            ready: true,
            unready_since: None,
            other_maintenance: None,
            server: false,
            etcd: false,
            runs_api: false,
            address: None,
            cordon: NodeCordon::No,
            has_stale_cordon: false,
            awaits_drain: false,
            maintenance: MaintenanceConditions::default(),
            run_requested: None,
            request: None,
            version: String::new(),
        };
        observed.nodes.insert((*name).to_owned(), Arc::new(node));
    }
    (api, observed)
}

fn decisions(nodes: impl IntoIterator<Item = (String, PlanAction)>) -> NodeDecisions {
    let nodes = nodes
        .into_iter()
        .map(|(name, action)| (name, NextStep::Act(action)))
        .collect();
    NodeDecisions {
        is_calm: false,
        job_checks: BTreeSet::new(),
        early_probes: BTreeSet::new(),
        watches: BTreeMap::new(),
        assessments: BTreeMap::new(),
        webhook: WebhookStatus::default(),
        nodes,
        rollout_statuses: RolloutStatuses::default(),
        outages: None,
        notices: vec![],
        unlock: vec![],
        taints: vec![],
        conditions: vec![],
    }
}

fn new_executor(api: &FakeApi) -> Executor {
    kubernetes::install_tls_provider();
    Executor::new(
        &ClusterClients::for_test(api.client()),
        Arc::new(HttpSender),
    )
}

fn start(slot: u32) -> PlanAction {
    PlanAction::Start {
        slot,
        transaction: Box::new(transaction("Checking")),
    }
}

fn phase(api: &FakeApi, node: &str) -> Value {
    api.get(&update_path(node)).unwrap()["spec"]["transaction"]["phase"].clone()
}

#[tokio::test]
async fn rejected_node_metadata_does_not_block_an_update() {
    let spec = json!({ "hooks": { "nodeMetadata": {
        "before": { "labels": { "a": "b" } },
        "after": { "annotations": { "c": "d" } },
    } } });
    let (api, cluster) = cluster(
        &[("h1", None), ("h2", Some(transaction("Finalizing")))],
        &spec,
    );
    api.on(|_, request| {
        (request.method == "PATCH" && request.path.starts_with("/api/v1/nodes/"))
            .then(|| status(422, "not these"))
    });
    let decisions = decisions([
        ("h1".to_owned(), start(0)),
        (
            "h2".to_owned(),
            PlanAction::Finish {
                watch: None,
                retry: None,
            },
        ),
    ]);
    let result = new_executor(&api)
        .execute_decisions(&cluster, &[], &decisions, now(), || ())
        .await;
    assert!(result.failed.is_none(), "{:?}", result.failed);
    assert_eq!(
        (phase(&api, "h1"), phase(&api, "h2")),
        (json!("Checking"), Value::Null)
    );
    let mut notes: Vec<_> = result
        .update_events
        .iter()
        .map(|h| h.note.as_str())
        .collect();
    notes.sort_unstable();
    insta::assert_snapshot!(notes.join("\n"), @"
    update started (1 package); cannot set node labels and annotations: not these
    update succeeded (1 package) in 0s; cannot set node labels and annotations: not these
    ");
}

#[tokio::test]
async fn updates_start_in_batches_with_one_lease_list_request() {
    let names: Vec<String> = (0..40).map(|n| format!("n{n:02}")).collect();
    let nodes: Vec<_> = names.iter().map(|n| (n.as_str(), None)).collect();
    let (api, cluster) = cluster(&nodes, &json!({}));
    let decisions = decisions(
        names
            .iter()
            .zip(0..)
            .map(|(name, slot)| (name.clone(), start(slot))),
    );
    let heartbeats = Cell::new(0);
    let result = new_executor(&api)
        .execute_decisions(&cluster, &[], &decisions, now(), || {
            heartbeats.set(heartbeats.get() + 1);
        })
        .await;
    assert!(result.failed.is_none(), "{:?}", result.failed);
    assert_eq!(
        (result.update_events.len(), heartbeats.get()),
        (MAX_STARTS_PER_PASS, MAX_STARTS_PER_PASS)
    );
    assert_eq!(
        api.requests()
            .iter()
            .filter(|request| **request == format!("GET {LEASES}"))
            .count(),
        1
    );
    let started = names
        .iter()
        .filter(|name| phase(&api, name) == "Checking")
        .count();
    assert_eq!(
        (
            started,
            api.paths()
                .iter()
                .filter(|path| path.starts_with(LEASES))
                .count()
        ),
        (MAX_STARTS_PER_PASS, MAX_STARTS_PER_PASS)
    );
}

#[tokio::test]
async fn an_update_starts_in_a_pass_that_releases_another_slot() {
    let (api, cluster) = cluster(&[("done", None), ("next", None)], &json!({}));
    let slot = UpdateSlot {
        number: 0,
        node: "done".into(),
        uid: "uid-done".into(),
    };
    let mut executor = new_executor(&api);
    slot_leases::take_slot(&api.client(), &slot, now())
        .await
        .unwrap();

    let mut decisions = decisions([("next".to_owned(), start(1))]);
    decisions.unlock = vec![0];
    executor
        .execute_decisions(&cluster, &[slot], &decisions, now(), || {})
        .await;
    assert_eq!(phase(&api, "next"), "Checking");
}

#[tokio::test]
async fn no_update_starts_if_another_controller_acquires_a_slot() {
    let (api, cluster) = cluster(&[("h1", None), ("h2", None)], &json!({}));
    let decisions = decisions([("h1".to_owned(), start(0)), ("h2".to_owned(), start(1))]);
    let lease = |name: &str| format!("{LEASES}/smartup-update-{name}");
    // The Lease of the other controller already exists when the Leases are listed.
    let other =
        json!({ "metadata": { "labels": { LABEL: "true" } }, "spec": { "holderIdentity": "h9" } });
    api.put(&lease("5"), other.clone());
    assert!(
        new_executor(&api)
            .execute_decisions(&cluster, &[], &decisions, now(), || ())
            .await
            .update_events
            .is_empty()
    );
    api.remove(&lease("5"));
    // The other controller creates a Lease between the list request and the first create request.
    let mut first = true;
    api.on(move |objects, request| {
        if request.method == "POST" && request.path == LEASES && std::mem::take(&mut first) {
            objects.put(&lease("0"), other.clone());
        }
        None
    });
    let result = new_executor(&api)
        .execute_decisions(&cluster, &[], &decisions, now(), || ())
        .await;
    assert!(
        result.update_events.is_empty() && result.failed.is_none(),
        "{:?}",
        result.failed
    );
    assert_eq!(
        (phase(&api, "h1"), phase(&api, "h2")),
        (Value::Null, Value::Null)
    );
    assert_eq!(
        api.paths()
            .iter()
            .filter(|path| path.starts_with(LEASES))
            .count(),
        1,
        "the second slot must not be acquired"
    );
}

#[tokio::test]
async fn a_node_update_without_an_owner_gets_its_slot_and_starts() {
    let (api, mut cluster) = cluster(&[("h1", None)], &json!({}));
    api.change(&update_path("h1"), |update| {
        update["metadata"]["ownerReferences"] = json!([]);
    });
    let seen = Arc::make_mut(cluster.updates.get_mut("h1").unwrap());
    seen.metadata.owner_references = None;
    let decisions = decisions([("h1".to_owned(), start(0))]);
    let result = new_executor(&api)
        .execute_decisions(&cluster, &[], &decisions, now(), || ())
        .await;
    assert!(result.failed.is_none(), "{:?}", result.failed);
    assert_eq!(phase(&api, "h1"), json!("Checking"));
}

#[tokio::test]
async fn a_recreated_node_with_the_same_name_is_not_modified() {
    let (api, cluster) = cluster(&[("h1", Some(transaction("Draining")))], &json!({}));
    api.change(&node_path("h1"), |node| {
        node["metadata"]["uid"] = json!("another");
    });
    let result = new_executor(&api)
        .execute_decisions(
            &cluster,
            &[],
            &decisions([("h1".to_owned(), PlanAction::Cordon)]),
            now(),
            || (),
        )
        .await;
    assert!(
        result.failed.is_some() && !api.changes().iter().any(|c| c.starts_with("PATCH")),
        "{:?}",
        api.changes()
    );
}

impl NodeDecisions {
    /// Returns the decisions of a new leader, for tests without a runtime.
    #[tokio::main(flavor = "current_thread")]
    pub(in crate::controller) async fn for_test(cluster: &ObservedCluster, now: Timestamp) -> Self {
        new_executor(&FakeApi::default())
            .decide_next(cluster, &[], now)
            .await
    }
}

fn set_notify_url(api: &FakeApi, url: &str) {
    http_client::tests::put_secret(api, "smartup-notify", "url", url);
}

fn needs_action() -> updates_api::api::UpdateManagerStatus {
    updates_api::api::UpdateManagerStatus {
        overview: Some(updates_api::api::Overview::without_controller(
            None,
            Time(now()),
        )),
        ..Default::default()
    }
}

fn quiet_overview() -> updates_api::api::Overview {
    serde_json::from_value(json!({ "cluster": "demo", "verdict": "demo: The verdict." })).unwrap()
}

#[test]
fn a_quiet_cluster_sends_one_summary_a_week() {
    let windows = |schedule: &str| json!([{ "schedule": schedule, "duration": "4h", "timeZone": "Europe/Berlin" }]);
    let blackouts = json!([{ "from": "2026-10-01", "to": "2026-12-31" }]);
    // A Thursday. Daylight saving time ends on October 25.
    let start: Timestamp = "2026-10-15T12:00:00Z".parse().unwrap();

    for (spec, expected) in [
        (json!({}), "10-22 00, 10-29 00, 11-05 00"),
        (json!({ "suspend": true }), "10-22 00, 10-29 00, 11-05 00"),
        (
            json!({ "maintenanceWindows": "invalid" }),
            "10-22 00, 10-29 00, 11-05 00",
        ),
        (
            json!({ "maintenanceWindows": windows("0 1 * * *") }),
            "10-22 03, 10-29 04, 11-05 04",
        ),
        (
            json!({ "maintenanceWindows": windows("0 1 * * 6") }),
            "10-17 03, 10-24 03, 10-31 04",
        ),
        (
            json!({ "maintenanceWindows": windows("0 1 17 * *") }),
            "10-17 03, 10-24 03, 10-31 03",
        ),
        (
            json!({ "maintenanceWindows": windows("0 1 * * 6"), "blackouts": blackouts }),
            "10-22 12, 10-29 12, 11-05 12",
        ),
    ] {
        let (_, cluster) = cluster(&[("h1", None)], &spec);
        let (mut stored, mut sent) = (None::<updates_api::api::Notified>, Vec::new());
        for hour in 0..=21 * 24 {
            let at = start + SignedDuration::from_hours(hour);
            let (due, after) =
                super::announcements::due(&cluster, &quiet_overview(), stored.as_ref(), at);
            stored = Some(after);
            if let Some(due) = due {
                assert_eq!(due.event, "summary");
                sent.push(at.strftime("%m-%d %H").to_string());
            }
        }
        assert_eq!(sent.join(", "), expected, "{spec}");
    }
}

#[tokio::test]
async fn a_rejected_weekly_summary_is_sent_again_despite_an_endless_update() {
    let responses = [403, 200].map(|code| (code, String::new()));
    let (url, requests) = http_client::tests::serve_responses(responses.into()).await;
    let (api, cluster) = cluster(&[("h1", Some(transaction("Draining")))], &json!({}));
    set_notify_url(&api, &url);
    let mut notifier = new_executor(&api).notifier;
    notifier.follow(cluster.manager.as_ref().unwrap());
    notifier.status_changed().await;

    let quiet = updates_api::api::UpdateManagerStatus {
        overview: Some(quiet_overview()),
        ..Default::default()
    };
    for (hours, is_sent) in [(0, false), (168, true), (169, true), (200, false)] {
        notifier.announce(&cluster, &quiet, now() + SignedDuration::from_hours(hours));
        if is_sent {
            notifier.status_changed().await;
        }
    }

    assert_eq!(notifier.status().failure(), None);
    notifier.flush().await;
    assert_eq!(requests.lock().unwrap().len(), 2);
}

#[tokio::test]
async fn a_rejected_notification_is_sent_again_until_the_webhook_accepts_it() {
    let responses = [403, 200].map(|code| (code, String::new()));
    let (url, requests) = http_client::tests::serve_responses(responses.into()).await;
    let (api, cluster) = cluster(&[("h1", None)], &json!({}));
    set_notify_url(&api, &url);
    let mut notifier = new_executor(&api).notifier;
    notifier.follow(cluster.manager.as_ref().unwrap());
    notifier.status_changed().await;

    for (minutes, is_sent) in [(0, true), (14, false), (15, true), (60, false)] {
        let at = now() + SignedDuration::from_mins(minutes);
        notifier.announce(&cluster, &needs_action(), at);
        if is_sent {
            notifier.status_changed().await;
        }
    }

    assert_eq!(notifier.status().failure(), None);
    notifier.flush().await;
    assert_eq!(requests.lock().unwrap().len(), 2);
}

#[tokio::test]
async fn a_failing_webhook_is_in_the_status_until_a_test_succeeds() {
    let responses = [403, 500, 200].map(|code| (code, String::new()));
    let (url, requests) = http_client::tests::serve_responses(responses.into()).await;
    let (api, mut cluster) = cluster(&[("h1", None)], &json!({ "notify": {} }));
    let mut executor = new_executor(&api);
    // Stores the next change, and returns the reason of the condition.
    let store = async |executor: &mut Executor, cluster: &mut ObservedCluster| {
        executor.notifier.follow(cluster.manager.as_ref().unwrap());
        let changed = executor.notifier.status_changed();
        tokio::time::timeout(Duration::from_secs(30), changed)
            .await
            .unwrap();
        let decided = executor.decide_next(cluster, &[], now()).await;
        let writes = super::super::reconcile::plan_writes(cluster, &decided, None, now());
        let manager = Arc::make_mut(cluster.manager.as_mut().unwrap());
        manager.status = writes.status_write.unwrap().status;
        manager
            .status
            .conditions
            .iter()
            .find(|c| c.type_ == updates_api::api::NOTIFICATIONS_DELIVERED)
            .map(|c| c.reason.clone())
    };
    assert_eq!(
        store(&mut executor, &mut cluster).await.unwrap(),
        "InvalidWebhook"
    );

    set_notify_url(&api, &url);
    executor = new_executor(&api);
    assert_eq!(store(&mut executor, &mut cluster).await, None);
    executor.notifier.announce(&cluster, &needs_action(), now());
    assert_eq!(
        store(&mut executor, &mut cluster).await.unwrap(),
        "DeliveryFailed"
    );

    for (request, fails) in [("first", true), ("second", false)] {
        // A new leader keeps the failure, and does not repeat the previous test.
        executor = new_executor(&api);
        executor.notifier.follow(cluster.manager.as_ref().unwrap());
        executor.notifier.status_changed().await;
        assert!(executor.notifier.status().failure().is_some());

        Arc::make_mut(cluster.manager.as_mut().unwrap()).test_requested = Some(request.into());
        assert_eq!(store(&mut executor, &mut cluster).await.is_some(), fails);
        let test = cluster
            .manager
            .as_ref()
            .unwrap()
            .status
            .notification_test
            .clone()
            .unwrap();
        assert_eq!(
            (test.request.as_str(), test.error.is_some()),
            (request, fails)
        );
    }
    assert_eq!(requests.lock().unwrap().len(), 3);
}

#[tokio::test]
async fn shutdown_waits_for_pending_notifications() {
    let (url, requests) = http_client::tests::serve_responses(vec![(200, String::new())]).await;
    let (api, cluster) = cluster(&[("h1", None)], &json!({}));
    set_notify_url(&api, &url);
    let mut executor = new_executor(&api);
    executor.notifier.follow(cluster.manager.as_ref().unwrap());
    executor.notifier.status_changed().await;
    executor.notifier.announce(&cluster, &needs_action(), now());
    executor.notifier.flush().await;
    assert!(requests.lock().unwrap()[0].contains("Action is needed"));
}

#[tokio::test]
async fn prometheus_is_queried_only_before_and_after_the_node_is_changed() {
    let no_alerts =
        json!({ "status": "success", "data": { "resultType": "vector", "result": [] } })
            .to_string();
    for (transaction, expected_queries) in [
        (transaction("Checking"), 1),
        (transaction("Downloading"), 1),
        (transaction("ReleasingVip"), 0),
        (transaction("PreparingDrain"), 0),
        (transaction("Draining"), 0),
        (transaction("Installing"), 0),
        (transaction("Rebooting"), 0),
        (transaction("Verifying"), 0),
        (transaction("Recovering"), 1),
        (
            transaction_after(&[Change::Install, Change::Repair], "Verifying"),
            0,
        ),
        (transaction("Finalizing"), 0),
    ] {
        let phase = transaction.describe_state();
        let (url, requests) = http_client::tests::serve_responses(vec![
            (200, no_alerts.clone()),
            (200, no_alerts.clone()),
        ])
        .await;
        let (api, cluster) = cluster(
            &[("h1", Some(transaction))],
            &json!({ "alerts": { "blocking": { "prometheusUrl": url } } }),
        );
        let slots = [UpdateSlot {
            number: 0,
            node: "h1".into(),
            uid: "uid-h1".into(),
        }];
        let mut executor = new_executor(&api);
        for _ in 0..3 {
            executor.decide_next(&cluster, &slots, now()).await;
        }
        assert_eq!(requests.lock().unwrap().len(), expected_queries, "{phase}");
    }
}

#[tokio::test]
async fn node_labels_are_restored_after_an_update() {
    let metadata = json!({ "during": { "labels": { "state": "away", "new": "yes" } } });
    let spec = json!({ "hooks": { "nodeMetadata": metadata } });
    let (api, cluster) = cluster(&[("h1", Some(transaction("Checking")))], &spec);
    let node = node_path("h1");
    api.change(&node, |node| {
        node["metadata"]["labels"] = json!({ "state": "ready", "other": "stays" });
    });
    let labels = || api.get(&node).unwrap()["metadata"]["labels"].clone();
    let drain = PlanAction::SetTransaction(Box::new(transaction("Draining")));
    let draining = decisions([("h1".to_owned(), drain)]);
    let result = new_executor(&api)
        .execute_decisions(&cluster, &[], &draining, now(), || ())
        .await;
    assert!(result.failed.is_none(), "{:?}", result.failed);
    assert_eq!(
        labels(),
        json!({ "state": "away", "new": "yes", "other": "stays" })
    );
    // The `UpdateManager` spec may have changed before the update finishes.
    let mut cluster = cluster;
    let update = serde_json::from_value(api.get(&update_path("h1")).unwrap()).unwrap();
    cluster.updates.insert("h1".into(), Arc::new(update));
    cluster.manager = None;
    let mut finalizing = cluster.updates["h1"].spec.transaction.clone().unwrap();
    finalizing.step = Step::END;
    let finalize = PlanAction::SetTransaction(Box::new(finalizing));
    let finished = decisions([("h1".to_owned(), finalize)]);
    let result = new_executor(&api)
        .execute_decisions(&cluster, &[], &finished, now(), || ())
        .await;
    assert!(result.failed.is_none(), "{:?}", result.failed);
    assert_eq!(labels()["state"], "ready");
    assert_eq!(
        (&labels()["new"], &labels()["other"]),
        (&Value::Null, &json!("stays"))
    );
}

#[tokio::test]
async fn the_taint_follows_the_decision() {
    let (api, cluster) = cluster(&[("h1", None), ("h2", None)], &json!({}));
    let taints = |node: &str| api.get(&node_path(node)).unwrap()["spec"]["taints"].clone();
    for (pending, keys) in [(true, json!([names::PENDING_TAINT])), (false, json!([]))] {
        let mut decisions = decisions([]);
        decisions.taints = vec![("h1".into(), pending)];
        let result = new_executor(&api)
            .execute_decisions(&cluster, &[], &decisions, now(), || ())
            .await;
        assert!(result.failed.is_none(), "{:?}", result.failed);
        let found: Vec<_> = taints("h1")
            .as_array()
            .unwrap()
            .iter()
            .map(|t| t["key"].clone())
            .collect();
        assert_eq!(json!(found), keys);
        assert_eq!(taints("h2"), Value::Null);
    }
}

const DOWNLOAD_ID: &str = "fedcba9876543210";

fn request_download() -> PlanAction {
    let request = json!({ "id": DOWNLOAD_ID, "packages": ["bash-5-1.noarch"], "since": now() });
    PlanAction::SetDownload(Some(serde_json::from_value(request).unwrap()))
}

fn fail_download(reason: Reason) -> PlanAction {
    let failure = UpdateFailure {
        reason,
        check: None,
        message: "details".into(),
        at: Time(now()),
    };
    let retry = UpdateBackoff {
        cause_gone: false,
        host_suspected: false,
        only_reboot: false,
        due_digest: None,
        failure: failure.clone(),
        not_before: Time(now() + SignedDuration::from_hours(4)),
        failure_count: 1,
    };
    PlanAction::FailDownload { failure, retry }
}

/// Executes an action for h1, and then refreshes the `NodeUpdate` in `cluster` as the watch would.
async fn act(
    executor: &mut Executor,
    api: &FakeApi,
    cluster: &mut ObservedCluster,
    action: PlanAction,
) -> ExecutionResult {
    let decisions = decisions([("h1".to_owned(), action)]);
    let result = executor
        .execute_decisions(cluster, &[], &decisions, now(), || ())
        .await;
    assert!(result.failed.is_none(), "{:?}", result.failed);
    let update = serde_json::from_value(api.get(&update_path("h1")).unwrap()).unwrap();
    cluster.updates.insert("h1".into(), Arc::new(update));
    result
}

#[tokio::test]
async fn a_second_trial_takes_over_the_record_of_the_drain() {
    let first = UpdateTransaction {
        step: Step::Finalizing {
            follow_up: Some(updates_api::api::FollowUp::Trial),
        },
        next: vec![Step::Recovering, Step::END],
        ..transaction("Finalizing")
    };
    let (api, mut cluster) = cluster(&[("h1", Some(first.clone()))], &json!({}));
    api.change(&update_path("h1"), |update| {
        let resources = json!({ "transaction": first.id, "at": now(), "health": {} });
        update["spec"]["disrupted"] = json!({ "resources": resources });
    });
    let update = serde_json::from_value(api.get(&update_path("h1")).unwrap()).unwrap();
    cluster.updates.insert("h1".into(), Arc::new(update));

    let mut second = transaction("Checking");
    second.id = "fedcba9876543210".parse().unwrap();
    let action = PlanAction::SetTransaction(Box::new(second));
    act(&mut new_executor(&api), &api, &mut cluster, action).await;
    let disrupted = &cluster.updates["h1"].spec.disrupted;
    assert!(disrupted.has_measurement_of(&"fedcba9876543210".parse().unwrap()));
}

#[tokio::test]
async fn a_download_takes_no_slot_and_is_cleared_by_a_withdrawal_or_a_start() {
    for last in [PlanAction::SetDownload(None), start(0)] {
        let (api, mut cluster) = cluster(&[("h1", None)], &json!({}));
        let mut executor = new_executor(&api);
        let result = act(&mut executor, &api, &mut cluster, request_download()).await;
        assert!(result.update_events.is_empty());
        assert!(cluster.updates["h1"].spec.download.is_some());
        assert!(!api.paths().iter().any(|path| path.starts_with(LEASES)));
        act(&mut executor, &api, &mut cluster, last).await;
        assert_eq!(cluster.updates["h1"].spec.download, None);
    }
}

#[tokio::test]
async fn a_failed_download_sets_the_backoff_and_repetitions_are_reported_once() {
    let (api, mut cluster) = cluster(&[("h1", None)], &json!({}));
    let mut executor = new_executor(&api);
    for (reason, is_reported) in [
        (Reason::DownloadFailed, true),
        (Reason::DownloadFailed, false),
        (Reason::BlockedOnHost, true),
        (Reason::BlockedOnHost, false),
        (Reason::DownloadFailed, true),
    ] {
        act(&mut executor, &api, &mut cluster, request_download()).await;
        let action = fail_download(reason.clone());
        let result = act(&mut executor, &api, &mut cluster, action).await;
        let spec = &cluster.updates["h1"].spec;
        assert_eq!(spec.download, None);
        assert_eq!(spec.retry.as_ref().unwrap().failure.reason, reason);
        let event = result.update_events.first();
        assert_eq!(
            event.map(|e| e.reason),
            is_reported.then_some("UpdateDeferred"),
            "{reason}"
        );
    }
}

#[tokio::test]
async fn only_the_first_result_of_a_pod_check_or_a_drain_counts_as_new() {
    for (phase, action) in [
        ("Checking", PlanAction::ObservePods),
        ("Draining", PlanAction::Evict),
    ] {
        let (api, mut cluster) = cluster(&[("h1", Some(transaction(phase)))], &json!({}));
        let mut executor = new_executor(&api);
        for is_new in [true, false] {
            let result = act(&mut executor, &api, &mut cluster, action.clone()).await;
            assert_eq!(result.has_new_result, is_new, "{phase}");
        }
    }
}

#[tokio::test]
async fn a_finished_job_does_not_count_for_a_phase_that_starts_in_the_same_second() {
    let (api, mut cluster) = cluster(&[("h1", Some(transaction("Downloading")))], &json!({}));
    let mut executor = new_executor(&api);
    executor.decide_next(&cluster, &[], now()).await;
    let job = JobObservation {
        at: now(),
        state: JobState::Done,
    };
    executor.job_observations.insert("h1".into(), job);
    executor.decide_next(&cluster, &[], now()).await;
    assert_eq!(executor.job_observations.len(), 1);

    let install = PlanAction::SetTransaction(Box::new(transaction("Installing")));
    act(&mut executor, &api, &mut cluster, install).await;
    executor.decide_next(&cluster, &[], now()).await;
    assert!(executor.job_observations.is_empty());
}

/// Adds a `DaemonSet` pod on h1 that a shutdown has rejected. Returns the request for its eviction.
fn put_rejected_pod(api: &FakeApi, namespace: &str) -> String {
    let path = format!("/api/v1/namespaces/{namespace}/pods/rejected");
    let owner = json!({ "apiVersion": "apps/v1", "kind": "DaemonSet", "name": "d", "uid": "d", "controller": true });
    let pod = json!({
        "metadata": { "ownerReferences": [owner] },
        "spec": { "nodeName": "h1", "restartPolicy": "Always", "containers": [] },
        "status": { "phase": "Failed", "reason": "NodeShutdown" },
    });
    api.put(&path, pod);
    format!("POST {path}/eviction")
}

#[tokio::test]
async fn a_rejected_update_agent_is_evicted_when_its_node_is_back_from_a_reboot() {
    for (transaction, is_ready, is_evicted) in [
        (transaction("Rebooting"), true, true),
        (
            transaction_after(&[Change::Install, Change::Rollback], "Rebooting"),
            true,
            true,
        ),
        (transaction("Rebooting"), false, false),
        (transaction("Installing"), true, false),
    ] {
        let phase = transaction.describe_state();
        let (api, mut cluster) = cluster(&[("h1", Some(transaction))], &json!({}));
        Arc::make_mut(cluster.nodes.get_mut("h1").unwrap()).ready = is_ready;
        let eviction = put_rejected_pod(&api, names::NAMESPACE);

        // The planner requests no action until the update agent has been silent for a while.
        new_executor(&api)
            .execute_decisions(&cluster, &[], &decisions([]), now(), || ())
            .await;
        assert_eq!(api.changes().contains(&eviction), is_evicted, "{phase}");
    }
}

#[tokio::test]
async fn a_rejected_pod_of_a_daemon_set_is_evicted_before_the_node_checks() {
    let rebooted = |phase| {
        let mut t = transaction_after(&[Change::Install], phase);
        t.periods[0].booted = true;
        t
    };
    let (api, mut cluster) = cluster(&[("h1", Some(rebooted("Rebooting")))], &json!({}));
    let eviction = put_rejected_pod(&api, "monitoring");

    let verify = PlanAction::SetTransaction(Box::new(rebooted("Verifying")));
    act(&mut new_executor(&api), &api, &mut cluster, verify).await;
    assert!(api.changes().contains(&eviction), "{:?}", api.changes());
}

#[test]
fn an_unhealthy_etcd_is_queried_again_sooner() {
    let started = Instant::now();
    let finished = started + Duration::from_secs(2);
    let voters = |healthy| {
        EtcdState::Voters(vec![EtcdVoter {
            node: "h1".into(),
            healthy,
        }])
    };
    for (state, expiry) in [
        (voters(true), started + CACHE_TTL),
        (EtcdState::External, started + CACHE_TTL),
        (voters(false), finished + UNHEALTHY_ETCD_TTL),
        (EtcdState::Unknown, finished + UNHEALTHY_ETCD_TTL),
    ] {
        assert_eq!(etcd_expiry(&state, started, finished), expiry, "{state:?}");
    }
}

#[tokio::test]
async fn pods_are_not_checked_for_blockers_with_force_reboot() {
    for force_reboot in [false, true] {
        let spec = json!({ "drain": { "forceReboot": force_reboot } });
        let (api, cluster) = cluster(&[("h1", None)], &spec);

        let clients = ClusterClients::for_test(api.client());
        blockers::check(&clients, &cluster, "h1").await.unwrap();

        assert_eq!(api.requests().is_empty(), force_reboot);
    }
}

#[tokio::test]
async fn an_update_does_not_disrupt_its_node_before_kured_is_blocked() {
    const PODS: &str = "/api/v1/namespaces/vz-maintenance-operator/pods";

    let abort = PlanAction::SetTransaction(Box::new(transaction("Finalizing")));
    for (is_api_failing, phase, action, is_held) in [
        (false, "Checking", PlanAction::ObservePods, false),
        (true, "Checking", PlanAction::ObservePods, true),
        (true, "Checking", abort, false),
        (true, "Draining", PlanAction::ObservePods, false),
    ] {
        let spec = json!({ "pilotNodes": ["h1"] });
        let (api, cluster) = cluster(&[("h1", Some(transaction(phase)))], &spec);
        if is_api_failing {
            api.fail("GET", PODS, 403);
        }
        let mut decided = decisions([("h1".to_owned(), action)]);

        let mut kured = KuredBlocker::default();
        kured.follow(&api.client(), &cluster, now()).await;
        kured.hold_updates(&cluster, &mut decided.nodes);

        assert_eq!(decided.is_idle(), is_held, "{phase}");
    }
}
