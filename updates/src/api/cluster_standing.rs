//! Standing that a cluster tells others whose updates come after its own.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use serde::{Deserialize, Serialize};

use super::GroupStatus;

/// Standing of a whole cluster. The controller writes it into the `ConfigMap`
/// [`crate::names::STANDING`], and those of other clusters read it there.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterStanding {
    /// Time at which that was so.
    pub at: Time,
    /// The cluster as one group.
    pub cluster: GroupStatus,
}

/// Answer of an earlier cluster: how it stands, or why that is not known.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ClusterReport {
    /// Name of the cluster in the spec.
    pub name: crate::GroupName,
    /// The answer.
    pub standing: Result<GroupStatus, String>,
}
