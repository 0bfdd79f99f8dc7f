//! The Nodes: registration, heartbeats, and the removal of the etcd member of a deleted Node.

use base64::prelude::{BASE64_STANDARD, Engine};
use jiff::Timestamp;
use kubernetes_fake_api::apply_merge_patch;
use serde_json::{Value, json};

use super::K3sProcess;
use crate::{HostId, State};

const NODES: &str = "/api/v1/nodes/";
const LEASES: &str = "/apis/coordination.k8s.io/v1/namespaces/kube-node-lease/leases/";
const ETCD_ROLE: &str = "node-role.kubernetes.io/etcd";
const MEMBER_NAME: &str = "etcd.k3s.cattle.io/node-name";
const MEMBER_ADDRESS: &str = "etcd.k3s.cattle.io/node-address";
const REMOVED_MEMBER: &str = "etcd.k3s.cattle.io/removed-node-name";
const UNINITIALIZED: &str = "node.cloudprovider.kubernetes.io/uninitialized";

/// The seconds between two renewals of the Lease of a node.
const HEARTBEAT_INTERVAL: i64 = 10;
/// The seconds for which a Node stays Ready without a heartbeat.
const HEARTBEAT_TIMEOUT: i64 = 40;

fn password_path(node: &str) -> String {
    format!("/api/v1/namespaces/kube-system/secrets/{node}.node-password.k3s")
}

impl State {
    /// Returns a Node of the newest cluster.
    pub fn node(&self, name: &str) -> Option<&Value> {
        self.clusters.last()?.objects.get(&format!("{NODES}{name}"))
    }

    /// Returns true if the Node waits for a cloud controller, which delays the readiness of an
    /// agent node (pkg/agent/netpol).
    pub(super) fn is_uninitialized(&self, name: &str) -> bool {
        self.node(name)
            .is_some_and(|node| node["spec"]["taints"][0]["key"] == UNINITIALIZED)
    }

    /// Returns false if another installation has registered the node name (pkg/nodepassword).
    pub(super) fn verify_node_password(
        &mut self,
        host: HostId,
        cluster: usize,
        node: &str,
    ) -> bool {
        let (disk, file) = (self.hosts[host].disk.clone(), "/etc/rancher/node/password");
        let password = disk
            .read(file)
            .unwrap_or_else(|| format!("password-{}", self.next_id()));
        disk.write(file, &password);

        let data = json!({ "hash": BASE64_STANDARD.encode(password) });
        let objects = &mut self.clusters[cluster].objects;
        if let Some(secret) = objects.get(&password_path(node)) {
            return secret["data"] == data;
        }
        objects.put(&password_path(node), json!({ "data": data }));
        true
    }

    /// Creates or updates the Node of a process. A kubelet registers only when it starts.
    pub(super) fn register_node(&mut self, host: HostId, cluster: usize, process: &K3sProcess) {
        let (name, address) = (&process.node_name, self.hosts[host].address);
        let path = format!("{NODES}{name}");
        let existing = self.clusters[cluster].objects.get(&path).cloned();
        let arguments = process.settings.values("kubelet-arg");
        let spec = if arguments.iter().any(|arg| arg == "cloud-provider=external") {
            json!({ "taints": [{ "key": UNINITIALIZED, "effect": "NoSchedule" }] })
        } else {
            json!({})
        };
        let mut node = existing.unwrap_or_else(
            || json!({ "metadata": { "creationTimestamp": self.now }, "spec": spec }),
        );

        let reported = json!({
            "metadata": {
                "labels": { "kubernetes.io/hostname": name },
                "annotations": { "k3s.io/node-args": json!(process.settings.node_args()).to_string() },
            },
            "status": {
                "addresses": [{ "type": "InternalIP", "address": address }],
                "nodeInfo": { "kubeletVersion": process.version, "architecture": "amd64" },
            },
        });
        apply_merge_patch(&mut node, &reported);
        if let Some((_, member)) = self.running_member(host) {
            let server = json!({
                "labels": { ETCD_ROLE: "true", "node-role.kubernetes.io/control-plane": "true" },
                "annotations": { MEMBER_NAME: member.name, MEMBER_ADDRESS: address },
            });
            apply_merge_patch(&mut node["metadata"], &server);
        }

        self.adapt_node(&mut node);
        self.clusters[cluster].objects.put(&path, node);
        self.send_heartbeat(cluster, name);
    }

