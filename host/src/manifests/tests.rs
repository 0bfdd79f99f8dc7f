use kubernetes_fake_api::{FakeApi, status};
use serde_json::json;

use super::*;

const A: &str = "{apiVersion: v1, kind: ConfigMap, metadata: {name: a}, data: {color: red}}";
const B: &str = "{apiVersion: v1, kind: ConfigMap, metadata: {name: b, namespace: two}}";
const TWO: &str = "{apiVersion: v1, kind: Namespace, metadata: {name: two}}";
const A_PATH: &str = "/api/v1/namespaces/default/configmaps/a";
const TWO_PATH: &str = "/api/v1/namespaces/two";

fn objects(documents: &[&str]) -> Vec<ManifestObject> {
    config::parse_manifest(&documents.join("\n---\n"), false).unwrap()
}

/// Returns an API server with discovery and server-side apply, to which `documents` were applied.
async fn cluster(documents: &[&str]) -> FakeApi {
    let api = FakeApi::default();
    api.on(|stored, request| {
        let kind = |name: &str, kind: &str, namespaced: bool| {
            json!({"name": name, "singularName": "", "kind": kind, "namespaced": namespaced, "verbs": []})
        };
        if request.path == "/api/v1" {
            let kinds = [
                kind("configmaps", "ConfigMap", true),
                kind("secrets", "Secret", true),
                kind("namespaces", "Namespace", false),
            ];
            return Some((200, json!({"groupVersion": "v1", "resources": kinds})));
        }
        if request.method != "PATCH" {
            return None;
        }

        let mut object = request.body.clone();
        if let Some(live) = stored.get(&request.path) {
            object["metadata"]["uid"] = live["metadata"]["uid"].clone();
        }
        if !request.query.contains("dryRun") {
            object = stored.put(&request.path, object);
        }
        Some((200, object))
    });

    apply(&api.client(), &objects(documents), &[])
        .await
        .unwrap();
    api
}

async fn prune(api: &FakeApi, documents: &[&str]) -> Result<ManifestDrift> {
    let objects = objects(documents);
    let drift = find_drift(&api.client(), &objects, true).await?;
    apply(&api.client(), &objects, &drift.unlisted).await?;
    Ok(drift)
}

#[tokio::test]
async fn an_outdated_manifest_deletes_only_what_the_user_confirms() {
    let api = cluster(&[A, TWO]).await;
    apply(&api.client(), &objects(&[A]), &[]).await.unwrap();
    assert!(api.get(TWO_PATH).is_some());

    let drift = prune(&api, &[A]).await.unwrap();
    assert_eq!(drift.pending, []);
    assert_eq!(drift.unlisted[0].to_string(), "Namespace two");
    assert!(api.get(TWO_PATH).is_none() && api.get(A_PATH).is_some());
}

#[tokio::test]
async fn another_spelling_of_a_listed_object_is_not_pruned() {
    let api = cluster(&[A]).await;
    let explicit = A.replace("name: a", "name: a, namespace: default");
    assert_eq!(prune(&api, &[&explicit]).await.unwrap().unlisted, []);
    let both = objects(&[A, &explicit]);
    assert!(both[0].reference.names_same(&both[1].reference));

    let api = cluster(&[TWO]).await;
    let ignored = TWO.replace("name: two", "name: two, namespace: other");
    assert_eq!(prune(&api, &[&ignored]).await.unwrap().unlisted, []);
}

#[tokio::test]
async fn string_data_is_applied_as_data() {
    let secret = "{apiVersion: v1, kind: Secret, metadata: {name: a}, data: {a: YQ==, b: YQ==}, \
                  stringData: {b: b}}";
    let api = cluster(&[secret]).await;

    let stored = api.get("/api/v1/namespaces/default/secrets/a").unwrap();
    assert_eq!(stored["data"], json!({"a": "YQ==", "b": "Yg=="}));
    assert!(stored.get("stringData").is_none());
}

