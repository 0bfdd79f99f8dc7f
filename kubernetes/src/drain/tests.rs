use std::sync::{Arc, Mutex};

use kubernetes_fake_api::{FakeApi, status};
use serde_json::Value;
use serde_json::json;
use system::ErrorKind;

use super::eviction::retry_delay;
use super::*;

const NODE: &str = "/api/v1/nodes/h1";

pub(super) fn options() -> DrainOptions {
    DrainOptions {
        timeout: Duration::from_secs(60),
        rules: DrainRules::default(),
        reason: "leave".into(),
        stop: CancellationToken::new(),
    }
}

/// Returns a fake API with a node that runs the `ReplicaSet` pods `web-1` and `web-2`, a
/// `DaemonSet` pod and a static pod.
pub(super) fn api() -> FakeApi {
    let api = FakeApi::default();
    api.put(NODE, json!({ "spec": {} }));
    for name in ["web-1", "web-2"] {
        pod(&api, name, "ReplicaSet");
    }
    pod(&api, "net", "DaemonSet");
    pod(&api, "static", "Node");
    api.change(&path("static"), |p| {
        p["metadata"]["annotations"] = json!({ "kubernetes.io/config.mirror": "x" });
    });
    pod(&api, "elsewhere", "ReplicaSet");
    api.change(&path("elsewhere"), |p| p["spec"]["nodeName"] = json!("h2"));
    api
}

pub(super) fn path(name: &str) -> String {
    format!("/api/v1/namespaces/default/pods/{name}")
}

pub(super) fn pod(api: &FakeApi, name: &str, owner: &str) {
    let owners =
        json!([{ "apiVersion": "v1", "kind": owner, "name": "o", "uid": "o", "controller": true }]);
    let labels = json!({ "app": name.split('-').next() });
    let pod = json!({
        "metadata": { "ownerReferences": owners, "labels": labels },
        "spec": { "nodeName": "h1", "containers": [] },
        "status": { "phase": "Running" },
    });
    api.put(&path(name), pod);
}

fn bare(api: &FakeApi, name: &str) {
    pod(api, name, "ReplicaSet");
    api.change(&path(name), |p| {
        p["metadata"]["ownerReferences"] = Value::Null;
    });
}

/// Simulates evictions and the kubelet in the fake API. The first `refusals` evictions are rejected
/// because of a PDB. Evicted pods are deleted once the pods have been listed `after` times.
pub(super) fn kubelet(api: &FakeApi, mut refusals: u32, mut after: u32) {
    api.on(move |objects, request| {
        if request.method == "GET" && request.path == "/api/v1/pods" {
            after = after.saturating_sub(1);
            for name in ["web-1", "web-2", "bare", "late"] {
                if after == 0 && objects.get(&path(name)).is_some_and(|p| !p["metadata"]["deletionTimestamp"].is_null()) {
                    objects.remove(&path(name));
                }
            }
        }
        let pod = request.path.strip_suffix("/eviction")?;
        if refusals > 0 {
            refusals -= u32::from(!request.query.contains("dryRun=All"));
            let (code, mut response) = status(429, "Cannot evict pod as it would violate the pod's disruption budget.");
            response["details"] = json!({ "causes": [{ "reason": "DisruptionBudget", "message": "The disruption budget web needs 2 healthy pods and has 2 currently" }] });
            return Some((code, response));
        }
        let Some(found) = objects.get(pod) else { return Some(status(404, "not found")) };
        if request.body["deleteOptions"]["preconditions"]["uid"] != found["metadata"]["uid"] {
            return Some(status(409, "the UID in the precondition does not match"));
        }
        if !request.query.contains("dryRun=All") {
            objects.change(pod, |p| p["metadata"]["deletionTimestamp"] = json!("2026-01-01T00:00:00Z"));
        }
        Some((201, json!({ "kind": "Status", "status": "Success" })))
    });
}

