//! Parses the nodes, conditions and rollout statuses in the status of an `UpdateManager`.
//!
//! A third-party operator or a later version of smartup can write the status, so a missing or
//! invalid field becomes `None` instead of an error.

use config::json::{lenient, lenient_list, read_or_default};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Deserializer};
use serde_json::Value;
use updates_api::api::{CanaryStatus, GroupStatus, ItemsStatus, NotificationTest};

/// The lists in the status of an `UpdateManager`.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct StatusFields {
    /// The proven and the stopped versions.
    #[serde(deserialize_with = "lenient")]
    pub canary: CanaryStatus,
    /// The result of the last test notification.
    #[serde(deserialize_with = "lenient")]
    pub notification_test: Option<NotificationTest>,
    /// The update status of each node.
    #[serde(deserialize_with = "entries_or_defaults")]
    pub nodes: Vec<NodeEntry>,
    /// The conditions of the `UpdateManager`.
    #[serde(deserialize_with = "entries_or_defaults")]
    pub conditions: Vec<ConditionEntry>,
    /// The rollout status of each node group. Invalid entries are skipped.
    #[serde(deserialize_with = "lenient_list")]
    pub groups: Vec<GroupStatus>,
    /// The rollout status of each upstream cluster. Invalid entries are skipped.
    #[serde(deserialize_with = "lenient_list")]
    pub upstream_clusters: Vec<GroupStatus>,
}

/// The update status of a node, from `status.nodes` of the `UpdateManager`.
#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct NodeEntry {
    #[serde(deserialize_with = "lenient")]
    id: Option<String>,
    /// The version of the kernel that the node is running.
    #[serde(deserialize_with = "lenient")]
    pub kernel: Option<String>,
    /// The name of the node's update stage, which the node's policy label selects.
    #[serde(deserialize_with = "lenient")]
    pub stage_name: Option<String>,
    /// The name of the node group that the node belongs to, if any.
    #[serde(deserialize_with = "lenient")]
    pub group: Option<String>,
    /// The update status of the node's kernel live patches.
    #[serde(rename = "readyKernel", deserialize_with = "lenient")]
    pub patches: Option<ItemsStatus>,
    /// The update status of the node's packages.
    #[serde(rename = "rpmPackages", deserialize_with = "lenient")]
    pub packages: Option<ItemsStatus>,
}

impl NodeEntry {
    /// Returns the name of the node, or a dash if the entry has no name.
    pub fn name(&self) -> &str {
        self.id.as_deref().unwrap_or("-")
    }

    /// Returns the status of the packages, followed by the status of the live patches.
    pub fn items(&self) -> impl Iterator<Item = &ItemsStatus> {
        self.packages.iter().chain(&self.patches)
    }
}

/// A condition from `status.conditions` of the `UpdateManager`.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub struct ConditionEntry {
    /// The type of the condition, for example `SpecValid`.
    #[serde(rename = "type", deserialize_with = "lenient")]
    pub kind: Option<String>,
    /// The status of the condition: `True`, `False` or `Unknown`.
    #[serde(deserialize_with = "lenient")]
    pub status: Option<String>,
    /// The machine-readable reason for the status of the condition.
    #[serde(deserialize_with = "lenient")]
    pub reason: Option<String>,
    /// The human-readable explanation of the status of the condition.
    #[serde(deserialize_with = "lenient")]
    pub message: Option<String>,
}

/// Returns the entry of the node `name` in the status of an `UpdateManager`, or `None` if there is
/// no such entry. Does not parse the entries of the other nodes.
pub fn find_node(manager: &Value, name: &str) -> Option<NodeEntry> {
    // A typed struct would copy the whole list, and callers look up thousands of nodes.
    let nodes = manager.pointer("/status/nodes")?.as_array()?;
    nodes
        .iter()
        .find(|entry| entry["id"] == name)
        .map(read_or_default)
}

/// Deserializes a list in which an invalid entry becomes the default of `T`. A value that is not a
/// list becomes an empty list.
fn entries_or_defaults<'de, D, T>(field: D) -> Result<Vec<T>, D::Error>
where
    D: Deserializer<'de>,
    T: DeserializeOwned + Default,
{
    let entries: Vec<Value> = lenient(field)?;
    Ok(entries.iter().map(read_or_default).collect())
}
