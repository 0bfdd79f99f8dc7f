//! Tests of drains with a Deployment that has the annotation `smartup/surge`.

use std::time::Duration;

use k3s_fake_api::{ApiRequest, FakeApi, status};
use serde_json::{Value, json};
use tokio_util::sync::CancellationToken;

use super::pod_filter::RELEASED_FROM;
use super::{
    DrainOptions, DrainProgress, DrainRules, DrainSession, drain_node, find_obstacles,
    preview_drain, uncordon_for,
};

const OLD: &str = "/api/v1/namespaces/n/pods/old";
const OLD_STATUS: &str = "/api/v1/namespaces/n/pods/old/status";
const NEW: &str = "/api/v1/namespaces/n/pods/new";
const DEPLOYMENT: &str = "/apis/apps/v1/namespaces/n/deployments/web";
const REPLICA_SET: &str = "/apis/apps/v1/namespaces/n/replicasets/web-abc";

fn pod(node: &str, ready: &str) -> Value {
    let owner = json!({ "apiVersion": "apps/v1", "kind": "ReplicaSet", "name": "web-abc", "uid": "o", "controller": true });
    json!({
        "metadata": { "labels": { "app": "web", "pod-template-hash": "abc" }, "ownerReferences": [owner] },
        "spec": { "nodeName": node, "containers": [] },
        "status": { "phase": "Running", "conditions": [{ "type": "Ready", "status": ready }] },
    })
}

/// Returns a fake API with a Deployment whose only pod is on `h1`. An eviction deletes the pod
/// immediately. The status of the `ReplicaSet` always counts one available pod.
fn api() -> FakeApi {
    let api = FakeApi::default();
    api.put("/api/v1/nodes/h1", json!({ "spec": {} }));
    api.put("/api/v1/nodes/h2", json!({ "spec": {} }));
    api.put(OLD, pod("h1", "True"));
    api.put(
        DEPLOYMENT,
        json!({ "metadata": { "annotations": { "smartup/surge": "true" } } }),
    );
    api.put(
        REPLICA_SET,
        json!({ "spec": { "replicas": 1, "selector": {}, "template": {} }, "status": { "replicas": 1, "availableReplicas": 1 } }),
    );

    api.on(|objects, request| {
        if let Some(path) = request.path.strip_suffix("/eviction") {
            if request.body["deleteOptions"]["dryRun"].is_null() {
                objects.remove(path);
            }
            return Some((201, json!({ "kind": "Status", "status": "Success" })));
        }

        let response = objects.handle(&ApiRequest {
            path: request.path.strip_suffix("/status")?.to_owned(),
            ..request.clone()
        });
        // The `ReplicaSet` controller releases a pod that no longer matches its selector.
        objects.change(OLD, |pod| {
            if pod["metadata"]["labels"]["pod-template-hash"].is_null() {
                pod["metadata"]["ownerReferences"] = json!([]);
            }
        });
        Some(response)
    });
    api
}

fn session(api: &FakeApi) -> DrainSession {
    DrainSession::new(&api.client(), "h1", &DrainRules::default())
}

async fn advance_after(seconds: u64, session: &mut DrainSession) -> DrainProgress {
    tokio::time::sleep(Duration::from_secs(seconds)).await;
    session.advance().await.unwrap()
}

async fn preview(api: &FakeApi) -> Vec<String> {
    let (client, rules) = (api.client(), DrainRules::default());
    preview_drain(&client, "h1", &rules).await.unwrap()
}

/// Returns the state of the pod on the drained node.
fn old_pod(api: &FakeApi) -> &'static str {
    let Some(pod) = api.get(OLD) else {
        return "evicted";
    };
    let metadata = &pod["metadata"];
    assert_eq!(metadata["labels"]["app"], "web");

    match (
        metadata["labels"]["pod-template-hash"].as_str(),
        metadata["annotations"][RELEASED_FROM].as_str(),
        pod["status"]["conditions"][0]["status"].as_str(),
    ) {
        (Some("abc"), None, _) => "owned",
        (None, Some("web-abc"), Some("True")) => "released",
        (None, Some("web-abc"), _) => "withdrawn",
        other => panic!("{other:?}"),
    }
}

