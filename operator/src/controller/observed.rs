//! The parts of Nodes, `NodeUpdate`s and the `UpdateManager` that the controller keeps in memory.

use std::collections::BTreeMap;
use std::sync::Arc;

use cluster::Role;
use jiff::Timestamp;
use kube::ResourceExt as _;
use kube::api::{DynamicObject, ObjectMeta};
use kube::core::Object;
use serde::Deserialize;
use serde_json::json;
use updates::api::{
    ClusterReport, NodeUpdate, NodeUpdateStatus, Phase, State, StoredSnapshots, UpdateManagerSpec,
    UpdateManagerStatus,
};
use updates::planner::{NodeCordon, oldest_ban};
use updates::{NodeRequest, PublicationDates, names};

use super::executor::MaintenanceConditions;
use super::plan_watch::ReleasedPlan;

/// Of a Node as the API sends it, what is looked at: the rest of it, images above all, is not even
/// taken apart.
pub(super) type SentNode = Object<SentSpec, SentStatus>;

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default)]
pub(super) struct SentSpec {
    unschedulable: bool,
    taints: Vec<SentTaint>,
}

#[derive(Debug, Clone, Deserialize)]
struct SentTaint {
    key: String,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct SentStatus {
    conditions: Vec<SentCondition>,
    addresses: Vec<SentAddress>,
    node_info: SentNodeInfo,
}

impl SentStatus {
    /// The node's first internal address.
    fn internal_address(&self) -> Option<String> {
        self.addresses
            .iter()
            .find(|a| a.type_ == "InternalIP")
            .map(|a| a.address.clone())
    }
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct SentNodeInfo {
    kubelet_version: String,
}

#[derive(Debug, Clone, Deserialize)]
struct SentCondition {
    #[serde(rename = "type")]
    type_: String,
    status: String,
    #[serde(default)]
    reason: String,
}

#[derive(Debug, Clone, Deserialize)]
struct SentAddress {
    #[serde(rename = "type")]
    type_: String,
    address: String,
}

/// The label that k3s puts on servers with an etcd of their own.
const ETCD: &str = "node-role.kubernetes.io/etcd";

/// A node.
#[derive(Debug, PartialEq)]
#[expect(
    clippy::struct_excessive_bools,
    reason = "the fields are independent flags"
)]
pub(super) struct NodeView {
    pub(super) uid: String,
    pub(super) labels: BTreeMap<String, String>,
    /// True if its condition Ready is True.
    pub(super) ready: bool,
    pub(super) server: bool,
    /// True if it has a member of etcd.
    pub(super) etcd: bool,
    /// True if it runs the API; a witness does not.
    pub(super) runs_api: bool,
    /// Node's own address.
    pub(super) address: Option<String>,
    pub(super) cordon: NodeCordon,
    /// True if it has the taint of nodes that wait for their drain.
    pub(super) awaits_drain: bool,
    /// Conditions by which others see that it is being updated.
    pub(super) maintenance: MaintenanceConditions,
    pub(super) run_requested: Option<Timestamp>,
    pub(super) request: Option<NodeRequest>,
    /// k3s that it runs, as in `v1.37.2+k3s1`.
    pub(super) version: String,
}

impl NodeView {
    pub(super) fn of(node: &SentNode) -> Self {
        let (labels, annotations) = (node.labels(), node.annotations());
        let status = node.status.as_ref();
        let etcd = labels.contains_key(ETCD);
        Self {
            uid: node.uid().unwrap_or_default(),
            ready: status.is_some_and(|s| {
                s.conditions
                    .iter()
                    .any(|c| c.type_ == "Ready" && c.status == "True")
            }),
            server: Role::of_node(labels) == Role::Server,
            etcd,
            runs_api: Role::runs_api(labels),
            address: status.and_then(SentStatus::internal_address),
            cordon: NodeCordon::of(node.spec.unschedulable, annotations.get(k3s::CORDON)),
            awaits_drain: node
                .spec
                .taints
                .iter()
                .any(|t| t.key == names::PENDING_TAINT),
            maintenance: MaintenanceConditions::from_types(
                status
                    .iter()
                    .flat_map(|s| &s.conditions)
                    // somebody else's are not ours to take back
                    .filter(|c| c.status == "True" && c.reason == MaintenanceConditions::REASON)
                    .map(|c| c.type_.as_str()),
            ),
            request: annotations
                .get(names::REQUEST_ANNOTATION)
                .and_then(|text| NodeRequest::from_annotation(text)),
            run_requested: annotations
                .get(names::RUN_ANNOTATION)
                .and_then(|at| at.parse().ok()),
            version: status.map_or_else(String::new, |s| s.node_info.kubelet_version.clone()),
            labels: labels.clone(),
        }
    }
}

