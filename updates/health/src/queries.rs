//! Reads the workloads of a node from the Kubernetes API.

use std::collections::BTreeSet;

use crate::compare::{
    FailedQuery, PodState, Workload, WorkloadSpec, failed_pod_state, pod_state, workload_of,
};
use futures::StreamExt as _;
use futures::future::try_join_all;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::api::networking::v1::NetworkPolicy;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;
use kube::api::{Api, ApiResource, GroupVersionKind, ListParams};
use kube::core::Object;
use kube::{Client, ResourceExt as _};
use serde::Deserialize;
use serde_json::{Value, json};
use sha2::{Digest as _, Sha256};
use updates_api::api::WorkloadName;
use updates_api::{CheckPattern, names};

use crate::probe_policy;

const MAX_CONCURRENT_QUERIES: usize = 4;

/// The fields that all workload kinds of `apps/v1` share.
#[derive(Debug, Clone, Deserialize)]
struct OwnerSpec {
    /// `None` for a `DaemonSet`.
    replicas: Option<usize>,
    selector: LabelSelector,
    template: Value,
}

/// The status of a `DaemonSet`. Other kinds do not have these fields.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(rename_all = "camelCase")]
struct OwnerStatus {
    desired_number_scheduled: Option<u32>,
    current_number_scheduled: Option<u32>,
}

pub(super) type LocalPods = Vec<(WorkloadName, PodState)>;

/// Returns the pods on `node`, without the pods of excluded workloads. The operator is not a
/// workload, because it reports for itself.
pub(super) async fn local_pods(
    client: &Client,
    node: &str,
    excluded: &[CheckPattern],
    now: Timestamp,
) -> kube::Result<LocalPods> {
    let on_node = ListParams::default().fields(&format!("spec.nodeName={node}"));
    let state = |pod: &Pod| pod_state(pod, node, now);
    let mut pods = list_pods(&Api::all(client.clone()), on_node, state).await?;
    pods.retain(|(owner, _)| owner.namespace != names::NAMESPACE && !is_excluded(owner, excluded));
    Ok(pods)
}

pub(super) fn is_excluded(owner: &WorkloadName, excluded: &[CheckPattern]) -> bool {
    let check = owner.to_string();
    excluded.iter().any(|pattern| pattern.matches(&check))
}

/// Returns the `owners` that still exist, and the owners that cannot be queried. `local` provides
/// the pods of `DaemonSets` and the pods without a controller.
pub(super) async fn workloads(
    client: &Client,
    node: &str,
    owners: BTreeSet<WorkloadName>,
    local: &[(WorkloadName, PodState)],
    now: Timestamp,
) -> (Vec<Workload>, Vec<FailedQuery>) {
    let query = |name: WorkloadName| async move {
        let result = workload(client, name.clone(), node, local, now).await;
        (name, result)
    };
    let results: Vec<_> = futures::stream::iter(owners)
        .map(query)
        .buffered(MAX_CONCURRENT_QUERIES)
        .collect()
        .await;

    let (mut found, mut failed) = (Vec::new(), Vec::new());
    for (name, result) in results {
        match result {
            Ok(workload) => found.extend(workload),
            Err(error) => failed.push(FailedQuery {
                name,
                message: format!(
                    "cannot query the workload: {}",
                    kubernetes::describe_api_error(&error)
                ),
                is_transient: kubernetes::is_transient(&error),
            }),
        }
    }
    (found, failed)
}

