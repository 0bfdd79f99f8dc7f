//! The `UpdateManager`: settings and status of all updates.

pub(crate) mod node_group;

use std::collections::BTreeMap;

use config::K3sVersion;
use jiff::Timestamp;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{Condition, Time};
use kube::CustomResource;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::diagnosis::Ban;
use super::group_status::RolloutStatuses;
use super::overview::{Notified, Overview};
use super::reason::{Reason, State};
use super::resource_check::ResourceCheck;
use super::settings::{
    AlertSilences, Approval, BlockingAlerts, DrainSettings, HostRules, NodeMetadata,
    NotifySettings, PhaseTimeouts, Reboots, SecurityDelays, StageDelays,
};
use super::version::Version;
use crate::schema;
use crate::values::k3s_release;
use crate::{
    BannedPackages, Blackout, BootId, CaBundle, CheckPattern, CronJobName, GroupName, IntOrPercent,
    K3sTarget, MaintenanceWindow, MetadataKey, NamePattern, NodeGroup, NodeGroups, Notice,
    ObjectName, PackageId, PatchName, PodSelector, UpdateStage, UpstreamCluster, WindowDuration,
};

// Do not skip the serialization of a group of settings that has its defaults. An edit would then
// delete the whole group, including the fields that this version does not know.
/// Cluster-wide settings for automatic node updates.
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
    doc = "UpdateManager configures automatic node updates and reports their status.",
    printcolumn = r#"{"name":"Suspend","type":"boolean","jsonPath":".status.suspended"}"#,
    printcolumn = r#"{"name":"Nodes","type":"integer","jsonPath":".status.summary.nodes"}"#,
    printcolumn = r#"{"name":"Up-to-date","type":"integer","jsonPath":".status.summary.upToDate","priority":1}"#,
    printcolumn = r#"{"name":"Pending","type":"integer","jsonPath":".status.summary.pending","priority":1}"#,
    printcolumn = r#"{"name":"Blocked","type":"integer","jsonPath":".status.summary.blocked","priority":1}"#,
    printcolumn = r#"{"name":"Suspended","type":"integer","jsonPath":".status.summary.suspended","priority":1}"#,
    printcolumn = r#"{"name":"Unknown","type":"integer","jsonPath":".status.summary.unknown","priority":1}"#,
    printcolumn = r#"{"name":"Age","type":"date","jsonPath":".metadata.creationTimestamp"}"#,
    printcolumn = r#"{"name":"Verdict","type":"string","jsonPath":".status.overview.verdict"}"#
)]
pub struct UpdateManagerSpec {
    /// Maintenance windows in which updates may start. An update that has started continues after
    /// its window closes. If empty, updates may start at any time.
    #[serde(default)]
    #[schemars(length(max = 64))]
    pub maintenance_windows: Vec<MaintenanceWindow>,
    /// Date ranges in which no update starts, such as a change freeze. A blackout closes all
    /// maintenance windows, including those of node groups, and also applies without windows.
    /// `smartup updates run` ignores blackouts.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 64))]
    pub blackouts: Vec<Blackout>,
    /// Package versions that are never installed. Use `NAME-VERSION-RELEASE.ARCH` for RPM and
    /// pacman, e.g. `bash-4.2.46-34.vl7.x86_64`, and `NAME=VERSION` for Debian packages.
    /// `smartup updates ban` stores further bans in the annotation `maintenance.virtuozzo.io/bans`.
    #[serde(default)]
    #[schemars(length(max = 4096), extend("x-kubernetes-list-type" = "set"))]
    pub banned_packages: Vec<PackageId>,
    /// `ReadyKernel` live patches that are never installed, in the format `X-Y-rZ`, e.g.
    /// `123-4-r5`.
    #[serde(default)]
    #[schemars(length(max = 4096), extend("x-kubernetes-list-type" = "set"))]
    pub banned_patches: Vec<PatchName>,
    /// Names of packages that are never updated, in any version, e.g. `nvidia-*`. A `*` matches any
    /// text. An update that depends on an excluded update is skipped. Exclusions do not apply to
    /// k3s upgrades or certificate renewals.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 256), extend("x-kubernetes-list-type" = "set"))]
    pub excluded_packages: Vec<NamePattern>,
    /// Desired k3s version: `patch` (the latest patch release of the running minor version), a
    /// release channel (`stable`, `latest`, `v1.37`), or a release, e.g. `v1.37.3+k3s1`. The
    /// operator upgrades k3s like a package, starting with the servers. If unset, the operator does
    /// not change the k3s version. Has no effect on other distributions.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(with = "K3sTarget")]
    pub k3s_version: Option<K3sTarget>,
    /// If true, no new update starts on any node. Updates in progress continue, unless
    /// `suspension.abort` is also true. Defaults to false. `smartup updates suspend` does not change
    /// this field, but sets the annotation `maintenance.virtuozzo.io/suspend`.
    #[serde(default)]
    pub suspend: bool,
    /// Settings for a timed suspension, for the emergency stop, and for the suspension of storage
    /// nodes.
    #[serde(default)]
    pub suspension: SuspensionSettings,
    /// Maximum number of nodes that may be updating or not ready at the same time. The value is a
    /// number or a percentage of all nodes, e.g. `10%`. A percentage is rounded down, with a
    /// minimum of 1. Servers are always updated one at a time. A node no longer counts after it has
    /// been not ready for 1 hour or `Broken` for 24 hours, or if it is not ready and suspended.
    /// Defaults to 1.
    #[serde(default = "one_node")]
    pub max_unavailable: IntOrPercent,
    /// Names of the only nodes that the operator patches, drains and reboots. The other nodes keep
    /// their own automatic updates, and still report their missing fixes. If empty, the operator
    /// patches all nodes.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 256))]
    pub pilot_nodes: Vec<ObjectName>,
    /// Node groups in rollout order. A group receives an update only after all preceding groups
    /// have installed the update. Nodes that match no group are updated last.
    #[serde(default, skip_serializing_if = "NodeGroups::is_empty")]
    #[schemars(with = "Vec<NodeGroup>", length(max = 64))]
    pub groups: NodeGroups,
    /// Additional conditions for the start of an update.
    #[serde(default)]
    pub rollout: RolloutSettings,
    /// Days to wait after an update is published, per stage.
    #[serde(default)]
    pub stage_delays: StageDelays,
    /// Days to wait after a security update is published, per stage. Does not apply to a new
    /// major version from outside the security repository. If the delay in `stageDelays` is shorter, that delay applies.
    #[serde(default)]
    pub security_delays: SecurityDelays,
    /// Approval mode. With `automatic`, all due updates are installed. With `manual`, only the
    /// entries of `approved` are allowed. Defaults to `automatic`.
    #[serde(default)]
    pub approval: Approval,
    /// Updates and reboots that are allowed if `approval` is `manual`. `smartup updates approve`
    /// adds entries to these lists.
    #[serde(default)]
    pub approved: ApprovedUpdates,
    /// Reboot policy. `never` disables reboots. `when-needed` reboots a host that reports a pending
    /// reboot. `always` also reboots after every update that installs packages. Defaults to
    /// `when-needed`.
    #[serde(default)]
    pub reboot: Reboots,
    /// Settings for the update agent on each host.
    #[serde(default)]
    pub host: HostRules,
    /// Settings for draining a node.
    #[serde(default)]
    pub drain: DrainSettings,
    /// Jobs, node labels and node annotations that accompany the update of each node. For commands
    /// on the host, see `host.preDrainCommand` and `host.postUpdateCommand`.
    #[serde(default)]
    pub hooks: HookSettings,
    /// Timeouts for the phases of an update. Each value is a duration, e.g. `90s` or
    /// `1h30m`, up to `168h`.
    #[serde(default)]
    pub timeouts: PhaseTimeouts,
    /// Settings for the checks that a node and its workloads must pass after an update.
    #[serde(default)]
    pub health_checks: HealthCheckSettings,
    /// Settings for Prometheus alerts and Alertmanager silences.
    #[serde(default)]
    pub alerts: AlertSettings,
    /// PEM-encoded CA certificates for connections to Prometheus, Alertmanager and the notification
    /// webhook. The controller trusts these certificates in addition to the Mozilla root
    /// certificates.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(with = "CaBundle")]
    pub ca_bundle: Option<CaBundle>,
    /// Format of the notifications. The controller sends notifications if the Secret
    /// `smartup-notify` in the operator's namespace has the key `url`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(with = "NotifySettings")]
    pub notify: Option<NotifySettings>,
}

