use kubernetes_fake_api::{FakeApi, apply_merge_patch};
use serde_json::{Value, json};

use super::*;

const CLUSTERS: &str = "/apis/postgresql.cnpg.io/v1/clusters";
const CRD: &str = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions/volumes.longhorn.io";

fn recipe(heading: &str, changes: &Value) -> ResourceCheck {
    let page = include_str!("../../../../docs/guides/setup/recipes.md");
    let section = page.split_once(&format!("\n## {heading}\n")).unwrap().1;
    let block = section.split("```").nth(1).unwrap();
    let config: Value = serde_saphyr::from_str(block.strip_prefix("yaml").unwrap()).unwrap();

    let mut written = config["updates"]["healthChecks"]["resources"][0].clone();
    apply_merge_patch(&mut written, changes);
    let check: ResourceCheck = serde_json::from_value(written.clone()).unwrap();
    assert_eq!(json!(check), written);
    check
}

fn object(name: &str, status: &Value) -> Value {
    json!({ "metadata": { "name": name, "namespace": "ns" }, "spec": { "instances": 3 }, "status": status })
}

fn api_with(group: &str, resource: &str, status: &Value) -> FakeApi {
    let api = FakeApi::default();
    api.put(
        &format!("/apis/{group}/namespaces/ns/{resource}/a"),
        object("a", status),
    );
    api
}

/// Lists the checks that do not pass. A question mark follows an unknown result.
async fn findings(api: &FakeApi, checks: &[ResourceCheck]) -> String {
    let mut spec = UpdateManagerSpec::default();
    spec.health_checks.resources = checks.to_vec();

    let Resources(findings) = Resources::query(&api.client(), &spec).await;
    let names = findings
        .into_iter()
        .filter_map(|(check, finding)| match finding {
            Measurement::Checked(true) | Measurement::Volume(_) | Measurement::DetachedVolume => {
                None
            }
            Measurement::Checked(false) => Some(check),
            Measurement::Unknown(_) => Some(format!("{check}?")),
        });
    names.collect::<Vec<_>>().join(" ")
}

/// Returns the health of a volume with the replicas in `modes`, or the reason to wait.
async fn volume(
    (state, robustness): (&str, &str),
    desired: u8,
    modes: &[&str],
    before: usize,
) -> Result<Option<usize>, String> {
    let api = FakeApi::default();
    let path = |resource| format!("/apis/longhorn.io/v1beta2/namespaces/ns/{resource}/a");
    let status = json!({ "state": state, "robustness": robustness });
    let modes: serde_json::Map<_, _> = (0..)
        .zip(modes)
        .map(|(n, mode)| (format!("r{n}"), json!(mode)))
        .collect();
    api.put(CRD, json!({}));
    for node in ["h1", "h2", "h3"] {
        api.put(&format!("/api/v1/nodes/{node}"), json!({}));
    }
    api.put(
        &path("volumes"),
        json!({ "spec": { "numberOfReplicas": desired }, "status": status }),
    );
    api.put(
        &path("engines"),
        json!({ "spec": { "volumeName": "a" }, "status": { "replicaModeMap": modes } }),
    );

    let found = Resources::query(&api.client(), &UpdateManagerSpec::default()).await;
    assert!(!found.is_empty());
    let health = found.recovered_from(&[("longhorn/ns/a".into(), before)].into())?;
    Ok(health.get("longhorn/ns/a").copied())
}

#[tokio::test]
async fn the_cloudnative_pg_recipe_waits_for_instances_and_switchovers() {
    let checks = [recipe("CloudNativePG", &json!({}))];
    let healthy = "Cluster in healthy state";
    for (status, expected) in [
        (json!({ "phase": healthy, "readyInstances": 3 }), ""),
        (
            json!({ "phase": healthy, "readyInstances": 2 }),
            "postgres/ns/a",
        ),
        (json!({ "phase": healthy }), "postgres/ns/a"),
        (
            json!({ "phase": "Switchover in progress", "readyInstances": 3 }),
            "postgres/ns/a",
        ),
    ] {
        let api = api_with("postgresql.cnpg.io/v1", "clusters", &status);
        assert_eq!(findings(&api, &checks).await, expected, "{status}");
    }
}

#[tokio::test]
async fn the_rook_recipe_waits_for_ceph() {
    let checks = [recipe("Rook", &json!({}))];
    for (health, expected) in [("HEALTH_OK", ""), ("HEALTH_WARN", "ceph/ns/a")] {
        let api = api_with(
            "ceph.rook.io/v1",
            "cephclusters",
            &json!({ "ceph": { "health": health } }),
        );
        assert_eq!(findings(&api, &checks).await, expected);
    }
}

#[tokio::test]
async fn mistakes_and_failed_queries_are_unknown() {
    let api = api_with(
        "postgresql.cnpg.io/v1",
        "clusters",
        &json!({ "phase": "Failing over" }),
    );
    for (changes, expected) in [
        (
            json!({ "namespace": "ns", "objectName": "a" }),
            "postgres/ns/a",
        ),
        (
            json!({ "expression": "object.status.typo == 1" }),
            "postgres/ns/a?",
        ),
        (json!({ "namespace": "typo" }), "postgres?"),
        (json!({ "objectName": "typo" }), "postgres?"),
        (json!({ "selector": "app=typo" }), "postgres?"),
        (
            json!({ "apiVersion": "v1", "resource": "secrets" }),
            "postgres?",
        ),
    ] {
        let checks = [recipe("CloudNativePG", &changes)];
        assert_eq!(findings(&api, &checks).await, expected, "{changes}");
    }
    assert!(!api.requests().concat().contains("secrets"));

    let checks = [recipe("CloudNativePG", &json!({}))];
    for code in [403, 404, 500] {
        api.fail("GET", CLUSTERS, code);
        assert_eq!(findings(&api, &checks).await, "postgres?");
    }
}

