//! The API types of the `Plan` custom resource.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::{
    EnvFromSource, EnvVar, LocalObjectReference, SecurityContext, Toleration,
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use kube::CustomResource;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::schema;

/// Desired upgrade of the selected nodes by a privileged container.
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
    doc = "Plan upgrades nodes by running a privileged container on each node. The API is \
        compatible with system-upgrade-controller.",
    printcolumn = r#"{"name":"Image","type":"string","jsonPath":".spec.upgrade.image"}"#,
    printcolumn = r#"{"name":"Channel","type":"string","jsonPath":".spec.channel"}"#,
    printcolumn = r#"{"name":"Version","type":"string","jsonPath":".spec.version"}"#,
    printcolumn = "{\"name\":\"Complete\",\"type\":\"string\",\
        \"jsonPath\":\".status.conditions[?(@.type=='Complete')].status\"}"
)]
pub struct UpgradePlanSpec {
    /// Maximum number of nodes that are upgraded at the same time. `maxUnavailable` of the
    /// `UpdateManager` applies too. With 0 or if unset, no node is upgraded.
    pub concurrency: u32,
    /// Timeout for each Job, in seconds. 0 disables the timeout. Defaults to 900.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub job_active_deadline_secs: Option<i64>,
    /// Label selector for the nodes to upgrade. An empty selector (`{}`) selects all nodes. If
    /// unset, no node is selected.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(schema_with = "schema::kubernetes_object")]
    pub node_selector: Option<LabelSelector>,
    /// Service account of the Job pods. Defaults to the default service account of the namespace.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub service_account_name: String,
    /// URL that redirects to the latest version. The version is the last path segment of the
    /// redirect target.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub channel: String,
    /// Version to apply. Takes precedence over `channel`.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub version: String,
    /// Secrets to mount into the containers. If a Secret changes, the Plan runs again on all
    /// selected nodes.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub secrets: Vec<PlanSecret>,
    /// Additional tolerations of the Job pods. The pods always tolerate cordoned nodes.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    #[schemars(schema_with = "schema::kubernetes_objects")]
    pub tolerations: Vec<Toleration>,
    /// Accepted for compatibility with system-upgrade-controller. smartup never runs two Plans on a
    /// node at the same time.
    pub exclusive: bool,
    /// Time window in which the upgrade of a node may start. The maintenance windows of the
    /// `UpdateManager` apply too.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "PlanWindow")]
    pub window: Option<PlanWindow>,
    /// Container that must succeed before the node is cordoned, drained or upgraded.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "PlanContainer")]
    pub prepare: Option<PlanContainer>,
    /// Container that upgrades the node. The root file system of the host is mounted at `/host`.
    pub upgrade: PlanContainer,
    /// If true, the node is cordoned during the upgrade. Setting `drain` also cordons the node.
    /// Defaults to false.
    pub cordon: bool,
    /// Settings for draining the node before the upgrade. If unset, the node is not drained.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "PlanDrain")]
    pub drain: Option<PlanDrain>,
    /// Secrets for pulling the container images.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    #[schemars(schema_with = "schema::kubernetes_objects")]
    pub image_pull_secrets: Vec<LocalObjectReference>,
    /// Time to wait after a successful upgrade before the next node is upgraded, e.g. `30s` or
    /// `1h30m`. Defaults to no delay.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub post_complete_delay: String,
    /// Priority class of the Job pods.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub priority_class_name: String,
    /// Labels to set on a node after a successful upgrade. In the values, `$(LATEST_VERSION)` and
    /// `$(LATEST_HASH)` expand to the version and hash of the Plan.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub post_complete_labels: BTreeMap<String, String>,
}

/// Container of a Plan. The root file system of the host is mounted at `/host`.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct PlanContainer {
    /// Container image. If the image has no tag or digest, the version of the Plan is used as the
    /// tag.
    pub image: String,
    /// Entrypoint of the container. Defaults to the entrypoint of the image.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub command: Vec<String>,
    /// Arguments for the entrypoint.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub args: Vec<String>,
    /// Environment variables of the container.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    #[schemars(schema_with = "schema::kubernetes_objects")]
    pub envs: Vec<EnvVar>,
    /// Secrets and `ConfigMaps` to expose as environment variables.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    #[schemars(schema_with = "schema::kubernetes_objects")]
    pub env_from: Vec<EnvFromSource>,
    /// Host paths to mount in addition to `/host`.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub volumes: Vec<PlanVolume>,
    /// Security context of the container. If unset, the `upgrade` container is privileged, and the
    /// `prepare` container is not.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(schema_with = "schema::kubernetes_object")]
    pub security_context: Option<SecurityContext>,
}

