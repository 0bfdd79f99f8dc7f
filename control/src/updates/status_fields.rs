//! Parses the node entries and the conditions in the status of an `UpdateManager`.
//!
//! A third-party operator or a later version of smartup can write the status, so a missing or
//! invalid field becomes `None` instead of an error.

use serde::de::DeserializeOwned;
use serde::{Deserialize, Deserializer};
use serde_json::Value;
use updates::api::ItemsStatus;

/// The update status of a node, from `status.nodes` of the `UpdateManager`.
#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct NodeEntry {
    #[serde(deserialize_with = "valid_or_none")]
    id: Option<String>,
    /// The version of the kernel that the node is running.
    #[serde(deserialize_with = "valid_or_none")]
    pub kernel: Option<String>,
    /// The name of the node's update stage, which the node's policy label selects.
    #[serde(deserialize_with = "valid_or_none")]
    pub stage_name: Option<String>,
    /// The name of the node group that the node belongs to, if any.
    #[serde(deserialize_with = "valid_or_none")]
    pub group: Option<String>,
    /// The update status of the node's kernel live patches.
    #[serde(rename = "readyKernel", deserialize_with = "valid_or_none")]
    pub patches: Option<ItemsStatus>,
    /// The update status of the node's packages.
    #[serde(rename = "rpmPackages", deserialize_with = "valid_or_none")]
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
    #[serde(rename = "type", deserialize_with = "valid_or_none")]
    pub kind: Option<String>,
    /// The status of the condition: `True`, `False` or `Unknown`.
    #[serde(deserialize_with = "valid_or_none")]
    pub status: Option<String>,
    /// The machine-readable reason for the status of the condition.
    #[serde(deserialize_with = "valid_or_none")]
    pub reason: Option<String>,
    /// The human-readable explanation of the status of the condition.
    #[serde(deserialize_with = "valid_or_none")]
    pub message: Option<String>,
}

/// Returns the entries of all nodes in the status of an `UpdateManager`.
pub fn read_nodes(manager: &Value) -> Vec<NodeEntry> {
    entries(manager, "/status/nodes").map(parse_entry).collect()
}

/// Returns the entry of the node `name` in the status of an `UpdateManager`, or `None` if there is
/// no such entry. Does not parse the entries of the other nodes.
pub fn find_node(manager: &Value, name: &str) -> Option<NodeEntry> {
    entries(manager, "/status/nodes")
        .find(|entry| entry["id"] == name)
        .map(parse_entry)
}

/// Returns the conditions in the status of an `UpdateManager`.
pub fn read_conditions(manager: &Value) -> Vec<ConditionEntry> {
    entries(manager, "/status/conditions")
        .map(parse_entry)
        .collect()
}

fn entries<'a>(manager: &'a Value, pointer: &str) -> std::slice::Iter<'a, Value> {
    let list = manager.pointer(pointer).and_then(Value::as_array);
    list.map(Vec::as_slice).unwrap_or_default().iter()
}

fn parse_entry<T: DeserializeOwned + Default>(entry: &Value) -> T {
    T::deserialize(entry).unwrap_or_default()
}

fn valid_or_none<'de, D, T>(field: D) -> Result<Option<T>, D::Error>
where
    D: Deserializer<'de>,
    T: DeserializeOwned,
{
    Ok(serde_json::from_value(Value::deserialize(field)?).ok())
}
