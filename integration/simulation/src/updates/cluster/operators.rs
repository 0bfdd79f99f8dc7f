//! The operators of Longhorn, Rook and Strimzi, with their default settings.

use std::collections::BTreeMap;

use jiff::Timestamp;
use kubernetes_fake_api::Objects;
use serde_json::{Value, json};

use super::app::{LONGHORN_NAMESPACE, ROOK_NAMESPACE};
use super::storage::{Provider, Replica, Storage};
use super::{Software, Workloads};
use crate::{HostId, NAMES};

const LONGHORN_CRD: &str =
    "/apis/apiextensions.k8s.io/v1/customresourcedefinitions/volumes.longhorn.io";

/// A PDB that an operator creates and deletes.
#[derive(Debug)]
pub(super) struct Budget {
    pub name: String,
    /// The indexes of the workloads that the PDB selects. Each workload has one pod.
    pub apps: Vec<usize>,
    pub required: usize,
    namespace: &'static str,
    metadata: Value,
    spec: Value,
}

impl Budget {
    fn of_rook(name: String, apps: Vec<usize>, labels: &Value, max_unavailable: usize) -> Self {
        let owner = json!({ "apiVersion": "ceph.rook.io/v1", "kind": "CephCluster", "name": "ceph", "uid": "ceph", "controller": true });
        Self {
            name,
            required: apps.len().saturating_sub(max_unavailable),
            apps,
            namespace: ROOK_NAMESPACE,
            metadata: json!({ "ownerReferences": [owner] }),
            spec: json!({ "selector": { "matchLabels": labels }, "maxUnavailable": max_unavailable }),
        }
    }

    fn object(&self, healthy: usize) -> (String, Value) {
        let object = json!({
            "apiVersion": "policy/v1",
            "kind": "PodDisruptionBudget",
            "metadata": self.metadata,
            "spec": self.spec,
            "status": {
                "currentHealthy": healthy,
                "desiredHealthy": self.required,
                "disruptionsAllowed": healthy.saturating_sub(self.required),
                "expectedPods": self.apps.len(),
            },
        });

        let (namespace, name) = (self.namespace, &self.name);
        (
            format!("/apis/policy/v1/namespaces/{namespace}/poddisruptionbudgets/{name}"),
            object,
        )
    }
}

impl Workloads {
    /// Replaces the PDBs of Longhorn and Rook.
    pub fn rewrite_budgets(&mut self) {
        let mut budgets: Vec<_> = self
            .nodes
            .keys()
            .filter_map(|host| self.longhorn_budget(*host))
            .collect();
        if let Some(ceph) = self.storage.iter().find(|s| s.provider == Provider::Rook) {
            budgets.extend(self.rook_budgets(ceph));
        }
        self.budgets = budgets;
    }

    /// An instance manager loses its PDB on a cordoned node without an attached volume, if each of its
    /// replicas has a healthy copy on a schedulable node.
    fn longhorn_budget(&self, host: HostId) -> Option<Budget> {
        let manager = self.pinned_apps(Software::InstanceManager, host).next()?;
        let is_needed = self.storage.iter().any(|volume| {
            let Provider::Longhorn { app, .. } = volume.provider else {
                return false;
            };
            let has_copy = volume
                .healthy_hosts()
                .any(|other| !self.nodes[&other].is_cordoned);
            self.pods_of(app).any(|pod| pod.host() == Some(host))
                || (volume.replicas.contains_key(&host) && !has_copy)
        });

        let is_protected = is_needed || !self.nodes[&host].is_cordoned;
        (is_protected && self.ready_pods(manager) > 0).then(|| Budget {
            name: self.apps[manager].name.clone(),
            apps: vec![manager],
            required: 1,
            namespace: LONGHORN_NAMESPACE,
            metadata: json!({}),
            spec: json!({ "selector": { "matchLabels": self.apps[manager].labels() }, "minAvailable": 1 }),
        })
    }

    /// One PDB covers all OSDs. While a host is down or recovers, each other host has a PDB that allows
    /// no disruption instead.
    fn rook_budgets(&self, ceph: &Storage) -> Vec<Budget> {
        let osds = |host: HostId| self.pinned_apps(Software::Osd, host);
        let hosts = ceph.replicas.keys().copied();

        let Some(draining) = hosts.clone().find(|host| !ceph.replicas[host].is_healthy()) else {
            let labels = json!({ "app": "rook-ceph-osd" });
            let apps = hosts.flat_map(osds).collect();
            return vec![Budget::of_rook("rook-ceph-osd".into(), apps, &labels, 1)];
        };
        hosts
            .filter(|host| *host != draining)
            .map(|host| {
                let name = format!("rook-ceph-osd-host-{}", NAMES[host]);
                let labels = json!({ "topology-location-host": NAMES[host] });
                Budget::of_rook(name, osds(host).collect(), &labels, 0)
            })
            .collect()
    }

