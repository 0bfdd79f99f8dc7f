//! The API objects of the simulated fleet.

use anyhow::Result;
use jiff::Timestamp;
use kube::Client;
use kube::api::{Patch, PatchParams, PostParams, Request};
use serde_json::{Value, json};
use updates_api::api::Probe;
use updates_api::names;
use updates_health::compare::{ProbeResult, ProbeResults};

use super::{name, with_retries};

/// The number of pods on each node when the node is created.
pub const PODS_PER_NODE: usize = 30;
/// The image of all pods, which is never pulled.
pub const IMAGE: &str = "registry.example.com/simulated:1";
/// The label of a Deployment's pod that contains the index of the pod's node.
pub const NODE_LABEL: &str = "simulated-node";
/// The label of a Deployment's pod that contains the name of the Deployment.
pub const APP_LABEL: &str = "app";
/// The number of replicas of each Deployment. The same number of nodes shares a namespace.
const REPLICAS: usize = 10;
const TEMPLATE_HASH: &str = "5d9c7b8f6";
/// The UID in owner references. No garbage collector checks the UID.
const OWNER_UID: &str = "00000000-0000-4000-8000-000000000000";

/// The creation of an object, a change of its status, or both.
#[derive(Debug)]
pub struct Write {
    path: String,
    name: String,
    object: Option<Value>,
    status: Option<Value>,
}

impl Write {
    fn create(path: String, name: &str, mut object: Value) -> Self {
        object["metadata"]["name"] = json!(name);
        Self {
            path,
            name: name.to_owned(),
            object: Some(object),
            status: None,
        }
    }

    /// Returns the write that merges `status` into the status of an existing object.
    pub fn status(path: String, name: String, status: Value) -> Self {
        Self {
            path,
            name,
            object: None,
            status: Some(status),
        }
    }

    /// Sends the requests. The responses are not parsed, to leave the CPU to the API server.
    pub async fn send(self, client: Client) -> Result<()> {
        let api = Request::new(self.path);
        let ignore = |code: u16, response: kube::Result<String>| match response {
            Err(kube::Error::Api(status)) if status.code == code => Ok(()),
            response => response.map(drop),
        };

        if let Some(object) = self.object {
            let request = api.create(&PostParams::default(), object.to_string().into_bytes())?;
            // The response to an earlier attempt can be lost.
            with_retries(async || ignore(409, client.request_text(request.clone()).await)).await?;
        }
        if let Some(status) = self.status {
            let patch = Patch::Merge(json!({ "status": status }));
            let request =
                api.patch_subresource("status", &self.name, &PatchParams::default(), &patch)?;
            // The controller can delete a pod at any time.
            with_retries(async || ignore(404, client.request_text(request.clone()).await)).await?;
        }
        Ok(())
    }
}

fn namespace_of(node: usize) -> String {
    format!("team-{}", node / REPLICAS)
}

fn app_name(index: usize) -> String {
    format!("app-{index}")
}

fn pods_path(namespace: &str) -> String {
    format!("/api/v1/namespaces/{namespace}/pods")
}

/// Returns the namespaces that the pods of `node` need. Several nodes return the same namespaces.
pub fn namespaces(node: usize) -> [Write; 2] {
    [names::NAMESPACE, namespace_of(node).as_str()]
        .map(|name| Write::create("/api/v1/namespaces".into(), name, json!({})))
}

/// Returns a Node with `pods` pods, of which `evicted` belong to Deployments. The first node of a
/// namespace also returns the Deployments. `version` is the version of the kubelet.
pub fn node_with_pods(node: usize, pods: usize, evicted: usize, version: &str) -> Vec<Write> {
    let (name, namespace) = (name(node), namespace_of(node));
    let object = json!({
        "metadata": { "labels": {
            "kubernetes.io/hostname": name,
            "kubernetes.io/os": "linux",
            names::POLICY_LABEL: "fast",
        } },
        "status": {
            "conditions": [{ "type": "Ready", "status": "True", "reason": "Simulated" }],
            "nodeInfo": { "kubeletVersion": version },
        },
    });
    let mut writes = vec![Write::create("/api/v1/nodes".into(), &name, object)];

    let agent = json!({
        "labels": { "app.kubernetes.io/name": "smartup-operator", "app.kubernetes.io/component": "agent" },
        "ownerReferences": owner("apps/v1", "DaemonSet", "smartup-agent"),
    });
    writes.push(ready_pod(
        names::NAMESPACE,
        &format!("agent-{node}"),
        node,
        &agent,
    ));

    for app in (0..evicted).map(app_name) {
        if node.is_multiple_of(REPLICAS) {
            writes.push(deployment(&namespace, &app));
        }
        writes.push(app_pod(&namespace, &app, &node.to_string(), node));
    }

    let mirror = json!({
        "annotations": { "kubernetes.io/config.mirror": "simulated" },
        "ownerReferences": owner("v1", "Node", &name),
    });
    let static_pod =
        |index| ready_pod(&namespace, &format!("static-{index}-{node}"), node, &mirror);
    writes.extend((evicted + 1..pods).map(static_pod));
    writes
}

