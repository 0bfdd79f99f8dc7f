//! Tests of requests while drains are paused.

use kube::api::{Api, ApiResource};
use kubernetes_fake_api::FakeApi;
use serde_json::{Value, json};
use system::{BasicConsole, Error, ErrorKind, Result};
use tokio_util::sync::CancellationToken;
use updates_api::NodeRequest;
use updates_api::api::UpdateManager;
use updates_api::names::{INSTANCE, NAMESPACE};

use super::{preview_request, refuse_paused_drains, run_request};
use crate::objects::UpdateObjects;

const AT: &str = "2026-12-23T01:00:00Z";

struct SilentConsole;

impl BasicConsole for SilentConsole {
    fn notice(&self, _: &str) {}

    fn warn(&self, _: &str) {}

    fn error(&self, _: &Error) {}

    fn stop_token(&self) -> Result<CancellationToken> {
        Ok(CancellationToken::new())
    }
}

/// Stores a pause of `nodes`, or of the cluster if `nodes` is empty.
fn paused(api: &FakeApi, nodes: &[&str]) -> UpdateObjects {
    let manager = ApiResource::erase::<UpdateManager>(&());
    let objects = UpdateObjects {
        managers: Api::namespaced_with(api.client(), NAMESPACE, &manager),
        node_updates: Api::namespaced(api.client(), NAMESPACE),
        nodes: Api::all(api.client()),
        leases: Api::namespaced(api.client(), NAMESPACE),
        dry_run: false,
    };

    let finding = json!({
        "reason": "DrainsPaused", "nodes": nodes, "message": "kured lacks its flag", "remedy": "Add the flag.", "since": AT,
    });
    let status = json!({ "overview": { "cluster": "c", "verdict": "", "findings": [finding] } });
    api.put(
        &format!("{}/{INSTANCE}", objects.managers.resource_url()),
        json!({ "metadata": { "name": INSTANCE }, "spec": {}, "status": status }),
    );
    objects
}

fn request_with(mut fields: Value) -> NodeRequest {
    fields["at"] = json!(AT);
    serde_json::from_value(fields).unwrap()
}

#[tokio::test]
async fn a_request_and_its_preview_are_refused_with_the_cause() {
    let api = FakeApi::default();
    let objects = paused(&api, &[]);
    let stop = CancellationToken::new();

    for fields in [
        json!({ "reboot": true }),
        json!({ "command": "tidy", "drain": true }),
    ] {
        let (nodes, request) = (vec!["h1".to_owned()], request_with(fields));
        let preview = Box::pin(preview_request(&objects, &nodes, &request))
            .await
            .unwrap_err();
        let run = Box::pin(run_request(&objects, nodes, request, &stop, &SilentConsole))
            .await
            .unwrap_err();

        assert_eq!(run.kind, ErrorKind::Refused, "{}", run.chain());
        assert!(run.message.contains("kured lacks its flag"));
        assert_eq!((preview.kind, preview.message), (run.kind, run.message));
    }
    assert!(api.changes().is_empty());
}

#[tokio::test]
async fn a_pause_holds_only_the_drains_of_its_nodes() {
    let api = FakeApi::default();
    let objects = paused(&api, &["h1"]);
    let rollback = json!({ "rollback": { "transaction": "0123456789abcdef" } });

    for (node, fields, is_refused) in [
        ("h1", json!({ "reboot": true }), true),
        ("h2", json!({ "reboot": true }), false),
        ("h1", json!({ "command": "tidy" }), false),
        ("h1", rollback, false),
    ] {
        let (nodes, request) = ([node.to_owned()], request_with(fields));
        let result = refuse_paused_drains(&objects, &nodes, &request).await;
        assert_eq!(result.is_err(), is_refused, "{node}: {request:?}");
    }
}
