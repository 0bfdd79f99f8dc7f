use kubernetes_fake_api::FakeApi;
use serde_json::Value;

use super::*;

const NODE: &str = "/api/v1/nodes/h1";

fn api(node: Value) -> FakeApi {
    let api = FakeApi::default();
    api.put(NODE, node);
    api
}

fn state(api: &FakeApi) -> (Value, Value) {
    let node = api.get(NODE).unwrap();
    (
        node["spec"]["unschedulable"].clone(),
        node["metadata"]["annotations"][CORDON].clone(),
    )
}

#[tokio::test]
async fn cordons_and_uncordons_a_node_idempotently() {
    let api = api(json!({ "spec": { "podCIDR": "10.42.0.0/24" } }));
    assert_eq!(
        cordon_node(&api.client(), "h1", None, "leave")
            .await
            .unwrap(),
        CordonOwner::Ours
    );
    assert_eq!(state(&api), (json!(true), json!("leave")));
    assert_eq!(
        cordon_node(&api.client(), "h1", None, "another")
            .await
            .unwrap(),
        CordonOwner::Ours
    );
    assert_eq!(api.changes().len(), 1, "the node is patched only once");
    assert_eq!(
        uncordon_node(&api.client(), "h1").await.unwrap(),
        Some(CordonOwner::None)
    );
    assert_eq!(state(&api), (Value::Null, Value::Null));
    assert_eq!(
        uncordon_node(&api.client(), "h1").await.unwrap(),
        Some(CordonOwner::None)
    );
    assert_eq!(api.changes().len(), 2);
    assert_eq!(api.get(NODE).unwrap()["spec"]["podCIDR"], "10.42.0.0/24");
}

#[tokio::test]
async fn an_administrators_cordon_is_never_undone() {
    let api = api(json!({ "spec": { "unschedulable": true } }));
    assert_eq!(
        cordon_node(&api.client(), "h1", None, "leave")
            .await
            .unwrap(),
        CordonOwner::Theirs
    );
    assert_eq!(
        uncordon_node(&api.client(), "h1").await.unwrap(),
        Some(CordonOwner::Theirs)
    );
    assert!(api.changes().is_empty(), "{:?}", api.changes());
}

#[tokio::test]
async fn keeps_a_cordon_that_has_another_reason() {
    let api = api(json!({ "spec": {} }));
    cordon_node(&api.client(), "h1", None, "h1 leaves the cluster")
        .await
        .unwrap();
    assert_eq!(
        uncordon_for(&api.client(), "h1", None, "update")
            .await
            .unwrap(),
        Some(CordonOwner::Ours)
    );
    assert_eq!(
        uncordon_for(&api.client(), "h1", None, "h1 leaves the cluster")
            .await
            .unwrap(),
        Some(CordonOwner::None)
    );
}

#[tokio::test(start_paused = true)]
async fn does_not_cordon_a_node_with_another_uid() {
    let api = api(json!({ "metadata": { "uid": "u1" }, "spec": {} }));
    let client = api.client();
    assert_eq!(
        cordon_node(&client, "h1", Some("u9"), "update")
            .await
            .unwrap_err()
            .message,
        "node h1 not found"
    );
    assert_eq!(
        uncordon_for(&client, "h1", Some("u9"), "update")
            .await
            .unwrap(),
        None
    );
    assert!(api.changes().is_empty());
    // The node is replaced between the read and the patch.
    let mut first = true;
    api.on(move |objects, request| {
        if request.method == "PATCH" && std::mem::take(&mut first) {
            objects.change(NODE, |n| n["metadata"]["uid"] = json!("u2"));
        }
        None
    });
    assert!(
        cordon_node(&client, "h1", Some("u1"), "update")
            .await
            .is_err()
    );
    assert_eq!(state(&api), (Value::Null, Value::Null));
    assert_eq!(
        cordon_node(&client, "h1", Some("u2"), "update")
            .await
            .unwrap(),
        CordonOwner::Ours
    );
}

#[tokio::test]
async fn removes_the_annotation_after_a_manual_uncordon() {
    let api = api(json!({ "spec": {}, "metadata": { "annotations": { CORDON: "leave" } } }));
    assert_eq!(
        uncordon_node(&api.client(), "h1").await.unwrap(),
        Some(CordonOwner::None)
    );
    assert_eq!(state(&api), (Value::Null, Value::Null));
}

#[tokio::test]
async fn a_cordon_after_a_manual_uncordon_belongs_to_the_administrator() {
    let api = api(json!({ "spec": {} }));
    let client = api.client();
    cordon_node(&client, "h1", None, "update").await.unwrap();
    clear_stale_cordon(&client, "h1").await.unwrap();
    assert_eq!(state(&api), (json!(true), json!("update")));

    api.change(NODE, |n| n["spec"]["unschedulable"] = json!(false));
    clear_stale_cordon(&client, "h1").await.unwrap();
    api.change(NODE, |n| n["spec"]["unschedulable"] = json!(true));

    let owner = uncordon_node(&client, "h1").await.unwrap();
    assert_eq!(owner, Some(CordonOwner::Theirs));
}

#[tokio::test(start_paused = true)]
async fn rereads_the_node_after_a_conflict() {
    let api = api(json!({ "spec": {} }));
    let mut first = true;
    api.on(move |objects, request| {
        if request.method == "PATCH" && std::mem::take(&mut first) {
            objects.change(NODE, |n| n["spec"]["unschedulable"] = json!(true));
        }
        None
    });
    assert_eq!(
        cordon_node(&api.client(), "h1", None, "leave")
            .await
            .unwrap(),
        CordonOwner::Theirs,
        "another client cordoned the node first"
    );
    assert_eq!(state(&api), (json!(true), Value::Null));
}

#[tokio::test(start_paused = true)]
async fn retries_an_unavailable_api_but_not_a_forbidden_request() {
    let api = api(json!({ "spec": {} }));
    let mut failures_left = 3;
    api.on(move |_, _| {
        failures_left -= 1;
        (failures_left >= 0).then(|| kubernetes_fake_api::status(503, "etcd has no leader"))
    });
    assert_eq!(
        cordon_node(&api.client(), "h1", None, "leave")
            .await
            .unwrap(),
        CordonOwner::Ours
    );
    api.fail("GET", NODE, 403);
    assert_eq!(
        uncordon_node(&api.client(), "h1")
            .await
            .unwrap_err()
            .message,
        "cannot uncordon node h1: injected test failure"
    );
    assert_eq!(uncordon_node(&api.client(), "h9").await.unwrap(), None);
    assert_eq!(
        cordon_node(&api.client(), "h9", None, "leave")
            .await
            .unwrap_err()
            .message,
        "node h9 not found"
    );
}
