use kubernetes_fake_api::FakeApi;
use serde_json::json;

use super::*;

const NODE: &str = "/api/v1/nodes/n1";
const BASELINE: &str = "/api/v1/namespaces/kube-system/configmaps/smartup-upgrade-n1";

fn cluster() -> FakeApi {
    let api = FakeApi::default();
    api.put(NODE, json!({ "metadata": { "name": "n1" }, "spec": {} }));
    api.fail("GET", "/apis/storage.k8s.io/v1/csinodes/n1", 404);
    api
}

fn node() -> GatedNode<'static> {
    GatedNode {
        name: "n1",
        timeout: Duration::from_secs(60),
        report: Box::new(drop),
    }
}

async fn new_run(api: &FakeApi) -> UpgradeGate {
    UpgradeGate::load(api.client(), None, CancellationToken::new())
        .await
        .unwrap()
}

async fn run_bad_upgrade(api: &FakeApi) -> Result<()> {
    let upgrade = async {
        let taints = json!([{ "key": "broken", "effect": "NoSchedule" }]);
        api.change(NODE, |node| node["spec"]["taints"] = taints);
        Ok(())
    };
    new_run(api).await.guard(&node(), upgrade).await
}

#[tokio::test(start_paused = true)]
async fn a_broken_node_fails_every_run_until_it_is_repaired() {
    let api = cluster();
    let error = run_bad_upgrade(&api).await.unwrap_err();
    assert!(error.chain().contains("taint/broken"), "{error}");

    assert!(new_run(&api).await.is_unverified("n1"));
    assert!(new_run(&api).await.resume(&node()).await.is_err());
    assert!(run_bad_upgrade(&api).await.is_err());

    api.change(NODE, |node| node["spec"] = json!({}));
    new_run(&api).await.resume(&node()).await.unwrap();
    assert_eq!(api.get(BASELINE), None);
}

#[tokio::test(start_paused = true)]
async fn only_deleting_the_baseline_accepts_the_current_state() {
    let api = cluster();
    run_bad_upgrade(&api).await.unwrap_err();

    let old = json!(updates_api::api::Baseline::empty(Timestamp::UNIX_EPOCH)).to_string();
    api.change(BASELINE, |map| map["data"][BASELINE_KEY] = json!(old));
    run_bad_upgrade(&api).await.unwrap_err();

    api.remove(BASELINE);
    run_bad_upgrade(&api).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn the_settings_of_the_update_manager_apply() {
    let api = cluster();
    let crds = CustomResourceDefinition::url_path(&(), None);
    api.put(&format!("{crds}/{}", UpdateManager::crd_name()), json!({}));
    api.put(
        &format!(
            "{}/{INSTANCE}",
            UpdateManager::url_path(&(), Some(NAMESPACE))
        ),
        json!({ "metadata": { "name": INSTANCE }, "spec": { "healthChecks": { "excluded": ["taint/*"] } } }),
    );
    run_bad_upgrade(&api).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn no_upgrade_starts_without_a_stored_baseline() {
    for (method, path) in [
        ("GET", "/api/v1/pods"),
        ("POST", "/api/v1/namespaces/kube-system/configmaps"),
    ] {
        let api = cluster();
        api.fail(method, path, 500);
        run_bad_upgrade(&api).await.unwrap_err();
        assert_eq!(api.get(NODE).unwrap()["spec"], json!({}));
    }
}

#[tokio::test(start_paused = true)]
async fn a_failed_upgrade_keeps_the_baseline_only_if_the_host_changed() {
    let error = Error::failed("injected");
    for (error, is_kept) in [(error.clone(), true), (error.before_any_change(), false)] {
        let api = cluster();
        new_run(&api)
            .await
            .guard(&node(), async { Err(error) })
            .await
            .unwrap_err();
        assert_eq!(api.get(BASELINE).is_some(), is_kept);
    }
}

#[tokio::test]
async fn each_stored_baseline_loads_whole() {
    for sample in integration_formats::samples("upgrade-baseline") {
        let (api, map) = (cluster(), sample.json());
        let name = map["metadata"]["name"].as_str().unwrap();
        let path = format!("/api/v1/namespaces/kube-system/configmaps/{name}");
        api.put(&path, map.clone());

        let node = name.strip_prefix("smartup-upgrade-").unwrap();
        let loaded = new_run(&api).await.stored_baseline(node).unwrap();
        let stored = map["data"]["baseline"].as_str().unwrap().parse().unwrap();
        sample.assert_part_whole(&stored, &loaded);
    }
}
