//! Builds the manifest of a probe pod.

use k8s_openapi::api::core::v1::{Node, Pod};
use kube::ResourceExt as _;
use serde_json::{Value, json};
use updates_api::api::Probe;

use crate::network_probe::ProbeRequest;
use crate::probe_targets::AgentPod;

/// The label of a probe pod that contains the UID of the observed node.
pub(super) const NODE_LABEL: &str = "maintenance.virtuozzo.io/probed-node";

/// The label that distinguishes the pods of one round.
const ROLE_LABEL: &str = "maintenance.virtuozzo.io/probe-role";

/// The container that mounts a `subPath`, and still runs when its pod is deleted.
pub(super) const IDLE_CONTAINER: &str = "subpath";

#[derive(Debug, Clone, Copy, PartialEq, Eq, derive_more::Display)]
pub(super) enum Role {
    /// The pod probes from the observed node.
    Outbound,
    /// The pod probes the observed node from another node.
    Inbound,
    /// The pod probes from another node, without the observed node.
    Control,
}

impl Role {
    /// Returns the probe that has no result if the pod does not run.
    pub(super) fn probe(self) -> Probe {
        match self {
            Self::Outbound | Self::Control => Probe::PodStart,
            Self::Inbound => Probe::Inbound,
        }
    }
}

/// Returns a pod that runs `request` on the node of `host`. The pod bypasses the scheduler and
/// requests no resources, so that it also starts on a cordoned or full node.
pub(super) fn probe_pod(
    role: Role,
    observed: &Node,
    host: &AgentPod,
    request: &ProbeRequest,
) -> kube::Result<Pod> {
    let name = observed.name_any();
    let uid = observed.uid();

    let mut containers = vec![container("probe", host, request, &json!([]))];
    if role != Role::Inbound {
        let mounts = json!([{ "name": "empty", "mountPath": "/tmp", "subPath": "directory" }]);
        containers.push(container(
            IDLE_CONTAINER,
            host,
            &ProbeRequest::Idle,
            &mounts,
        ));
    }

    let pod = json!({
        "metadata": {
            "generateName": "smartup-probe-",
            "labels": {
                "app.kubernetes.io/name": "smartup-operator",
                "app.kubernetes.io/component": "probe",
                NODE_LABEL: uid,
                ROLE_LABEL: role.to_string(),
            },
            "ownerReferences": [{ "apiVersion": "v1", "kind": "Node", "name": name, "uid": uid }],
        },
        "spec": {
            "nodeName": host.node,
            "restartPolicy": "Never",
            "automountServiceAccountToken": false,
            "terminationGracePeriodSeconds": 1,
            "tolerations": [{ "operator": "Exists" }],
            "imagePullSecrets": host.pull_secrets,
            "securityContext": pod_security_context(),
            "volumes": [{ "name": "empty", "emptyDir": {} }],
            "containers": containers,
        },
    });
    serde_json::from_value(pod).map_err(kube::Error::SerdeError)
}

fn container(name: &str, host: &AgentPod, request: &ProbeRequest, mounts: &Value) -> Value {
    json!({
        "name": name,
        "image": host.image,
        "imagePullPolicy": "Never",
        "args": ["operator", "probe", json!(request).to_string()],
        "terminationMessagePolicy": "FallbackToLogsOnError",
        "resources": {
            "requests": { "cpu": "0", "memory": "0" },
            "limits": { "cpu": "1", "memory": "256Mi" },
        },
        "securityContext": container_security_context(),
        "volumeMounts": mounts,
    })
}

/// Returns the security context of a probe pod, for the Pod Security Standard `restricted`.
fn pod_security_context() -> Value {
    json!({
        "runAsNonRoot": true,
        "runAsUser": 65534,
        "seccompProfile": { "type": "RuntimeDefault" },
    })
}

fn container_security_context() -> Value {
    json!({
        "allowPrivilegeEscalation": false,
        "readOnlyRootFilesystem": true,
        "capabilities": { "drop": ["ALL"] },
    })
}
