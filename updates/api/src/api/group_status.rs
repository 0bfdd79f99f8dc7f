//! Rollout status of a node group, which later groups depend on.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::diagnosis::DiagnosisStatus;
use crate::schema;
use crate::{GroupName, PackageId, PatchName};

/// Rollout status of versions, node groups and clusters.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct RolloutStatuses {
    /// Evidence from the updates of all nodes, suspect versions and automatic bans.
    #[serde(default, skip_serializing_if = "DiagnosisStatus::is_empty")]
    pub diagnosis: DiagnosisStatus,
    /// Rollout status of each group in `spec.groups`. The last entry covers the nodes that match no
    /// group.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub groups: Vec<GroupStatus>,
    /// Last known rollout status of each cluster in `spec.rollout.upstreamClusters`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub upstream_clusters: Vec<GroupStatus>,
    /// Rollout status that this cluster publishes. Present only if `spec.rollout.shareStatus` is
    /// true.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(with = "GroupStatus")]
    pub cluster: Option<GroupStatus>,
    /// Up to 1024 installed versions that lack a security fix, or have recently lacked one. One node
    /// can add at most 512.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub exposures: Vec<Exposure>,
    /// Hour of the latest check for updates on any node. After an outage, a new exposure starts with the first
    /// missed check.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(schema_with = "schema::time_schema")]
    pub last_checked_at: Option<Time>,
}

/// Period in which a version on any node has lacked a security fix, by the controller's clock.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct Exposure {
    /// Name of the source package.
    pub source: String,
    /// Opaque identifier of the version that lacks the fix.
    pub version: String,
    /// Time when a node first reported the fix.
    #[schemars(schema_with = "schema::time_schema")]
    pub since: Time,
    /// Time since which no node reports the fix. A rollback continues the period.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(schema_with = "schema::time_schema")]
    pub until: Option<Time>,
}

/// Rollout status of a node group or a cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct GroupStatus {
    /// Name of the group or upstream cluster. Unset for the nodes that match no group, and for this
    /// cluster.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(with = "GroupName")]
    pub name: Option<GroupName>,
    /// Number of nodes, excluding nodes that are suspended individually.
    pub nodes: u32,
    /// Time since which all nodes have been healthy. Unset while a node is not ready or has a
    /// failed update.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(schema_with = "schema::time_schema")]
    pub healthy_since: Option<Time>,
    /// Problem that currently blocks later groups and clusters, such as an unhealthy node. Unset if
    /// there is no problem.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 1024))]
    pub unhealthy_reason: Option<String>,
    /// Pending reboots of the nodes.
    pub reboots: GroupReboots,
    /// Progress of the updates that later groups and clusters may be waiting for.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub updates: Vec<GroupUpdates>,
}

/// Pending reboots of the nodes in a group.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct GroupReboots {
    /// True if at least one node requires a reboot.
    pub needed: bool,
    /// Time when `needed` last changed.
    #[schemars(schema_with = "schema::time_schema")]
    pub since: Time,
}

/// Updates that have the same rollout progress in a group.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct GroupUpdates {
    /// Time since which no node is missing these updates. The soak time counts from this time.
    /// Unset while a node is still missing the updates.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(schema_with = "schema::time_schema")]
    pub since: Option<Time>,
    /// True if no node was observed installing these updates, for example because the updates do
    /// not apply to these nodes. Later groups then wait at least 25 hours.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub untested: bool,
    /// Package versions that this entry covers.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub packages: Vec<PackageId>,
    /// Live patches that this entry covers.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub patches: Vec<PatchName>,
}