fn budget(api: &FakeApi, name: &str) {
    let pdb = json!({
        "spec": { "selector": { "matchLabels": { "app": "web" } }, "minAvailable": 2 },
        "status": { "currentHealthy": 2, "desiredHealthy": 2, "disruptionsAllowed": 0, "expectedPods": 2 },
    });
    api.put(
        &format!("/apis/policy/v1/namespaces/default/poddisruptionbudgets/{name}"),
        pdb,
    );
}

pub(super) fn cordoned(api: &FakeApi) -> (bool, Value) {
    let node = api.get(NODE).unwrap();
    (
        node["spec"]["unschedulable"] == true,
        node["metadata"]["annotations"][CORDON].clone(),
    )
}

fn names<'a>(pods: impl IntoIterator<Item = &'a PodName>) -> Vec<&'a str> {
    pods.into_iter().map(|p| p.name.as_str()).collect()
}

/// Drains the node, and returns the result together with the progress messages.
pub(super) async fn drained(
    api: &FakeApi,
    options: &DrainOptions,
) -> (Result<DrainResult>, Vec<String>) {
    let messages = Arc::new(Mutex::new(Vec::new()));
    let outcome = drain_node(&api.client(), "h1", options, |text| {
        messages.lock().unwrap().push(text.to_owned());
    })
    .await;
    let messages = messages.lock().unwrap().clone();
    (outcome, messages)
}

#[tokio::test(start_paused = true)]
async fn evicts_pods_except_daemonset_and_static_pods() {
    let api = api();
    kubelet(&api, 0, 4);
    let (outcome, messages) = drained(&api, &options()).await;
    let done = outcome.unwrap();
    assert_eq!(names(&done.evicted), ["web-1", "web-2"]);
    assert_eq!(
        done.skipped
            .iter()
            .map(|(p, s)| (p.name.as_str(), *s))
            .collect::<Vec<_>>(),
        [
            ("net", SkipReason::DaemonSet),
            ("static", SkipReason::Static)
        ]
    );
    assert_eq!(
        (done.cordon, cordoned(&api)),
        (CordonOwner::Ours, (true, json!("leave")))
    );
    assert!(api.get(&path("elsewhere")).is_some() && api.get(&path("web-1")).is_none());
    assert_eq!(
        messages,
        [
            "default/web-1 is being evicted; default/web-2 is being evicted",
            "default/web-1 is terminating (grace period 0s); default/web-2 is terminating (grace period 0s)"
        ]
    );
}

#[tokio::test(start_paused = true)]
async fn retries_a_blocked_eviction_with_backoff() {
    let api = api();
    budget(&api, "web");
    kubelet(&api, 8, 1);
    let started_at = Instant::now();
    let (outcome, messages) = drained(&api, &options()).await;
    assert_eq!(outcome.unwrap().evicted.len(), 2);
    // Each of the two pods waits 1 + 2 + 4 + 8 seconds.
    assert!(
        (15..18).contains(&started_at.elapsed().as_secs()),
        "{:?}",
        started_at.elapsed()
    );
    let expected = "eviction of default/web-1 is blocked by PodDisruptionBudget default/web (2 healthy, 2 required, 0 allowed disruptions)";
    assert!(messages[0].starts_with(expected), "{messages:?}");
    let evictions = api
        .changes()
        .iter()
        .filter(|c| c.ends_with("/web-1/eviction"))
        .count();
    assert_eq!(
        evictions,
        1 + 5,
        "after one dry run, the client must not retry on its own"
    );
    let budgets = api
        .requests()
        .iter()
        .filter(|a| *a == "GET /apis/policy/v1/namespaces/default/poddisruptionbudgets")
        .count();
    assert_eq!(
        budgets,
        1 + 4,
        "the budgets are listed before the cordon, and once per round of rejections"
    );
}

