use std::cell::Cell;

use fake_api::{FakeApi, status};
use serde_json::{Value, json};
use updates::api::Notice;
use updates::names;
use updates::planner::{EtcdVoter, JobState, NodeCordon};

use super::super::observed::NodeView;
use super::*;

const OURS: &str = "/apis/maintenance.virtuozzo.io/v1/namespaces/vz-maintenance-operator";
const LEASES: &str = "/apis/coordination.k8s.io/v1/namespaces/vz-maintenance-operator/leases";

fn now() -> Timestamp {
    "2026-11-21T12:00:00Z".parse().unwrap()
}

fn transaction(phase: &str) -> UpdateTransaction {
    let at = now();
    let more = json!({ "id": "0123456789abcdef", "packages": ["bash-5-1.noarch"], "reboot": "never", "startedAt": at, "since": at, "phase": phase });
    serde_json::from_value(more).unwrap()
}

fn update_path(node: &str) -> String {
    format!("{OURS}/nodeupdates/{node}")
}

fn node_path(node: &str) -> String {
    format!("/api/v1/nodes/{node}")
}

/// An API and what watches saw of it: nodes, each with the transaction that it is in.
fn cluster(
    nodes: &[(&str, Option<UpdateTransaction>)],
    spec: &Value,
) -> (FakeApi, ObservedCluster) {
    let api = FakeApi::default();
    let mut all = ObservedCluster {
        plans: BTreeMap::new(),
        cluster_reports: Vec::new(),
        manager: None,
        nodes: BTreeMap::new(),
        updates: BTreeMap::new(),
    };
    api.put(
        &format!("{OURS}/updatemanagers/default"),
        json!({ "spec": spec }),
    );
    let manager = api.get(&format!("{OURS}/updatemanagers/default")).unwrap();
    let mut object: Value =
        json!({ "apiVersion": "maintenance.virtuozzo.io/v1", "kind": "UpdateManager" });
    object
        .as_object_mut()
        .unwrap()
        .extend(manager.as_object().unwrap().clone());
    all.manager = Some(Arc::new(super::super::observed::ManagerView::of(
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
        all.updates.insert(
            (*name).to_owned(),
            Arc::new(serde_json::from_value(api.get(&update_path(name)).unwrap()).unwrap()),
        );
        let node = NodeView {
            uid,
            labels: BTreeMap::new(),
            ready: true,
            server: false,
            etcd: false,
            runs_api: false,
            address: None,
            cordon: NodeCordon::No,
            awaits_drain: false,
            maintenance: MaintenanceConditions::default(),
            run_requested: None,
            request: None,
            version: String::new(),
        };
        all.nodes.insert((*name).to_owned(), Arc::new(node));
    }
    (api, all)
}

fn decided(nodes: impl IntoIterator<Item = (String, PlanAction)>) -> NodeDecisions {
    let nodes = nodes
        .into_iter()
        .map(|(name, action)| (name, NextStep::Act(action)))
        .collect();
    NodeDecisions {
        expired_bans: None,
        nodes,
        failed: vec![],
        standings: GroupStandings::default(),
        unlock: vec![],
        attribution: None,
        taints: vec![],
        conditions: vec![],
    }
}

fn carry(api: &FakeApi) -> Executor {
    http_client::tests::install_provider();
    Executor::new(&ClusterClients::of_test(api.client()))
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
async fn a_ban_that_is_refused_keeps_no_other_node_from_its_end() {
    let (api, cluster) = cluster(
        &[
            ("h1", Some(transaction("Installing"))),
            ("h2", Some(transaction("Finalizing"))),
        ],
        &json!({}),
    );
    api.change(&node_path("h2"), |node| {
        node["spec"]["unschedulable"] = json!(true);
        node["metadata"]["annotations"] = json!({ k3s::CORDON: CORDONED_FOR });
    });
    let refuses = |asked: &fake_api::Asked| {
        asked.method == "PATCH" && asked.path.ends_with("/updatemanagers/default")
    };
    api.on(move |_, asked| {
        refuses(asked).then(|| status(422, "Too long: must have at most 262144 bytes"))
    });
    let mut decided = decided([("h2".to_owned(), PlanAction::Uncordon)]);
    let bans = vec!["bash-5-1.noarch".parse().unwrap()];
    decided.attribution = Some(CrashAttribution {
        bans,
        holds: vec![],
        node: "h1".into(),
        because: "it crashed".into(),
    });
    let acted = carry(&api)
        .execute_decisions(&cluster, &[], &decided, now(), || ())
        .await;
    assert!(
        acted.failed.unwrap().what.contains("262144"),
        "the error names the limit"
    );
    assert!(!acted.learnt && acted.banned.is_none());
    assert_eq!(
        api.get(&node_path("h2")).unwrap()["spec"]["unschedulable"],
        Value::Null
    );
}

#[tokio::test]
async fn what_was_learnt_is_written_before_anything_else_is_done() {
    let (api, cluster) = cluster(
        &[("h1", Some(transaction("Installing"))), ("h2", None)],
        &json!({}),
    );
    let mut decided = decided([("h2".to_owned(), start(0))]);
    let bans = vec!["bash-5-1.noarch".parse().unwrap()];
    decided.attribution = Some(CrashAttribution {
        bans,
        holds: vec![],
        node: "h1".into(),
        because: "it crashed".into(),
    });
    api.put(&format!("{OURS}/updatemanagers/default/status"), json!({}));
    let acted = carry(&api)
        .execute_decisions(&cluster, &[], &decided, now(), || ())
        .await;
    assert!(acted.learnt && acted.failed.is_none(), "{:?}", acted.failed);
    insta::assert_snapshot!(acted.banned.unwrap(), @"banned after a crash of node h1: bash-5-1.noarch (it crashed)");
    assert_eq!(phase(&api, "h2"), Value::Null);
}

#[tokio::test]
async fn marks_that_are_refused_keep_no_update_from_its_start_nor_from_its_end() {
    let spec = json!({ "nodeMetadataBefore": { "labels": { "a": "b" } }, "nodeMetadataAfter": { "annotations": { "c": "d" } } });
    let (api, cluster) = cluster(
        &[("h1", None), ("h2", Some(transaction("Finalizing")))],
        &spec,
    );
    api.on(|_, asked| {
        (asked.method == "PATCH" && asked.path.starts_with("/api/v1/nodes/"))
            .then(|| status(422, "not these"))
    });
    let decided = decided([
        ("h1".to_owned(), start(0)),
        ("h2".to_owned(), PlanAction::Finish { retry: None }),
    ]);
    let acted = carry(&api)
        .execute_decisions(&cluster, &[], &decided, now(), || ())
        .await;
    assert!(acted.failed.is_none(), "{:?}", acted.failed);
    assert_eq!(
        (phase(&api, "h1"), phase(&api, "h2")),
        (json!("Checking"), Value::Null)
    );
    let mut notes: Vec<_> = acted.happenings.iter().map(|h| h.note.as_str()).collect();
    notes.sort_unstable();
    insta::assert_snapshot!(notes.join("\n"), @"
    update started (1 package); cannot set node labels and annotations: not these
    update succeeded (1 package) in 0s; cannot set node labels and annotations: not these
    ");
}

#[tokio::test]
async fn many_start_with_one_look_at_the_leases_and_some_at_a_time() {
    let names: Vec<String> = (0..40).map(|n| format!("n{n:02}")).collect();
    let nodes: Vec<_> = names.iter().map(|n| (n.as_str(), None)).collect();
    let (api, cluster) = cluster(&nodes, &json!({}));
    let decided = decided(
        names
            .iter()
            .zip(0..)
            .map(|(name, slot)| (name.clone(), start(slot))),
    );
    let beats = Cell::new(0);
    let acted = carry(&api)
        .execute_decisions(&cluster, &[], &decided, now(), || {
            beats.set(beats.get() + 1);
        })
        .await;
    assert!(acted.failed.is_none(), "{:?}", acted.failed);
    assert_eq!((acted.happenings.len(), beats.get()), (STARTS, STARTS));
    assert_eq!(
        api.asked()
            .iter()
            .filter(|asked| **asked == format!("GET {LEASES}"))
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
        (STARTS, STARTS)
    );
}

#[tokio::test]
async fn of_two_controllers_one_starts() {
    let (api, cluster) = cluster(&[("h1", None), ("h2", None)], &json!({}));
    let decided = decided([("h1".to_owned(), start(0)), ("h2".to_owned(), start(1))]);
    let lease = |name: &str| format!("{LEASES}/smartup-update-{name}");
    // its lease is seen
    let other =
        json!({ "metadata": { "labels": { LABEL: "true" } }, "spec": { "holderIdentity": "h9" } });
    api.put(&lease("5"), other.clone());
    assert!(
        carry(&api)
            .execute_decisions(&cluster, &[], &decided, now(), || ())
            .await
            .happenings
            .is_empty()
    );
    api.remove(&lease("5"));
    // it comes between the look and the first lease
    let mut first = true;
    api.on(move |objects, asked| {
        if asked.method == "POST" && asked.path == LEASES && std::mem::take(&mut first) {
            objects.put(&lease("0"), other.clone());
        }
        None
    });
    let acted = carry(&api)
        .execute_decisions(&cluster, &[], &decided, now(), || ())
        .await;
    assert!(
        acted.happenings.is_empty() && acted.failed.is_none(),
        "{:?}",
        acted.failed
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
        "nor is the second taken"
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
    let decided = decided([("h1".to_owned(), start(0))]);
    let acted = carry(&api)
        .execute_decisions(&cluster, &[], &decided, now(), || ())
        .await;
    assert!(acted.failed.is_none(), "{:?}", acted.failed);
    assert_eq!(phase(&api, "h1"), json!("Checking"));
}

#[tokio::test]
async fn a_namesake_is_not_touched() {
    let (api, cluster) = cluster(&[("h1", Some(transaction("Draining")))], &json!({}));
    api.change(&node_path("h1"), |node| {
        node["metadata"]["uid"] = json!("another");
    });
    let acted = carry(&api)
        .execute_decisions(
            &cluster,
            &[],
            &decided([("h1".to_owned(), PlanAction::Cordon)]),
            now(),
            || (),
        )
        .await;
    assert!(
        acted.failed.is_some() && !api.changes().iter().any(|c| c.starts_with("PATCH")),
        "{:?}",
        api.changes()
    );
}

fn notified(api: &FakeApi, url: &str) {
    let value = serde_json::to_value(k8s_openapi::ByteString(url.as_bytes().to_vec())).unwrap();
    api.put(
        "/api/v1/namespaces/vz-maintenance-operator/secrets/smartup-notify",
        json!({ "data": { "url": value } }),
    );
}

#[tokio::test]
async fn who_ends_lets_its_notifications_arrive() {
    let (url, asked) = http_client::tests::served(vec![(200, String::new())]).await;
    let (api, cluster) = cluster(&[("h1", None)], &json!({ "notify": {} }));
    notified(&api, &url);
    let mut carry = carry(&api);
    carry.notify_event(
        &cluster,
        &events::update_started("h1", &transaction("Checking")),
    );
    carry.finish_notifications().await;
    assert!(asked.lock().unwrap()[0].contains("smart updates: h1: update started (1 package)"));
}

#[tokio::test]
async fn prometheus_is_asked_until_the_node_is_touched_and_at_the_end() {
    let quiet = json!({ "status": "success", "data": { "resultType": "vector", "result": [] } })
        .to_string();
    for (phase, asks) in [
        ("Checking", 1),
        ("Downloading", 1),
        ("ReleasingVip", 0),
        ("PreparingDrain", 0),
        ("Draining", 0),
        ("Installing", 0),
        ("Rebooting", 0),
        ("Verifying", 1),
        ("Broken", 1),
        ("Finalizing", 0),
    ] {
        let (url, asked) =
            http_client::tests::served(vec![(200, quiet.clone()), (200, quiet.clone())]).await;
        let (api, cluster) = cluster(
            &[("h1", Some(transaction(phase)))],
            &json!({ "blockingAlerts": { "prometheusUrl": url } }),
        );
        let slots = [UpdateSlot {
            number: 0,
            node: "h1".into(),
            uid: "uid-h1".into(),
        }];
        let mut carry = carry(&api);
        for _ in 0..3 {
            carry.decide_next(&cluster, &slots, now()).await;
        }
        assert_eq!(asked.lock().unwrap().len(), asks, "{phase}");
    }
}

#[tokio::test]
async fn marks_during_an_update_are_gone_after_it_and_what_was_there_is_back() {
    let spec = json!({ "nodeMetadataDuring": { "labels": { "state": "away", "new": "yes" } } });
    let (api, cluster) = cluster(&[("h1", Some(transaction("Checking")))], &spec);
    let node = node_path("h1");
    api.change(&node, |node| {
        node["metadata"]["labels"] = json!({ "state": "ready", "other": "stays" });
    });
    let labels = || api.get(&node).unwrap()["metadata"]["labels"].clone();
    let drains = PlanAction::SetTransaction(Box::new(transaction("Draining")));
    let draining = decided([("h1".to_owned(), drains)]);
    let acted = carry(&api)
        .execute_decisions(&cluster, &[], &draining, now(), || ())
        .await;
    assert!(acted.failed.is_none(), "{:?}", acted.failed);
    assert_eq!(
        labels(),
        json!({ "state": "away", "new": "yes", "other": "stays" })
    );
    // the spec may be another by then
    let mut cluster = cluster;
    let update = serde_json::from_value(api.get(&update_path("h1")).unwrap()).unwrap();
    cluster.updates.insert("h1".into(), Arc::new(update));
    cluster.manager = None;
    let mut releasing = cluster.updates["h1"].spec.transaction.clone().unwrap();
    releasing.phase = Phase::Finalizing;
    let releases = PlanAction::SetTransaction(Box::new(releasing));
    let done = decided([("h1".to_owned(), releases)]);
    let acted = carry(&api)
        .execute_decisions(&cluster, &[], &done, now(), || ())
        .await;
    assert!(acted.failed.is_none(), "{:?}", acted.failed);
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
        let mut decided = decided([]);
        decided.taints = vec![("h1".into(), pending)];
        let acted = carry(&api)
            .execute_decisions(&cluster, &[], &decided, now(), || ())
            .await;
        assert!(acted.failed.is_none(), "{:?}", acted.failed);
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
        message: "details".into(),
        at: Time(now()),
    };
    let retry = UpdateBackoff {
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
    let decided = decided([("h1".to_owned(), action)]);
    let acted = executor
        .execute_decisions(cluster, &[], &decided, now(), || ())
        .await;
    assert!(acted.failed.is_none(), "{:?}", acted.failed);
    let update = serde_json::from_value(api.get(&update_path("h1")).unwrap()).unwrap();
    cluster.updates.insert("h1".into(), Arc::new(update));
    acted
}

#[tokio::test]
async fn a_download_takes_no_slot_and_is_cleared_by_a_withdrawal_or_a_start() {
    for last in [PlanAction::SetDownload(None), start(0)] {
        let (api, mut cluster) = cluster(&[("h1", None)], &json!({}));
        let mut executor = carry(&api);
        let acted = act(&mut executor, &api, &mut cluster, request_download()).await;
        assert!(acted.happenings.is_empty());
        assert!(cluster.updates["h1"].spec.download.is_some());
        assert!(!api.paths().iter().any(|path| path.starts_with(LEASES)));
        act(&mut executor, &api, &mut cluster, last).await;
        assert_eq!(cluster.updates["h1"].spec.download, None);
    }
}

#[tokio::test]
async fn a_failed_download_sets_the_backoff_and_repeated_skips_are_reported_once() {
    let (api, mut cluster) = cluster(&[("h1", None)], &json!({}));
    let mut executor = carry(&api);
    for (reason, is_reported) in [
        (Reason::DownloadFailed, true),
        (Reason::DownloadFailed, true),
        (Reason::UpdatesSkipped, true),
        (Reason::UpdatesSkipped, false),
        (Reason::DownloadFailed, true),
    ] {
        act(&mut executor, &api, &mut cluster, request_download()).await;
        let action = fail_download(reason.clone());
        let acted = act(&mut executor, &api, &mut cluster, action).await;
        let spec = &cluster.updates["h1"].spec;
        assert_eq!(spec.download, None);
        assert_eq!(spec.retry.as_ref().unwrap().failure.reason, reason);
        let event = acted.happenings.first();
        assert_eq!(
            event.map(|e| (e.reason, e.transaction.as_str(), e.tells)),
            is_reported.then_some(("UpdateDeferred", DOWNLOAD_ID, Some(Notice::Failed))),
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
        let mut executor = carry(&api);
        for is_new in [true, false] {
            let acted = act(&mut executor, &api, &mut cluster, action.clone()).await;
            assert_eq!(acted.has_pod_result, is_new, "{phase}");
        }
    }
}

#[tokio::test]
async fn a_finished_job_does_not_count_for_a_phase_that_starts_in_the_same_second() {
    let (api, mut cluster) = cluster(&[("h1", Some(transaction("Downloading")))], &json!({}));
    let mut executor = carry(&api);
    executor.decide_next(&cluster, &[], now()).await;
    let job = JobObservation {
        at: now(),
        state: JobState::Done,
    };
    executor.job_observations.insert("h1".into(), job);
    executor.decide_next(&cluster, &[], now()).await;
    assert_eq!(executor.job_observations.len(), 1);

    let installs = PlanAction::SetTransaction(Box::new(transaction("Installing")));
    act(&mut executor, &api, &mut cluster, installs).await;
    executor.decide_next(&cluster, &[], now()).await;
    assert!(executor.job_observations.is_empty());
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
        (EtcdState::Elsewhere, started + CACHE_TTL),
        (voters(false), finished + UNHEALTHY_ETCD_TTL),
        (EtcdState::Unknown, finished + UNHEALTHY_ETCD_TTL),
    ] {
        assert_eq!(etcd_expiry(&state, started, finished), expiry, "{state:?}");
    }
}
