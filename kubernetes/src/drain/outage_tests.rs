//! Pods that cannot move, and pods that cannot come back.

use kubernetes_fake_api::{FakeApi, status};
use serde_json::Value;
use serde_json::json;
use system::ErrorKind;

use super::tests::{api, cordoned, drained, is_running, kubelet, options, path, protect};
use super::*;

const PODS: &str = "/api/v1/namespaces/default/pods";
const BUDGET: &str = "/apis/policy/v1/namespaces/default/poddisruptionbudgets/web";

/// Returns an API with a second node. `pin` changes the pod `web-1`, which has its own controller.
fn with_pinned_pod(pin: impl FnOnce(&mut Value)) -> FakeApi {
    let api = api();
    api.put("/api/v1/nodes/h2", json!({}));
    api.change(&path("web-1"), |pod| {
        pod["metadata"]["ownerReferences"][0]["uid"] = json!("pinned");
        pin(pod);
    });
    api
}

fn select_node(pod: &mut Value) {
    pod["spec"]["nodeSelector"] = json!({ "usb": "yes" });
}

#[tokio::test(start_paused = true)]
async fn does_not_evict_the_replacement_of_an_evicted_pod() {
    let api = api();
    kubelet(&api, 0, 1);
    api.on(|objects, request| {
        if request.path.ends_with("/eviction") && !request.is_dry_run() {
            let mut replacement = objects
                .get(request.path.trim_end_matches("/eviction"))?
                .clone();
            replacement["metadata"]["uid"] = Value::Null;
            objects.put(&path("late"), replacement);
        }
        None
    });

    let done = drained(&api, &options()).await.0.unwrap();
    assert_eq!(done.evicted.len(), 2);
    assert!(is_running(&api, "late"));
}

#[tokio::test(start_paused = true)]
async fn a_pinned_pod_keeps_running_if_another_pod_does_not_terminate() {
    let on_h1 = json!({ "nodeSelectorTerms": [{ "matchFields": [
        { "key": "metadata.name", "operator": "In", "values": ["h1"] },
    ] }] });
    for (pin, is_pinned) in [
        (json!({}), false),
        (
            json!({ "spec": { "nodeSelector": { "usb": "yes" } } }),
            true,
        ),
        (
            json!({ "spec": { "affinity": { "nodeAffinity": { "requiredDuringSchedulingIgnoredDuringExecution": on_h1 } } } }),
            true,
        ),
        (
            json!({ "spec": { "volumes": [{ "name": "v", "persistentVolumeClaim": { "claimName": "c" } }] } }),
            true,
        ),
        (
            json!({ "metadata": { "managedFields": [{ "fieldsV1": { "f:spec": { "f:nodeName": {} } } }] } }),
            true,
        ),
    ] {
        let api = with_pinned_pod(|pod| kubernetes_fake_api::apply_merge_patch(pod, &pin));
        api.put(
            "/api/v1/namespaces/default/persistentvolumeclaims/c",
            json!({ "spec": { "volumeName": "local" } }),
        );
        api.put(
            "/api/v1/persistentvolumes/local",
            json!({ "spec": { "nodeAffinity": { "required": on_h1 } } }),
        );
        kubelet(&api, 0, u32::MAX);

        drained(&api, &options()).await.0.unwrap_err();
        assert_eq!(is_running(&api, "web-1"), is_pinned, "{pin}");
    }
}

#[tokio::test]
async fn no_node_is_listed_for_a_pod_with_a_node_name() {
    let api = FakeApi::default();
    let managed = json!([{ "fieldsV1": { "f:spec": { "f:nodeName": {} } } }]);
    let pod = json!({ "metadata": { "name": "zigbee", "managedFields": managed } });
    let pod = serde_json::from_value(pod).unwrap();

    let pinned = placement::pinned_pods(&api.client(), "h1", &[&pod]).await;
    assert_eq!(pinned.unwrap(), [PodName::of_pod(&pod)].into());
    assert_eq!(api.requests(), [""; 0]);
}