/// Of `NodeUpdate`s what the controller looks at, with the ages that builds have in the fleet.
pub(super) fn node_updates() -> impl FnMut(&NodeUpdate) -> NodeUpdate {
    let mut builds = PublicationDates::default();
    move |object| {
        let ObjectMeta {
            name,
            owner_references,
            creation_timestamp,
            ..
        } = object.metadata.clone();
        let mut status = object.status.clone();
        if let Some(status) = &mut status {
            let (node, made) = (name.as_deref().unwrap_or_default(), creation_timestamp);
            builds.settle_dates(node, status, made.map(|t| t.0), Timestamp::now());
            if let Some(download) = &mut status.download {
                builds.share_names(&mut download.skipped_packages);
            }
        }
        let mut spec = object.spec.clone();
        if let Some(download) = &mut spec.download {
            builds.share_names(&mut download.packages);
        }
        NodeUpdate {
            metadata: ObjectMeta {
                name,
                owner_references,
                ..ObjectMeta::default()
            },
            spec,
            status,
        }
    }
}

/// The `UpdateManager`. Its schema is kept to by the API, but one that was stored under an older
/// schema may say anything.
#[derive(Debug, Clone, PartialEq)]
pub(super) struct ManagerView {
    pub(super) uid: Option<String>,
    pub(super) generation: Option<i64>,
    /// Settings, or the reason why they are not understood.
    pub(super) spec: Result<UpdateManagerSpec, String>,
    pub(super) check_requested: Option<String>,
    /// Time of the oldest ban after a crash.
    pub(super) oldest_ban: Option<Timestamp>,
    pub(super) status: UpdateManagerStatus,
}

impl ManagerView {
    pub(super) fn of(object: &DynamicObject) -> Self {
        let spec = object_field(object, "spec").map_or_else(
            || Ok(UpdateManagerSpec::default()),
            UpdateManagerSpec::deserialize,
        );
        Self {
            uid: object.uid(),
            generation: object.metadata.generation,
            spec: spec.map_err(|e| e.to_string()),
            check_requested: object.annotations().get(names::CHECK_ANNOTATION).cloned(),
            // the status of thousands of nodes is not copied for it
            oldest_ban: oldest_ban(&json!({
                "metadata": { "annotations": object.metadata.annotations },
                "spec": object_field(object, "spec"),
            })),
            // one that is not understood is written anew
            status: object_field(object, "status")
                .and_then(|status| UpdateManagerStatus::deserialize(status).ok())
                .unwrap_or_default(),
        }
    }
}

/// A top-level field of an object, unless it is missing or null.
fn object_field<'o>(object: &'o DynamicObject, name: &str) -> Option<&'o serde_json::Value> {
    object.data.get(name).filter(|part| !part.is_null())
}

/// All that is known, by name.
pub(super) struct ObservedCluster {
    /// The one `UpdateManager`, once somebody made it.
    pub(super) manager: Option<Arc<ManagerView>>,
    pub(super) nodes: BTreeMap<String, Arc<NodeView>>,
    pub(super) updates: BTreeMap<String, Arc<NodeUpdate>>,
    /// Plans, where the operator carries them out.
    pub(super) plans: BTreeMap<String, ReleasedPlan>,
    /// Answers of earlier clusters.
    pub(super) cluster_reports: Vec<ClusterReport>,
}

impl ObservedCluster {
    /// The `NodeUpdate` of the node with this name and UID. One of a namesake that is gone goes
    /// with that; until then the new node has none.
    pub(super) fn node_update_of(&self, name: &str, uid: &str) -> Option<&NodeUpdate> {
        let update = self.updates.get(name)?;
        update.belongs_to(uid).then_some(update.as_ref())
    }

    /// Phase of a node's update; None without one.
    pub(super) fn phase_of(&self, name: &str) -> Option<Phase> {
        Some(self.updates.get(name)?.spec.transaction.as_ref()?.phase)
    }

    /// The last report of each node whose agent has made one.
    pub(super) fn reports(&self) -> impl Iterator<Item = (&str, &NodeUpdateStatus)> {
        let updates = self.updates.iter();
        updates.filter_map(|(name, update)| Some((name.as_str(), update.status.as_ref()?)))
    }

    /// The reports of servers that are ready: what one said before it was lost holds no more.
    pub(super) fn server_reports(&self) -> impl Iterator<Item = (&str, &NodeUpdateStatus)> {
        self.reports().filter(|(name, _)| {
            self.nodes
                .get(*name)
                .is_some_and(|node| node.server && node.ready)
        })
    }

