//! The `UpdateManager`: settings and status of all updates.

use std::collections::BTreeMap;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::{Condition, Time};
use kube::CustomResource;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::group_status::GroupStandings;
use super::reason::{Reason, State};
use super::schema;
use super::settings::{
    AlertSilences, Approval, BlockingAlerts, CrashBans, DrainSettings, HostRules, NodeMarks,
    NotifySettings, PhaseTimeouts, Reboots, SecurityDelays, StageDelays,
};
use crate::{
    BootId, CaBundle, CrashHold, CronJobName, EarlierCluster, GroupName, IntOrPercent, K3sRelease,
    K3sTarget, MaintenanceWindow, MarkName, NodeGroup, NodeGroups, PackageName, PatchName,
    PodSelector, SuspectGroup, UpdateStage, WindowDuration,
};

/// Settings for the updates of all nodes of the cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema, CustomResource)]
#[serde(rename_all = "camelCase")]
#[kube(
    group = "maintenance.virtuozzo.io",
    version = "v1",
    kind = "UpdateManager",
    plural = "updatemanagers",
    singular = "updatemanager",
    namespaced,
    status = "UpdateManagerStatus",
    derive = "PartialEq",
    doc = "Smart updates of the cluster's nodes: what is wanted, and how each node stands.",
    printcolumn = r#"{"name":"Suspended","type":"boolean","jsonPath":".spec.suspend"}"#,
    printcolumn = r#"{"name":"Nodes","type":"integer","jsonPath":".status.summary.nodes"}"#,
    printcolumn = r#"{"name":"Up-to-date","type":"integer","jsonPath":".status.summary.upToDate"}"#,
    printcolumn = r#"{"name":"Pending","type":"integer","jsonPath":".status.summary.pending"}"#,
    printcolumn = r#"{"name":"Held","type":"integer","jsonPath":".status.summary.suspended"}"#,
    printcolumn = r#"{"name":"Unknown","type":"integer","jsonPath":".status.summary.unknown"}"#,
    printcolumn = r#"{"name":"Age","type":"date","jsonPath":".metadata.creationTimestamp"}"#
)]
#[expect(
    clippy::struct_excessive_bools,
    reason = "each is a switch of the user's"
)]
pub struct UpdateManagerSpec {
    /// Times in which an update may start. None: at any time.
    #[serde(default)]
    #[schemars(length(max = 64))]
    pub maintenance_windows: Vec<MaintenanceWindow>,
    /// Builds of packages that are not installed: <name>-<version>-<release>.<arch>, as in
    /// bash-4.2.46-34.vl7.x86_64, or Debian's <name>=<version>.
    #[serde(default)]
    #[schemars(length(max = 4096), extend("x-kubernetes-list-type" = "set"))]
    pub banned_packages: Vec<PackageName>,
    /// Live patches that are not installed: X-Y-rZ, as in 123-4-r5.
    #[serde(default)]
    #[schemars(length(max = 4096), extend("x-kubernetes-list-type" = "set"))]
    pub banned_patches: Vec<PatchName>,
    /// k3s that the nodes shall run, updated like their packages, servers first: patch (the newest
    /// patch release of the minor version that they run), a channel of k3s's releases (stable,
    /// latest, v1.37), or a release, as in v1.37.3+k3s1. Absent: k3s stays as it is.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(with = "K3sTarget")]
    pub k3s_version: Option<K3sTarget>,
    /// true: no update starts on any node.
    #[serde(default)]
    pub suspend: bool,
    /// true: no update starts on nodes that serve storage.
    #[serde(default = "default_true")]
    pub suspend_storage_nodes: bool,
    /// Labels that all nodes have that serve storage, and no others. None: nodes with a vstorage
    /// service.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub storage_node_selector: BTreeMap<String, String>,
    /// The andon cord. true: no update starts on any node, and one that has not touched its node
    /// yet is given back; one that has is finished.
    #[serde(default)]
    pub halted: bool,
    /// So many nodes may be updated, or not be ready, at once: a number, or a share of all, as in
    /// 10%. Of servers never more than one is updated at a time. Default: 1.
    #[serde(default = "one_node")]
    pub max_unavailable: IntOrPercent,
    /// Labels of nodes that say in which rack, zone or the like a node is. Of nodes with the same
    /// value of one of them never more than one is updated, or not ready, at a time.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 8), extend("x-kubernetes-list-type" = "set"))]
    pub topology_keys: Vec<MarkName>,
    /// Groups of nodes that are updated one after the other, with rules of their own. Nodes that
    /// belong to none come last.
    #[serde(default, skip_serializing_if = "NodeGroups::is_empty")]
    #[schemars(with = "Vec<NodeGroup>", length(max = 64))]
    pub groups: NodeGroups,
    /// Other clusters that get their updates before this one.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 16))]
    pub earlier_clusters: Vec<EarlierCluster>,
    /// true: the controller writes how the cluster stands into the `ConfigMap` smartup-standing,
    /// for clusters that name this one in earlierClusters.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub share_standing: bool,
    /// Number of days after its publication when an update is due, for each stage.
    #[serde(default)]
    pub stage_delays: StageDelays,
    /// The same for security fixes, where the distribution marks them.
    #[serde(default)]
    pub security_delays: SecurityDelays,
    /// Once the last update failed on so many nodes of a stage, a number or a share of that stage,
    /// nothing starts in the stages after it until they are mended. Default: 10%.
    #[serde(default = "tenth_of_nodes")]
    pub halt_when_failed: IntOrPercent,
    /// true: an update starts only where it is likely to end while a window is open, by the time
    /// that updates took so far.
    #[serde(default)]
    pub fit_window: bool,
    /// automatic: all that is due is installed. manual: only what is approved.
    #[serde(default)]
    pub approval: Approval,
    /// With approval manual: packages that may be installed.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 4096), extend("x-kubernetes-list-type" = "set"))]
    pub approved_packages: Vec<PackageName>,
    /// With approval manual: live patches that may be installed.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 4096), extend("x-kubernetes-list-type" = "set"))]
    pub approved_patches: Vec<PatchName>,
    /// With approval manual: boots that may be ended by a reboot where nothing is installed; other
    /// tools may ask for one.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 8192), extend("x-kubernetes-list-type" = "set"))]
    pub approved_reboots: Vec<BootId>,
    /// Rules for bans after crashes.
    #[serde(default)]
    pub crash_bans: CrashBans,
    /// true: what enough nodes crashed with is tried by halves until one package alone is banned.
    /// false: all of it is banned.
    #[serde(default)]
    pub crash_bisect: bool,
    /// never, when-needed or always. Default: when-needed.
    #[serde(default)]
    pub reboot: Reboots,
    /// Rules for what agents do on their hosts.
    #[serde(default)]
    pub host: HostRules,
    /// Rules for taking pods off a node.
    #[serde(default)]
    pub drain: DrainSettings,
    /// `CronJob` in the operator's namespace from whose template a Job is made before pods are
    /// taken off a node; it has to end well for that, within timeouts.handOver. Its containers get
    /// the node's name as `NODE_NAME`. After a change, run smartup enable-updates again: the
    /// controller needs the right to it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(with = "CronJobName")]
    pub drain_job: Option<CronJobName>,
    /// The same for a Job that is made when the node takes pods again, or was never drained; it is
    /// waited for, for 5 minutes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(with = "CronJobName")]
    pub release_job: Option<CronJobName>,
    /// Longest time that a node may stay in each phase.
    #[serde(default)]
    pub timeouts: PhaseTimeouts,
    /// Time that a node has to be well after an update before the next one starts. Absent: none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(with = "WindowDuration")]
    pub settle_time: Option<WindowDuration>,
    /// Alerts of Prometheus that keep updates from starting.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(with = "BlockingAlerts")]
    pub blocking_alerts: Option<BlockingAlerts>,
    /// Silences in Alertmanager while a node is being updated. Absent: none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(with = "AlertSilences")]
    pub silences: Option<AlertSilences>,
    /// Certificates of authorities, in PEM, that the controller trusts beside Mozilla's when it
    /// asks Prometheus or Alertmanager, and when it notifies somebody.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(with = "CaBundle")]
    pub ca_bundle: Option<CaBundle>,
    /// Selectors of pods that keep updates from starting on their node:
    /// runtime=long,cost=expensive.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 64))]
    pub blocking_pods: Vec<PodSelector>,
    /// Somebody is notified. Absent: nobody.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(with = "NotifySettings")]
    pub notify: Option<NotifySettings>,
    /// Put on a node when its update starts.
    #[serde(default, skip_serializing_if = "NodeMarks::is_empty")]
    pub marks_before: NodeMarks,
    /// On a node from before its pods are taken off until it takes pods again; then what was there
    /// before is back.
    #[serde(default, skip_serializing_if = "NodeMarks::is_empty")]
    pub marks_during: NodeMarks,
    /// Put on a node when its update has come to a good end.
    #[serde(default, skip_serializing_if = "NodeMarks::is_empty")]
    pub marks_after: NodeMarks,
}