#[tokio::test(start_paused = true)]
async fn confirms_an_empty_cached_pod_list_with_a_fresh_read() {
    let api = api();
    kubelet(&api, 0, 8);
    api.on(|_, request| {
        let cached = request.path == "/api/v1/pods" && request.query.contains("resourceVersion=0");
        cached.then(|| (200, json!({ "metadata": {}, "items": [] })))
    });
    drained(&api, &options()).await.0.unwrap();
    assert!(
        api.get(&path("web-1")).is_none(),
        "the drain must wait for the pod"
    );
}

#[tokio::test(start_paused = true)]
async fn a_timeout_names_the_blocking_budget_and_uncordons_the_node() {
    let api = api();
    budget(&api, "web");
    kubelet(&api, u32::MAX, 1);
    let e = drained(&api, &options()).await.0.unwrap_err();
    insta::assert_snapshot!(e.message, @"the drain of h1 did not finish within 60s: eviction of default/web-1 is blocked by PodDisruptionBudget default/web (2 healthy, 2 required, 0 allowed disruptions); eviction of default/web-2 is blocked by PodDisruptionBudget default/web (2 healthy, 2 required, 0 allowed disruptions)");
    assert_eq!(e.kind, ErrorKind::Refused);
    assert_eq!(cordoned(&api), (false, Value::Null));
}

#[tokio::test(start_paused = true)]
async fn two_budgets_over_one_pod_are_both_named() {
    let api = api();
    budget(&api, "web");
    budget(&api, "other");
    api.on(|_, request| {
        request
            .path
            .ends_with("/eviction")
            .then(|| status(500, "This pod has more than one PodDisruptionBudget, which the eviction subresource does not support."))
    });
    let e = drained(&api, &options()).await.0.unwrap_err();
    assert!(
        e.message.contains("default/web-1 is blocked because multiple PodDisruptionBudgets select the pod: PodDisruptionBudget default/other (2"),
        "{}",
        e.message
    );
    assert_eq!(e.kind, ErrorKind::Refused);
}

#[tokio::test(start_paused = true)]
async fn a_timeout_names_the_terminating_pods() {
    let api = api();
    kubelet(&api, 0, u32::MAX);
    api.change(&path("web-2"), |p| {
        p["metadata"]["finalizers"] = json!(["example.com/backup"]);
    });
    let e = drained(&api, &options()).await.0.unwrap_err();
    insta::assert_snapshot!(e.message, @"the drain of h1 did not finish within 60s: default/web-1 is terminating (grace period 0s); default/web-2 is terminating (finalizers: example.com/backup)");
    assert_eq!(
        (e.kind, cordoned(&api)),
        (ErrorKind::Failed, (false, Value::Null))
    );
}

#[tokio::test(start_paused = true)]
async fn a_preview_has_the_checks_of_a_drain() {
    let api = api();
    bare(&api, "bare");
    let rules = DrainRules::default();
    let error = preview_drain(&api.client(), "h1", &rules)
        .await
        .unwrap_err();
    assert_eq!((error.kind, api.changes()), (ErrorKind::Refused, vec![]));
    assert!(preview_drain(&api.client(), "h9", &rules).await.is_err());
}

#[tokio::test(start_paused = true)]
async fn a_pod_without_a_controller_is_refused_before_anything_is_touched() {
    let api = api();
    bare(&api, "bare");
    kubelet(&api, 0, 1);
    let e = drained(&api, &options()).await.0.unwrap_err();
    insta::assert_snapshot!(e.message, @"cannot drain h1: no controller would recreate these pods: default/bare");
    assert_eq!((e.kind, api.changes()), (ErrorKind::Refused, vec![]));
    let done = drained(
        &api,
        &DrainOptions {
            rules: DrainRules {
                force: true,
                ..DrainRules::default()
            },
            ..options()
        },
    )
    .await
    .0
    .unwrap();
    assert_eq!(names(&done.evicted), ["bare", "web-1", "web-2"]);
}

