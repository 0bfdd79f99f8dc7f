use kubernetes_fake_api::FakeApi;
use serde_json::Value;
use updates_api::api::NodeMetadata;
use updates_api::{NodePolicy, UpdateStage};

use super::*;

const UPDATE: &str =
    "/apis/maintenance.virtuozzo.io/v1/namespaces/vz-maintenance-operator/nodeupdates/h1";
const LEASE: &str =
    "/apis/coordination.k8s.io/v1/namespaces/vz-maintenance-operator/leases/smartup-update-0";

fn idle() -> NodeUpdateSpec {
    NodeUpdateSpec::new(UpdateStage::Fast, NodePolicy::Auto, "a")
}

fn busy(phase: &str) -> NodeUpdateSpec {
    let mut spec = idle();
    spec.transaction = Some(
        serde_json::from_value(json!({
            "id": "0123456789abcdef", "reboot": "never", "startedAt": "2026-11-21T12:00:00Z", "phase": phase, "since": "2026-11-21T12:00:00Z",
        }))
        .unwrap(),
    );
    spec
}

fn api(spec: &NodeUpdateSpec) -> FakeApi {
    let api = FakeApi::default();
    let owner = json!([{ "apiVersion": "v1", "kind": "Node", "name": "h1", "uid": "u1" }]);
    api.put(UPDATE, json!({ "apiVersion": "maintenance.virtuozzo.io/v1", "kind": "NodeUpdate", "metadata": { "ownerReferences": owner }, "spec": spec }));
    api.put("/api/v1/nodes/h1", json!({ "metadata": { "uid": "u1" } }));
    api
}

fn decided(spec: &NodeUpdateSpec) -> DecidedNode<'_> {
    DecidedNode {
        node: "h1",
        uid: "u1",
        spec,
    }
}

fn slot() -> UpdateSlot {
    UpdateSlot {
        number: 0,
        node: "h1".into(),
        uid: "u1".into(),
    }
}

fn phase(api: &FakeApi) -> Value {
    api.get(UPDATE).unwrap()["spec"]["transaction"]["phase"].clone()
}

#[tokio::test]
async fn writes_the_spec_only_if_unchanged_since_the_decision() {
    let (idle, checking, draining) = (idle(), busy("Checking"), busy("Draining"));
    let api = api(&checking);
    let client = api.client();
    assert_eq!(
        write_spec(&client, decided(&idle), &draining)
            .await
            .unwrap(),
        WriteResult::Stale,
        "the NodeUpdate has a transaction by now"
    );
    let recreated = DecidedNode {
        uid: "u2",
        ..decided(&checking)
    };
    assert_eq!(
        write_spec(&client, recreated, &draining).await.unwrap(),
        WriteResult::Stale
    );
    assert!(api.changes().is_empty());
    assert_eq!(
        write_spec(&client, decided(&checking), &draining)
            .await
            .unwrap(),
        WriteResult::Written
    );
    assert_eq!(phase(&api), "Draining");
    assert_eq!(
        write_spec(&client, decided(&draining), &idle)
            .await
            .unwrap(),
        WriteResult::Written
    );
    assert_eq!(phase(&api), Value::Null);
    api.remove(UPDATE);
    assert_eq!(
        write_spec(&client, decided(&idle), &draining)
            .await
            .unwrap(),
        WriteResult::Stale
    );
}

#[tokio::test]
async fn does_not_overwrite_a_concurrent_write() {
    let (checking, draining) = (busy("Checking"), busy("Draining"));
    let api = api(&checking);
    let mut first = true;
    api.on(move |objects, request| {
        if request.method == "PATCH" && std::mem::take(&mut first) {
            objects.change(UPDATE, |u| {
                u["spec"]["transaction"]["phase"] = json!("Finalizing");
            });
        }
        None
    });
    assert_eq!(
        write_spec(&api.client(), decided(&checking), &draining)
            .await
            .unwrap(),
        WriteResult::Stale
    );
    assert_eq!(phase(&api), "Finalizing");
    api.fail("PATCH", UPDATE, 403);
    assert!(
        write_spec(&api.client(), decided(&busy("Finalizing")), &draining)
            .await
            .is_err(),
        "a rejected write returns an error"
    );
}

#[tokio::test]
async fn releases_a_slot_only_if_the_node_is_idle() {
    let api = api(&busy("Draining"));
    let client = api.client();
    slot_leases::take_slot(&client, &slot(), Timestamp::UNIX_EPOCH)
        .await
        .unwrap();
    assert_eq!(
        release_slot(&client, 0).await.unwrap(),
        WriteResult::Stale,
        "the decision was based on an outdated watch"
    );
    api.change(UPDATE, |u| u["spec"]["transaction"] = Value::Null);
    assert_eq!(
        release_slot(&client, 0).await.unwrap(),
        WriteResult::Written
    );
    assert!(api.get(LEASE).is_none());
    // A slot that belongs to a nonexistent node is released.
    slot_leases::take_slot(
        &client,
        &UpdateSlot {
            node: "h9".into(),
            ..slot()
        },
        Timestamp::UNIX_EPOCH,
    )
    .await
    .unwrap();
    assert_eq!(
        release_slot(&client, 0).await.unwrap(),
        WriteResult::Written
    );
}

#[tokio::test]
async fn sets_metadata_only_on_the_node_with_the_expected_uid() {
    let api = api(&idle());
    let changes: NodeMetadata =
        serde_json::from_value(json!({ "labels": { "a": "b" }, "annotations": { "c": "d" } }))
            .unwrap();
    let changes = MetadataChanges::default().with_metadata(&changes);
    let idle = idle();
    assert_eq!(
        patch_node_metadata(&api.client(), decided(&idle), &MetadataChanges::default())
            .await
            .unwrap(),
        None
    );
    assert!(api.changes().is_empty());
    assert_eq!(
        patch_node_metadata(&api.client(), decided(&idle), &changes)
            .await
            .unwrap(),
        None
    );
    let node = api.get("/api/v1/nodes/h1").unwrap();
    assert_eq!(
        (
            &node["metadata"]["labels"]["a"],
            &node["metadata"]["annotations"]["c"]
        ),
        (&json!("b"), &json!("d"))
    );
    let recreated = DecidedNode {
        uid: "u2",
        ..decided(&idle)
    };
    assert_eq!(
        patch_node_metadata(&api.client(), recreated, &changes)
            .await
            .unwrap()
            .as_deref(),
        Some("field is immutable")
    );
    api.fail("PATCH", "/api/v1/nodes/h1", 503);
    assert!(
        patch_node_metadata(&api.client(), decided(&idle), &changes)
            .await
            .is_err(),
        "a transient error is returned so that the write is retried"
    );
}