#[tokio::test(start_paused = true)]
async fn a_pod_serves_until_its_replacement_is_ready() {
    let api = api();
    let mut session = session(&api);
    for _ in 0..2 {
        assert!(!advance_after(1, &mut session).await.is_done());
        assert_eq!(old_pod(&api), "released");
    }

    api.put(NEW, pod("h2", "False"));
    advance_after(60, &mut session).await;
    assert_eq!(old_pod(&api), "released");

    api.put(NEW, pod("h2", "True"));
    advance_after(1, &mut session).await;
    advance_after(2, &mut session).await;
    assert_eq!(old_pod(&api), "withdrawn");

    // The kubelet restores the condition, which restarts the delay.
    api.change(OLD, |p| p["status"] = pod("h1", "True")["status"].take());
    advance_after(1, &mut session).await;
    advance_after(2, &mut session).await;
    assert_eq!(old_pod(&api), "withdrawn");

    let progress = advance_after(1, &mut session).await;
    assert_eq!((old_pod(&api), progress.not_replaced.len()), ("evicted", 0));
    assert!(api.changes().iter().all(|change| change.contains(OLD)));
}

#[tokio::test(start_paused = true)]
async fn a_new_drain_resumes_with_a_released_pod() {
    let api = api();
    advance_after(0, &mut session(&api)).await;

    let mut resumed = session(&api);
    advance_after(1, &mut resumed).await;
    advance_after(1, &mut resumed).await;
    assert_eq!(old_pod(&api), "released");

    api.put(NEW, pod("h2", "True"));
    advance_after(1, &mut resumed).await;
    advance_after(3, &mut resumed).await;
    assert_eq!(old_pod(&api), "evicted");
}

#[tokio::test(start_paused = true)]
async fn the_wait_for_a_replacement_is_limited() {
    for (is_scheduled, timeout) in [(false, 30), (true, 150)] {
        let api = api();
        if is_scheduled {
            api.put(NEW, pod("h2", "False"));
        }
        let mut session = session(&api);
        advance_after(0, &mut session).await;
        advance_after(timeout - 1, &mut session).await;
        assert_eq!(old_pod(&api), "released");

        let progress = advance_after(1, &mut session).await;
        assert_eq!((old_pod(&api), progress.not_replaced.len()), ("evicted", 1));
    }
}

#[tokio::test(start_paused = true)]
async fn only_a_deployment_that_can_run_two_pods_surges() {
    for (annotation, strategy, mode, state, notices) in [
        ("true", "RollingUpdate", "ReadWriteMany", "released", 0),
        ("false", "RollingUpdate", "ReadWriteMany", "evicted", 0),
        ("true", "Recreate", "ReadWriteMany", "evicted", 1),
        ("true", "RollingUpdate", "ReadWriteOnce", "evicted", 1),
        ("true", "RollingUpdate", "ReadWriteOncePod", "evicted", 1),
    ] {
        let api = api();
        api.change(DEPLOYMENT, |d| {
            d["metadata"]["annotations"]["smartup/surge"] = json!(annotation);
            d["spec"] = json!({ "selector": {}, "template": {}, "strategy": { "type": strategy } });
        });
        api.change(OLD, |p| {
            p["spec"]["volumes"] =
                json!([{ "name": "v", "persistentVolumeClaim": { "claimName": "data" } }]);
        });
        api.put(
            "/api/v1/namespaces/n/persistentvolumeclaims/data",
            json!({ "spec": { "accessModes": [mode] } }),
        );

        let changes = preview(&api).await.join("\n");
        assert_eq!(old_pod(&api), "owned");
        assert_eq!(changes.contains("start a replacement"), state == "released");

        let progress = advance_after(0, &mut session(&api)).await;
        assert_eq!(
            (old_pod(&api), progress.not_replaced.len()),
            (state, notices)
        );
    }
}