impl UpdateManagerSpec {
    /// Returns true during the emergency stop.
    pub fn is_stopped(&self) -> bool {
        self.suspend && self.suspension.abort
    }

    /// Returns true if the operator may change a node, and false for a node outside the pilot.
    pub fn manages(&self, node: &str) -> bool {
        self.pilot_nodes.is_empty() || self.pilot_nodes.iter().any(|name| name.as_str() == node)
    }

    /// Returns true if `suspend` or `suspension.until` suspends the cluster at `now`.
    pub fn is_suspended(&self, now: Timestamp) -> bool {
        let until = self.suspension.until.as_ref();
        self.suspend || until.is_some_and(|end| now < end.0)
    }

    /// Returns the end of a cluster-wide suspension, or `None` if no end is set.
    pub fn suspension_end(&self) -> Option<Timestamp> {
        let end = self.suspension.until.as_ref()?;
        (!self.suspend).then_some(end.0)
    }

    /// Returns the maintenance windows of the cluster and of all node groups.
    pub fn all_windows(&self) -> impl Iterator<Item = &MaintenanceWindow> {
        let of_groups = self
            .groups
            .iter()
            .flat_map(|(group, _)| &group.maintenance_windows);
        self.maintenance_windows.iter().chain(of_groups)
    }

    /// Formats a time in the time zone of the first maintenance window, or else in UTC. `format` has
    /// the syntax of `strftime`.
    pub fn format_time(&self, at: Timestamp, format: &str) -> String {
        let zone = self.all_windows().next().map(MaintenanceWindow::zone);
        at.to_zoned(zone.unwrap_or_default().get().clone())
            .strftime(format)
            .to_string()
    }