    fn send_heartbeat(&mut self, cluster: usize, node: &str) {
        let lease = json!({ "spec": { "renewTime": format!("{:.6}", self.now) } });
        self.clusters[cluster]
            .objects
            .store(&format!("{LEASES}{node}"), lease);
        self.set_ready(cluster, node, "True");
    }

    fn set_ready(&mut self, cluster: usize, node: &str, status: &str) {
        let (objects, path) = (
            &mut self.clusters[cluster].objects,
            format!("{NODES}{node}"),
        );
        if objects
            .get(&path)
            .is_some_and(|node| node["status"]["conditions"][0]["status"] != status)
        {
            let ready =
                json!([{ "type": "Ready", "status": status, "lastTransitionTime": self.now }]);
            objects.change(&path, |node| node["status"]["conditions"] = ready);
        }
    }

    /// Renews the Leases of the running kubelets, and marks the other Nodes as unknown.
    pub(super) fn tick_nodes(&mut self) {
        if self.now.as_second() % HEARTBEAT_INTERVAL != 0 {
            return;
        }

        for cluster in 0..self.clusters.len() {
            if self.api_server(cluster).is_none() {
                continue;
            }

            let names: Vec<String> = self.clusters[cluster]
                .objects
                .under(NODES)
                .map(|(path, _)| path[NODES.len()..].to_owned())
                .collect();
            for name in names {
                if self.runs_kubelet(cluster, &name) {
                    self.send_heartbeat(cluster, &name);
                } else if self
                    .heartbeat_age(cluster, &name)
                    .is_none_or(|age| age >= HEARTBEAT_TIMEOUT)
                {
                    self.set_ready(cluster, &name, "Unknown");
                }
            }
        }
    }

    pub(crate) fn runs_kubelet(&self, cluster: usize, node: &str) -> bool {
        self.hosts
            .iter()
            .filter(|host| !host.is_isolated)
            .filter_map(|host| host.k3s.as_ref())
            .any(|k3s| k3s.ready && k3s.cluster == Some(cluster) && k3s.node_name == node)
    }

    fn heartbeat_age(&self, cluster: usize, node: &str) -> Option<i64> {
        let lease = self.clusters[cluster]
            .objects
            .get(&format!("{LEASES}{node}"))?;
        let renewed: Timestamp = lease["spec"]["renewTime"].as_str()?.parse().ok()?;
        Some(self.now.duration_since(renewed).as_secs())
    }

    /// Deletes a Node, if the Node exists, and runs the finalizers of k3s.
    pub fn delete_node(&mut self, cluster: usize, name: &str) {
        if let Some(node) = self.clusters[cluster]
            .objects
            .remove(&format!("{NODES}{name}"))
        {
            self.finalize_node(cluster, &node);
        }
    }

    /// Removes the password of a deleted Node, and the etcd member that its annotations name, even
    /// if another Node now uses that member (`pkg/etcd/member_controller.go`).
    pub(crate) fn finalize_node(&mut self, cluster: usize, node: &Value) {
        let name = node["metadata"]["name"].as_str().unwrap();
        self.clusters[cluster].objects.remove(&password_path(name));
        self.clusters[cluster]
            .objects
            .remove(&format!("{LEASES}{name}"));

        let annotations = &node["metadata"]["annotations"];
        let was_removed = annotations[REMOVED_MEMBER]
            .as_str()
            .is_some_and(|name| !name.is_empty());
        if node["metadata"]["labels"][ETCD_ROLE].is_null() || was_removed {
            return;
        }
        let member = self.clusters[cluster].members.iter().find(|member| {
            annotations[MEMBER_NAME] == member.name
                && annotations[MEMBER_ADDRESS] == json!(self.hosts[member.host].address)
        });
        if let Some(member) = member {
            self.remove_member(cluster, member.id);
        }
    }
}