#[tokio::test(start_paused = true)]
async fn an_unavailable_api_delays_the_eviction_but_a_denial_does_not() {
    for (method, path, code, state) in [
        ("GET", DEPLOYMENT, 503, "owned"),
        ("PATCH", OLD_STATUS, 503, "owned"),
        ("GET", DEPLOYMENT, 403, "evicted"),
        ("PATCH", OLD_STATUS, 403, "evicted"),
    ] {
        let api = api();
        api.fail(method, path, code);
        assert!(!advance_after(0, &mut session(&api)).await.is_done());
        assert_eq!(old_pod(&api), state, "{method} {code}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_budget_that_the_replacement_satisfies_is_no_obstacle() {
    for (needed, obstacles) in [(1, 0), (2, 1)] {
        let api = api();
        let counts = json!({ "currentHealthy": 1, "desiredHealthy": needed, "disruptionsAllowed": 0, "expectedPods": 1 });
        api.put(
            "/apis/policy/v1/namespaces/n/poddisruptionbudgets/web",
            json!({ "spec": { "selector": {} }, "status": counts }),
        );
        api.on(|_, request| {
            let is_eviction = request.path.ends_with("/eviction");
            is_eviction.then(|| status(429, "disruption budget"))
        });

        let (client, rules) = (api.client(), DrainRules::default());
        let found = find_obstacles(&client, "h1", &rules).await.unwrap();
        assert_eq!(found.rejected.len(), obstacles);
    }
}

#[tokio::test(start_paused = true)]
async fn an_interrupted_drain_returns_the_pod() {
    let (api, stop) = (api(), CancellationToken::new());
    let options = DrainOptions {
        timeout: Duration::from_secs(600),
        rules: DrainRules::default(),
        reason: "drain".into(),
        stop: stop.clone(),
    };
    let interrupt = |_: &str| {
        assert_eq!(old_pod(&api), "released");
        stop.cancel();
    };

    let client = api.client();
    let outcome = drain_node(&client, "h1", &options, interrupt).await;
    assert_eq!((outcome.is_err(), old_pod(&api)), (true, "owned"));
}

#[tokio::test(start_paused = true)]
async fn an_uncordon_cleans_up_after_a_killed_drain() {
    let [aborted, deleted] = [api(), api()];
    for api in [&aborted, &deleted] {
        advance_after(0, &mut session(api)).await;
        assert_eq!(old_pod(api), "released");
    }
    deleted.remove(REPLICA_SET);

    for api in [&aborted, &deleted] {
        let client = api.client();
        uncordon_for(&client, "h1", None, "update").await.unwrap();
    }
    assert_eq!([&aborted, &deleted].map(old_pod), ["owned", "evicted"]);
}

#[tokio::test(start_paused = true)]
async fn a_pod_without_a_replacement_counts_for_its_budget_again() {
    let api = api();
    api.fail("POST", "/api/v1/namespaces/n/pods/old/eviction", 429);
    let mut session = session(&api);

    advance_after(0, &mut session).await;
    advance_after(30, &mut session).await;

    assert_eq!(old_pod(&api), "owned");
}

#[tokio::test(start_paused = true)]
async fn a_pod_that_cannot_be_returned_does_not_prevent_the_uncordon() {
    for replica_set in ["", "web-abc"] {
        let api = api();
        api.change(OLD, |p| {
            p["metadata"]["annotations"][RELEASED_FROM] = json!(replica_set);
        });
        api.fail("PATCH", OLD_STATUS, 422);

        uncordon_for(&api.client(), "h1", None, "update")
            .await
            .unwrap();
    }
}