    /// Returns the packages that must not be installed: `bannedPackages`, `excludedPackages` and the
    /// `automatic` bans.
    pub fn blocked_packages<'a>(&'a self, automatic: &'a [Ban]) -> BannedPackages<'a> {
        let automatic = automatic
            .iter()
            .flat_map(|ban| &ban.versions)
            .filter_map(|version| match version {
                Version::Package(package) => Some(package),
                _ => None,
            });
        BannedPackages::new(&self.banned_packages, automatic, &self.excluded_packages)
    }

    /// Returns `bannedPackages`, `bannedPatches` and the versions of the `automatic` bans.
    pub fn banned_versions(&self, automatic: &[Ban]) -> std::collections::BTreeSet<Version> {
        let packages = self.banned_packages.iter().cloned().map(Version::Package);
        let patches = self.banned_patches.iter().copied().map(Version::Patch);
        packages
            .chain(patches)
            .chain(automatic.iter().flat_map(|ban| ban.versions.clone()))
            .collect()
    }
}

fn one_node() -> IntOrPercent {
    IntOrPercent::ONE
}

impl Default for UpdateManagerSpec {
    /// Returns the default settings, which equal those of an empty `UpdateManager` spec.
    fn default() -> Self {
        Self {
            maintenance_windows: Vec::new(),
            blackouts: Vec::new(),
            banned_packages: Vec::new(),
            banned_patches: Vec::new(),
            excluded_packages: Vec::new(),
            k3s_version: None,
            suspend: false,
            suspension: SuspensionSettings::default(),
            max_unavailable: IntOrPercent::ONE,
            pilot_nodes: Vec::new(),
            groups: NodeGroups::default(),
            rollout: RolloutSettings::default(),
            stage_delays: StageDelays::default(),
            security_delays: SecurityDelays::default(),
            approval: Approval::default(),
            approved: ApprovedUpdates::default(),
            reboot: Reboots::default(),
            host: HostRules::default(),
            drain: DrainSettings::default(),
            hooks: HookSettings::default(),
            timeouts: PhaseTimeouts::default(),
            health_checks: HealthCheckSettings::default(),
            alerts: AlertSettings::default(),
            ca_bundle: None,
            notify: None,
        }
    }
}