/// Returns a workload with its pods, or `None` if the workload was deleted.
async fn workload(
    client: &Client,
    name: WorkloadName,
    node: &str,
    local: &[(WorkloadName, PodState)],
    now: Timestamp,
) -> kube::Result<Option<Workload>> {
    let api = Api::namespaced(client.clone(), &name.namespace);
    let own = |pods: &[(WorkloadName, PodState)]| -> Vec<PodState> {
        pods.iter()
            .filter(|(owner, _)| *owner == name)
            .map(|(_, pod)| pod.clone())
            .collect()
    };

    let state = |pod: &Pod| pod_state(pod, node, now);

    let (spec, pods) = match name.kind.as_str() {
        "Pod" => {
            let pods = own(local);
            let Some(revision) = pods.first().map(|pod| pod.uid.clone()) else {
                return Ok(None);
            };
            (
                Some(WorkloadSpec {
                    replicas: 1,
                    revision,
                }),
                pods,
            )
        }
        "DaemonSet" | "Deployment" | "ReplicaSet" | "StatefulSet" => {
            let Some(owner) = get_owner(client, &name).await? else {
                return Ok(None);
            };

            let (replicas, pods) = if let Some(replicas) = owner.spec.replicas {
                let labels: Vec<_> = owner
                    .spec
                    .selector
                    .match_labels
                    .iter()
                    .flatten()
                    .map(|(key, value)| format!("{key}={value}"))
                    .collect();
                let params = ListParams::default().labels(&labels.join(","));
                (replicas, own(&list_pods(&api, params, state).await?))
            } else {
                // A complete DaemonSet without a pod on the node no longer selects the node.
                let pods = own(local);
                let status = owner.status.as_ref();
                let is_complete = status
                    .is_some_and(|s| s.current_number_scheduled >= s.desired_number_scheduled);
                let is_deselected =
                    is_complete && pods.is_empty() && !has_local_pod(&api, &name, node).await?;
                (usize::from(!is_deselected), pods)
            };

            let revision = digest(&json!([owner.uid(), owner.spec.template]));
            (Some(WorkloadSpec { replicas, revision }), pods)
        }
        _ => {
            let mut pods = own(&list_pods(&api, ListParams::default(), state).await?);
            // A failed pod counts only until its owner has replaced it.
            if pods.is_empty() {
                let failed = |pod: &Pod| failed_pod_state(pod, node, now);
                let failed = own(&list_pods(&api, ListParams::default(), failed).await?);
                pods.extend(failed.into_iter().max_by_key(|pod| pod.created));
            }
            (None, pods)
        }
    };

    Ok(Some(Workload { name, spec, pods }))
}

/// Returns true if a workload has any pod on `node`, including a failed or terminating pod.
async fn has_local_pod(api: &Api<Pod>, name: &WorkloadName, node: &str) -> kube::Result<bool> {
    let on_node = ListParams::default().fields(&format!("spec.nodeName={node}"));
    let owners = kubernetes::summarize_pods(api.clone(), on_node, workload_of).await?;
    Ok(owners.contains(name))
}

async fn get_owner(
    client: &Client,
    name: &WorkloadName,
) -> kube::Result<Option<Object<OwnerSpec, OwnerStatus>>> {
    let resource = ApiResource::from_gvk(&GroupVersionKind::gvk("apps", "v1", &name.kind));
    let api = Api::<Object<_, _>>::namespaced_with(client.clone(), &name.namespace, &resource);
    let owner = api.get_opt(&name.name).await?;
    Ok(owner.filter(|owner| owner.metadata.deletion_timestamp.is_none()))
}

async fn list_pods(
    api: &Api<Pod>,
    params: ListParams,
    state: impl Fn(&Pod) -> Option<PodState>,
) -> kube::Result<Vec<(WorkloadName, PodState)>> {
    kubernetes::summarize_pods(api.clone(), params, |pod| workload_of(pod).zip(state(pod))).await
}

/// Returns a digest of the `NetworkPolicies` in the namespaces of the probe pods and their targets.
pub(super) async fn network_policies(client: &Client) -> kube::Result<String> {
    let namespaces = [names::PROBE_NAMESPACE, names::NAMESPACE, "kube-system"];
    // In a busy cluster, a consistent list can wait 100 ms for the watch cache of the API server.
    let lists = namespaces.map(|namespace| {
        let api = Api::<NetworkPolicy>::namespaced(client.clone(), namespace);
        async move { api.list(&ListParams::default()).await }
    });

    let mut specs = Vec::new();
    for (namespace, policies) in namespaces.into_iter().zip(try_join_all(lists).await?) {
        let of_users = policies
            .into_iter()
            .filter(|p| p.name_any() != probe_policy::NAME);
        specs.extend(of_users.map(|policy| (namespace, policy.spec)));
    }
    Ok(digest(&json!(specs)))
}

/// Returns the first 64 bits of the SHA-256 hash of `value`, in hexadecimal.
fn digest(value: &Value) -> String {
    let hash = Sha256::digest(value.to_string());
    let prefix = hash
        .iter()
        .take(8)
        .fold(0, |bits, byte| bits << 8 | u64::from(*byte));
    format!("{prefix:016x}")
}
