//! The preparation of the commands that install and use the operator.

use std::time::Duration;

use cluster::apply::operator_setup::install_question;
use cluster::hosts::cluster_nodes::resolve_node_names;
use cluster::updates::enable;
use config::SecretText;
use integration_simulation::{A1, NAMES, World};
use kubernetes_fake_api::{FakeApi, apply_merge_patch, status};
use serde_json::json;
use system::{EventReporter, Machine, Waiter};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use updates_api::names::{GROUP, JOB_PREFIX, NAMESPACE};
use updates_installer::life_cycle::{EnableRequest, enable_updates, preview_updates};

use crate::diagnosis::assert_contains;

fn question(world: &World, request: &EnableRequest) -> String {
    let prepare = async |w: &World| {
        let hosts = w.hosts()?;
        let (_, preview) = Box::pin(enable::prepare(&hosts, request)).await?;
        Ok(install_question(&preview))
    };
    world.run(prepare).unwrap()
}

#[test]
fn enabling_without_flags_proposes_a_window_and_warns_about_the_target() {
    let world = World::cluster();

    let question = question(&world, &EnableRequest::default());

    assert_contains(&question, "'0 1 * * *' for 4h00m (UTC)");
    assert_contains(&question, "--window");
    assert_contains(&question, "objects of the operator");
    assert!(!question.contains("ClusterRole"), "{question}");
    assert_contains(&world.output(), "--notify FILE");
}

#[test]
fn the_preview_names_the_secret_but_not_the_url() {
    let world = World::cluster();
    let request = EnableRequest {
        notify_url: Some(SecretText("https://chat/s3cret".into())),
        ..EnableRequest::default()
    };

    let shown = question(&world, &request) + &world.output();

    assert_contains(&shown, "create Secret smartup-notify");
    assert!(
        !shown.contains("s3cret") && !shown.contains("--notify"),
        "{shown}"
    );
}

#[test]
fn a_host_of_the_config_stands_for_its_node() {
    let world = World::cluster();
    let resolve = |names: [&'static str; 2]| {
        world.run(async |w| {
            let (nodes, names) = (NAMES.map(str::to_owned), names.map(str::to_owned));
            Box::pin(resolve_node_names(&w.hosts()?, &nodes, &names)).await
        })
    };
    assert_eq!(resolve(["10.79.0.14", "s1"]).unwrap(), ["a1", "s1"]);

    world.power_off(A1);
    assert_eq!(resolve(["a1", "other"]).unwrap(), ["a1", "other"]);
    let error = resolve(["10.79.0.14", "s1"]).unwrap_err();
    assert_contains(&error.chain_with_hint(), "s1, s2");
}

/// Returns an API that can discover and apply a Job and an `UpdateManager`, unlike that of a `World`.
fn operator_api() -> FakeApi {
    let api = FakeApi::default();
    let own = format!("{GROUP}/v1");
    let group = json!({ "name": GROUP, "versions": [{ "groupVersion": own, "version": "v1" }] });
    api.put("/apis", json!({ "groups": [group] }));
    api.put("/version", json!({ "gitVersion": "v1.30.3" }));
    for (version, name, kind) in [
        ("batch/v1", "jobs", "Job"),
        (own.as_str(), "updatemanagers", "UpdateManager"),
    ] {
        let resource = json!({ "name": name, "kind": kind, "namespaced": true });
        api.put(
            &format!("/apis/{version}"),
            json!({ "groupVersion": version, "resources": [resource] }),
        );
    }

    let ready = json!({ "type": "Ready", "status": "True" });
    api.put(
        "/api/v1/nodes/s1",
        json!({ "status": { "conditions": [ready] } }),
    );

    api.on(|objects, request| {
        let path = &request.path;
        match (request.method.as_str(), objects.get(path).cloned()) {
            ("GET", None) if path.starts_with("/apis/") && path.matches('/').count() == 3 => {
                Some(status(404, "not found"))
            }
            ("PATCH", Some(mut found)) if request.is_dry_run() => {
                apply_merge_patch(&mut found, &request.body);
                Some((200, found))
            }
            ("PATCH", None) => Some((201, objects.put(path, request.body.clone()))),
            _ => None,
        }
    });
    api
}

