//! The parts of Nodes, `NodeUpdate`s and the `UpdateManager` that the controller keeps in memory.

mod node_clock;

use std::collections::BTreeMap;
use std::sync::Arc;

use config::Role;
use config::json::lenient;
use jiff::Timestamp;
use kube::ResourceExt as _;
use kube::api::{DynamicObject, ObjectMeta};
use kube::core::Object;
use kubernetes::Kured;
use serde::Deserialize;
use system::Clock;
use updates_api::api::{
    ClusterReport, FixRollouts, NodeUpdate, NodeUpdateSpec, NodeUpdateStatus, Phase,
    StoredSnapshots, UpdateManagerSpec, UpdateManagerStatus,
};
use updates_api::{
    NodeCordon, NodeRequest, OtherMaintenance, PublicationDates, Restrictions, StoredSpec,
    migration, names,
};
use updates_planner::DrainPause;

use super::maintenance_conditions::MaintenanceConditions;
use super::plan_watch::ReleasedPlan;
use node_clock::{ReportTimes, StateStarts};

/// The subset of a Node that the controller uses. The other fields, especially the image list, are
/// not deserialized.
pub(super) type PartialNode = Object<PartialSpec, PartialStatus>;

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default)]
pub(super) struct PartialSpec {
    unschedulable: bool,
    taints: Vec<PartialTaint>,
}

#[derive(Debug, Clone, Deserialize)]
struct PartialTaint {
    key: String,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct PartialStatus {
    conditions: Vec<PartialCondition>,
    addresses: Vec<PartialAddress>,
    node_info: PartialNodeInfo,
}

impl PartialStatus {
    /// Returns the maintenance that another tool reports in the conditions of Kubernetes 1.37.
    fn other_maintenance(&self) -> Option<OtherMaintenance> {
        let condition = self.conditions.iter().find(|c| {
            matches!(
                c.type_.as_str(),
                "MaintenanceInProgress" | "DrainInProgress"
            ) && c.status == "True"
                && c.reason != MaintenanceConditions::REASON
        })?;
        let tool = format!("the tool that has set the condition {}", condition.type_);
        Some(OtherMaintenance::new(&tool, condition.changed_at, None))
    }

    fn internal_address(&self) -> Option<String> {
        self.addresses
            .iter()
            .find(|a| a.type_ == "InternalIP")
            .map(|a| a.address.clone())
    }
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct PartialNodeInfo {
    kubelet_version: String,
}

#[derive(Debug, Clone, Deserialize)]
struct PartialCondition {
    #[serde(rename = "type")]
    type_: String,
    status: String,
    #[serde(default)]
    reason: String,
    #[serde(default, rename = "lastTransitionTime", deserialize_with = "lenient")]
    changed_at: Option<Timestamp>,
}

#[derive(Debug, Clone, Deserialize)]
struct PartialAddress {
    #[serde(rename = "type")]
    type_: String,
    address: String,
}

/// The label that k3s sets on servers that run an embedded etcd member.
const ETCD_LABEL: &str = "node-role.kubernetes.io/etcd";

#[derive(Debug, Clone, PartialEq)]
#[expect(
    clippy::struct_excessive_bools,
    reason = "the fields are independent flags"
)]
pub(super) struct NodeView {
    pub(super) uid: String,
    pub(super) labels: BTreeMap<String, String>,
    pub(super) ready: bool,
    /// The time since which the node has not been ready. `None` for a ready node.
    pub(super) unready_since: Option<Timestamp>,
    /// The drain or reboot of the node by another tool.
    pub(super) other_maintenance: Option<OtherMaintenance>,
    pub(super) server: bool,
    pub(super) etcd: bool,
    /// True if the node runs the Kubernetes API server. A witness runs no API server.
    pub(super) runs_api: bool,
    /// The node's first `InternalIP` address.
    pub(super) address: Option<String>,
    pub(super) cordon: NodeCordon,
    /// True if the node is schedulable, but still has the annotation of smartup's cordon.
    pub(super) has_stale_cordon: bool,
    /// True if the node has the taint that marks nodes with a pending drain.
    pub(super) awaits_drain: bool,
    pub(super) maintenance: MaintenanceConditions,
    pub(super) run_requested: Option<Timestamp>,
    pub(super) request: Option<NodeRequest>,
    /// The k3s version that the node runs, for example `v1.37.2+k3s1`.
    pub(super) version: String,
}

