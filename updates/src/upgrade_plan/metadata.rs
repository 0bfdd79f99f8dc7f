//! The metadata of an upgrade Plan.

use cluster::json::lenient;
use serde::Deserialize;
use serde_json::{Map, Value};

/// The fields that smartup reads from the metadata of an upgrade Plan.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct PlanMetadata {
    #[serde(deserialize_with = "lenient")]
    pub(super) name: String,
    #[serde(deserialize_with = "lenient")]
    pub(super) namespace: String,
    #[serde(deserialize_with = "lenient")]
    pub(super) labels: Map<String, Value>,
    #[serde(deserialize_with = "lenient")]
    pub(super) annotations: Map<String, Value>,
    #[serde(deserialize_with = "lenient")]
    pub(super) deletion_timestamp: Option<Value>,
}
