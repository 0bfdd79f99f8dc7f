//! Tests of the reconciliation of the cluster DNS.

use kubernetes_fake_api::FakeApi;
use serde_json::Value;

use super::*;

const COREDNS: &str = "/apis/apps/v1/namespaces/kube-system/deployments/coredns";
const KUBE_DNS: &str = "/api/v1/namespaces/kube-system/services/kube-dns";
const PDB: &str = "/apis/policy/v1/namespaces/kube-system/poddisruptionbudgets/smartup-coredns";
const HOOK: &str = "/spec/template/spec/containers/0/lifecycle/preStop/sleep/seconds";

/// Returns an API with the cluster DNS as k3s deploys it, and with one available pod.
fn k3s_api() -> FakeApi {
    let metadata = json!({ "annotations": { "objectset.rio.cattle.io/owner-name": "coredns" } });
    let labels = json!({ "k8s-app": "kube-dns" });
    let spec = json!({
        "replicas": 1,
        "selector": { "matchLabels": labels },
        "strategy": { "rollingUpdate": { "maxUnavailable": 1, "maxSurge": "25%" } },
        "template": {
            "metadata": { "labels": labels },
            "spec": {
                "containers": [{ "name": "coredns" }],
                "nodeSelector": { "kubernetes.io/os": "linux" },
                "tolerations": [{ "key": "CriticalAddonsOnly", "operator": "Exists" }],
            },
        },
    });

    let api = FakeApi::default();
    api.put(KUBE_DNS, json!({ "metadata": metadata, "spec": {} }));
    api.put(
        COREDNS,
        json!({ "metadata": metadata, "spec": spec, "status": { "availableReplicas": 1 } }),
    );
    api
}

/// Returns a Ready node for each taint key. An empty key stands for a node without a taint.
fn nodes(taints: &[&str]) -> Vec<Arc<Node>> {
    let node = |key: &&str| {
        let taints = (!key.is_empty()).then(|| json!([{ "key": key, "effect": "NoSchedule" }]));
        let node = json!({
            "metadata": { "labels": { "kubernetes.io/os": "linux" } },
            "spec": { "taints": taints },
            "status": { "conditions": [{ "type": "Ready", "status": "True" }] },
        });
        Arc::new(serde_json::from_value(node).unwrap())
    };
    taints.iter().map(node).collect()
}

/// Reconciles, and checks that a second call writes nothing. Returns the result of the second call.
async fn run(api: &FakeApi, taints: &[&str], is_enabled: bool) -> bool {
    let (client, nodes) = (api.client(), nodes(taints));
    reconcile(&client, &nodes, is_enabled).await.unwrap();
    let writes = api.changes();

    let is_settled = reconcile(&client, &nodes, is_enabled).await.unwrap();
    assert_eq!(api.changes(), writes);
    is_settled
}

fn field(api: &FakeApi, path: &str, pointer: &str) -> Value {
    api.get(path)
        .and_then(|o| o.pointer(pointer).cloned())
        .unwrap_or_default()
}

#[tokio::test]
async fn the_replicas_and_the_budget_follow_the_nodes() {
    let cordon = "node.kubernetes.io/unschedulable";
    let cases: [(&[&str], i32, Option<i32>); 8] = [
        (&[""], 1, None),
        (&["", "CriticalAddonsOnly", "gpu"], 2, Some(1)),
        (&["", "", cordon], 3, Some(1)),
        (&["", cordon, cordon], 3, None),
        (&[""; 48], 3, Some(1)),
        (&[""; 100], 7, Some(3)),
        (&["", cordon], 2, None),
        (&["gpu"], 1, None),
    ];

    let api = k3s_api();
    for (taints, replicas, min_available) in cases {
        run(&api, taints, true).await;
        assert_eq!(field(&api, COREDNS, "/spec/replicas"), replicas);
        assert_eq!(field(&api, PDB, "/spec/minAvailable"), json!(min_available));
    }
}

#[tokio::test]
async fn the_hook_waits_for_a_second_pod_and_disabling_reverts_everything() {
    let api = k3s_api();
    let state = || {
        [COREDNS, KUBE_DNS, PDB]
            .map(|p| ["/spec", "/metadata/annotations"].map(|f| field(&api, p, f)))
    };
    let before = state();

    assert!(!run(&api, &[""; 3], true).await);
    assert_eq!(field(&api, COREDNS, HOOK), Value::Null);
    assert_eq!(
        field(&api, KUBE_DNS, "/spec/trafficDistribution"),
        "PreferSameNode"
    );

    api.change(COREDNS, |d| d["status"]["availableReplicas"] = json!(2));
    assert!(run(&api, &[""; 3], true).await);
    assert_eq!(field(&api, COREDNS, HOOK), 3);
    assert_eq!(
        field(&api, COREDNS, "/spec/strategy/rollingUpdate/maxSurge"),
        0
    );

    assert!(run(&api, &[""; 3], false).await);
    // The fake API replaces lists, and therefore keeps the null that deletes the hook.
    api.change(COREDNS, |d| {
        let container = d["spec"]["template"]["spec"]["containers"][0].as_object_mut();
        assert_eq!(container.unwrap().remove("lifecycle"), Some(Value::Null));
    });
    assert_eq!(state(), before);
}

#[tokio::test]
async fn the_settings_of_a_user_are_kept() {
    let api = k3s_api();
    run(&api, &[""; 3], true).await;

    api.change(COREDNS, |d| d["spec"]["replicas"] = json!(2));
    api.change(KUBE_DNS, |s| {
        s["spec"]["trafficDistribution"] = json!("PreferClose");
    });
    api.put(
        &PDB.replace(BUDGET, "own"),
        json!({ "spec": { "selector": {} } }),
    );
    for is_enabled in [true, false] {
        run(&api, &[""; 3], is_enabled).await;
        assert_eq!(field(&api, COREDNS, "/spec/replicas"), 2);
        assert_eq!(
            field(&api, KUBE_DNS, "/spec/trafficDistribution"),
            "PreferClose"
        );
        assert_eq!(api.get(PDB), None);
    }
}

#[tokio::test]
async fn an_autoscaler_or_another_owner_prevents_changes() {
    let autoscaled = k3s_api();
    autoscaled.change(KUBE_DNS, |s| s["metadata"]["annotations"] = json!({}));
    let target = json!({ "kind": "Deployment", "name": "coredns" });
    autoscaled.put(
        "/apis/autoscaling/v1/namespaces/kube-system/horizontalpodautoscalers/dns",
        json!({ "spec": { "maxReplicas": 5, "scaleTargetRef": target } }),
    );
    let replaced = k3s_api();
    replaced.change(COREDNS, |d| d["metadata"]["annotations"] = json!({}));

    for api in [autoscaled, replaced, FakeApi::default()] {
        assert!(run(&api, &[""; 3], true).await);
        assert_eq!(api.changes(), Vec::<String>::new());
    }
}

#[tokio::test]
async fn a_concurrent_change_is_not_overwritten() {
    let api = k3s_api();
    api.on(|objects, request| {
        if request.method == "PATCH" && request.path == COREDNS {
            objects.change(COREDNS, |d| d["spec"]["replicas"] = json!(5));
        }
        None
    });

    assert!(
        !reconcile(&api.client(), &nodes(&[""; 3]), true)
            .await
            .unwrap()
    );
    assert_eq!(field(&api, COREDNS, "/spec/replicas"), 5);
}
