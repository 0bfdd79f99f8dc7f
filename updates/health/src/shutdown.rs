//! Handles the pods that remain on a drained node, which a graceful shutdown ends.

use jiff::Timestamp;
use k8s_openapi::api::core::v1::Pod;
use kube::api::{Api, EvictParams, ListParams};
use kube::{Client, ResourceExt as _};
use kubernetes::{Admission, is_pod_finished};

pub(crate) async fn pods_on(client: &Client, node: &str) -> kube::Result<Vec<Pod>> {
    let params = ListParams::default().fields(&format!("spec.nodeName={node}"));
    kubernetes::list_pods(Api::all(client.clone()), params).await
}

/// Checks whether the API would admit the replacements of the running pods on a node, which include
/// the update agent.
///
/// # Errors
/// Fails if the API is unavailable.
pub async fn check_remaining_pods(client: &Client, node: &str) -> kube::Result<Admission> {
    let pods = pods_on(client, node).await?;
    let running: Vec<_> = pods.iter().filter(|pod| !is_pod_finished(pod)).collect();
    kubernetes::check_replacements(client, &running).await
}

/// Removes the pods that a shutdown of `node` has ended or rejected since `since`. The eviction of
/// a finished pod ignores each `PodDisruptionBudget`, and needs no permission to delete pods.
///
/// # Errors
/// Fails if the API is unavailable or rejects a request.
pub async fn remove_leftovers(client: &Client, node: &str, since: Timestamp) -> kube::Result<()> {
    let pods = pods_on(client, node).await?;
    for pod in pods.iter().filter(|pod| is_leftover(pod, since)) {
        let api = Api::<Pod>::namespaced(client.clone(), &pod.namespace().unwrap_or_default());
        match api.evict(&pod.name_any(), &EvictParams::default()).await {
            Err(kube::Error::Api(status)) if status.code == 404 => {}
            evicted => drop(evicted?),
        }
    }
    Ok(())
}

/// Returns true for a pod that must run forever, but has finished without a fault of its own. A
/// `StatefulSet` removes such a pod itself, and reuses the name.
fn is_leftover(pod: &Pod, since: Timestamp) -> bool {
    let is_replaced =
        kubernetes::controller_of(pod).is_some_and(|owner| owner.kind != "StatefulSet");
    let policy = pod.spec.as_ref().and_then(|s| s.restart_policy.as_deref());
    let Some(status) = &pod.status else {
        return false;
    };
    if !is_pod_finished(pod) {
        return false;
    }

    // The restarted kubelet can report a pod again without the reason.
    let is_from_shutdown = match status.reason.as_deref() {
        Some("Terminated" | "NodeShutdown") => true,
        Some(_) => false,
        None => {
            let mut conditions = status.conditions.iter().flatten();
            pod.creation_timestamp().is_some_and(|at| at.0 >= since)
                || conditions.any(|c| c.reason.as_deref() == Some("TerminationByKubelet"))
        }
    };
    is_replaced && policy == Some("Always") && is_from_shutdown
}

#[cfg(test)]
mod tests {
    use kubernetes_fake_api::FakeApi;
    use serde_json::json;

    use super::*;

    #[tokio::test]
    async fn evicts_only_the_replaced_pods_that_a_shutdown_has_ended() {
        let api = FakeApi::default();
        for (name, owner, policy, phase, reason) in [
            (
                "ended",
                "ReplicaSet",
                "Always",
                "Succeeded",
                Some("Terminated"),
            ),
            (
                "rejected",
                "ReplicaSet",
                "Always",
                "Failed",
                Some("NodeShutdown"),
            ),
            ("unknown", "ReplicaSet", "Always", "Failed", None),
            ("running", "ReplicaSet", "Always", "Running", None),
            (
                "disk-full",
                "ReplicaSet",
                "Always",
                "Failed",
                Some("Evicted"),
            ),
            ("job", "Job", "Never", "Failed", Some("Terminated")),
            ("bare", "", "Always", "Failed", Some("Terminated")),
        ] {
            let owner = json!({ "apiVersion": "apps/v1", "kind": owner, "name": "o", "uid": "o", "controller": !owner.is_empty() });
            api.put(
                &format!("/api/v1/namespaces/n/pods/{name}"),
                json!({
                    "metadata": { "ownerReferences": [owner], "creationTimestamp": "2026-01-01T00:00:00Z" },
                    "spec": { "nodeName": "h1", "restartPolicy": policy, "containers": [] },
                    "status": { "phase": phase, "reason": reason },
                }),
            );
        }

        remove_leftovers(&api.client(), "h1", Timestamp::UNIX_EPOCH)
            .await
            .unwrap();
        let evictions = ["ended", "rejected", "unknown"]
            .map(|pod| format!("POST /api/v1/namespaces/n/pods/{pod}/eviction"));
        assert_eq!(api.changes(), evictions);
    }
}