/// Settings for suspending updates, in addition to `suspend`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct SuspensionSettings {
    /// Time before which no new update starts on any node, e.g. `2028-01-04T08:00:00Z`. If
    /// `suspend` is true, updates stay suspended after this time.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(schema_with = "schema::time_schema")]
    pub until: Option<Time>,
    /// Emergency stop. If this field and `suspend` are both true, no eviction, installation, rollback
    /// or reboot starts, except for a requested rollback. A running installation ends. A node that
    /// passes its checks returns to service with its reboot pending. Defaults to false.
    pub abort: bool,
    /// If true, no update starts on storage nodes (see `suspension.storageNodeSelector`). Defaults
    /// to true.
    pub storage_nodes: bool,
    /// Labels that identify storage nodes. A node must have all of the labels. If empty, the nodes
    /// that run a Virtuozzo Storage (`vstorage`) service are the storage nodes.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub storage_node_selector: BTreeMap<String, String>,
}

impl Default for SuspensionSettings {
    fn default() -> Self {
        Self {
            until: None,
            abort: false,
            storage_nodes: true,
            storage_node_selector: BTreeMap::new(),
        }
    }
}

/// Additional conditions for the start of an update.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct RolloutSettings {
    /// Node label keys that define failure domains, e.g. `topology.kubernetes.io/zone`. An update
    /// does not start while another node in the same domain counts against `maxUnavailable`.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 8), extend("x-kubernetes-list-type" = "set"))]
    pub topology_keys: Vec<MetadataKey>,
    /// If true, an update starts only if it is expected to finish before the maintenance window
    /// closes. The estimate is based on the duration of previous updates. Defaults to false.
    pub fit_window: bool,
    /// Pod label selectors, e.g. `runtime=long,cost=expensive`. An update does not start on a node
    /// that runs a pod that matches any of the selectors.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 64))]
    pub blocking_pods: Vec<PodSelector>,
    /// Other clusters, such as a staging cluster, that must install an update before this cluster
    /// does. Each upstream cluster must set `rollout.shareStatus`.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 16))]
    pub upstream_clusters: Vec<UpstreamCluster>,
    /// If true, the controller publishes the rollout status of this cluster in the `ConfigMap`
    /// `smartup-rollout-status`. Clusters that list this cluster in `rollout.upstreamClusters` read
    /// that status. Defaults to false.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub share_status: bool,
}

/// Updates and reboots that are allowed with `approval: manual`.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct ApprovedUpdates {
    /// Package versions that may be installed.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 4096), extend("x-kubernetes-list-type" = "set"))]
    pub packages: Vec<PackageId>,
    /// Live patches that may be installed.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 4096), extend("x-kubernetes-list-type" = "set"))]
    pub patches: Vec<PatchName>,
    /// Boot IDs of the hosts that may be rebooted if there is nothing to install. The `NodeUpdate`
    /// of each node reports the boot ID in `status.bootId`.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 8192), extend("x-kubernetes-list-type" = "set"))]
    pub reboots: Vec<BootId>,
}

/// Jobs, node labels and node annotations that accompany the update of each node.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct HookSettings {
    /// Name of a `CronJob` in the operator's namespace. Before a node is drained, the controller
    /// creates a Job from the template of the `CronJob`, with the node name in the environment
    /// variable `NODE_NAME`. The update is aborted unless the Job succeeds within
    /// `timeouts.preDrain`. After you set this field, run `smartup enable-updates` to allow the
    /// controller to create Jobs.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "CronJobName")]
    pub pre_drain_job: Option<CronJobName>,
    /// Name of a `CronJob` in the operator's namespace. At the end of every update, including an
    /// aborted update, the controller creates a Job from the template of the `CronJob`, with the
    /// node name in the environment variable `NODE_NAME`. The controller waits up to 5 minutes for
    /// the Job. A failed Job does not fail the update. After you set this field, run
    /// `smartup enable-updates` to allow the controller to create Jobs.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "CronJobName")]
    pub post_update_job: Option<CronJobName>,
    /// Labels and annotations to set on a node before, during and after its update. The keys of
    /// smartup, of node roles and of k3s make the spec invalid, e.g. `node-role.kubernetes.io/etcd`.
    pub node_metadata: NodeMetadataHooks,
}