fn default_true() -> bool {
    true
}

fn one_node() -> IntOrPercent {
    IntOrPercent::ONE
}

fn tenth_of_nodes() -> IntOrPercent {
    IntOrPercent::TENTH
}

impl Default for UpdateManagerSpec {
    /// The settings of an empty spec.
    fn default() -> Self {
        Self {
            maintenance_windows: Vec::new(),
            banned_packages: Vec::new(),
            banned_patches: Vec::new(),
            k3s_version: None,
            suspend: false,
            suspend_storage_nodes: true,
            storage_node_selector: BTreeMap::new(),
            halted: false,
            max_unavailable: IntOrPercent::ONE,
            topology_keys: Vec::new(),
            groups: NodeGroups::default(),
            earlier_clusters: Vec::new(),
            share_standing: false,
            stage_delays: StageDelays::default(),
            security_delays: SecurityDelays::default(),
            halt_when_failed: IntOrPercent::TENTH,
            fit_window: false,
            approval: Approval::default(),
            approved_packages: Vec::new(),
            approved_patches: Vec::new(),
            approved_reboots: Vec::new(),
            crash_bans: CrashBans::default(),
            crash_bisect: false,
            reboot: Reboots::default(),
            host: HostRules::default(),
            drain: DrainSettings::default(),
            drain_job: None,
            release_job: None,
            timeouts: PhaseTimeouts::default(),
            settle_time: None,
            blocking_alerts: None,
            silences: None,
            ca_bundle: None,
            blocking_pods: Vec::new(),
            notify: None,
            marks_before: NodeMarks::default(),
            marks_during: NodeMarks::default(),
            marks_after: NodeMarks::default(),
        }
    }
}

