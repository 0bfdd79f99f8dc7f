//! The `NodeUpdate`: the conversation of the controller with one node's agent.

use std::time::Duration;

use cluster::SnapshotSchedule;
use jiff::Timestamp;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use kube::CustomResource;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::schema;
use super::settings::HostRules;
use super::transaction::{AgentProgress, RebootNeed, UpdateBackoff, UpdateRun, UpdateTransaction};
use crate::upgrade_plan::PlanBackoff;
use crate::{BootId, K3sRelease, NodePolicy, PackageName, PatchName, ServiceName, UpdateStage};

/// Request of the controller to one node; the object has the node's name.
///
/// It is namespaced, though nodes are not: a Role is enough for the agents, and nothing is left
/// when the namespace goes. The controller makes the Node its owner, so that it goes with the node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema, CustomResource)]
#[serde(rename_all = "camelCase")]
#[kube(
    group = "maintenance.virtuozzo.io",
    version = "v1",
    kind = "NodeUpdate",
    plural = "nodeupdates",
    singular = "nodeupdate",
    namespaced,
    status = "NodeUpdateStatus",
    derive = "PartialEq",
    doc = "Smart updates of one node: spec by the controller, status by the node's agent.",
    printcolumn = r#"{"name":"Stage","type":"string","jsonPath":".spec.stage"}"#,
    printcolumn = r#"{"name":"Policy","type":"string","jsonPath":".spec.policy"}"#,
    printcolumn = r#"{"name":"Phase","type":"string","jsonPath":".spec.transaction.phase"}"#,
    printcolumn = r#"{"name":"Kernel","type":"string","jsonPath":".status.kernel"}"#,
    printcolumn = r#"{"name":"Reboot","type":"string","jsonPath":".status.reboot.needed"}"#,
    printcolumn = r#"{"name":"Updated","type":"date","jsonPath":".status.lastUpdate"}"#,
    printcolumn = r#"{"name":"Agent","type":"string","jsonPath":".status.agentVersion"}"#,
    printcolumn = r#"{"name":"Reported","type":"date","jsonPath":".status.reportedAt"}"#
)]
pub struct NodeUpdateSpec {
    /// Stage of the node: how soon after their publication updates are installed.
    pub stage: UpdateStage,
    /// Policy from which the stage comes. A node that stays at auto keeps its stage.
    pub policy: NodePolicy,
    /// The agent looks for updates at once when this changes: a digest of all that asks for it.
    pub check: String,
    /// Rules for what agents do on their hosts: the `UpdateManager`'s own.
    #[serde(default, skip_serializing_if = "HostRules::is_default")]
    pub host: HostRules,
    /// Release of k3s that the node changes to next, by `k3sVersion`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(with = "K3sRequest")]
    pub k3s: Option<K3sRequest>,
    /// Update of the node that is under way.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(with = "UpdateTransaction")]
    pub transaction: Option<UpdateTransaction>,
    /// Reason why, and time until when, the node is left alone.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(with = "UpdateBackoff")]
    pub retry: Option<UpdateBackoff>,
    /// The same for releases of Plans that failed on the node; updates go on beside them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub plan_backoffs: Vec<PlanBackoff>,
}

impl NodeUpdate {
    /// True if it belongs to the node of its name that has this UID, and not to a namesake. One
    /// without an owner, as from a backup, does: nothing would ever remove it to make room.
    pub fn belongs_to(&self, node_uid: &str) -> bool {
        let mut owners = self.metadata.owner_references.iter().flatten();
        owners.all(|owner| owner.uid == node_uid)
    }
}

impl NodeUpdateSpec {
    /// Nothing is done to the node.
    pub fn new(stage: UpdateStage, policy: NodePolicy, check: impl Into<String>) -> Self {
        Self {
            stage,
            policy,
            check: check.into(),
            host: HostRules::default(),
            k3s: None,
            transaction: None,
            retry: None,
            plan_backoffs: Vec::new(),
        }
    }

    /// Backoff that the node's last failure led to: of the Plan that a transaction carries out, or
    /// of updates.
    pub fn backoff_of(&self, transaction: &UpdateTransaction) -> Option<&UpdateBackoff> {
        match &transaction.plan {
            None => self.retry.as_ref(),
            Some(run) => self
                .plan_backoffs
                .iter()
                .find(|known| known.plan == run.name)
                .map(|known| &known.backoff),
        }
    }

    /// Spec of a node whose transaction is over; `backoff` is what its failure leads to.
    #[must_use]
    pub fn after_update(&self, backoff: Option<UpdateBackoff>) -> Self {
        let mut after = self.clone();
        match after.transaction.take().map(|t| (t.plan, t.request)) {
            // one attempt is all that was asked for
            Some((None, Some(_))) => {}
            None | Some((None, None)) => after.retry = backoff,
            Some((Some(run), _)) => {
                after.plan_backoffs.retain(|known| known.plan != run.name);
                after
                    .plan_backoffs
                    .extend(backoff.map(|backoff| PlanBackoff {
                        plan: run.name,
                        hash: run.hash,
                        backoff,
                    }));
            }
        }
        after
    }
}

/// Another k3s for a node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct K3sRequest {
    /// Release.
    pub release: K3sRelease,
    /// Time since which it is wanted.
    #[schemars(schema_with = "schema::time_schema")]
    pub since: Time,
}

/// Number of past runs that a node's history has.
pub const HISTORY: usize = 10;

