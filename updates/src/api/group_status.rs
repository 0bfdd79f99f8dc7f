//! Standing of a group of nodes, for the groups after it.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::schema;
use crate::{GroupName, PackageName, PatchName};

/// Standings of all that is updated one after the other.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct GroupStandings {
    /// Standing of each group, as later groups see it, and at last of the nodes that belong to
    /// none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub groups: Vec<GroupStatus>,
    /// Standing of each earlier cluster, as this one sees it.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub earlier_clusters: Vec<GroupStatus>,
    /// Standing of the whole cluster, where others are told of it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(with = "GroupStatus")]
    pub cluster: Option<GroupStatus>,
}

/// Standing of a group of nodes, by which later groups get their updates.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct GroupStatus {
    /// Name of the group; absent: the nodes that belong to none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(with = "GroupName")]
    pub name: Option<GroupName>,
    /// Number of its nodes, without those that are suspended.
    pub nodes: u32,
    /// Time since which all its nodes are well; absent while one is not.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(schema_with = "schema::time_schema")]
    pub well_since: Option<Time>,
    /// The node that is not well, and why.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 1024))]
    pub unwell: Option<String>,
    /// Reboots of its nodes.
    pub reboots: GroupReboots,
    /// Updates that it lacks, or has had for too short a time for later groups to have them all.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub updates: Vec<GroupUpdates>,
}

/// Need of a group's nodes for reboots.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct GroupReboots {
    /// True if one of its nodes needs a reboot.
    pub needed: bool,
    /// Time since which that is so.
    #[schemars(schema_with = "schema::time_schema")]
    pub since: Time,
}

/// Updates that a group lacks, or has had since the same time.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct GroupUpdates {
    /// Time since which none of its nodes lacks them; absent: one does.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(schema_with = "schema::time_schema")]
    pub since: Option<Time>,
    /// True if none of its nodes was seen to install them: perhaps they have not looked yet, or
    /// never had them, and later groups wait for a day at least.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub untried: bool,
    /// Packages.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub packages: Vec<PackageName>,
    /// Live patches.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub patches: Vec<PatchName>,
}