fn named_request(reboot: &str) -> EnableRequest {
    let job = json!({
        "apiVersion": "batch/v1", "kind": "Job",
        "metadata": { "name": format!("{JOB_PREFIX}1"), "namespace": NAMESPACE },
    });
    let manager = json!({
        "apiVersion": format!("{GROUP}/v1"), "kind": "UpdateManager",
        "metadata": { "name": "default", "namespace": NAMESPACE },
        "spec": { "reboot": reboot },
    });

    EnableRequest {
        manifest: Some(job.to_string()),
        update_manager: Some(manager.to_string()),
        cluster_name: Some("demo".into()),
        ..EnableRequest::default()
    }
}

#[tokio::test(start_paused = true)]
async fn a_named_cluster_reports_a_changed_spec_and_then_previews_no_change() {
    let api = operator_api();
    let waiter = Waiter {
        machine: Machine::local(),
        reporter: EventReporter::default(),
        stop: CancellationToken::new(),
        deadline: Instant::now() + Duration::from_secs(600),
    };
    // No pod runs, so the installation must end after it has applied the objects.
    let awaits_cni = true;

    for reboot in ["never", "always"] {
        let request = named_request(reboot);

        let done = Box::pin(enable_updates(
            api.client(),
            None,
            &waiter,
            &request,
            false,
            awaits_cni,
        ))
        .await
        .unwrap();
        assert_contains(&done.changed.join(", "), "UpdateManager");

        let rerun = Box::pin(preview_updates(api.client(), &waiter, &request))
            .await
            .unwrap();
        assert!(rerun.changes.is_empty(), "{:?}", rerun.changes);
    }
}

#[tokio::test(start_paused = true)]
async fn the_removed_keys_of_a_manifest_do_not_reach_the_api() {
    let api = operator_api();
    let waiter = Waiter {
        machine: Machine::local(),
        reporter: EventReporter::default(),
        stop: CancellationToken::new(),
        deadline: Instant::now() + Duration::from_secs(600),
    };
    let manager = json!({
        "apiVersion": format!("{GROUP}/v1"), "kind": "UpdateManager",
        "metadata": { "name": "default", "namespace": NAMESPACE },
        "spec": {
            "drain": { "ignoreDaemonSets": false, "force": true },
            "rollout": { "download": { "maxConcurrent": 5 } },
            "timeouts": { "check": "9m" },
        },
    });
    let request = EnableRequest {
        update_manager: Some(manager.to_string()),
        ..named_request("never")
    };

    let preview = Box::pin(preview_updates(api.client(), &waiter, &request))
        .await
        .unwrap();
    let enable = enable_updates(api.client(), None, &waiter, &request, false, true);
    Box::pin(enable).await.unwrap();

    for key in [
        "drain.ignoreDaemonSets",
        "rollout.download",
        "timeouts.check",
    ] {
        assert_contains(&preview.warnings.join("\n"), &format!("`spec.{key}`"));
    }
    let path = format!("/apis/{GROUP}/v1/namespaces/{NAMESPACE}/updatemanagers/default");
    let spec = &api.get(&path).unwrap()["spec"];
    assert_eq!(spec["drain"], json!({ "force": true }));
    assert_eq!(spec["rollout"], json!({}));
    assert_eq!(spec["timeouts"], json!({}));
}

#[tokio::test(start_paused = true)]
async fn a_preview_that_times_out_advises_no_longer_timeout() {
    let api = operator_api();
    api.fail("GET", "/version", 503);
    let waiter = Waiter {
        machine: Machine::local(),
        reporter: EventReporter::default(),
        stop: CancellationToken::new(),
        deadline: Instant::now() + Duration::from_secs(5),
    };
    let request = named_request("never");

    let result = Box::pin(preview_updates(api.client(), &waiter, &request)).await;

    let error = result.err().unwrap();
    assert_contains(&error.message, "timed out");
    assert_eq!(
        error.hint.as_deref(),
        Some("check that the Kubernetes API responds, and run the same command again")
    );
}

#[tokio::test(start_paused = true)]
async fn an_unsupported_kubernetes_version_is_refused_before_any_change() {
    let api = operator_api();
    api.put("/version", json!({ "gitVersion": "v1.29.15+k3s1" }));
    let waiter = Waiter {
        machine: Machine::local(),
        reporter: EventReporter::default(),
        stop: CancellationToken::new(),
        deadline: Instant::now() + Duration::from_secs(600),
    };
    let request = named_request("never");

    let result = Box::pin(preview_updates(api.client(), &waiter, &request)).await;

    assert_contains(&result.err().unwrap().message, "requires 1.30 or later");
    assert_eq!(api.changes(), Vec::<String>::new());
}