#[tokio::test]
async fn all_pages_are_checked_except_for_deleted_objects() {
    let api = FakeApi::default();
    api.on(|_, request| {
        let [a, b, mut deleted] = ["a", "b", "c"].map(|name| object(name, &json!({ "phase": "" })));
        deleted["metadata"]["deletionTimestamp"] = json!("2026-01-01T00:00:00Z");
        let page = if request.query.contains("continue=next") {
            json!({ "metadata": { "continue": "" }, "items": [b, deleted] })
        } else {
            json!({ "metadata": { "continue": "next" }, "items": [a] })
        };
        (request.path == CLUSTERS).then_some((200, page))
    });

    let checks = [recipe("CloudNativePG", &json!({}))];
    assert_eq!(findings(&api, &checks).await, "postgres/ns/a postgres/ns/b");
}

#[tokio::test]
async fn a_volume_needs_as_many_healthy_replicas_as_before() {
    let degraded = ("attached", "degraded");
    let wait = |detail: &str| Err(format!("longhorn/ns/a: {detail}"));

    assert_eq!(volume(degraded, 3, &["RW", "RW"], 2).await, Ok(Some(2)));
    assert_eq!(volume(degraded, 3, &["RW", "RW"], 0).await, Ok(Some(2)));
    assert_eq!(volume(degraded, 4, &["RW"; 3], 4).await, Ok(Some(3)));
    assert_eq!(volume(degraded, 2, &["RW", "RW"], 3).await, Ok(Some(2)));
    assert_eq!(volume(("detached", "unknown"), 3, &[], 3).await, Ok(None));
    assert_eq!(
        volume(degraded, 3, &["RW", "ERR"], 2).await,
        wait("1 of 2 replicas are healthy")
    );
    for lost in [("detached", "faulted"), ("attached", "unknown")] {
        let expected = wait("0 of 3 replicas are healthy");
        assert_eq!(volume(lost, 3, &[], 3).await, expected);
    }
}

#[tokio::test]
async fn a_rebuild_is_never_an_old_fault() {
    let found = volume(("attached", "degraded"), 3, &["RW", "RW", "WO"], 0).await;
    assert_eq!(found, Err("longhorn/ns/a: a replica is rebuilding".into()));
}

#[tokio::test]
async fn only_a_missing_crd_means_that_longhorn_is_not_installed() {
    let api = FakeApi::default();
    api.put(CRD, json!({ "metadata": { "name": longhorn::CRD } }));
    api.fail("GET", longhorn::VOLUMES, 404);
    assert_eq!(findings(&api, &[]).await, "longhorn?");

    for (code, expected) in [(404, ""), (403, "longhorn?"), (500, "longhorn?")] {
        api.fail("GET", CRD, code);
        assert_eq!(findings(&api, &[]).await, expected);
    }
}

#[tokio::test]
async fn a_measurement_of_format_1_requires_all_objects_except_its_faults() {
    let api = FakeApi::default();
    for name in ["old", "new"] {
        let path = format!("/apis/example.com/v1/namespaces/ns/databases/{name}");
        api.put(&path, json!({ "healthy": false }));
    }
    let check = json!({ "name": "db", "apiVersion": "example.com/v1", "resource": "databases", "expression": "object.healthy" });
    let spec = serde_json::from_value(json!({ "healthChecks": { "resources": [check] } })).unwrap();
    let stored = json!({ "transaction": "0123456789abcdef", "at": "2027-01-01T00:00:00Z", "faults": ["db/ns/old"] });
    let last: DisruptedResources = serde_json::from_value(stored).unwrap();

    let found = Resources::query(&api.client(), &spec).await;
    assert_eq!(
        found.recovered_since(Some(&last)).unwrap_err(),
        "db/ns/new: the health check expression is false"
    );
}

#[tokio::test]
async fn a_sharded_volume_must_be_healthy_again() {
    let api = FakeApi::default();
    let path = |resource| format!("/apis/longhorn.io/v1beta2/namespaces/ns/{resource}/a");
    api.put(CRD, json!({}));
    api.put("/api/v1/nodes/h1", json!({}));
    api.put(
        &path("engines"),
        json!({ "spec": { "volumeName": "a" }, "status": { "replicaModeMap": { "r": "RW" } } }),
    );

    for (robustness, before, may_drain) in [
        ("healthy", 1, true),
        ("degraded", 1, false),
        ("unknown", 1, false),
        ("degraded", 0, true),
    ] {
        let spec = json!({ "numberOfReplicas": 1, "dataLayout": { "type": "sharded" } });
        let status = json!({ "state": "attached", "robustness": robustness });
        api.put(&path("volumes"), json!({ "spec": spec, "status": status }));

        let found = Resources::query(&api.client(), &UpdateManagerSpec::default()).await;
        let health = found.recovered_from(&[("longhorn/ns/a".into(), before)].into());
        assert_eq!(health.is_ok(), may_drain, "{robustness}: {health:?}");
    }
}