/// Labels and annotations to set on a node before, during and after its update.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct NodeMetadataHooks {
    /// Labels and annotations to set on a node when its update starts.
    #[serde(skip_serializing_if = "NodeMetadata::is_empty")]
    pub before: NodeMetadata,
    /// Labels and annotations to set on a node before it is drained. The previous values are
    /// restored when the node is uncordoned.
    #[serde(skip_serializing_if = "NodeMetadata::is_empty")]
    pub during: NodeMetadata,
    /// Labels and annotations to set on a node after a successful update.
    #[serde(skip_serializing_if = "NodeMetadata::is_empty")]
    pub after: NodeMetadata,
}

/// Settings for the checks after an update.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct HealthCheckSettings {
    /// Names of the checks that do not have to pass after an update, e.g. `Deployment/staging/*` or
    /// `resource/nvidia.com/gpu`. A `*` matches any text. Excluding `pod-start` disables the probe
    /// pods, and therefore all network checks.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 256), extend("x-kubernetes-list-type" = "set"))]
    pub excluded: Vec<CheckPattern>,
    /// Additional health checks on Kubernetes resources, such as database clusters. Each object
    /// that was healthy before the drain of a node must be healthy again before the next drain.
    /// Longhorn volumes are checked without an entry in this list.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 32), extend("x-kubernetes-list-type" = "map", "x-kubernetes-list-map-keys" = ["name"]))]
    pub resources: Vec<ResourceCheck>,
    /// Time for which the node checks continue after an update, while the node serves. Other nodes wait for
    /// a drained canary for at most this time. `0m` turns the watch off. Defaults to `24h`.
    pub watch_time: super::WatchTime,
    /// Pause between the end of a successful update and the start of the next update, e.g. `10m`. Defaults to
    /// no pause.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "WindowDuration")]
    pub settle_time: Option<WindowDuration>,
}

/// Settings for Prometheus alerts and Alertmanager silences.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct AlertSettings {
    /// Prometheus alerts that block updates. While a matching alert is firing, no update starts,
    /// and a finished update proves no version. Disabled if unset.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "BlockingAlerts")]
    pub blocking: Option<BlockingAlerts>,
    /// Silences the alerts for a node in Alertmanager while the node is updating. Disabled if
    /// unset.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "AlertSilences")]
    pub silences: Option<AlertSilences>,
}

/// Observed update status of the cluster.
#[derive(Debug, Clone, PartialEq, Default, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct UpdateManagerStatus {
    /// Generation of the spec that this status reflects.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub observed_generation: Option<i64>,
    /// True if the spec or `smartup updates suspend` suspends the whole cluster.
    #[serde(default)]
    pub suspended: bool,
    /// Verdict on the patch status of the cluster, and the findings behind the verdict.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(with = "Overview")]
    pub overview: Option<Overview>,
    /// Update status of each node, sorted by node name.
    #[serde(default)]
    pub nodes: Vec<NodeStatus>,
    /// Number of nodes in each state. Every node is counted in exactly one state.
    #[serde(default)]
    pub summary: NodeSummary,
    /// Rollout status of node groups and clusters.
    #[serde(flatten)]
    pub rollout_statuses: RolloutStatuses,
    /// Status of the k3s upgrade. Present only if `spec.k3sVersion` is set.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(with = "K3sRollout")]
    pub k3s: Option<K3sRollout>,
    /// Newer k3s patch releases and ends of support, starting with the most urgent notice.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 16))]
    pub notices: Vec<Notice>,
    /// Record of the notifications that were sent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(with = "Notified")]
    pub notified: Option<Notified>,
    /// Result of the last `smartup updates test-notification`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(with = "NotificationTest")]
    pub notification_test: Option<NotificationTest>,
    /// Conditions of the `UpdateManager`. `SpecValid`, `AgentsReporting` and `UpdatesAllowed` are
    /// always present. `AllNodesListed`, `DisruptionBudgetsRespected`, `NodesAvailable` and
    /// `NotificationsDelivered` are present only if they are false.
    #[serde(default)]
    #[schemars(schema_with = "schema::conditions_schema")]
    pub conditions: Vec<Condition>,
}

impl UpdateManagerStatus {
    pub fn node(&self, name: &str) -> Option<&NodeStatus> {
        self.nodes.iter().find(|node| node.id == name)
    }
}

/// Result of a test notification.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct NotificationTest {
    /// Value of the annotation `maintenance.virtuozzo.io/test-notification` that requested the test.
    pub request: String,
    /// Reason why the notification was not delivered. Unset if the webhook accepted it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
}