#[tokio::test(start_paused = true)]
async fn keeps_a_foreign_cordon_on_success_and_on_failure() {
    for refusals in [0, u32::MAX] {
        let api = api();
        api.change(NODE, |n| n["spec"]["unschedulable"] = json!(true));
        kubelet(&api, refusals, 1);
        let outcome = drained(&api, &options()).await.0;
        assert_eq!(outcome.is_ok(), refusals == 0);
        assert!(outcome.is_err() || outcome.unwrap().cordon == CordonOwner::Theirs);
        assert_eq!(cordoned(&api), (true, Value::Null));
    }
}

#[tokio::test(start_paused = true)]
async fn a_failed_drain_removes_the_cordon_of_a_crashed_run() {
    let api = api();
    api.change(NODE, |n| {
        n["spec"]["unschedulable"] = json!(true);
        n["metadata"]["annotations"] = json!({ CORDON: "upgrade" });
    });
    kubelet(&api, u32::MAX, 1);
    drained(&api, &options()).await.0.unwrap_err();
    assert_eq!(cordoned(&api), (false, Value::Null));
}

#[tokio::test(start_paused = true)]
async fn a_cancelled_drain_uncordons_the_node() {
    let api = api();
    kubelet(&api, u32::MAX, 1);
    let options = options();
    let stop = options.stop.clone();
    let (outcome, ()) = tokio::join!(drained(&api, &options), async move {
        tokio::time::sleep(Duration::from_secs(5)).await;
        stop.cancel();
    });
    let e = outcome.0.unwrap_err();
    assert_eq!(
        (e.message.as_str(), cordoned(&api)),
        ("the drain of h1 was interrupted", (false, Value::Null))
    );
}

#[tokio::test(start_paused = true)]
async fn a_drain_waits_for_an_unavailable_api() {
    let api = api();
    kubelet(&api, 0, 1);
    let mut list_count = 0;
    api.on(move |_, request| {
        list_count += u32::from(request.path == "/api/v1/pods");
        (2..20)
            .contains(&list_count)
            .then(|| status(503, "no leader"))
    });
    let (outcome, messages) = drained(&api, &options()).await;
    outcome.unwrap();
    assert!(
        messages
            .iter()
            .any(|s| s == "the API is unavailable: no leader"),
        "{messages:?}"
    );
}

#[tokio::test(start_paused = true)]
async fn reports_that_the_node_remains_cordoned_if_the_api_is_down() {
    let api = api();
    let mut cordoned = false;
    api.on(move |_, request| {
        let unavailable = cordoned;
        cordoned |= request.method == "PATCH";
        unavailable.then(|| status(503, "no leader"))
    });
    let e = drained(&api, &options()).await.0.unwrap_err();
    insta::assert_snapshot!(e.message, @"the drain of h1 did not finish within 60s: the API is unavailable: no leader; the node remains cordoned: cannot uncordon node h1: no leader");
}

#[tokio::test(start_paused = true)]
async fn evicts_a_late_pod_unless_it_tolerates_the_cordon() {
    for tolerates in [false, true] {
        let api = api();
        kubelet(&api, 0, 3);
        let mut list_count = 0;
        let other = api.clone();
        pod(&other, "late", "ReplicaSet");
        let mut late = other.get(&path("late")).unwrap();
        other.remove(&path("late"));
        late["metadata"]["ownerReferences"][0]["uid"] = json!("another");
        late["spec"]["tolerations"] = if tolerates {
            json!([{ "operator": "Exists" }])
        } else {
            json!([])
        };
        api.on(move |objects, request| {
            list_count += u32::from(request.path == "/api/v1/pods");
            if list_count == 3 && request.path == "/api/v1/pods" {
                objects.put(&path("late"), late.clone());
            }
            None
        });
        let done = drained(&api, &options()).await.0.unwrap();
        assert_eq!(names(&done.evicted).contains(&"late"), !tolerates);
        assert_eq!(
            done.skipped
                .iter()
                .any(|(p, s)| p.name == "late" && *s == SkipReason::Returned),
            tolerates
        );
    }
}