/// Status of the updates of all nodes.
#[derive(Debug, Clone, PartialEq, Default, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct UpdateManagerStatus {
    /// The spec's generation that this status is about.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub observed_generation: Option<i64>,
    /// Each node, by name.
    #[serde(default)]
    pub nodes: Vec<NodeStatus>,
    /// Number of nodes of each kind.
    #[serde(default)]
    pub summary: NodeSummary,
    /// Packages of which one makes hosts crash, while it is found out which one (crashBisect). They
    /// are not installed but to find that out.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub suspects: Vec<SuspectGroup>,
    /// Updates with which hosts crashed: they are held back on their nodes, and banned for all once
    /// enough nodes had the same (crashBans).
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub held_back: Vec<CrashHold>,
    /// Standings of groups and clusters that are updated one after the other.
    #[serde(flatten)]
    pub standings: GroupStandings,
    /// What becomes of k3sVersion; absent without it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(with = "K3sRollout")]
    pub k3s: Option<K3sRollout>,
    /// `SpecValid`, `AgentsReporting`, `NotHalted`; `AllListed` and `BudgetsRespected` where they
    /// do not hold.
    #[serde(default)]
    #[schemars(schema_with = "schema::conditions_schema")]
    pub conditions: Vec<Condition>,
}

/// Way of the nodes to another k3s.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct K3sRollout {
    /// Release that all nodes shall run in the end; absent while it is not known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(with = "K3sRelease")]
    pub release: Option<K3sRelease>,
    /// Time at which it became that one: its age begins then.
    #[schemars(schema_with = "schema::time_schema")]
    pub since: Time,
    /// Reason why the nodes cannot go there, or why it is not known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 1024))]
    pub error: Option<String>,
}

/// Status of a node.
///
/// It is kept short: thousands of them are one object, and etcd takes 1.5 MB. All else is in the
/// node's `NodeUpdate`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct NodeStatus {
    /// The node's name.
    pub id: String,
    /// Running kernel, once it is known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub kernel: Option<String>,
    /// Live patches of its kernel.
    pub ready_kernel: ItemsStatus,
    /// Status of the node's packages.
    pub rpm_packages: ItemsStatus,
    /// Stage of the node: how soon after their publication updates are installed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(with = "UpdateStage")]
    pub stage_name: Option<UpdateStage>,
    /// Group of the spec to which the node belongs.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(with = "GroupName")]
    pub group: Option<GroupName>,
}

/// Status of a node's packages or patches.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct ItemsStatus {
    /// In one word.
    pub status: State,
    /// Reason for the status.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reason: Option<Reason>,
    /// Packages that are available and not banned, those included that are too young for the stage;
    /// absent if there are none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub number_of_packages_to_update: Option<u32>,
}

/// Number of nodes of each kind. Each counts once: as suspended, else as unknown, else as pending
/// if its packages or its patches are.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct NodeSummary {
    /// In all.
    pub nodes: u32,
    /// Nothing is due.
    pub up_to_date: u32,
    /// Updates are due.
    pub pending: u32,
    /// Held back by somebody.
    pub suspended: u32,
    /// Not known.
    pub unknown: u32,
}
