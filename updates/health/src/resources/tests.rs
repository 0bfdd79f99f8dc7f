use k3s_fake_api::{FakeApi, apply_merge_patch};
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
    let findings = unhealthy_resources(&api.client(), checks).await;
    let names = findings.into_iter().map(|finding| match finding {
        ResourceFinding::Unhealthy { check, .. } => check,
        ResourceFinding::Unknown { check, .. } => format!("{check}?"),
    });
    names.collect::<Vec<_>>().join(" ")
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
async fn each_level_of_damage_to_a_longhorn_volume_adds_a_finding() {
    for (state, robustness, expected) in [
        ("attached", "healthy", ""),
        ("detached", "unknown", ""),
        ("attaching", "unknown", "longhorn-degraded/ns/a"),
        ("attached", "unknown", "longhorn-degraded/ns/a"),
        ("attached", "degraded", "longhorn-degraded/ns/a"),
        (
            "detached",
            "faulted",
            "longhorn-faulted/ns/a longhorn-degraded/ns/a",
        ),
    ] {
        let status = json!({ "state": state, "robustness": robustness });
        let api = api_with("longhorn.io/v1beta2", "volumes", &status);
        api.put(CRD, json!({ "metadata": { "name": LONGHORN_CRD } }));
        assert_eq!(findings(&api, &[]).await, expected, "{status}");
    }
}

#[tokio::test]
async fn a_degraded_longhorn_volume_that_loses_another_replica_adds_a_finding() {
    let api = FakeApi::default();
    let metadata = json!({ "name": "a", "namespace": "ns" });
    let path = |resource| format!("/apis/longhorn.io/v1beta2/namespaces/ns/{resource}/a");
    let status = json!({ "state": "attached", "robustness": "degraded" });
    api.put(CRD, json!({ "metadata": { "name": LONGHORN_CRD } }));
    api.put(
        &path("volumes"),
        json!({ "metadata": metadata, "spec": { "numberOfReplicas": 3 }, "status": status }),
    );

    for (mode, is_missing) in [("RW", false), ("WO", true)] {
        let status = json!({ "replicaModeMap": { "r1": "RW", "r2": mode } });
        api.put(
            &path("engines"),
            json!({ "metadata": metadata, "spec": { "volumeName": "a" }, "status": status }),
        );
        let found = findings(&api, &[]).await;
        assert!(
            found.contains("longhorn-degraded/replica-3/ns/a"),
            "{found}"
        );
        assert_eq!(found.contains("replica-2"), is_missing, "{found}");
    }
}

#[tokio::test]
async fn only_a_missing_crd_means_that_longhorn_is_not_installed() {
    let api = FakeApi::default();
    api.put(CRD, json!({ "metadata": { "name": LONGHORN_CRD } }));
    api.fail("GET", LONGHORN_VOLUMES, 404);
    assert_eq!(findings(&api, &[]).await, "longhorn?");

    for (code, expected) in [(404, ""), (403, "longhorn?"), (500, "longhorn?")] {
        api.fail("GET", CRD, code);
        assert_eq!(findings(&api, &[]).await, expected);
    }
}
