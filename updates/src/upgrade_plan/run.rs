//! The part of a Plan that a node's update keeps: all that is needed to bring it to its end,
//! whatever becomes of the Plan meanwhile.

use std::collections::BTreeMap;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::api::{DrainSettings, UpdateBackoff};

/// Plan of `upgrade.cattle.io` that an update carries out, in the place of packages.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct PlanRun {
    /// Namespace of the Plan and its Jobs.
    pub namespace: String,
    /// Name of the Plan.
    pub name: String,
    /// Version of the release.
    pub version: String,
    /// Hash of the release.
    pub hash: String,
    /// true: the Plan's `prepare` runs before anything happens to the node.
    #[serde(default)]
    pub prepares: bool,
    /// true: the node takes no new pods meanwhile.
    #[serde(default)]
    pub cordons: bool,
    /// Rules for taking the node's pods off before. Absent: they stay.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(with = "DrainSettings")]
    pub drain: Option<DrainSettings>,
    /// Seconds that the drain may take. Absent: the `UpdateManager`'s timeouts.drain.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub drain_seconds: Option<u32>,
    /// Seconds for which the node keeps its place after a good end.
    #[serde(default)]
    pub settle_seconds: u32,
    /// Labels that the node gets after a good end.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub labels: BTreeMap<String, String>,
}

/// Reason why, and time until when, a release of a Plan is not tried again on a node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct PlanBackoff {
    /// Name of the Plan.
    pub plan: String,
    /// Hash of the release.
    pub hash: String,
    /// Backoff after its last failure.
    pub backoff: UpdateBackoff,
}