    /// Number of nodes that are not up to date, and whose last update did not come to a good end. A
    /// backoff stays where somebody has installed by hand what failed.
    pub(super) fn failed_nodes(&self) -> usize {
        let nodes = self
            .manager
            .iter()
            .flat_map(|manager| &manager.status.nodes);
        nodes
            .filter(|node| {
                node.rpm_packages.status == State::Pending
                    || node.ready_kernel.status == State::Pending
            })
            .filter_map(|node| self.updates.get(&node.id)?.spec.retry.as_ref())
            .count()
    }

    /// Time since which the oldest security fix is there that a node lacks.
    pub(super) fn oldest_missing_fix(&self) -> Option<Timestamp> {
        let fixes = self
            .reports()
            .flat_map(|(_, report)| report.missing_fixes());
        fixes.map(|fix| fix.since.0).min()
    }

    /// The snapshots in the stores, by the server that knows the newest; None without a schedule.
    pub(super) fn stored_snapshots(&self, now: Timestamp) -> Option<&StoredSnapshots> {
        let known = self
            .server_reports()
            .filter_map(|(_, report)| report.snapshots.as_ref());
        known.max_by_key(|snapshots| (!snapshots.is_overdue(now), snapshots.newest.as_ref()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_is_what_it_says() {
        let of = |node: serde_json::Value| {
            NodeView::of(&serde_json::from_value::<SentNode>(node).unwrap())
        };
        let mut node = json!({
            "metadata": { "name": "h1", "uid": "u", "labels": { "node-role.kubernetes.io/master": "true", "node-role.kubernetes.io/etcd": "true" } },
            "spec": { "podCIDR": "10.42.0.0/24" },
            "status": {
                "conditions": [{ "type": "MemoryPressure", "status": "False" }, { "type": "Ready", "status": "True" }],
                "addresses": [{ "type": "Hostname", "address": "h1" }, { "type": "InternalIP", "address": "10.79.0.11" }],
                "images": [{ "names": ["a"], "sizeBytes": 1 }],
            },
        });
        let view = of(node.clone());
        assert!(view.ready && view.server && view.etcd);
        assert_eq!(
            (
                view.uid.as_str(),
                view.address.as_deref(),
                view.cordon,
                view.run_requested
            ),
            ("u", Some("10.79.0.11"), NodeCordon::No, None)
        );
        node["spec"]["unschedulable"] = json!(true);
        assert_eq!(of(node.clone()).cordon, NodeCordon::Theirs);
        assert!(!of(node.clone()).awaits_drain);
        node["spec"]["taints"] = json!([{ "key": "a", "effect": "NoExecute" }, { "key": names::PENDING_TAINT, "effect": "PreferNoSchedule" }]);
        assert!(of(node.clone()).awaits_drain);
        node["metadata"]["annotations"] = json!({ k3s::CORDON: "h1 leaves the cluster", names::RUN_ANNOTATION: "2026-11-21T12:00:00Z" });
        let view = of(node.clone());
        assert_eq!(
            (view.cordon, view.run_requested),
            (NodeCordon::Theirs, "2026-11-21T12:00:00Z".parse().ok())
        );
        node["metadata"]["annotations"] =
            json!({ k3s::CORDON: names::CORDONED_FOR, names::RUN_ANNOTATION: "now" });
        node["status"]["conditions"][1]["status"] = json!("Unknown");
        node["metadata"]["labels"] = json!({});
        let view = of(node);
        assert_eq!(
            (
                view.cordon,
                view.run_requested,
                view.ready,
                view.server,
                view.etcd
            ),
            (NodeCordon::Ours, None, false, false, false)
        );
        let empty = of(json!({ "metadata": { "name": "new" }, "spec": {} }));
        assert!(!empty.ready && !empty.server);
        let only_etcd = of(
            json!({ "metadata": { "name": "h2", "labels": { "node-role.kubernetes.io/etcd": "true" } }, "spec": {} }),
        );
        assert!(only_etcd.server && only_etcd.etcd && !only_etcd.runs_api);
    }

    #[test]
    fn a_spec_that_is_not_understood_is_no_reason_to_stop() {
        let of =
            |object| ManagerView::of(&serde_json::from_value::<DynamicObject>(object).unwrap());
        let base = json!({ "apiVersion": "maintenance.virtuozzo.io/v1", "kind": "UpdateManager", "metadata": { "name": "default" } });
        assert!(
            of(base.clone())
                .spec
                .unwrap()
                .maintenance_windows
                .is_empty()
        );
        let mut object = base.clone();
        object["spec"] = json!({ "suspend": true });
        assert!(of(object.clone()).spec.unwrap().suspend);
        object["spec"] = json!({ "suspend": "perhaps" });
        object["status"] = json!({ "nodes": "none" });
        let view = of(object);
        assert!(
            view.spec.unwrap_err().contains("perhaps"),
            "the error names the invalid value"
        );
        assert_eq!(view.status, UpdateManagerStatus::default());
    }
}