#[tokio::test(start_paused = true)]
async fn does_not_evict_a_new_pod_with_the_same_name() {
    let api = api();
    kubelet(&api, 0, 1);
    let mut moved = false;
    api.on(move |objects, request| {
        if request.path.ends_with("/web-1/eviction") && !std::mem::replace(&mut moved, true) {
            // A `StatefulSet` has recreated the pod with the same name on another node.
            let mut replacement = objects.remove(&path("web-1")).unwrap();
            replacement["metadata"]["uid"] = json!("another");
            replacement["spec"]["nodeName"] = json!("h2");
            objects.put(&path("web-1"), replacement);
        }
        None
    });
    let done = drained(&api, &options()).await.0.unwrap();
    assert_eq!(names(&done.evicted), ["web-2"]);
    assert!(api.get(&path("web-1")).unwrap()["metadata"]["deletionTimestamp"].is_null());
}

#[tokio::test(start_paused = true)]
async fn fails_on_a_denied_eviction_or_an_unknown_node() {
    let api = api();
    api.on(|_, request| {
        request
            .path
            .ends_with("/eviction")
            .then(|| status(400, "admission webhook \"w\" denied the request"))
    });
    let e = drained(&api, &options()).await.0.unwrap_err();
    assert_eq!(
        e.message,
        "cannot evict pod default/web-1: admission webhook \"w\" denied the request"
    );
    assert_eq!(cordoned(&api), (false, Value::Null));
    let e = drain_node(&api.client(), "h9", &options(), |_| ())
        .await
        .unwrap_err();
    assert_eq!(e.message, "node h9 not found");
}

