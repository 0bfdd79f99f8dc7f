//! Tests of drains that start the replacement of a pod before its eviction.

use std::time::Duration;

use jiff::{SignedDuration, Timestamp};
use kubernetes_fake_api::{ApiRequest, FakeApi, apply_merge_patch, status};
use serde_json::{Value, json};
use tokio_util::sync::CancellationToken;

use super::pod_filter::RELEASED_FROM;
use super::{
    DeploymentName, DrainOptions, DrainProgress, DrainRules, DrainSession, ReleasedPods,
    drain_node, find_obstacles, forecast_outages, preview_drain, restore_abandoned_pods,
    uncordon_for,
};

const OLD: &str = "/api/v1/namespaces/n/pods/old";
const OLD_STATUS: &str = "/api/v1/namespaces/n/pods/old/status";
const NEW: &str = "/api/v1/namespaces/n/pods/new";
const DEPLOYMENT: &str = "/apis/apps/v1/namespaces/n/deployments/web";
const REPLICA_SET: &str = "/apis/apps/v1/namespaces/n/replicasets/web-abc";

fn owner() -> Value {
    json!({ "apiVersion": "apps/v1", "kind": "ReplicaSet", "name": "web-abc", "uid": "o", "controller": true })
}

fn pod(node: &str, ready: &str) -> Value {
    json!({
        "metadata": { "labels": { "app": "web", "pod-template-hash": "abc" }, "ownerReferences": [owner()] },
        "spec": { "nodeName": node, "containers": [{ "name": "web", "readinessProbe": {} }] },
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
            if !request.is_dry_run() {
                objects.remove(path);
            }
            return Some((201, json!({ "kind": "Status", "status": "Success" })));
        }

        let response = objects.handle(&ApiRequest {
            path: request.path.strip_suffix("/status")?.to_owned(),
            ..request.clone()
        });
        // The `ReplicaSet` controller owns the pods that match its selector.
        objects.change(OLD, |pod| {
            let is_released = pod["metadata"]["labels"]["pod-template-hash"].is_null();
            pod["metadata"]["ownerReferences"] = if is_released {
                json!([])
            } else {
                json!([owner()])
            };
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

const SERVICE: &str = "/api/v1/namespaces/n/services/web";

/// Returns the API of [`api`] without the annotation, and with a Service.
fn unannotated() -> FakeApi {
    let api = api();
    api.put(
        DEPLOYMENT,
        json!({ "spec": { "selector": {}, "template": {} } }),
    );
    api.put(SERVICE, json!({ "spec": { "selector": { "app": "web" } } }));
    api
}

fn web() -> DeploymentName {
    DeploymentName {
        namespace: "n".into(),
        name: "web".into(),
    }
}

/// Returns the cause of the predicted outage, after a drain has confirmed the prediction.
async fn outage(api: &FakeApi) -> Option<String> {
    let (client, rules) = (api.client(), DrainRules::default());
    let mut outages = forecast_outages(&client, &rules, &["h1"]).await.unwrap();

    advance_after(0, &mut session(api)).await;
    assert_eq!(old_pod(api) == "released", outages.is_empty());
    outages.pop().map(|outage| outage.cause)
}

#[tokio::test(start_paused = true)]
async fn only_a_stateless_application_surges_without_the_annotation() {
    let of_pod = |spec: Value| (OLD, json!({ "spec": spec }));
    let container = |fields: Value| of_pod(json!({ "containers": [fields] }));
    let host_path = |path: &str, read_only: bool| {
        of_pod(json!({
            "volumes": [{ "name": "v", "hostPath": { "path": path } }],
            "containers": [{ "name": "c", "volumeMounts": [{ "name": "v", "mountPath": "/v", "readOnly": read_only }] }],
        }))
    };
    let strategy = |strategy: Value| (DEPLOYMENT, json!({ "spec": { "strategy": strategy } }));
    let selector = |labels: Value| (SERVICE, json!({ "spec": { "selector": labels } }));

    let mut causes = Vec::new();
    for (path, patch) in [
        of_pod(json!({})),
        host_path("/etc/localtime", true),
        host_path("/srv", false),
        host_path("/dev/ttyUSB0", true),
        of_pod(
            json!({ "volumes": [{ "name": "v", "persistentVolumeClaim": { "claimName": "c" } }] }),
        ),
        of_pod(json!({ "volumes": [{ "name": "v", "nfs": { "server": "s", "path": "/" } }] })),
        of_pod(json!({ "hostNetwork": true })),
        of_pod(json!({ "tolerations": [{ "operator": "Exists" }] })),
        of_pod(json!({ "nodeSelector": { "usb": "yes" } })),
        container(json!({ "name": "c", "resources": { "limits": { "example.com/gpu": "1" } } })),
        container(json!({ "name": "c", "securityContext": { "privileged": true } })),
        strategy(json!({ "type": "Recreate" })),
        strategy(json!({ "rollingUpdate": { "maxSurge": "0%" } })),
        selector(json!({ "app": "other" })),
        selector(json!({ "pod-template-hash": "abc" })),
        (
            DEPLOYMENT,
            json!({ "metadata": { "annotations": { "smartup/surge": "false" } } }),
        ),
    ] {
        let api = unannotated();
        api.change(path, |object| apply_merge_patch(object, &patch));
        causes.push(outage(&api).await.unwrap_or("none".into()));
    }

    insta::assert_snapshot!(causes.join("\n"), @r#"
    none
    none
    the volume v can hold state
    the pod can use a device
    the volume v can hold state
    the volume v can hold state
    the pod uses the host network
    the pod tolerates the cordon
    no other node can run its pods
    the pod can use a device
    the pod can use a device
    the Deployment has the strategy Recreate
    the Deployment has maxSurge: 0
    no Service selects the pod
    a Service selects the pod by pod-template-hash
    the annotation smartup/surge is "false"
    "#);
}

/// The values are those of Traefik's chart 40.1.0 with the values of k3s 1.36.3.
#[tokio::test(start_paused = true)]
async fn traefik_surges() {
    let api = unannotated();
    api.change(DEPLOYMENT, |deployment| {
        deployment["spec"]["strategy"] =
            json!({ "type": "RollingUpdate", "rollingUpdate": { "maxSurge": 1, "maxUnavailable": 0 } });
    });
    api.change(OLD, |pod| {
        pod["spec"]["volumes"] = json!([
            { "name": "data", "emptyDir": {} },
            { "name": "tmp", "emptyDir": {} },
            { "name": "kube-api-access", "projected": {} },
        ]);
        pod["spec"]["tolerations"] = json!([
            { "key": "CriticalAddonsOnly", "operator": "Exists" },
            { "key": "node-role.kubernetes.io/control-plane", "operator": "Exists", "effect": "NoSchedule" },
        ]);
    });

    assert_eq!(outage(&api).await, None);
}

#[tokio::test(start_paused = true)]
async fn a_budget_that_forbids_all_evictions_prevents_the_surge() {
    let api = unannotated();
    api.put(
        "/apis/policy/v1/namespaces/n/poddisruptionbudgets/web",
        json!({ "spec": { "selector": {}, "maxUnavailable": 0 } }),
    );
    assert!(outage(&api).await.is_some());
}

#[tokio::test(start_paused = true)]
async fn only_a_ready_pod_on_another_node_makes_the_surge_needless() {
    for (node, ready, state) in [
        ("h2", "True", "evicted"),
        ("h2", "False", "released"),
        ("h1", "True", "released"),
        ("cordoned", "True", "released"),
    ] {
        let api = unannotated();
        api.put(
            "/api/v1/nodes/cordoned",
            json!({ "spec": { "unschedulable": true } }),
        );
        api.put(NEW, pod(node, ready));

        advance_after(0, &mut session(&api)).await;
        assert_eq!(old_pod(&api), state, "{node} {ready}");
    }
}

#[tokio::test(start_paused = true)]
async fn the_drain_of_an_unfit_node_waits_for_no_replacement() {
    let api = api();
    let rules = DrainRules {
        surge_timeout: None,
        ..DrainRules::default()
    };

    advance_after(0, &mut DrainSession::new(&api.client(), "h1", &rules)).await;
    assert_eq!(old_pod(&api), "evicted");
}

#[tokio::test(start_paused = true)]
async fn a_replacement_without_a_probe_must_keep_running() {
    let api = api();
    api.change(OLD, |pod| pod["spec"]["containers"] = json!([]));
    let mut session = session(&api);
    advance_after(0, &mut session).await;

    for (seconds, ready, state) in [
        (1, "True", "released"),
        (9, "False", "released"),
        (1, "True", "released"),
        (10, "True", "withdrawn"),
    ] {
        api.put(NEW, pod("h2", ready));
        advance_after(seconds, &mut session).await;
        assert_eq!(old_pod(&api), state);
    }
}

#[tokio::test(start_paused = true)]
async fn an_abandoned_pod_returns_after_its_extra_pod_has_left_the_services() {
    let api = api();
    advance_after(0, &mut session(&api)).await;
    api.put(NEW, pod("h2", "True"));

    for (minutes, state, extra) in [(14, "released", "True"), (16, "owned", "False")] {
        let now = Timestamp::now() + SignedDuration::from_mins(minutes);
        restore_abandoned_pods(&api.client(), now).await.unwrap();

        assert_eq!(old_pod(&api), state);
        assert_eq!(
            api.get(NEW).unwrap()["status"]["conditions"][0]["status"],
            extra
        );
    }
}

#[tokio::test(start_paused = true)]
async fn a_pod_whose_replacement_has_failed_everywhere_is_evicted_first() {
    let api = api();
    let client = api.client();
    advance_after(0, &mut session(&api)).await;

    let released = ReleasedPods::find(&client, "h1", &web()).await.unwrap();
    released.record_failed_replacement().await.unwrap();
    uncordon_for(&client, "h1", None, "update").await.unwrap();

    assert_eq!(
        outage(&api).await.unwrap(),
        "an extra pod did not become ready"
    );
}

#[tokio::test(start_paused = true)]
async fn a_resumed_drain_waits_for_all_replacements() {
    let api = api();
    api.change(REPLICA_SET, |set| set["spec"]["replicas"] = json!(2));
    advance_after(0, &mut session(&api)).await;

    let mut resumed = session(&api);
    advance_after(1, &mut resumed).await;
    api.put(NEW, pod("h2", "True"));
    advance_after(1, &mut resumed).await;
    assert_eq!(old_pod(&api), "released");
}
