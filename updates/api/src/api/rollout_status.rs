//! Rollout status that a cluster publishes for downstream clusters.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use serde::{Deserialize, Serialize};

use super::GroupStatus;

/// Published rollout status of a cluster. The controller writes the status to the `ConfigMap`
/// [`crate::names::ROLLOUT_CONFIG_MAP`], which the controllers of downstream clusters read.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PublishedRolloutStatus {
    /// Time when the controller recorded the published rollout status.
    pub at: Time,
    /// Rollout status of all nodes in the cluster, treated as a single group.
    pub cluster: GroupStatus,
}

/// Result of reading the rollout status of an upstream cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ClusterReport {
    /// Name of the cluster in `spec.rollout.upstreamClusters`.
    pub name: crate::GroupName,
    /// Rollout status of the upstream cluster, or the reason why the status is unavailable.
    pub status: Result<GroupStatus, String>,
}