    /// Deletes a pod that the Drain Cleaner has marked, if all other pods of its workload are ready.
    /// Returns the index of that pod.
    pub fn restart_marked_pod(&mut self, now: Timestamp) -> Option<usize> {
        let index = self.pods.iter().position(|pod| {
            let has_ready_siblings = |app: usize| {
                let others = self.pods_of(app).filter(|other| other.name != pod.name);
                others.filter(|other| other.seems_ready()).count() + 1 >= self.apps[app].replicas
            };
            pod.is_marked && !pod.is_deleted() && pod.app().is_some_and(has_ready_siblings)
        })?;

        self.pods[index].shown.deleted = Some(now);
        Some(index)
    }

    /// Stores the changed PDBs and custom resources of the operators, and removes the old PDBs.
    pub(super) fn publish_operators(&mut self, objects: &mut Objects) {
        let mut wanted = BTreeMap::new();
        for budget in &self.budgets {
            let (path, object) = budget.object(self.healthy_pods(&budget.apps));
            wanted.insert(path, object);
        }
        for storage in &self.storage {
            wanted.extend(match storage.provider {
                Provider::Longhorn { desired, .. } => longhorn_objects(storage, desired),
                Provider::Rook => vec![ceph_cluster(storage)],
            });
        }

        for path in self.operator_objects.keys() {
            if !wanted.contains_key(path) {
                objects.remove(path);
            }
        }
        for (path, object) in &wanted {
            if self.operator_objects.get(path) != Some(object) {
                objects.store(path, object.clone());
            }
        }
        self.operator_objects = wanted;
    }
}

fn ceph_cluster(ceph: &Storage) -> (String, Value) {
    let health = if ceph.degraded_since.is_some() {
        "HEALTH_WARN"
    } else {
        "HEALTH_OK"
    };
    (
        format!("/apis/ceph.rook.io/v1/namespaces/{ROOK_NAMESPACE}/cephclusters/ceph"),
        json!({ "apiVersion": "ceph.rook.io/v1", "kind": "CephCluster", "status": { "ceph": { "health": health } } }),
    )
}

/// Returns the CRD, and the objects of a volume. The volume is always attached.
fn longhorn_objects(volume: &Storage, desired: usize) -> Vec<(String, Value)> {
    let object = |kind: &str, name: &str, spec: Value, status: Value| {
        let plural = kind.to_lowercase() + "s";
        (
            format!("/apis/longhorn.io/v1beta2/namespaces/{LONGHORN_NAMESPACE}/{plural}/{name}"),
            json!({ "apiVersion": "longhorn.io/v1beta2", "kind": kind, "spec": spec, "status": status }),
        )
    };
    let name = volume.name.as_str();
    let crd =
        json!({ "apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition" });
    let mut objects = vec![(LONGHORN_CRD.to_owned(), crd)];

    let mut modes = BTreeMap::new();
    for (host, replica) in &volume.replicas {
        let (mode, healthy_at, failed_at) = match replica {
            Replica::Healthy { since } => ("RW", since.to_string(), String::new()),
            Replica::Failed { since } => ("ERR", since.to_string(), since.to_string()),
            Replica::Rebuilding { .. } => ("WO", String::new(), String::new()),
        };
        let replica = format!("{name}-r-{}", NAMES[*host]);
        let spec = json!({ "volumeName": name, "nodeID": NAMES[*host], "healthyAt": healthy_at, "failedAt": failed_at });
        objects.push(object("Replica", &replica, spec, json!({})));
        modes.insert(replica, mode);
    }

    let robustness = match volume.healthy_hosts().count() {
        0 => "faulted",
        healthy if healthy < desired => "degraded",
        _ => "healthy",
    };
    objects.push(object(
        "Engine",
        &format!("{name}-e-0"),
        json!({ "volumeName": name }),
        json!({ "replicaModeMap": modes }),
    ));
    objects.push(object(
        "Volume",
        name,
        json!({ "numberOfReplicas": desired }),
        json!({ "state": "attached", "robustness": robustness }),
    ));
    objects
}
