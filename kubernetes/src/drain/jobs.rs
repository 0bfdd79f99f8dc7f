//! Recognizes the pods that run to completion, and whose work an eviction would interrupt.

use std::collections::BTreeSet;

use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::OwnerReference;

use super::pod_filter::{controller_of, describe_owner, is_operator_pod};

/// The owners, as `KIND.GROUP`, whose pods are meant to keep running although they have `restartPolicy: Never`.
pub const RESTARTING_OWNERS: [&str; 3] = [
    "VirtualMachineInstance.kubevirt.io",
    "InstanceManager.longhorn.io",
    "ShareManager.longhorn.io",
];

/// Returns true if the pod is meant to end by itself, as in a Job, a workflow or a CI runner.
pub fn runs_to_completion(pod: &Pod) -> bool {
    let is_restarting = |owner: &OwnerReference| {
        let (group, _) = owner.api_version.split_once('/').unwrap_or_default();
        RESTARTING_OWNERS.contains(&format!("{}.{group}", owner.kind).as_str())
    };
    let policy = pod.spec.as_ref().and_then(|s| s.restart_policy.as_deref());

    policy.is_some_and(|policy| policy != "Always")
        && !controller_of(pod).is_some_and(is_restarting)
}

/// Returns the controller whose work an eviction of `pod` would interrupt, as `KIND NAMESPACE/NAME`. The
/// operator's deployment Job is exempt, because that Job only waits.
pub(super) fn running_job(pod: &Pod) -> Option<String> {
    let owner = controller_of(pod)?;
    if !runs_to_completion(pod) || !is_working(pod) || is_operator_pod(pod) {
        return None;
    }

    Some(describe_owner(pod, &owner.kind, &owner.name))
}

pub(super) fn running_jobs(pods: &[&Pod]) -> BTreeSet<String> {
    pods.iter().copied().filter_map(running_job).collect()
}

/// Returns true until the pod has its final phase, unless its containers cannot start. The phase follows the exit
/// of the last container by seconds, and a Job counts a pod that is deleted in between as failed.
fn is_working(pod: &Pod) -> bool {
    let Some(status) = &pod.status else {
        return false;
    };
    let containers = [&status.init_container_statuses, &status.container_statuses]
        .into_iter()
        .flatten()
        .flatten()
        .filter_map(|container| container.state.as_ref());

    let mut reasons = containers
        .clone()
        .filter_map(|state| state.waiting.as_ref()?.reason.as_deref());
    let is_advancing = matches!(status.phase.as_deref(), Some("Pending" | "Running"))
        && reasons.all(|reason| matches!(reason, "ContainerCreating" | "PodInitializing"));
    is_advancing || containers.clone().any(|state| state.running.is_some())
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, from_value, json};

    use super::*;

    fn job((version, kind): (&str, &str), policy: &str, status: &Value) -> Option<String> {
        let owner = json!({ "apiVersion": version, "kind": kind, "name": "o", "uid": "u", "controller": true });
        let pod = json!({
            "metadata": { "namespace": "n", "ownerReferences": [owner] },
            "spec": { "containers": [], "restartPolicy": policy },
            "status": status,
        });
        running_job(&from_value(pod).unwrap())
    }

    fn status(phase: &str, state: &Value) -> Value {
        json!({ "phase": phase, "containerStatuses": [{ "state": state }] })
    }

    #[test]
    fn any_controlled_pod_that_does_not_restart_is_a_job() {
        let running = status("Running", &json!({ "running": {} }));
        for (owner, policy, expected) in [
            (("batch/v1", "Job"), "OnFailure", Some("Job n/o")),
            (
                ("argoproj.io/v1alpha1", "Workflow"),
                "Never",
                Some("Workflow n/o"),
            ),
            (("a/v1", "A\u{1b}[2J"), "Never", Some("A [2J n/o")),
            (("apps/v1", "StatefulSet"), "Always", None),
            (("longhorn.io/v1beta2", "InstanceManager"), "Never", None),
            (("kubevirt.io/v1", "VirtualMachineInstance"), "Never", None),
        ] {
            assert_eq!(job(owner, policy, &running).as_deref(), expected);
        }
    }

    #[test]
    fn a_job_runs_until_its_pod_has_the_final_phase() {
        for (phase, is_running) in [("Running", true), ("Succeeded", false), ("Failed", false)] {
            let exited = status(phase, &json!({ "terminated": { "exitCode": 0 } }));
            let found = job(("batch/v1", "Job"), "Never", &exited);
            assert_eq!(found.is_some(), is_running, "{phase}");
        }
    }

    #[test]
    fn a_job_that_cannot_start_is_not_running() {
        for (reason, is_running) in [("ContainerCreating", true), ("ImagePullBackOff", false)] {
            let waiting = status("Pending", &json!({ "waiting": { "reason": reason } }));
            let found = job(("batch/v1", "Job"), "Never", &waiting);
            assert_eq!(found.is_some(), is_running, "{reason}");
        }
    }
}