#[tokio::test(start_paused = true)]
async fn a_pinned_pod_leaves_before_a_pod_that_waits_for_it() {
    let api = with_pinned_pod(select_node);
    kubelet(&api, 0, 1);
    protect(&api, "web-2", "web-1");
    api.change(&path("web-2"), |pod| {
        pod["metadata"]["ownerReferences"][0]["apiVersion"] = json!("longhorn.io/v1beta2");
    });

    assert_eq!(drained(&api, &options()).await.0.unwrap().evicted.len(), 2);
}

#[tokio::test]
async fn a_budget_with_local_volumes_needs_a_person_unless_an_operator_owns_it() {
    let api = super::tests::replicas(|pod| {
        pod["spec"]["volumes"] =
            json!([{ "name": "v", "persistentVolumeClaim": { "claimName": "c" } }]);
    });
    api.put(
        "/api/v1/namespaces/default/persistentvolumeclaims/c",
        json!({ "spec": { "volumeName": "local" } }),
    );
    api.put(
        "/api/v1/persistentvolumes/local",
        json!({ "spec": { "nodeAffinity": { "required": { "nodeSelectorTerms": [] } } } }),
    );

    let found = find_obstacles(&api.client(), "h1", &DrainRules::default()).await;
    let reliefs: Vec<_> = found.unwrap().rejected.iter().map(|r| r.relief).collect();
    assert_eq!(reliefs, [Relief::Person; 2]);

    api.change(BUDGET, |budget| {
        budget["metadata"]["ownerReferences"] =
            json!([{ "apiVersion": "ceph.rook.io/v1", "kind": "CephCluster", "name": "c", "uid": "c" }]);
    });
    let found = find_obstacles(&api.client(), "h1", &DrainRules::default()).await;
    assert_eq!(found.unwrap().rejected, []);

    api.change(BUDGET, |budget| {
        budget["status"]["disruptionsAllowed"] = json!(0);
    });
    let found = find_obstacles(&api.client(), "h1", &DrainRules::default()).await;
    insta::assert_snapshot!(found.unwrap().rejected[0].message, @"eviction of default/web-1 is blocked by PodDisruptionBudget default/web (2 healthy, 2 required, 0 allowed disruptions), which an operator manages (see docs/guides/setup/recipes.md)");
}

#[tokio::test(start_paused = true)]
async fn an_outage_is_not_repeated_while_its_cause_remains() {
    let api = with_pinned_pod(select_node);
    kubelet(&api, 0, 1);
    protect(&api, "web-2", "net");
    api.change(&path("web-2"), |pod| {
        pod["metadata"]["ownerReferences"][0]["apiVersion"] = json!("longhorn.io/v1beta2");
    });
    api.change(&path("web-2"), |pod| {
        pod["metadata"]["labels"]["app"] = json!("manager");
    });
    let counts = json!({ "currentHealthy": 0, "desiredHealthy": 1, "disruptionsAllowed": 0, "expectedPods": 1 });
    api.put(
        BUDGET,
        json!({ "spec": { "selector": { "matchLabels": { "app": "manager" } } }, "status": counts }),
    );
    let pinned = api.get(&path("web-1")).unwrap();

    let mut session = DrainSession::new(&api.client(), "h1", &DrainRules::default());
    for _ in 0..3 {
        assert!(!session.advance().await.unwrap().is_done());
    }
    api.put(&path("web-1"), pinned);
    let rules = DrainRules {
        recent_failure: session.outage_cause().cloned(),
        ..DrainRules::default()
    };

    let found = find_obstacles(&api.client(), "h1", &rules).await.unwrap();
    insta::assert_snapshot!(found.repeated_failure.unwrap(), @"the last drain took down default/web-1, which no other node can run, and then failed because default/web-2 did not leave. To drain again before a week has passed, run `smartup updates run h1`");

    api.remove(BUDGET);
    let found = find_obstacles(&api.client(), "h1", &rules).await.unwrap();
    assert_eq!(found.repeated_failure, None);
}