#[test]
fn the_target_namespace_of_a_listed_chart_is_not_pruned() {
    let chart = "{apiVersion: helm.cattle.io/v1, kind: HelmChart, \
                 metadata: {name: db, namespace: kube-system}, spec: {targetNamespace: two}}";
    let two = objects(&[TWO]).remove(0);
    let live: DynamicObject = serde_json::from_value(two.content).unwrap();

    refuse_cascade(&two.reference, &live, &objects(&[chart])).unwrap_err();
    let elsewhere = objects(&[&chart.replace("two", "three")]);
    refuse_cascade(&two.reference, &live, &elsewhere).unwrap();
}

#[tokio::test]
async fn an_object_that_someone_else_recreated_is_not_pruned() {
    let api = cluster(&[A, TWO]).await;
    api.put(TWO_PATH, json!({}));
    assert_eq!(prune(&api, &[A]).await.unwrap().unlisted, []);
}

#[tokio::test]
async fn the_namespace_of_a_listed_object_is_not_pruned() {
    let api = cluster(&[TWO, B]).await;
    let error = prune(&api, &[B]).await.unwrap_err();
    assert_eq!(error.kind, system::ErrorKind::Refused);
}

#[tokio::test(start_paused = true)]
async fn nothing_is_deleted_if_an_object_fails() {
    let api = cluster(&[A]).await;
    let misspelled = A.replace("ConfigMap", "ConfigMop");
    let error = prune(&api, &[&misspelled]).await.unwrap_err();
    assert!(error.chain().contains("ConfigMop a"), "{error}");
    assert!(api.get(A_PATH).is_some());
}

#[tokio::test(start_paused = true)]
async fn a_second_run_completes_after_an_outage_at_any_request() {
    for position in 0.. {
        let api = cluster(&[TWO]).await;
        let recovery = Instant::now() + Duration::from_secs(600);
        let mut requests = 0;
        api.on(move |_, _| {
            requests += 1;
            (requests > position && Instant::now() < recovery).then(|| status(503, "outage"))
        });

        let first = prune(&api, &[A]).await;
        assert!(api.get(TWO_PATH).is_some() || api.get(A_PATH).is_some());
        if first.is_err() {
            tokio::time::sleep_until(recovery).await;
            prune(&api, &[A]).await.unwrap();
        }

        assert!(api.get(TWO_PATH).is_none() && api.get(A_PATH).is_some());
        if first.is_ok() {
            assert!(position > 10, "{position}");
            break;
        }
    }
}

#[tokio::test]
async fn a_plan_shows_the_changed_fields_and_changes_nothing() {
    let api = cluster(&[A]).await;
    let blue = objects(&[&A.replace("red", "blue")]);
    let drift = find_drift(&api.client(), &blue, false).await.unwrap();

    let diff = drift.pending[0].diff.as_deref().unwrap();
    assert_eq!(diff, "-data.color: \"red\"\n+data.color: \"blue\"\n");
    assert_eq!(api.get(A_PATH).unwrap()["data"]["color"], "red");
}

#[test]
fn diffs_hide_passwords() {
    let documents = [
        "kind: Secret, stringData: {a: hunter2}",
        "kind: HelmChart, spec: {valuesContent: 'login: hunter2', set: {a: hunter2}}",
        "kind: Pod, spec: {containers: [{env: [{name: A, value: hunter2}]}]}",
        "kind: ConfigMap, data: {password: a hunter2, url: 'https://a:hunter2@example.org'}",
    ]
    .map(|rest| format!("{{apiVersion: v1, metadata: {{name: a}}, {rest}}}"));
    let mut all = objects(&documents.each_ref().map(String::as_str));
    all.extend(config::parse_manifest(&A.replace("red", "hunter2"), true).unwrap());

    let shown = format!("{all:?} {:?}", ManifestDrift::of_new_cluster(&all).unwrap());
    assert!(
        shown.contains("spec.valuesContent") && !shown.contains("hunter2"),
        "{shown}"
    );
}

#[tokio::test]
async fn each_stored_inventory_loads_whole() {
    for sample in integration_formats::samples("manifest-inventory") {
        let (api, map) = (FakeApi::default(), sample.json());
        let stored = map["data"]["objects"].as_str().unwrap().parse().unwrap();
        api.put(
            "/api/v1/namespaces/kube-system/configmaps/smartup-manifests",
            map,
        );

        let loaded = Inventory::read(&api.client()).await.unwrap();
        sample.assert_part_whole(&stored, &loaded.objects);
    }
}