fn owner(api_version: &str, kind: &str, name: &str) -> Value {
    json!([{ "apiVersion": api_version, "kind": kind, "name": name, "uid": OWNER_UID, "controller": true }])
}

fn containers() -> Value {
    json!([{ "name": "main", "image": IMAGE }])
}

fn deployment(namespace: &str, app: &str) -> Write {
    let labels = json!({ APP_LABEL: app });
    let object = json!({ "spec": {
        "replicas": REPLICAS,
        "selector": { "matchLabels": labels },
        "template": { "metadata": { "labels": labels }, "spec": { "containers": containers() } },
    } });
    let path = format!("/apis/apps/v1/namespaces/{namespace}/deployments");
    Write::create(path, app, object)
}

/// Returns a ready pod of the Deployment `app`. The name of the pod ends with `suffix`.
pub fn app_pod(namespace: &str, app: &str, suffix: &str, node: usize) -> Write {
    let replica_set = format!("{app}-{TEMPLATE_HASH}");
    let metadata = json!({
        "labels": { APP_LABEL: app, "pod-template-hash": TEMPLATE_HASH, NODE_LABEL: node.to_string() },
        "ownerReferences": owner("apps/v1", "ReplicaSet", &replica_set),
    });
    ready_pod(
        namespace,
        &format!("{replica_set}-{suffix}"),
        node,
        &metadata,
    )
}

/// Returns a pod that is ready. Without a grace period, the deletion of the pod needs no kubelet.
fn ready_pod(namespace: &str, pod: &str, node: usize, metadata: &Value) -> Write {
    let object = json!({
        "metadata": metadata,
        "spec": { "nodeName": name(node), "terminationGracePeriodSeconds": 0, "containers": containers() },
    });
    let address = format!("10.42.{}.{}", node / 250, node % 250 + 1);
    let status = json!({
        "phase": "Running",
        "podIP": address,
        "podIPs": [{ "ip": address }],
        "conditions": [{ "type": "Ready", "status": "True" }],
        "containerStatuses": [{
            "name": "main", "image": IMAGE, "imageID": "", "ready": true, "restartCount": 0,
            "state": { "running": { "startedAt": Timestamp::now() } },
        }],
    });
    Write {
        status: Some(status),
        ..Write::create(pods_path(namespace), pod, object)
    }
}

pub fn passed_probe(pod: String) -> Write {
    let probes = [
        Probe::PodStart,
        Probe::Pods,
        Probe::Inbound,
        Probe::Services,
        Probe::Dns,
    ];
    let results = ProbeResults::from(probes.map(|probe| (probe, ProbeResult::Passed)));
    let status = json!({
        "phase": "Succeeded",
        "containerStatuses": [{
            "name": "probe", "image": IMAGE, "imageID": "", "ready": false, "restartCount": 0,
            "state": { "terminated": { "exitCode": 0, "message": json!(results).to_string() } },
        }],
    });
    Write::status(pods_path(names::PROBE_NAMESPACE), pod, status)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_node_has_thirty_distinct_pods() {
        for evicted in [1, 29] {
            let writes =
                (0..20).flat_map(|node| node_with_pods(node, PODS_PER_NODE, evicted, "v1.37.0"));
            let pods: std::collections::BTreeSet<_> = writes
                .filter(|write| write.path.ends_with("/pods"))
                .map(|write| (write.path, write.name))
                .collect();
            assert_eq!(pods.len(), 20 * 30);
        }
    }
}