impl NodeView {
    pub(super) fn of(node: &PartialNode) -> Self {
        let labels = node.labels();
        let annotations = node.annotations();
        let status = node.status.as_ref();
        let etcd = labels.contains_key(ETCD_LABEL);
        let ready = status.and_then(|s| s.conditions.iter().find(|c| c.type_ == "Ready"));

        Self {
            uid: node.uid().unwrap_or_default(),
            ready: ready.is_some_and(|c| c.status == "True"),
            unready_since: ready
                .filter(|c| c.status != "True")
                .and_then(|c| c.changed_at),
            other_maintenance: status.and_then(PartialStatus::other_maintenance),
            server: Role::of_node(labels) == Role::Server,
            etcd,
            runs_api: Role::runs_api(labels),
            address: status.and_then(PartialStatus::internal_address),
            cordon: NodeCordon::of(node.spec.unschedulable, annotations.get(kubernetes::CORDON)),
            has_stale_cordon: kubernetes::is_cordon_stale(node.spec.unschedulable, annotations),
            awaits_drain: node
                .spec
                .taints
                .iter()
                .any(|t| t.key == names::PENDING_TAINT),
            maintenance: MaintenanceConditions::from_types(
                status
                    .iter()
                    .flat_map(|s| &s.conditions)
                    // Ignore conditions that other tools set, so that the controller never resets
                    // them.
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

/// Returns a function that converts a Node. A node writes the times of its own conditions, so the
/// function converts those times to the controller's clock.
pub(super) fn node_views(clock: Clock) -> impl FnMut(&PartialNode) -> NodeView {
    let (mut outages, mut maintenances) = (StateStarts::default(), StateStarts::default());
    move |node| {
        let (mut view, now) = (NodeView::of(node), clock.now());
        view.unready_since =
            outages.observe(view.uid.clone(), !view.ready, view.unready_since, now);

        let is_in_maintenance = view.other_maintenance.is_some();
        let since = maintenances.observe(view.uid.clone(), is_in_maintenance, None, now);
        if let Some(other) = &mut view.other_maintenance {
            let limit = OtherMaintenance::new(&other.tool, since, None).until;
            other.until = other.until.into_iter().chain(limit).min();
        }
        view
    }
}

/// A `NodeUpdate` as the controller reads it. Each node writes its own status, and another version of the
/// operator can have written the spec. Neither may fail the list of all objects.
#[derive(Debug, Clone, Deserialize, kube::Resource)]
#[resource(inherit = NodeUpdate)]
pub(super) struct StoredUpdate {
    metadata: ObjectMeta,
    #[serde(deserialize_with = "keep_error")]
    spec: Result<NodeUpdateSpec, UnusableSpec>,
    /// `None` if the status is missing or invalid. The state of the node is then unknown.
    #[serde(default, deserialize_with = "lenient")]
    status: Option<NodeUpdateStatus>,
}

impl StoredUpdate {
    /// Returns the time of the last change of the status, which the API server has recorded.
    fn status_written_at(&self) -> Option<Timestamp> {
        self.managed_fields()
            .iter()
            .filter(|entry| entry.subresource.as_deref() == Some("status"))
            .filter_map(|entry| Some(entry.time.as_ref()?.0))
            .max()
    }
}

impl TryFrom<StoredUpdate> for NodeUpdate {
    type Error = UnusableSpec;

    fn try_from(stored: StoredUpdate) -> Result<Self, UnusableSpec> {
        Ok(Self {
            metadata: stored.metadata,
            spec: stored.spec?,
            status: stored.status,
        })
    }
}

/// The reason why no decision may use the spec of a `NodeUpdate`.
#[derive(Debug, Clone, PartialEq)]
pub(super) enum UnusableSpec {
    Unreadable(String),
    /// An earlier release has written the spec. The merge patch converts the spec.
    Outdated(serde_json::Value),
}

fn keep_error<'de, D: serde::Deserializer<'de>>(
    deserializer: D,
) -> Result<Result<NodeUpdateSpec, UnusableSpec>, D::Error> {
    let spec = serde_json::Value::deserialize(deserializer)?;
    if let Some(patch) = migration::node_update_spec_patch(&spec) {
        return Ok(Err(UnusableSpec::Outdated(patch)));
    }
    Ok(serde_json::from_value(spec).map_err(|e| UnusableSpec::Unreadable(e.to_string())))
}

pub(super) type CachedUpdate = Result<Arc<NodeUpdate>, UnusableSpec>;

/// Returns a function that reduces a `NodeUpdate` to the fields that the controller uses. The
/// function also converts the times of the host to the controller's clock, and replaces the publication
/// dates of builds with the dates known across all nodes.
pub(super) fn node_updates(clock: Clock) -> impl FnMut(&StoredUpdate) -> CachedUpdate {
    let (mut builds, mut times) = (PublicationDates::default(), ReportTimes::default());
    move |object| {
        let ObjectMeta {
            name,
            owner_references,
            creation_timestamp,
            ..
        } = object.metadata.clone();

        let node = name.as_deref().unwrap_or_default();
        let mut status = object.status.clone();
        times.replace(
            node,
            status.as_mut(),
            object.status_written_at(),
            clock.now(),
        );
        if let Some(status) = &mut status {
            let created_at = creation_timestamp.as_ref().map(|t| t.0);
            builds.settle_dates(node, status, created_at, clock.now());
            for run in &mut status.history {
                run.changes = Vec::new();
            }
            if let Some(download) = &mut status.download {
                builds.share_names(&mut download.skipped_packages);
            }
        }

        let mut spec = object.spec.clone()?;
        if let Some(download) = &mut spec.download {
            builds.share_names(&mut download.packages);
        }

        Ok(Arc::new(NodeUpdate {
            metadata: ObjectMeta {
                name,
                owner_references,
                creation_timestamp,
                ..ObjectMeta::default()
            },
            spec,
            status,
        }))
    }
}

/// The cached state of the `UpdateManager`. The API server validates the schema, but an object that
/// was stored under an older schema can be invalid.
#[derive(Debug, Clone, PartialEq)]
pub(super) struct ManagerView {
    pub(super) uid: Option<String>,
    pub(super) generation: Option<i64>,
    /// The settings in force, including the suspension and the bans of the commands.
    pub(super) spec: Result<UpdateManagerSpec, String>,
    /// True during the emergency stop, which an invalid setting does not end.
    pub(super) is_stopped: bool,
    pub(super) check_requested: Option<String>,
    /// The value of [`names::FIX_ANNOTATION`].
    pub(super) fixes: FixRollouts,
    /// The value of [`names::LOOKUP_ANNOTATION`].
    pub(super) lookups: FixRollouts,
    /// The value of [`names::RELEASE_ANNOTATION`].
    pub(super) release_requested: Option<String>,
    /// The value of [`names::TEST_NOTIFICATION_ANNOTATION`].
    pub(super) test_requested: Option<String>,
    /// The value of [`names::CLUSTER_NAME_ANNOTATION`].
    pub(super) cluster_name: Option<String>,
    /// The readable fields of the status.
    pub(super) status: UpdateManagerStatus,
    /// The name of a field of the status that this version cannot read, with the reason.
    pub(super) unreadable: Option<(String, String)>,
    /// The merge patch that converts the status, if an earlier release has written the status.
    pub(super) migration: Option<serde_json::Value>,
}

impl ManagerView {
    pub(super) fn of(object: &DynamicObject) -> Self {
        let spec = object_field(object, "spec").map_or_else(
            || Ok(UpdateManagerSpec::default()),
            migration::read_manager_spec,
        );
        let spec = spec.map_err(|e| e.to_string()).and_then(|mut spec| {
            Restrictions::of(object.annotations()).add_to(&mut spec)?;
            Ok(spec)
        });
        let (status, unreadable) = read_status(object);

        Self {
            cluster_name: object
                .annotations()
                .get(names::CLUSTER_NAME_ANNOTATION)
                .cloned(),
            uid: object.uid(),
            generation: object.metadata.generation,
            is_stopped: spec.as_ref().map_or_else(
                |_| StoredSpec::is_stopped(object),
                UpdateManagerSpec::is_stopped,
            ),
            spec,
            check_requested: object.annotations().get(names::CHECK_ANNOTATION).cloned(),
            fixes: FixRollouts::read(object.annotations(), names::FIX_ANNOTATION),
            lookups: FixRollouts::read(object.annotations(), names::LOOKUP_ANNOTATION),
            release_requested: object.annotations().get(names::RELEASE_ANNOTATION).cloned(),
            test_requested: object
                .annotations()
                .get(names::TEST_NOTIFICATION_ANNOTATION)
                .cloned(),
            status,
            unreadable,
            migration: object_field(object, "status").and_then(migration::manager_status_patch),
        }
    }
}

/// Returns the readable fields of the status, and the name and the error of the first other field.
fn read_status(object: &DynamicObject) -> (UpdateManagerStatus, Option<(String, String)>) {
    let Some(stored) = object_field(object, "status") else {
        return Default::default();
    };
    if let Ok(status) = UpdateManagerStatus::deserialize(stored) {
        return (status, None);
    }

    let (mut readable, mut unreadable) = (serde_json::Map::new(), None);
    for (field, value) in stored.as_object().into_iter().flatten() {
        match UpdateManagerStatus::deserialize(serde_json::json!({ field: value })) {
            Ok(_) => drop(readable.insert(field.clone(), value.clone())),
            Err(error) => unreadable = unreadable.or(Some((field.clone(), error.to_string()))),
        }
    }
    (config::json::read_or_default(&readable.into()), unreadable)
}

/// Returns a top-level field of an object, or `None` if the field is missing or null.
fn object_field<'o>(object: &'o DynamicObject, name: &str) -> Option<&'o serde_json::Value> {
    object.data.get(name).filter(|part| !part.is_null())
}

/// A snapshot of all objects that the controller observes. The maps are keyed by object name.
pub(super) struct ObservedCluster {
    /// The `UpdateManager` singleton. `None` if the object has not been created.
    pub(super) manager: Option<Arc<ManagerView>>,
    pub(super) nodes: BTreeMap<String, Arc<NodeView>>,
    pub(super) updates: BTreeMap<String, Arc<NodeUpdate>>,
    /// The upgrade Plans by name, each with the result of resolving the release. Empty unless the
    /// operator executes upgrade Plans.
    pub(super) plans: BTreeMap<String, ReleasedPlan>,
    /// The latest rollout status reports of the upstream clusters, which are updated before this
    /// cluster.
    pub(super) cluster_reports: Vec<ClusterReport>,
    /// The installations of kured that run on at least one node.
    pub(super) kured: Vec<Kured>,
}

impl ObservedCluster {
    pub(super) fn is_stopped(&self) -> bool {
        self.manager
            .as_ref()
            .is_some_and(|manager| manager.is_stopped)
    }

    /// Returns the `NodeUpdate` of the node with this name and UID. A recreated node has no
    /// `NodeUpdate` until the object of the deleted node with the same name is garbage-collected.
    pub(super) fn node_update_of(&self, name: &str, uid: &str) -> Option<&NodeUpdate> {
        let update = self.updates.get(name)?;
        update.belongs_to(uid).then_some(update.as_ref())
    }

    /// Returns the name of the cluster. A cluster without a name is named after its first server.
    /// The result is one short line, so that a notification has room for the verdict after the name.
    pub(super) fn name(&self) -> String {
        const MAX_BYTES: usize = 100;

        let name = self
            .manager
            .as_ref()
            .and_then(|m| m.cluster_name.clone())
            .unwrap_or_else(|| match self.nodes.iter().find(|(_, node)| node.server) {
                Some((server, _)) => format!("Cluster of {server}"),
                None => "Cluster".to_owned(),
            });

        let mut name = name.replace(char::is_control, " ");
        if name.len() > MAX_BYTES {
            name.truncate(name.floor_char_boundary(MAX_BYTES));
            name.push('\u{2026}');
        }
        name
    }

    /// Formats a time in the time zone of the maintenance windows, with a format of `strftime`.
    pub(super) fn format_time(&self, at: Timestamp, format: &str) -> String {
        match self.manager.as_ref().and_then(|m| m.spec.as_ref().ok()) {
            Some(spec) => spec.format_time(at, format),
            None => UpdateManagerSpec::default().format_time(at, format),
        }
    }

    /// Returns true for a control plane node, and for any other node that may run a member of etcd.
    pub(super) fn is_server(&self, name: &str) -> bool {
        let Some(node) = self.nodes.get(name) else {
            return false;
        };
        let update = self.node_update_of(name, &node.uid);
        node.server || update.is_some_and(NodeUpdate::may_run_etcd)
    }

    /// Returns the most urgent reason why kured pauses all drains and reboots at `now`.
    pub(super) fn drain_pause(&self, now: Timestamp) -> Option<DrainPause> {
        let is_node = |name: &str| self.nodes.contains_key(name);
        let obstacles = self
            .kured
            .iter()
            .filter_map(|kured| kured.obstacle(is_node, now));
        let obstacle = obstacles.min_by_key(|obstacle| obstacle.is_expected)?;
        Some(DrainPause {
            message: obstacle.message,
            remedy: obstacle.remedy,
            is_expected: obstacle.is_expected,
        })
    }

    /// Returns true if the nodes run another distribution than k3s.
    pub(super) fn is_other_distribution(&self) -> bool {
        kubernetes::is_other_distribution(self.nodes.values().map(|node| node.version.as_str()))
    }

    /// Returns the phase of a node's update, or `None` if no update is in progress.
    pub(super) fn phase_of(&self, name: &str) -> Option<Phase> {
        Some(self.updates.get(name)?.spec.transaction.as_ref()?.phase())
    }

    /// Returns the latest status of each node whose update agent has reported a status.
    pub(super) fn reports(&self) -> impl Iterator<Item = (&str, &NodeUpdateStatus)> {
        self.updates
            .iter()
            .filter_map(|(name, update)| Some((name.as_str(), update.status.as_ref()?)))
    }

    /// Returns the status reports of the servers that are ready. The report of a server that is not
    /// ready may be outdated.
    pub(super) fn server_reports(&self) -> impl Iterator<Item = (&str, &NodeUpdateStatus)> {
        self.reports().filter(|(name, _)| {
            self.nodes
                .get(*name)
                .is_some_and(|node| node.server && node.ready)
        })
    }

    /// Returns the number of nodes that have both pending updates and a backoff from an
    /// unsuccessful update. The backoff alone is not sufficient, because a backoff remains after a
    /// user installs the failed update manually.
    pub(super) fn failed_nodes(&self) -> usize {
        self.manager
            .iter()
            .flat_map(|manager| &manager.status.nodes)
            .filter(|node| node.rpm_packages.has_due_work() || node.ready_kernel.has_due_work())
            .filter_map(|node| self.updates.get(&node.id)?.spec.retry.as_ref())
            .count()
    }

    /// Returns the state of the etcd snapshots in the backup targets, as reported by a ready
    /// server. Prefers a report that is not overdue, and then the report with the newest snapshot.
    /// Returns `None` if no ready server reports scheduled snapshots.
    pub(super) fn stored_snapshots(&self, now: Timestamp) -> Option<&StoredSnapshots> {
        let known = self
            .server_reports()
            .filter_map(|(_, report)| report.snapshots.as_ref());
        known.max_by_key(|snapshots| (!snapshots.is_overdue(now), snapshots.newest.as_ref()))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn parses_the_relevant_fields_of_a_node() {
        let of = |node: serde_json::Value| {
            NodeView::of(&serde_json::from_value::<PartialNode>(node).unwrap())
        };
        let mut node = json!({
            "metadata": { "name": "h1", "uid": "u", "labels": { "node-role.kubernetes.io/control-plane": "true", "node-role.kubernetes.io/etcd": "true" } },
            "spec": { "podCIDR": "10.42.0.0/24" },
            "status": {
                "conditions": [{ "type": "MemoryPressure", "status": "False" }, { "type": "Ready", "status": "True", "lastTransitionTime": "2026-11-21T11:00:00Z" }],
                "addresses": [{ "type": "Hostname", "address": "h1" }, { "type": "InternalIP", "address": "10.79.0.11" }],
                "images": [{ "names": ["a"], "sizeBytes": 1 }],
            },
        });
        let view = of(node.clone());
        assert!(view.ready && view.server && view.etcd);
        assert_eq!(view.unready_since, None);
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
        node["metadata"]["annotations"] = json!({ kubernetes::CORDON: "h1 leaves the cluster", names::RUN_ANNOTATION: "2026-11-21T12:00:00Z" });
        let view = of(node.clone());
        assert_eq!(
            (view.cordon, view.run_requested),
            (NodeCordon::Theirs, "2026-11-21T12:00:00Z".parse().ok())
        );
        node["metadata"]["annotations"] = json!({ kubernetes::CORDON: names::UPDATE_CORDON_REASON, names::RUN_ANNOTATION: "now" });
        node["status"]["conditions"][1]["status"] = json!("Unknown");
        node["metadata"]["labels"] = json!({});
        let view = of(node);
        assert_eq!(view.unready_since, "2026-11-21T11:00:00Z".parse().ok());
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
    fn only_the_conditions_of_another_tool_make_a_node_unavailable() {
        let day_later = "2026-11-22T11:00:00Z".parse::<Timestamp>().ok();
        for (name, status, reason, until) in [
            ("MaintenanceInProgress", "True", "Firmware", day_later),
            ("DrainInProgress", "True", "Firmware", day_later),
            ("DrainInProgress", "False", "Firmware", None),
            ("MaintenancePlanned", "True", "Firmware", None),
            (
                "DrainInProgress",
                "True",
                MaintenanceConditions::REASON,
                None,
            ),
        ] {
            let condition = json!({ "type": name, "status": status, "reason": reason, "lastTransitionTime": "2026-11-21T11:00:00Z" });
            let node = json!({ "metadata": { "name": "h1" }, "spec": {}, "status": { "conditions": [condition] } });
            let view = NodeView::of(&serde_json::from_value::<PartialNode>(node).unwrap());

            let found = view.other_maintenance.map(|other| other.until.unwrap());
            assert_eq!(found, until, "{name} {status} {reason}");
        }
    }

    #[test]
    fn an_invalid_status_affects_only_its_node() {
        let spec = NodeUpdateSpec::new(
            updates_api::UpdateStage::Fast,
            updates_api::NodePolicy::Auto,
            "",
        );
        let object = json!({ "metadata": { "name": "h1" }, "spec": spec, "status": { "reportedAt": "soon" } });
        assert!(serde_json::from_value::<NodeUpdate>(object.clone()).is_err());

        let cached = node_updates(Clock::default())(&serde_json::from_value(object).unwrap());
        let cached = cached.unwrap();
        assert_eq!((&cached.spec, &cached.status), (&spec, &None));
    }

    #[test]
    fn tolerates_an_invalid_spec_and_status() {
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
        object["spec"] = json!({ "suspend": false });
        object["metadata"]["annotations"] = json!({ names::SUSPEND_ANNOTATION: "abort" });
        assert!(of(object.clone()).spec.unwrap().suspension.abort);
        object["spec"] = json!({ "suspend": "perhaps" });
        object["status"] = json!({ "nodes": "none" });
        let view = of(object);
        assert!(
            view.spec.unwrap_err().contains("perhaps"),
            "the error names the invalid value"
        );
        assert_eq!(view.status, UpdateManagerStatus::default());
        assert_eq!(view.unreadable.unwrap().0, "nodes");
    }

    #[test]
    fn the_times_of_a_node_are_never_in_the_future() {
        let (clock, future) = (Clock::default(), "2999-01-01T00:00:00Z");
        let condition = json!({ "type": "Ready", "status": "False", "lastTransitionTime": future });
        let node = json!({ "metadata": { "name": "h1" }, "spec": {}, "status": { "conditions": [condition] } });
        let view = node_views(clock.clone())(&serde_json::from_value(node).unwrap());
        assert!(view.unready_since.unwrap() <= clock.now());

        let written = "2020-01-01T00:00:00Z";
        let update = json!({
            "metadata": { "name": "h1", "managedFields": [{ "subresource": "status", "time": written }] },
            "spec": { "stage": "fast", "requestedStage": "auto", "check": "" },
            "status": { "agentVersion": "1", "reportedAt": future, "kernel": "6.1", "check": "" },
        });
        let cached = node_updates(clock)(&serde_json::from_value(update).unwrap()).unwrap();
        assert_eq!(
            cached.status.as_ref().unwrap().reported_at.0.to_string(),
            written
        );
    }

    #[test]
    fn a_node_cannot_claim_a_maintenance_without_an_end() {
        for time in [None, Some("2999-01-01T00:00:00Z")] {
            let condition = serde_json::json!({ "type": "DrainInProgress", "status": "True", "lastTransitionTime": time });
            let node = serde_json::json!({ "metadata": { "name": "h1" }, "spec": {}, "status": { "conditions": [condition] } });

            let clock = Clock::default();
            let other = node_views(clock.clone())(&serde_json::from_value(node).unwrap())
                .other_maintenance
                .unwrap();
            assert!(other.is_active(clock.now()));
            assert!(!other.is_active(clock.now() + jiff::SignedDuration::from_hours(24)));
        }
    }
}
