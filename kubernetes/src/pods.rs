//! Reads pods without the fields that can be large, and that no decision needs.
//!
//! A pod from this module lacks the environment, commands, lifecycle hooks and probe actions of its
//! containers, its ephemeral containers, and all annotations and managed fields that a drain does not read.

use k8s_openapi::api::core::v1::{Container, Pod, Volume};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{FieldsV1, ManagedFieldsEntry};
use kube::ResourceExt as _;
use kube::api::{Api, ListParams};
use serde_json::json;

use super::listing::visit_objects;

/// The annotation of the mirror pod of a static pod.
pub(super) const MIRROR_ANNOTATION: &str = "kubernetes.io/config.mirror";
/// The estimated memory from which a pod counts as oversized. An ordinary pod needs a tenth of that.
const OVERSIZED_POD_BYTES: usize = 256 << 10;
/// The limit for all oversized pods of one list, which is a sixteenth of the controller's default limit.
const MAX_OVERSIZED_BYTES: usize = 16 << 20;
/// The memory of a string in a collection, in addition to its text.
const STRING_BYTES: usize = 64;

/// Returns the pods that match `params`.
///
/// # Errors
/// Fails like [`select_pods`].
pub async fn list_pods(api: Api<Pod>, params: ListParams) -> kube::Result<Vec<Pod>> {
    select_pods(api, params, |_| true).await
}

/// Returns the pods that match `params`, and for which `is_needed` returns true.
///
/// # Errors
/// Fails if a request fails, or if those pods are oversized even without the omitted fields.
pub async fn select_pods(
    api: Api<Pod>,
    params: ListParams,
    is_needed: impl Fn(&Pod) -> bool,
) -> kube::Result<Vec<Pod>> {
    let (mut pods, mut oversized) = (Vec::new(), 0);
    let collect = |pod: Pod| {
        if !is_needed(&pod) {
            return Ok(());
        }

        let pod = reduce(pod);
        let bytes = estimate_memory(&pod)?;
        if bytes > OVERSIZED_POD_BYTES {
            oversized += bytes;
        }
        if oversized > MAX_OVERSIZED_BYTES {
            return Err(too_large(&pod));
        }

        pods.push(pod);
        Ok(())
    };

    visit_objects(api, params, collect).await?;
    Ok(pods)
}

/// Returns the results of `summarize` for the pods that match `params`. Keeps no pod in memory.
///
/// # Errors
/// Fails if a request fails.
pub async fn summarize_pods<T>(
    api: Api<Pod>,
    params: ListParams,
    summarize: impl Fn(&Pod) -> Option<T>,
) -> kube::Result<Vec<T>> {
    let mut summaries = Vec::new();
    let collect = |pod| {
        summaries.extend(summarize(&pod));
        Ok(())
    };

    visit_objects(api, params, collect).await?;
    Ok(summaries)
}

/// Returns true if the pod was created with `nodeName`. The scheduler sets that field through the
/// subresource `binding`, which the managed fields do not record.
pub(super) fn bypasses_scheduler(pod: &Pod) -> bool {
    pod.managed_fields()
        .iter()
        .filter_map(|manager| manager.fields_v1.as_ref())
        .any(|fields| fields.0.pointer("/f:spec/f:nodeName").is_some())
}

fn reduce(mut pod: Pod) -> Pod {
    pod.metadata.managed_fields = bypasses_scheduler(&pod).then(|| {
        vec![ManagedFieldsEntry {
            fields_v1: Some(FieldsV1(json!({ "f:spec": { "f:nodeName": {} } }))),
            ..ManagedFieldsEntry::default()
        }]
    });
    if let Some(annotations) = &mut pod.metadata.annotations {
        annotations.retain(|name, _| name.starts_with("smartup/") || name == MIRROR_ANNOTATION);
    }

    if let Some(spec) = &mut pod.spec {
        spec.ephemeral_containers = None;
        let init_containers = spec.init_containers.iter_mut().flatten();
        spec.containers
            .iter_mut()
            .chain(init_containers)
            .for_each(reduce_container);
    }
    pod
}

fn reduce_container(container: &mut Container) {
    (container.env, container.env_from) = (None, None);
    (container.command, container.args, container.lifecycle) = (None, None, None);

    let probes = [
        &mut container.startup_probe,
        &mut container.readiness_probe,
        &mut container.liveness_probe,
    ];
    for probe in probes.into_iter().flatten() {
        (probe.exec, probe.http_get) = (None, None);
    }
}

/// Counts the text, the strings, and the two kinds of entries that are much larger than their JSON.
fn estimate_memory(pod: &Pod) -> kube::Result<usize> {
    let json = serde_json::to_vec(pod).map_err(kube::Error::SerdeError)?;
    let strings = memchr::memchr_iter(b'"', &json).count() / 2;

    let entries = pod.spec.as_ref().map_or(0, |spec| {
        let containers = spec.containers.len() + spec.init_containers.as_ref().map_or(0, Vec::len);
        let volumes = spec.volumes.as_ref().map_or(0, Vec::len);
        containers * size_of::<Container>() + volumes * size_of::<Volume>()
    });
    Ok(json.len() + strings * STRING_BYTES + entries)
}

fn too_large(pod: &Pod) -> kube::Error {
    let message = format!(
        "pod {}/{} and others have too many labels, containers, volumes or other entries; delete those pods",
        pod.namespace().unwrap_or_default(),
        pod.name_any()
    );
    kube::Error::SerdeError(serde::de::Error::custom(message))
}

#[cfg(test)]
mod tests {
    use kubernetes_fake_api::FakeApi;
    use serde_json::Value;

    use super::*;

    async fn list(count: usize, pod: &Value) -> kube::Result<Vec<Pod>> {
        let api = FakeApi::default();
        for number in 0..count {
            api.put(
                &format!("/api/v1/namespaces/shop/pods/{number}"),
                pod.clone(),
            );
        }
        list_pods(Api::all(api.client()), ListParams::default()).await
    }

    #[tokio::test]
    async fn a_pod_keeps_only_the_needed_fields() {
        let large = "x".repeat(10_000);
        let container = json!({
            "name": "app", "env": [{ "name": "A", "value": large }], "args": [large],
            "readinessProbe": { "exec": { "command": [large] }, "periodSeconds": 5 },
        });
        let pod = json!({
            "metadata": {
                "annotations": { "a": large, "smartup/released-from": "web-1" },
                "managedFields": [{ "fieldsV1": { "f:spec": { "f:nodeName": {}, &large: {} } } }],
            },
            "spec": { "containers": [container], "initContainers": [container] },
        });

        let pod = list(1, &pod).await.unwrap().remove(0);
        assert!(bypasses_scheduler(&pod));
        let text = json!(pod).to_string();
        assert!(text.len() < 1000, "{text}");
        assert!(text.contains("web-1") && text.contains("periodSeconds"));
    }

    #[tokio::test]
    async fn many_pods_with_large_needed_fields_are_an_error() {
        let volumes: Vec<_> = (0..2000)
            .map(|n| json!({ "name": n.to_string() }))
            .collect();
        let pod = json!({ "spec": { "containers": [], "volumes": volumes } });

        assert_eq!(list(1, &pod).await.unwrap().len(), 1);
        let error = list(10, &pod).await.unwrap_err();
        assert!(
            crate::describe_api_error(&error).contains("pod shop/"),
            "{error}"
        );
    }
}