#[tokio::test(start_paused = true)]
async fn kubectls_options_reach_the_api() {
    let (api, bodies) = (api(), Arc::new(Mutex::new(Vec::new())));
    kubelet(&api, 0, 1);
    let seen = Arc::clone(&bodies);
    api.on(move |_, request| {
        let selects =
            request.path == "/api/v1/pods" && request.query.contains("labelSelector=app%3Dweb");
        let deletes = ["gracePeriodSeconds", "preconditions"]
            .iter()
            .any(|k| !request.body[k].is_null())
            || request.path.ends_with("/eviction");
        if selects || deletes {
            seen.lock().unwrap().push(format!(
                "{} {} {}",
                request.method, request.path, request.body
            ));
        }
        None
    });
    let rules = DrainRules {
        grace_period_seconds: Some(5),
        pod_selector: Some("app=web".into()),
        ..DrainRules::default()
    };
    drained(&api, &DrainOptions { rules, ..options() })
        .await
        .0
        .unwrap();
    let recorded = std::mem::take(&mut *bodies.lock().unwrap()).join("\n");
    assert!(
        recorded.contains("GET /api/v1/pods") && recorded.contains(r#""gracePeriodSeconds":5"#),
        "{recorded}"
    );

    let api = self::api();
    budget(&api, "web");
    kubelet(&api, u32::MAX, 1);
    let rules = DrainRules {
        disable_eviction: true,
        ..DrainRules::default()
    };
    drained(&api, &DrainOptions { rules, ..options() })
        .await
        .0
        .unwrap();
    assert!(
        api.changes().contains(&format!("DELETE {}", path("web-1"))),
        "{:?}",
        api.changes()
    );
    assert!(
        api.get(&path("web-1")).is_none(),
        "deletion bypasses the PDB"
    );
}

#[tokio::test]
async fn obstacles_are_known_before_anything_is_touched() {
    let api = api();
    kubelet(&api, 0, 1);
    let free = find_obstacles(&api.client(), "h1", &DrainRules::default())
        .await
        .unwrap();
    assert_eq!(
        free,
        DrainObstacles {
            left: 2,
            ..DrainObstacles::default()
        }
    );
    bare(&api, "bare");
    let found = find_obstacles(&api.client(), "h1", &DrainRules::default())
        .await
        .unwrap();
    assert_eq!(
        found,
        DrainObstacles {
            blocked: vec!["default/bare is not managed by a controller".into()],
            left: 3,
            ready: 1,
            ..DrainObstacles::default()
        }
    );
    let forced = DrainRules {
        force: true,
        ..DrainRules::default()
    };
    assert_eq!(
        find_obstacles(&api.client(), "h1", &forced).await.unwrap(),
        DrainObstacles {
            left: 3,
            ..DrainObstacles::default()
        }
    );
}

#[tokio::test]
async fn a_preview_reports_blocking_budgets_and_sends_no_eviction() {
    let api = api();
    api.change(&path("web-1"), |p| {
        p["status"]["conditions"] = json!([{ "type": "Ready", "status": "True" }]);
    });
    api.put("/api/v1/nodes/h2", json!({}));
    budget(&api, "web");
    let dry_run = async |rules: &DrainRules| {
        find_obstacles(&api.client(), "h1", rules)
            .await
            .unwrap()
            .waits()
            .cloned()
            .collect::<Vec<_>>()
    };
    assert_eq!(
        dry_run(&DrainRules::default()).await,
        [
            "eviction of default/web-1 is blocked by PodDisruptionBudget default/web (2 healthy, 2 required, 0 allowed disruptions), so add a replica or relax the PodDisruptionBudget"
        ]
    );
    let without_eviction = DrainRules {
        disable_eviction: true,
        ..DrainRules::default()
    };
    assert!(dry_run(&without_eviction).await.is_empty());

    let rules = DrainRules::default();
    preview_drain(&api.client(), "h1", &rules).await.unwrap();
    forecast_drains(&api.client(), &rules).await.unwrap();
    assert!(!api.requests().concat().contains("/eviction"));
}

#[test]
fn the_retry_delay_grows_to_ten_seconds_and_honors_retry_after() {
    assert_eq!(
        (1..7)
            .map(|n| retry_delay(n, 0).as_secs())
            .collect::<Vec<_>>(),
        [1, 2, 4, 8, 10, 10]
    );
    assert_eq!(retry_delay(1, 20).as_secs(), 20);
    assert_eq!(retry_delay(u32::MAX, u32::MAX).as_secs(), 60);
}

/// Rejects the eviction of the pod `name` for as long as the pod `user` exists.
pub(super) fn protect(api: &FakeApi, name: &'static str, user: &'static str) {
    api.on(move |objects, request| {
        (request.path == path(name) + "/eviction" && objects.get(&path(user)).is_some())
            .then(|| status(429, "disruption budget"))
    });
}

pub(super) fn is_running(api: &FakeApi, name: &str) -> bool {
    api.get(&path(name))
        .is_some_and(|p| p["metadata"]["deletionTimestamp"].is_null())
}

#[tokio::test(start_paused = true)]
async fn a_blocked_pod_holds_the_other_evictions_unless_it_may_serve_those_pods() {
    let claim = json!([{ "name": "v", "persistentVolumeClaim": { "claimName": "c" } }]);
    for (owner, volumes, is_ordered, holds) in [
        ("apps/v1", json!([]), true, true),
        ("apps/v1", json!([]), false, false),
        ("postgresql.cnpg.io/v1", claim, true, true),
        ("longhorn.io/v1beta2", json!([]), true, false),
    ] {
        let api = api();
        kubelet(&api, 0, 1);
        protect(&api, "web-1", "web-2");
        api.change(&path("web-1"), |p| {
            p["metadata"]["ownerReferences"][0]["apiVersion"] = json!(owner);
            p["spec"]["volumes"] = volumes;
        });
        let mut options = options();
        options.rules.is_ordered = is_ordered;

        assert_eq!(drained(&api, &options).await.0.is_err(), holds, "{owner}");
        assert_eq!(is_running(&api, "web-2"), holds, "{owner}");
    }
}

/// `KubeVirt` refuses the eviction of a hotplug pod until the pod of its VM has left.
#[tokio::test(start_paused = true)]
async fn a_hotplug_pod_does_not_hold_the_eviction_of_its_owner() {
    let api = api();
    api.put("/api/v1/nodes/h2", json!({}));
    kubelet(&api, 0, 1);
    pod(&api, "web-1", "Pod");
    protect(&api, "web-1", "web-2");
    api.change(&path("web-1"), |p| {
        p["spec"]["volumes"] =
            json!([{ "name": "v", "persistentVolumeClaim": { "claimName": "c" } }]);
    });

    assert_eq!(drained(&api, &options()).await.0.unwrap().evicted.len(), 2);
}

#[tokio::test(start_paused = true)]
async fn a_budget_that_needs_another_node_is_reported_but_prevents_no_attempt() {
    let tainted = json!({ "taints": [{ "key": "k", "effect": "NoExecute" }] });
    for (other, allowed, is_reported) in [
        (None, 0, true),
        (None, 1, true),
        (None, 2, false),
        (Some(json!({ "unschedulable": true })), 0, true),
        (Some(tainted), 0, true),
        (Some(json!({})), 0, false),
    ] {
        let api = api();
        kubelet(&api, 0, 1);
        budget(&api, "web");
        api.change(
            "/apis/policy/v1/namespaces/default/poddisruptionbudgets/web",
            |b| {
                b["status"]["disruptionsAllowed"] = json!(allowed);
            },
        );
        for name in ["web-1", "web-2"] {
            api.change(&path(name), |p| {
                p["status"]["conditions"] = json!([{ "type": "Ready", "status": "True" }]);
            });
        }
        if let Some(spec) = other {
            api.put("/api/v1/nodes/h2", json!({ "spec": spec }));
        }

        let preview = preview_drain(&api.client(), "h1", &DrainRules::default()).await;
        let outcome = drained(&api, &options()).await.0;
        outcome.unwrap();
        let preview = preview.unwrap().concat();
        assert_eq!(preview.contains("no other node can run"), is_reported);
    }
}

#[tokio::test(start_paused = true)]
async fn waits_a_limited_time_for_a_job_and_reports_its_eviction() {
    for finishes in [true, false] {
        let api = api();
        kubelet(&api, 0, 1);
        pod(&api, "web-1", "Job");
        api.change(&path("web-1"), |p| {
            p["spec"]["restartPolicy"] = json!("Never");
            p["status"]["containerStatuses"] = json!([{ "state": { "running": {} } }]);
        });
        let rules = DrainRules::default();
        let mut session = DrainSession::new(&api.client(), "h1", &rules);

        let progress = session.advance().await.unwrap();
        assert!(progress.awaits_jobs && !progress.is_done());
        assert!(is_running(&api, "web-1") && is_running(&api, "web-2"));

        if finishes {
            api.change(&path("web-1"), |p| {
                p["status"]["phase"] = json!("Succeeded");
            });
        } else {
            tokio::time::sleep(rules.job_timeout).await;
        }
        assert_eq!(
            session.advance().await.unwrap().evicted_jobs.is_empty(),
            finishes
        );
        assert!(!is_running(&api, "web-2"));
    }
}

#[tokio::test(start_paused = true)]
async fn a_drain_of_the_movable_pods_keeps_the_state_in_an_empty_dir() {
    let api = api();
    kubelet(&api, 0, 1);
    for node in [NODE, "/api/v1/nodes/h2"] {
        let conditions = json!([{ "type": "Ready", "status": "True" }]);
        api.put(
            node,
            json!({ "spec": {}, "status": { "conditions": conditions } }),
        );
    }
    pod(&api, "web-1", "StatefulSet");
    api.change(&path("web-1"), |p| {
        p["spec"]["volumes"] = json!([{ "name": "data", "emptyDir": {} }]);
    });
    let rules = DrainRules {
        only_movable: true,
        ..DrainRules::default()
    };

    let mut session = DrainSession::new(&api.client(), "h1", &rules);
    session.advance().await.unwrap();
    assert!(is_running(&api, "web-1") && !is_running(&api, "web-2"));
}

#[test]
fn the_wait_for_jobs_fits_the_timeout() {
    for (timeout, expected) in [(1800, 300), (60, 30)] {
        let [timeout, expected] = [timeout, expected].map(Duration::from_secs);
        assert_eq!(DrainRules::default().within(timeout).job_timeout, expected);
    }
}

#[tokio::test(start_paused = true)]
async fn evicts_the_last_pods_after_all_other_evictions() {
    let api = api();
    kubelet(&api, 0, 1);
    let rules = DrainRules {
        last: vec![PodName {
            namespace: "default".into(),
            name: "web-1".into(),
        }],
        ..DrainRules::default()
    };
    let mut session = DrainSession::new(&api.client(), "h1", &rules);

    assert!(!session.advance().await.unwrap().is_done());
    assert!(is_running(&api, "web-1") && !is_running(&api, "web-2"));
    session.advance().await.unwrap();
    assert!(!is_running(&api, "web-1"));
}

/// Returns an API with a second node, and a PDB that allows evicting one of the ready `web` pods.
pub(super) fn replicas(change: impl Fn(&mut Value)) -> FakeApi {
    let api = api();
    api.put(
        "/api/v1/nodes/h2",
        json!({ "metadata": { "labels": { "disk": "hdd" } } }),
    );
    kubelet(&api, 0, 1);
    budget(&api, "web");
    api.change(
        "/apis/policy/v1/namespaces/default/poddisruptionbudgets/web",
        |b| b["status"]["disruptionsAllowed"] = json!(1),
    );
    for name in ["web-1", "web-2"] {
        api.change(&path(name), |p| {
            p["status"]["conditions"] = json!([{ "type": "Ready", "status": "True" }]);
            change(p);
        });
    }
    api
}

#[tokio::test(start_paused = true)]
async fn a_pinned_pod_is_irreplaceable_unless_it_may_serve_other_pods() {
    for (owner, disk, count) in [
        ("apps/v1", "ssd", 2),
        ("apps/v1", "hdd", 0),
        ("longhorn.io/v1beta2", "ssd", 0),
    ] {
        let api = replicas(|p| {
            p["metadata"]["ownerReferences"][0]["apiVersion"] = json!(owner);
            p["spec"]["nodeSelector"] = json!({ "disk": disk });
        });
        let found = find_obstacles(&api.client(), "h1", &DrainRules::default()).await;
        assert_eq!(found.unwrap().rejected.len(), count, "{owner} {disk}");
    }
}

#[tokio::test(start_paused = true)]
async fn nodes_are_listed_only_until_every_replacement_has_a_node() {
    let api = replicas(|p| p["spec"]["nodeSelector"] = json!({ "disk": "ssd" }));
    api.change(
        "/apis/policy/v1/namespaces/default/poddisruptionbudgets/web",
        |b| b["status"]["disruptionsAllowed"] = json!(0),
    );
    let mut disks = ["hdd", "ssd", "ssd"].into_iter();
    api.on(move |_, request| {
        if request.path != "/api/v1/nodes" {
            return None;
        }
        let disk = disks.next()?;
        let node = json!({ "metadata": { "name": disk, "labels": { "disk": disk } } });
        Some((
            200,
            json!({ "metadata": { "continue": "next" }, "items": [node] }),
        ))
    });

    let found = find_obstacles(&api.client(), "h1", &DrainRules::default()).await;
    assert!(
        found
            .unwrap()
            .waits()
            .all(|wait| !wait.contains("no other node"))
    );
    let requests = api.requests();
    let pages = requests.iter().filter(|r| *r == "GET /api/v1/nodes");
    assert_eq!(pages.count(), 2);
}

#[tokio::test(start_paused = true)]
async fn pods_that_need_a_replacement_are_evicted_first() {
    let api = replicas(|_| ());
    pod(&api, "other", "ReplicaSet");
    let mut session = DrainSession::new(&api.client(), "h1", &DrainRules::default());

    session.advance().await.unwrap();
    assert!(!is_running(&api, "web-1") && is_running(&api, "other"));
}
