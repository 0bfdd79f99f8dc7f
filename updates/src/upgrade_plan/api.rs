//! The `Plan` as it is in the API.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::{
    EnvFromSource, EnvVar, LocalObjectReference, SecurityContext, Toleration,
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use kube::CustomResource;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::api::schema;

/// Upgrade of nodes by a container that is root on each of them.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, JsonSchema, CustomResource)]
#[serde(rename_all = "camelCase", default)]
#[kube(
    group = "upgrade.cattle.io",
    version = "v1",
    kind = "Plan",
    root = "UpgradePlan",
    plural = "plans",
    singular = "plan",
    namespaced,
    status = "UpgradePlanStatus",
    derive = "PartialEq",
    doc = "A Plan of system-upgrade-controller: an upgrade of nodes by a container that is root on \
        each of them.",
    printcolumn = r#"{"name":"Image","type":"string","jsonPath":".spec.upgrade.image"}"#,
    printcolumn = r#"{"name":"Channel","type":"string","jsonPath":".spec.channel"}"#,
    printcolumn = r#"{"name":"Version","type":"string","jsonPath":".spec.version"}"#,
    printcolumn = "{\"name\":\"Complete\",\"type\":\"string\",\
        \"jsonPath\":\".status.conditions[?(@.type=='Complete')].status\"}"
)]
pub struct UpgradePlanSpec {
    /// Number of nodes that are upgraded at once, within the `UpdateManager`'s maxUnavailable. 0:
    /// none is.
    pub concurrency: u32,
    /// Seconds that a Job may take; 0: as long as it likes. Default: 900.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub job_active_deadline_secs: Option<i64>,
    /// Nodes that are upgraded. Absent: none; `{}`: all.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(schema_with = "schema::kubernetes_object")]
    pub node_selector: Option<LabelSelector>,
    /// Service account of the Jobs' pods. Absent: the namespace's own.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub service_account_name: String,
    /// URL that leads to the newest version: the last part of the place that it redirects to.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub channel: String,
    /// Version, in the place of the channel's.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub version: String,
    /// Secrets that the containers can read. A changed one is a new release of the Plan.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub secrets: Vec<PlanSecret>,
    /// Taints that the Jobs' pods tolerate, beside that of a cordon.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    #[schemars(schema_with = "schema::kubernetes_objects")]
    pub tolerations: Vec<Toleration>,
    /// true: no other such Plan runs on the node at the same time. Here none ever does.
    pub exclusive: bool,
    /// Time in which nodes are begun with, within the `UpdateManager`'s own windows.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "PlanWindow")]
    pub window: Option<PlanWindow>,
    /// Container that has to end well before anything happens to the node.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "PlanContainer")]
    pub prepare: Option<PlanContainer>,
    /// Container that upgrades the node.
    pub upgrade: PlanContainer,
    /// true: the node takes no new pods meanwhile.
    pub cordon: bool,
    /// Rules for taking the node's pods off before. Absent: they stay.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "PlanDrain")]
    pub drain: Option<PlanDrain>,
    /// Secrets with which images are pulled.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    #[schemars(schema_with = "schema::kubernetes_objects")]
    pub image_pull_secrets: Vec<LocalObjectReference>,
    /// Time from the end of one node to the beginning of the next, as in 30s or 1h30m.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub post_complete_delay: String,
    /// Priority class of the Jobs' pods.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub priority_class_name: String,
    /// Labels that a node gets after a good end; `$(LATEST_VERSION)` and `$(LATEST_HASH)` are the
    /// release's.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub post_complete_labels: BTreeMap<String, String>,
}

/// Container of a Plan. The host's files are at /host.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct PlanContainer {
    /// Image; without a tag, the Plan's version is its tag.
    pub image: String,
    /// Program, in the place of the image's own.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub command: Vec<String>,
    /// Its arguments.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub args: Vec<String>,
    /// Environment variables.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    #[schemars(schema_with = "schema::kubernetes_objects")]
    pub envs: Vec<EnvVar>,
    /// Secrets and `ConfigMaps` whose values are environment variables.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    #[schemars(schema_with = "schema::kubernetes_objects")]
    pub env_from: Vec<EnvFromSource>,
    /// Folders of the host, beside /host.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub volumes: Vec<PlanVolume>,
    /// Security context. Default: privileged, as far as `upgrade` is concerned.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(schema_with = "schema::kubernetes_object")]
    pub security_context: Option<SecurityContext>,
}

/// Folder of the host in a Plan's container.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct PlanVolume {
    /// Name of the volume.
    pub name: String,
    /// Path on the host.
    pub source: String,
    /// Path in the container.
    pub destination: String,
}

/// Secret that a Plan's containers can read.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct PlanSecret {
    /// Name of the Secret, in the Plan's namespace.
    pub name: String,
    /// Folder with its files. Default, and where it does not begin with a slash:
    /// /run/system-upgrade/secrets.
    pub path: String,
    /// true: a changed Secret is no new release of the Plan.
    pub ignore_updates: bool,
    /// Mode of the files.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub default_mode: Option<i32>,
}

/// Rules for taking a node's pods off, with the names and meanings of kubectl drain's options.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct PlanDrain {
    /// Time for all of it: as in 5m, or in nanoseconds.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(schema_with = "schema::int_or_string")]
    pub timeout: Option<IntOrString>,
    /// Seconds that pods have to end; absent or negative: what each pod says itself.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub grace_period: Option<i32>,
    /// Older name of `deleteEmptydirData`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub delete_local_data: Option<bool>,
    /// false: pods with data in an emptyDir block the node. Default: true.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub delete_emptydir_data: Option<bool>,
    /// false: pods of `DaemonSets` block the node. Default: true.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ignore_daemon_sets: Option<bool>,
    /// true: pods without a controller go too.
    pub force: bool,
    /// true: pods are deleted, past their disruption budgets.
    pub disable_eviction: bool,
    /// Pods that have been ending for more than so many seconds are not waited for; 0: all are.
    pub skip_wait_for_delete_timeout: u32,
    /// Only these pods are taken off. Absent: all.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(schema_with = "schema::kubernetes_object")]
    pub pod_selector: Option<LabelSelector>,
}

/// Time of the day in which a Plan begins with nodes.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct PlanWindow {
    /// Days of the week on which it opens: 0 to 6, su, sun or sunday, and so on.
    pub days: Vec<String>,
    /// Time at which it opens, as in 22:00.
    pub start_time: String,
    /// Time at which it closes; before `startTime`: on the next day.
    pub end_time: String,
    /// Time zone, as in Europe/Berlin. Default: UTC.
    pub time_zone: String,
}

/// State of a Plan.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct UpgradePlanStatus {
    /// `Validated`, `LatestResolved` and `Complete`.
    pub conditions: Vec<PlanCondition>,
    /// Version that nodes get.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub latest_version: String,
    /// Hash of the release: of its version, its service account and its Secrets.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub latest_hash: String,
    /// Nodes that are being upgraded.
    pub applying: Vec<String>,
}

/// Condition of a Plan; Rancher's controllers write times as texts.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct PlanCondition {
    /// Type of the condition.
    #[serde(rename = "type")]
    pub type_: String,
    /// True, False or Unknown.
    pub status: String,
    /// Time of the last change.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub last_update_time: String,
    /// Time since which the status is this one.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub last_transition_time: String,
    /// Reason, in one word.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub reason: String,
    /// Message for people.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub message: String,
}
