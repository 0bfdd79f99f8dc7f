//! The Kubernetes API: the object store of `kubernetes_fake_api`, evictions, and the user's workloads.

use kubernetes_fake_api::{ApiRequest, status};
use serde_json::{Value, json};

use crate::{HostId, NAMES, NODES, State};

const DEFAULT_NAMESPACE: &str = "/api/v1/namespaces/default";

/// Returns the discovery document of the core group. The model lists no other group.
fn core_resources() -> Value {
    let namespaces = json!({ "name": "namespaces", "kind": "Namespace", "namespaced": false });
    json!({ "groupVersion": "v1", "resources": [namespaces] })
}

impl State {
    /// Handles a request to the API on `server`. A string in the response is sent as plain text.
    pub(crate) fn serve_api(
        &mut self,
        server: HostId,
        cluster: usize,
        request: &ApiRequest,
    ) -> (u16, Value) {
        if !self.serves_api(server) {
            return status(503, "apiserver not ready");
        }
        if request.method != "GET" && self.clusters[cluster].etcd.is_full() {
            return status(500, "etcdserver: mvcc: database space exceeded");
        }
        if request.query.contains("watch=true") {
            return status(501, &self.unmodeled(format!("watch {}", request.path)));
        }
        if let Some(response) = self.kubeadm_response(&request.path) {
            return (200, response);
        }

        let objects = &mut self.clusters[cluster].objects;
        match (request.method.as_str(), request.path.as_str()) {
            ("GET", "/readyz" | "/livez") => (200, json!("ok")),
            ("GET", "/api") => (200, json!({ "versions": ["v1"] })),
            ("GET", "/apis") => (200, json!({ "groups": [] })),
            ("GET", "/api/v1") => (200, core_resources()),
            ("GET", path) if path.starts_with("/apis/") && path.matches('/').count() == 3 => {
                status(404, "not found")
            }
            ("GET", "/metrics") => (200, json!("")),
            ("GET", "/version") => (
                200,
                json!({ "gitVersion": self.hosts[server].k3s.as_ref().unwrap().version }),
            ),
            ("POST", path) if path.ends_with("/eviction") => {
                self.evict(cluster, path.trim_end_matches("/eviction"))
            }
            ("DELETE", path) if path.starts_with("/api/v1/nodes/") => {
                let node = objects.get(path).cloned();
                let response = objects.handle(request);
                if let (200, Some(node)) = (response.0, node) {
                    self.finalize_node(cluster, &node);
                }
                response
            }
            // Server-side apply creates a missing object.
            ("PATCH", path) if request.body["kind"].is_string() && objects.get(path).is_none() => {
                (201, objects.put(path, request.body.clone()))
            }
            _ => objects.handle(request),
        }
    }

    /// Evicts a pod, and starts its replacement. A pod terminates only if its kubelet is running.
    fn evict(&mut self, cluster: usize, path: &str) -> (u16, Value) {
        let Some(pod) = self.clusters[cluster].objects.get(path).cloned() else {
            return status(404, "not found");
        };

        if self.runs_kubelet(cluster, pod["spec"]["nodeName"].as_str().unwrap()) {
            self.clusters[cluster].objects.remove(path);
        } else {
            self.clusters[cluster].objects.change(path, |pod| {
                pod["metadata"]["deletionTimestamp"] = json!(self.now);
            });
        }

        let is_replaced = pod["metadata"]["ownerReferences"].is_array()
            && pod["metadata"]["deletionTimestamp"].is_null();
        let schedulable = NAMES.into_iter().find(|name| {
            self.runs_kubelet(cluster, name)
                && self
                    .node(name)
                    .is_some_and(|node| node["spec"]["unschedulable"] != true)
        });
        if is_replaced && let Some(node) = schedulable {
            self.start_pod(cluster, node);
        }
        (201, json!({ "kind": "Status", "status": "Success" }))
    }

    /// Adds a pod on each node, and a `ConfigMap` that represents the user's data.
    pub(crate) fn add_workloads(&mut self) {
        for host in NODES {
            self.start_pod(self.clusters.len() - 1, NAMES[host]);
        }
        let data = json!({ "data": { "orders": "1" } });
        self.cluster_mut()
            .objects
            .put(&format!("{DEFAULT_NAMESPACE}/configmaps/shop"), data);
    }

    fn start_pod(&mut self, cluster: usize, node: &str) {
        let path = format!("{DEFAULT_NAMESPACE}/pods/web-{}", self.next_id());
        let owner = json!({ "apiVersion": "apps/v1", "kind": "ReplicaSet", "name": "web", "uid": "web", "controller": true });
        let pod = json!({
            "metadata": { "ownerReferences": [owner] },
            "spec": { "nodeName": node, "containers": [{ "name": "web" }] },
            "status": { "phase": "Running", "conditions": [{ "type": "Ready", "status": "True" }] },
        });
        self.clusters[cluster].objects.put(&path, pod);
    }
}