#[tokio::test(start_paused = true)]
async fn refuses_before_the_cordon_if_the_api_would_reject_a_replacement() {
    let quota =
        |used| format!("exceeded quota: q, requested: pods=1, used: pods={used}, limited: pods=2");
    for (code, message, is_refused) in [
        (403, "violates PodSecurity".to_owned(), true),
        (422, "the policy limits denied the request".to_owned(), true),
        (500, "failed calling webhook".to_owned(), true),
        (403, quota(3), true),
        (403, quota(2), false),
        (409, "already exists".to_owned(), false),
    ] {
        let api = api();
        kubelet(&api, 0, 1);
        let response = status(code, &message);
        api.on(move |_, request| {
            (request.method == "POST" && request.path == PODS).then(|| response.clone())
        });

        let outcome = drained(&api, &options()).await.0;
        assert_eq!(
            (outcome.is_err(), !cordoned(&api).0),
            (is_refused, is_refused),
            "{message}"
        );
        if let Err(error) = outcome {
            assert_eq!(error.kind, ErrorKind::Refused);
            assert!(error.message.contains("default/web-") && error.message.contains(&message));
            assert!(is_running(&api, "web-1") && is_running(&api, "web-2"));
        }
    }
}

#[tokio::test(start_paused = true)]
async fn reports_a_missing_permission_for_the_dry_runs() {
    let api = api();
    kubelet(&api, 0, 1);
    api.fail("POST", PODS, 403);
    api.on(|_, request| {
        let denied = json!({ "spec": {}, "status": { "allowed": false } });
        request
            .path
            .ends_with("/selfsubjectaccessreviews")
            .then_some((201, denied))
    });

    let (outcome, messages) = drained(&api, &options()).await;
    outcome.unwrap();
    assert_eq!(messages[0], ADMISSION_UNCHECKED);
}

#[tokio::test]
async fn the_dry_run_uses_the_template_and_the_claims_of_a_stateful_set() {
    let api = FakeApi::default();
    let container = json!({ "name": "db", "image": "new" });
    api.put(
        "/apis/apps/v1/namespaces/default/statefulsets/db",
        json!({ "spec": { "template": { "metadata": {}, "spec": { "containers": [container] } } } }),
    );
    let claim = json!({ "name": "data", "persistentVolumeClaim": { "claimName": "data-db-0" } });
    let owner = json!({ "apiVersion": "apps/v1", "kind": "StatefulSet", "name": "db", "uid": "u", "controller": true });
    let pod = pod_filter::tests::pod(json!({
        "metadata": { "namespace": "default", "name": "db-0", "ownerReferences": [owner] },
        "spec": { "containers": [{ "name": "db" }, { "name": "injected" }], "volumes": [claim, { "name": "token" }] },
    }));

    let expected = json!({ "containers": [container], "volumes": [claim] });
    api.on(move |_, request| {
        let is_expected = request.is_dry_run() && request.body["spec"] == expected;
        (request.path == PODS && !is_expected).then(|| status(400, &request.body.to_string()))
    });
    let admission = check_replacements(&api.client(), &[&pod]).await.unwrap();
    assert_eq!(admission, Admission::default());
    assert_eq!(api.changes(), [format!("POST {PODS}")]);
}

#[tokio::test(start_paused = true)]
async fn only_a_single_node_keeps_the_pods_that_a_budget_protects() {
    let api = super::tests::replicas(|_| {});
    let rules = DrainRules {
        keeps_protected_pods: true,
        ..DrainRules::default()
    };
    let obstacles = async |rules: &DrainRules| {
        let found = find_obstacles(&api.client(), "h1", rules).await.unwrap();
        (found.left, found.rejected.len())
    };

    api.put(
        "/api/v1/nodes/h2",
        json!({ "spec": { "unschedulable": true } }),
    );
    assert_eq!(obstacles(&rules).await, (2, 2));

    api.remove("/api/v1/nodes/h2");
    assert_eq!(obstacles(&DrainRules::default()).await, (2, 2));
    assert_eq!(obstacles(&rules).await, (0, 0));
    assert_eq!(
        find_kept_pods(&api.client(), &rules).await.unwrap().len(),
        2
    );

    let mut session = DrainSession::new(&api.client(), "h1", &rules);
    assert!(session.advance().await.unwrap().is_done());
    assert!(is_running(&api, "web-1") && is_running(&api, "web-2"));

    api.remove(&path("web-2"));
    assert_eq!(
        obstacles(&rules).await,
        (1, 0),
        "the PDB allows one eviction"
    );
}
