//! Parses the fields in the spec of an `UpdateManager` that determine when updates can start.
//!
//! The spec can be invalid, so a missing or invalid field has its default value instead of causing
//! an error.

use config::json::{lenient, lenient_list};
use jiff::Timestamp;
use serde::{Deserialize, Deserializer};
use serde_json::Value;
use updates_api::Blackout;

/// The suspension, the maintenance windows and the node groups of an `UpdateManager`.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct SpecFields {
    /// True if updates are suspended for the cluster.
    #[serde(deserialize_with = "lenient")]
    pub suspend: bool,
    /// The time until which updates are suspended for the cluster.
    #[serde(deserialize_with = "lenient")]
    pub suspend_until: Option<Timestamp>,
    /// The valid date ranges in which no update starts.
    #[serde(deserialize_with = "lenient_list")]
    pub blackouts: Vec<Blackout>,
    /// The cluster-wide maintenance windows. The entries remain JSON, because the output quotes
    /// invalid entries.
    #[serde(deserialize_with = "lenient_list")]
    pub maintenance_windows: Vec<Value>,
    /// The node groups that have a name, in the order of the spec.
    #[serde(deserialize_with = "lenient_list")]
    pub groups: Vec<GroupEntry>,
}

impl SpecFields {
    /// Returns true if updates are suspended for the cluster at `now`.
    pub fn is_suspended(&self, now: Timestamp) -> bool {
        self.suspend || self.suspend_until.is_some_and(|end| now < end)
    }
}

/// A node group from `spec.groups` of the `UpdateManager`.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct GroupEntry {
    /// The name of the node group.
    pub name: String,
    /// The group's own maintenance windows, or `None` if the field is missing.
    #[serde(default, deserialize_with = "present_list")]
    pub maintenance_windows: Option<Vec<Value>>,
}

/// Deserializes a list field that is present. A value that is not a list becomes an empty list.
fn present_list<'de, D: Deserializer<'de>>(field: D) -> Result<Option<Vec<Value>>, D::Error> {
    lenient_list(field).map(Some)
}