/// Findings of the agent on its node.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct NodeUpdateStatus {
    /// smartup's version on the node.
    pub agent_version: String,
    /// Time at which the agent last reported.
    #[schemars(schema_with = "schema::time_schema")]
    pub reported_at: Time,
    /// The running kernel, as `uname -r` prints it.
    pub kernel: String,
    /// The spec's `check` that this status answers.
    pub check: String,
    /// Packages; absent where the host has no package manager that smartup knows.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub packages: Option<UpdateListing<PackageName>>,
    /// Live patches; absent where nothing on the host installs any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub patches: Option<UpdateListing<PatchName>>,
    /// Storage services of the host, such as vstorage-mdsd.service.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub storage_services: Vec<String>,
    /// True if the host keeps the system that it had before its last update, and can boot it again.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub can_roll_back: bool,
    /// The host's boot.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(with = "BootId")]
    pub boot_id: Option<BootId>,
    /// Need of the host for a reboot.
    #[serde(default)]
    pub reboot: RebootNeed,
    /// True if the host has the floating address.
    #[serde(default)]
    pub has_vip: bool,
    /// Time at which the first of the certificates ends that k3s needs on the host; absent where it
    /// has none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(schema_with = "schema::time_schema")]
    pub certificates_end: Option<Time>,
    /// Snapshots that are kept away from the servers; absent where the host has no schedule of
    /// them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(with = "StoredSnapshots")]
    pub snapshots: Option<StoredSnapshots>,
    /// Critical services of the host that have failed.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub failed_services: Vec<ServiceName>,
    /// Progress of the agent with the spec's transaction.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(with = "AgentProgress")]
    pub progress: Option<AgentProgress>,
    /// Time at which an update last came to a good end.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(schema_with = "schema::time_schema")]
    pub last_update: Option<Time>,
    /// The updates that came to an end last, the newest first; at most ten.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub history: Vec<UpdateRun>,
}

impl NodeUpdateStatus {
    /// Nothing is known yet.
    pub fn new(reported_at: Time) -> Self {
        Self {
            agent_version: String::new(),
            reported_at,
            kernel: String::new(),
            check: String::new(),
            packages: None,
            patches: None,
            storage_services: Vec::new(),
            can_roll_back: false,
            boot_id: None,
            reboot: RebootNeed::default(),
            has_vip: false,
            certificates_end: None,
            snapshots: None,
            failed_services: Vec::new(),
            progress: None,
            last_update: None,
            history: Vec::new(),
        }
    }

    /// Available packages that are security fixes.
    pub fn missing_fixes(&self) -> impl Iterator<Item = &AvailableUpdate<PackageName>> {
        let available = self.packages.iter().flat_map(|listing| &listing.available);
        available.filter(|update| update.security.is_some())
    }

    /// Time at which the node last had its turn, whatever came of it.
    pub fn last_turn(&self) -> Option<Timestamp> {
        let last_run = self.history.first().map(|run| run.finished_at.0);
        last_run.max(self.last_update.as_ref().map(|at| at.0))
    }
}

/// A server's knowledge of the snapshots of etcd in the stores of cluster.yaml.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct StoredSnapshots {
    /// Interval from one snapshot to the next, in seconds.
    pub every_seconds: u32,
    /// Time of the newest snapshot in the store that is furthest behind; absent until the server
    /// has reached all stores in this boot, which only the one with the floating address tries.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(schema_with = "schema::time_schema")]
    pub newest: Option<Time>,
}

impl StoredSnapshots {
    /// True if none is known, or the next one is overdue by [`SnapshotSchedule::is_overdue`].
    pub fn is_overdue(&self, now: Timestamp) -> bool {
        let every = Duration::from_secs(self.every_seconds.into());
        let newest = self.newest.as_ref();
        newest.is_none_or(|newest| SnapshotSchedule::is_overdue(newest.0, every, now))
    }
}

/// Updates that could be installed.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct UpdateListing<T> {
    /// Time of the last successful search; absent before the first one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(schema_with = "schema::time_schema")]
    pub checked_at: Option<Time>,
    /// Reason why the last search failed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
    /// Repositories that could not be asked in the last successful search, each with the reason; of
    /// what they have, the node knows only what it knew before.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub unreachable: Vec<String>,
    /// Updates that the last successful search found, those included that would come along anew.
    pub available: Vec<AvailableUpdate<T>>,
}

/// An update that could be installed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct AvailableUpdate<T> {
    /// Name of the build or patch.
    pub name: T,
    /// Time of its publication; where the repository does not say, when the node first saw it.
    #[schemars(schema_with = "schema::time_schema")]
    pub since: Time,
    /// Security fixes that the update brings; absent where the distribution marks none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(with = "SecurityFix")]
    pub security: Option<SecurityFix>,
}

/// Security fixes that an update brings.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize, JsonSchema)]
pub struct SecurityFix {
    /// Names of the vulnerabilities, as in CVE-2026-12345, or of the advisories; none where the
    /// distribution does not name them, and never more than 16.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 16), inner(length(max = 64)))]
    pub names: Vec<String>,
}

impl SecurityFix {
    /// Fixes of these names. Of many, the last by name are kept: the newest vulnerabilities.
    pub fn named(names: impl IntoIterator<Item = String>) -> Self {
        const MOST: usize = 16;
        const LONGEST: usize = 64;
        let mut names: Vec<String> = names.into_iter().filter(|n| n.len() <= LONGEST).collect();
        names.sort_unstable();
        names.drain(..names.len().saturating_sub(MOST));
        Self { names }
    }
}
