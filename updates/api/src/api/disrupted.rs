//! The record of what the drains of a node have disrupted, and what has not recovered yet.

use std::collections::{BTreeMap, BTreeSet};

use jiff::{SignedDuration, Timestamp};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::TransactionId;
use crate::api::WorkloadName;
use crate::schema;

/// Workloads and resources that a drain of a node has disrupted. The controller stores an entry
/// before the first eviction, and removes the entry after the recovery.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Disrupted {
    /// Workloads that had ready pods on the node.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 256))]
    pub workloads: Vec<DisruptedWorkload>,
    /// State of the Longhorn volumes and of `healthChecks.resources` before the last drain. The entry
    /// remains until the drain of any node replaces it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(with = "DisruptedResources")]
    pub resources: Option<DisruptedResources>,
    /// The last drain, if it failed after the eviction of a pod that no other node can run.
    #[serde(
        default,
        rename = "failedDrain",
        skip_serializing_if = "Option::is_none"
    )]
    #[schemars(with = "FailedDrain")]
    pub failed_drain: Option<FailedDrain>,
}

/// A drain that caused an outage without an update. The drain is not repeated for a week, unless its
/// cause changes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct FailedDrain {
    /// Name of the drained node.
    pub node: String,
    /// Time of the failure.
    #[schemars(schema_with = "schema::time_schema")]
    pub at: Time,
    /// UIDs of the workloads with a pod whose eviction was rejected.
    #[schemars(with = "Vec<String>")]
    pub rejected: BTreeSet<String>,
    /// UIDs of the workloads with a pod that did not terminate.
    #[schemars(with = "Vec<String>")]
    pub terminating: BTreeSet<String>,
}

impl FailedDrain {
    /// Returns true if less than a week has passed since the failure.
    pub fn is_recent(&self, now: Timestamp) -> bool {
        now.duration_since(self.at.0) < SignedDuration::from_hours(7 * 24)
    }
}

/// A workload whose other pods are not evicted until it has as many ready pods as before.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct DisruptedWorkload {
    /// ID of the update that drained the node.
    pub transaction: TransactionId,
    /// Owner of the pods.
    pub owner: WorkloadName,
    /// Digest of the pod template. Unset if the owner is a custom resource.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub revision: Option<String>,
    /// Number of ready pods on all nodes before the drain.
    pub ready: usize,
    /// Wait for the recovery. Unset until the update has ended or is `Broken`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(with = "RecoveryWait")]
    pub wait: Option<RecoveryWait>,
}

/// The resources that postpone all drains until they are as healthy as before.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct DisruptedResources {
    /// ID of the update that stored this entry.
    pub transaction: TransactionId,
    /// Time of the measurement. Only the newest measurement in the cluster counts.
    #[schemars(schema_with = "schema::time_schema")]
    pub at: Time,
    /// Number of healthy replicas of each attached volume, and 1 for each other healthy object. A key has
    /// the form `CHECK/NAMESPACE/NAME`.
    #[serde(default)]
    pub health: ResourceHealth,
    /// Objects that were unhealthy, if an earlier release has taken the measurement. Such a release did not
    /// record `health`, and all other objects count as completely healthy.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(with = "Vec<String>")]
    pub faults: Option<Vec<String>>,
    /// Wait for the recovery. Unset during the update, and after the recovery.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(with = "RecoveryWait")]
    pub wait: Option<RecoveryWait>,
}

impl DisruptedResources {
    /// Returns the health that the object `name` must regain. [`usize::MAX`] stands for all replicas.
    pub fn health_of(&self, name: &str) -> usize {
        match &self.faults {
            Some(faults) if faults.iter().any(|fault| fault == name) => 0,
            Some(_) => usize::MAX,
            None => self.health.get(name).copied().unwrap_or(0),
        }
    }
}

/// See [`DisruptedResources::health`].
pub type ResourceHealth = BTreeMap<String, usize>;

/// A wait for the recovery from a drain.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct RecoveryWait {
    /// End of `timeouts.workloads`. Afterwards, the waiting nodes install the updates that need no
    /// drain.
    #[schemars(schema_with = "schema::time_schema")]
    pub deadline: Time,
    /// Name of the workload or resource, and its error.
    #[schemars(length(max = 1024))]
    pub message: String,
    /// Up to 64 nodes with protected pods of the workload. Empty for resources.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 64))]
    pub nodes: Vec<String>,
    /// Up to 64 nodes on which a pod of the workload has failed to start.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 64))]
    pub failing: Vec<String>,
    /// True if the controller has announced that the deadline has passed.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub announced: bool,
}

impl RecoveryWait {
    pub const MAX_MESSAGE_CHARS: usize = 1024;
    /// Maximum length of `nodes`. The drain of any other node finds the protected pods itself.
    pub const MAX_NODES: usize = 64;

    pub fn is_overdue(&self, now: Timestamp) -> bool {
        self.deadline.0 <= now
    }
}

impl Disrupted {
    /// Maximum length of `workloads`. By default, a node runs at most 110 pods.
    pub const MAX_WORKLOADS: usize = 256;

    pub fn is_empty(&self) -> bool {
        self.workloads.is_empty() && self.resources.is_none() && self.failed_drain.is_none()
    }

    /// Makes the entries of the update `from` belong to the update `to`.
    pub fn transfer(&mut self, from: &TransactionId, to: &TransactionId) {
        let workloads = self.workloads.iter_mut().map(|w| &mut w.transaction);
        let resources = self.resources.iter_mut().map(|r| &mut r.transaction);
        for id in workloads.chain(resources).filter(|id| **id == *from) {
            id.clone_from(to);
        }
    }

    /// Adds the workloads whose pods `transaction` moves, unless they have an entry.
    pub fn add_moves(&mut self, transaction: &crate::api::UpdateTransaction) {
        for crate::api::PodMove { workload, .. } in transaction.moves.iter().flatten() {
            let is_known = self
                .workloads
                .iter()
                .any(|entry| entry.owner == workload.owner && entry.revision == workload.revision);
            if !is_known && self.workloads.len() < Self::MAX_WORKLOADS {
                self.workloads.push(DisruptedWorkload {
                    transaction: transaction.id.clone(),
                    owner: workload.owner.clone(),
                    revision: workload.revision.clone(),
                    ready: workload.ready(),
                    wait: None,
                });
            }
        }
    }

    /// Returns true if the resources were measured for the drain of the update `id`.
    pub fn has_measurement_of(&self, id: &TransactionId) -> bool {
        self.resources
            .as_ref()
            .is_some_and(|entry| entry.transaction == *id)
    }

    pub fn workload_waits(&self) -> impl Iterator<Item = &RecoveryWait> {
        self.workloads.iter().filter_map(|w| w.wait.as_ref())
    }

    /// Returns the wait for resources, which postpones the drains of all nodes.
    pub fn resource_wait(&self) -> Option<&RecoveryWait> {
        self.resources.as_ref()?.wait.as_ref()
    }

    pub fn waits(&self) -> impl Iterator<Item = &RecoveryWait> {
        self.workload_waits().chain(self.resource_wait())
    }
}