/// Host path that is mounted into a container of a Plan.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct PlanVolume {
    /// Name of the volume.
    pub name: String,
    /// Path on the host.
    pub source: String,
    /// Mount path in the container.
    pub destination: String,
}

/// Secret that is mounted into the containers of a Plan.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct PlanSecret {
    /// Name of the Secret in the namespace of the Plan.
    pub name: String,
    /// Mount path of the Secret. A relative path is relative to `/run/system-upgrade/secrets`.
    /// Defaults to the name of the Secret.
    pub path: String,
    /// If true, a change to the Secret does not run the Plan again. Defaults to false.
    pub ignore_updates: bool,
    /// Permission bits of the mounted files. Defaults to 0644.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub default_mode: Option<i32>,
}

/// Settings for draining a node. The fields correspond to options of `kubectl drain`.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct PlanDrain {
    /// Timeout for the drain, as a duration such as `5m` or as a number of nanoseconds. If unset or
    /// 0, `timeouts.drain` of the `UpdateManager` applies.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(schema_with = "schema::int_or_string")]
    pub timeout: Option<IntOrString>,
    /// Termination grace period for evicted pods, in seconds. If unset or negative, the grace
    /// period of each pod applies.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub grace_period: Option<i32>,
    /// Deprecated name of `deleteEmptydirData`. Do not set both fields.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub delete_local_data: Option<bool>,
    /// If true, pods with `emptyDir` volumes are evicted, and the data in those volumes is lost. If
    /// false, such pods block the drain. Defaults to true.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub delete_emptydir_data: Option<bool>,
    /// Must be true or unset. `DaemonSet` pods always stay on the node, because the update agent is
    /// such a pod.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ignore_daemon_sets: Option<bool>,
    /// If true, pods without a controller are evicted and are not recreated. Defaults to false.
    pub force: bool,
    /// If true, pods are deleted instead of evicted, which bypasses `PodDisruptionBudgets`.
    /// Defaults to false.
    pub disable_eviction: bool,
    /// The drain does not wait for pods that have been terminating for more than this number of
    /// seconds. If unset or 0, the drain waits for all pods.
    pub skip_wait_for_delete_timeout: u32,
    /// Label selector for the pods to evict. If unset or empty, all pods are evicted.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(schema_with = "schema::kubernetes_object")]
    pub pod_selector: Option<LabelSelector>,
}

/// Time window in which the upgrade of a node may start.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct PlanWindow {
    /// Days of the week on which the window opens, as numbers from 0 (Sunday) to 6 or as names such
    /// as `su`, `sun` or `sunday`. If empty, the window never opens.
    pub days: Vec<String>,
    /// Time of day when the window opens, e.g. `22:00`. Defaults to the start of the day.
    pub start_time: String,
    /// Time of day when the window closes. If this time is before `startTime`, the window closes on
    /// the next day. Defaults to the end of the day.
    pub end_time: String,
    /// IANA time zone of the window, e.g. `Europe/Berlin`. `Local` means UTC. Defaults to UTC.
    pub time_zone: String,
}

/// Observed state of a Plan.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct UpgradePlanStatus {
    /// Conditions of the Plan: `Validated`, `LatestResolved` and `Complete`.
    pub conditions: Vec<PlanCondition>,
    /// Version that the Plan applies, resolved from `spec.version` or `spec.channel`.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub latest_version: String,
    /// Hash of the version, service account and Secrets of the Plan. A node is upgraded if its
    /// label `plan.upgrade.cattle.io/NAME` differs from this hash.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub latest_hash: String,
    /// Names of the nodes that are being upgraded.
    pub applying: Vec<String>,
}

/// Condition of a Plan, in the format of system-upgrade-controller.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct PlanCondition {
    /// Type of the condition.
    #[serde(rename = "type")]
    pub type_: String,
    /// Status of the condition: `True`, `False` or `Unknown`.
    pub status: String,
    /// Time when the condition was last updated.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub last_update_time: String,
    /// Time when the status last changed.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub last_transition_time: String,
    /// Machine-readable reason for the status.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub reason: String,
    /// Human-readable details about the status.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub message: String,
}