/// Status of the k3s upgrade.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct K3sRollout {
    /// k3s release that `spec.k3sVersion` resolves to. Unset until the version is resolved.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(deserialize_with = "k3s_release::deserialize_optional")]
    #[schemars(schema_with = "k3s_release::schema")]
    pub release: Option<K3sVersion>,
    /// Time when the release was first selected. Stage delays count from this time.
    #[schemars(schema_with = "schema::time_schema")]
    pub since: Time,
    /// Reason why the version cannot be resolved or the nodes cannot be upgraded.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 1024))]
    pub error: Option<String>,
}

// Keep this type small: thousands of entries share one object, and etcd limits objects to 1.5 MB.
/// Update status of one node. The `NodeUpdate` of the node has the details.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct NodeStatus {
    /// Name of the node.
    pub id: String,
    /// Version of the running kernel. Unset until the update agent has reported.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub kernel: Option<String>,
    /// Status of `ReadyKernel` live patches on the node.
    pub ready_kernel: ItemsStatus,
    /// Status of the OS packages on the node. Despite its name, this field covers every supported
    /// package manager.
    pub rpm_packages: ItemsStatus,
    /// Stage of the node. The stage determines how long the node waits after an update is published
    /// (see `spec.stageDelays`).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(with = "UpdateStage")]
    pub stage_name: Option<UpdateStage>,
    /// Name of the group in `spec.groups` that the node belongs to.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(with = "GroupName")]
    pub group: Option<GroupName>,
    /// Number of source packages whose security fix the node lacks. Unset if none are known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub missing_fixes: Option<u32>,
    /// Time from which the next update of the node runs. Unset if the update can start now, or if
    /// the time is unknown.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(schema_with = "schema::time_schema")]
    pub next_update: Option<Time>,
    /// End of the watch after the last update. Unset if the node is not watched.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(schema_with = "schema::time_schema")]
    pub watched_until: Option<Time>,
}

impl NodeStatus {
    /// Returns the status of the packages, followed by the status of the live patches.
    pub fn items(&self) -> impl Iterator<Item = &ItemsStatus> {
        [&self.rpm_packages, &self.ready_kernel].into_iter()
    }
}

/// Status of the packages or live patches of a node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct ItemsStatus {
    /// Update state.
    #[schemars(description = State::DESCRIPTION)]
    pub status: State,
    /// Reason for the state.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(description = Reason::DESCRIPTION)]
    pub reason: Option<Reason>,
    /// End of the current wait, if known. Another wait can follow, e.g. for a maintenance window.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(schema_with = "schema::time_schema")]
    pub until: Option<Time>,
    /// Number of available package updates that are not banned or excluded, including updates that
    /// are still within the stage delay. Unset if there are none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub number_of_packages_to_update: Option<u32>,
}

impl ItemsStatus {
    /// Returns true if an update is past its delay, and the operator is able to install the update.
    pub fn has_due_work(&self) -> bool {
        let is_idle = matches!(
            self.reason,
            Some(
                Reason::Banned
                    | Reason::BlockedOnHost
                    | Reason::WaitingForStageDelay
                    | Reason::HostManaged
            )
        );
        matches!(self.status, State::Pending | State::Blocked) && !is_idle
    }
}

/// Number of nodes in each state. Every node is counted in exactly one state.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct NodeSummary {
    /// Total number of nodes.
    pub nodes: u32,
    /// Number of nodes that lack no update.
    pub up_to_date: u32,
    /// Number of nodes on which an update is waiting or in progress.
    pub pending: u32,
    /// Number of nodes on which an update is blocked.
    pub blocked: u32,
    /// Number of nodes on which updates are suspended.
    pub suspended: u32,
    /// Number of nodes whose update status is unknown.
    pub unknown: u32,
    /// Number of nodes, in any state, on which a recent and complete check found no missing
    /// security fix. A node with a stale security index or without support does not count.
    pub with_all_fixes: u32,
    /// Number of nodes, in any state, without a recent and complete check.
    pub unchecked: u32,
    /// Time since which the oldest known security fix has been missing on any node.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(schema_with = "schema::time_schema")]
    pub oldest_missing_fix: Option<Time>,
}
