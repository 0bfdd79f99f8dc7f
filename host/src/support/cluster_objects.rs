//! Collects Kubernetes objects for a support bundle. Never reads Secrets, `ConfigMap` objects or
//! user workloads.

use std::path::Path;

use futures::future::join_all;
use k3s::K3sHost;
use k3s::paths::KUBECONFIG;
use kube::Client;
use serde_json::{Value, json};
use system::{Context as _, Error, Result};
use updates_api::names::{GROUP, NAMESPACE, VERSION};

use super::{CollectedFile, collect_file, pretty_json};

/// Reads the Kubernetes objects for a support bundle from the local API server, and returns one
/// JSON file for each list. Returns no files if this host has no k3s kubeconfig.
pub(super) async fn read_objects(k3s: &K3sHost) -> Vec<CollectedFile> {
    if matches!(k3s.fs.exists(KUBECONFIG), Ok(false)) {
        return Vec::new();
    }

    let client = match k3s::api_client(k3s, Path::new(KUBECONFIG), None).await {
        Ok(client) => client,
        Err(e) => return vec![("api-*.json".into(), Err(e))],
    };

    let namespace_path = format!("namespaces/{NAMESPACE}");
    let lists = [
        ("api-nodes.json", "/api/v1/nodes".into()),
        (
            "api-node-events.json",
            "/api/v1/events?fieldSelector=involvedObject.kind%3DNode".into(),
        ),
        (
            "api-system-pods.json",
            "/api/v1/namespaces/kube-system/pods".into(),
        ),
        (
            "api-operator-pods.json",
            format!("/api/v1/{namespace_path}/pods"),
        ),
        (
            "api-operator-events.json",
            format!("/api/v1/{namespace_path}/events"),
        ),
        (
            "api-leases.json",
            format!("/apis/coordination.k8s.io/v1/{namespace_path}/leases"),
        ),
        (
            "api-updatemanagers.json",
            format!("/apis/{GROUP}/{VERSION}/{namespace_path}/updatemanagers"),
        ),
        (
            "api-nodeupdates.json",
            format!("/apis/{GROUP}/{VERSION}/{namespace_path}/nodeupdates?limit=500"),
        ),
    ];

    join_all(
        lists
            .iter()
            .map(|(name, path)| collect_file(name, read_list(&client, path))),
    )
    .await
}

async fn read_list(client: &Client, path: &str) -> Result<String> {
    let request = http::Request::get(path).body(Vec::new()).context(path)?;
    let mut list = client
        .request::<Value>(request)
        .await
        .map_err(|e| Error::failed(kubernetes::describe_api_error(&e)))?;
    list.get_mut("items")
        .and_then(Value::as_array_mut)
        .into_iter()
        .flatten()
        .for_each(strip_object);
    pretty_json(&list)
}

/// Removes the fields that can contain arbitrary data from a Kubernetes object in a support bundle:
/// managed fields, third-party annotations, and the pod spec (which includes arguments and
/// environment variables) except for `nodeName`.
fn strip_object(object: &mut Value) {
    if let Some(Value::Object(metadata)) = object.get_mut("metadata") {
        metadata.remove("managedFields");
    }
    if let Some(Value::Object(annotations)) = object.pointer_mut("/metadata/annotations") {
        annotations.retain(|name, _| name.starts_with("smartup/") || name.starts_with(GROUP));
    }
    if let Some(spec) = object
        .get_mut("spec")
        .filter(|spec| spec.get("containers").is_some())
    {
        *spec = json!({ "nodeName": spec.get("nodeName") });
    }
}
