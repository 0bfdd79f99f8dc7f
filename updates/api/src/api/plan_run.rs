//! The parts of an upgrade Plan that are stored in a node's update. The update can therefore finish
//! even if the Plan is changed or deleted.

use std::collections::BTreeMap;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::api::DrainSettings;

/// The parts of an upgrade Plan (`upgrade.cattle.io`) that are needed to finish its run on a node.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct PlanRun {
    /// Namespace of the Plan and its Jobs.
    pub namespace: String,
    /// Name of the Plan.
    pub name: String,
    /// Version that the Plan applies.
    pub version: String,
    /// Hash that identifies this revision of the Plan.
    pub hash: String,
    /// True if the `prepare` container of the Plan runs before the node is cordoned.
    #[serde(default)]
    pub has_prepare: bool,
    /// True if the node is cordoned while the Plan runs.
    #[serde(default)]
    pub cordon: bool,
    /// Settings for draining the node before the upgrade. If unset, the node is not drained.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(with = "DrainSettings")]
    pub drain: Option<DrainSettings>,
    /// Timeout for the drain, in seconds. Defaults to `timeouts.drain` of the `UpdateManager`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub drain_seconds: Option<u32>,
    /// Seconds to wait after a successful upgrade before the next node is upgraded.
    #[serde(default)]
    pub settle_seconds: u32,
    /// Labels to set on the node after a successful upgrade.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub labels: BTreeMap<String, String>,
}
