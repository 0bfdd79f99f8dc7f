//! Finds the workloads, Jobs and data that the termination of a pod interrupts or deletes.

use std::collections::BTreeSet;

use k8s_openapi::api::core::v1::{Pod, Volume};
use kube::Client;
use kube::api::{Api, ListParams};

use super::jobs::{running_jobs, runs_to_completion};
use super::pod_filter::{
    PodName, controller_of, describe_owner, is_operator_pod, is_pod_finished, pod_reports_ready,
};
use super::surge::PodOwner;
use crate::pods::summarize_pods;

/// The controllers that the end of some pods harms, each as `KIND NAMESPACE/NAME`.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Interrupted {
    /// The Jobs that were running.
    pub jobs: BTreeSet<String>,
    /// The workloads that have no other ready pod.
    pub workloads: BTreeSet<String>,
    /// The owners of the pods for which [`keeps_state_in_empty_dir`] is true.
    pub empty_dirs: BTreeSet<String>,
}

/// Returns true if the pod belongs to a `StatefulSet`, and its only storage is an emptyDir volume on disk.
pub fn keeps_state_in_empty_dir(pod: &Pod) -> bool {
    let volumes = || pod.spec.iter().flat_map(|s| s.volumes.iter().flatten());
    let is_on_disk = |volume: &Volume| {
        let empty_dir = volume.empty_dir.as_ref();
        empty_dir.is_some_and(|dir| dir.medium.as_deref().unwrap_or_default().is_empty())
    };

    controller_of(pod).is_some_and(|owner| owner.kind == "StatefulSet")
        && volumes().any(is_on_disk)
        && volumes().all(|volume| volume.persistent_volume_claim.is_none())
}

pub(super) fn empty_dir_owners(pods: &[&Pod]) -> BTreeSet<String> {
    pods.iter()
        .copied()
        .filter(|pod| keeps_state_in_empty_dir(pod))
        .filter_map(workload_name)
        .collect()
}

/// Returns the workload for which `pod` serves. Returns `None` for a Job, and for the operator.
pub(super) fn serving_workload(pod: &Pod) -> Option<String> {
    let serves = pod_reports_ready(pod) && pod.metadata.deletion_timestamp.is_none();
    if !serves || runs_to_completion(pod) || is_operator_pod(pod) {
        return None;
    }
    workload_name(pod)
}

fn workload_name(pod: &Pod) -> Option<String> {
    let (kind, name) = if let Some(owner) = PodOwner::of(pod) {
        ("Deployment", owner.deployment.name)
    } else {
        let owner = controller_of(pod)?;
        (owner.kind.as_str(), owner.name.clone())
    };

    Some(describe_owner(pod, kind, &name))
}

/// Returns what the end of `pods` interrupts now. The pods of `DaemonSets` and static pods belong to their node,
/// and do not count.
///
/// # Errors
/// Fails if the API is unavailable or rejects a request.
pub async fn find_interruptions(client: &Client, pods: &[Pod]) -> kube::Result<Interrupted> {
    let is_of_node = |pod: &Pod| {
        controller_of(pod).is_some_and(|owner| matches!(owner.kind.as_str(), "DaemonSet" | "Node"))
    };
    let ending: Vec<_> = pods
        .iter()
        .filter(|pod| !is_of_node(pod) && !is_pod_finished(pod))
        .collect();
    let names: BTreeSet<_> = ending.iter().copied().map(PodName::of_pod).collect();

    let (mut workloads, mut namespaces) = (BTreeSet::new(), BTreeSet::new());
    for pod in &ending {
        if let Some(workload) = serving_workload(pod) {
            workloads.insert(workload);
            namespaces.insert(PodName::of_pod(pod).namespace);
        }
    }

    let still_serving = |pod: &Pod| {
        if names.contains(&PodName::of_pod(pod)) {
            return None;
        }
        serving_workload(pod)
    };
    for namespace in namespaces {
        let api = Api::namespaced(client.clone(), &namespace);
        for workload in summarize_pods(api, ListParams::default(), still_serving).await? {
            workloads.remove(&workload);
        }
    }

    Ok(Interrupted {
        jobs: running_jobs(&ending),
        workloads,
        empty_dirs: empty_dir_owners(&ending),
    })
}

#[cfg(test)]
mod tests {
    use kubernetes_fake_api::FakeApi;
    use serde_json::{Value, from_value, json};

    use super::*;

    /// Stores a ready pod of the workload with which `name` starts.
    fn pod(api: &FakeApi, name: &str, kind: &str, mut spec: Value) -> Pod {
        let owner = json!({ "apiVersion": "apps/v1", "kind": kind, "name": name.split('-').next(), "uid": "u", "controller": true });
        spec["containers"] = json!([]);
        let pod = json!({
            "metadata": { "namespace": "n", "name": name, "ownerReferences": [owner] },
            "spec": spec,
            "status": {
                "conditions": [{ "type": "Ready", "status": "True" }],
                "containerStatuses": [{ "state": { "running": {} } }],
            },
        });
        api.put(&format!("/api/v1/namespaces/n/pods/{name}"), pod.clone());
        from_value(pod).unwrap()
    }

    #[tokio::test]
    async fn names_the_jobs_the_last_ready_pods_and_the_lost_state() {
        let api = FakeApi::default();
        let data = json!({ "name": "a", "emptyDir": {} });
        let claim = json!({ "name": "b", "persistentVolumeClaim": { "claimName": "b" } });
        let ending = vec![
            pod(&api, "backup-1", "Job", json!({ "restartPolicy": "Never" })),
            pod(&api, "logs-1", "DaemonSet", json!({ "volumes": [data] })),
            pod(
                &api,
                "db-0",
                "StatefulSet",
                json!({ "volumes": [data, claim] }),
            ),
            pod(
                &api,
                "metrics-0",
                "StatefulSet",
                json!({ "volumes": [data] }),
            ),
        ];
        pod(&api, "metrics-1", "StatefulSet", json!({}));

        let expected = Interrupted {
            jobs: ["Job n/backup".to_owned()].into(),
            workloads: ["StatefulSet n/db".to_owned()].into(),
            empty_dirs: ["StatefulSet n/metrics".to_owned()].into(),
        };
        let found = find_interruptions(&api.client(), &ending).await;
        assert_eq!(found.unwrap(), expected);

        api.fail("GET", "/api/v1/namespaces/n/pods", 403);
        assert!(find_interruptions(&api.client(), &ending).await.is_err());
    }
}
