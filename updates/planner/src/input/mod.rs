//! Input of the planner.

pub(crate) mod drain_pause;
pub(crate) mod etcd_reports;
pub(crate) mod graph;
pub(crate) mod outage;
pub(crate) mod package_sets;
pub(crate) mod quorum_hold;
pub(crate) mod rank;
pub(crate) mod software;
pub(crate) mod versions;

use std::collections::HashSet;

use config::Role;
use jiff::{SignedDuration, Timestamp};
use updates_api::api::Watch;
use updates_api::api::{AvailableUpdate, Baseline, Period, TrialBootState, UpdateListing};
use updates_api::api::{
    ClusterReport, NodeUpdateSpec, NodeUpdateStatus, Reason, RolloutStatuses, UpdateManagerSpec,
    UpdateTransaction,
};
use updates_api::api::{NodeUpdate, RollbackRecord, Rollbacks, UpdateBackoff};
use updates_api::upgrade_plan::DuePlan;
use updates_api::{
    DrainObservation, NodeCordon, NodeRequest, OtherMaintenance, SlotLease, UpdateStage,
};
use updates_api::{HealthResult, PackageId, TransactionId};
use updates_api::{MoveObservation, Sample};

use self::drain_pause::DrainPause;
use self::quorum_hold::EtcdState;
use self::software::Software;
use crate::node_status;

/// Time after which a request for an immediate update expires.
pub const REQUEST_TTL: SignedDuration = SignedDuration::from_hours(1);

/// Cluster state that the planner reads.
#[derive(Debug)]
pub struct PlanInput<'a> {
    /// The `UpdateManager` spec, or `None` if the spec is invalid. With an invalid spec, no update
    /// starts, updates that have not modified their host are aborted, and the other updates
    /// continue with the default settings.
    pub spec: Option<&'a UpdateManagerSpec>,
    /// True during the emergency stop, also if the spec is invalid.
    pub is_stopped: bool,
    /// Rollout status of groups and clusters from the `UpdateManager` status.
    pub rollout_statuses: &'a RolloutStatuses,
    /// Latest report from each upstream cluster. Clusters that have not been queried yet have no
    /// entry.
    pub cluster_reports: &'a [ClusterReport],
    /// The planner's view of every node in the cluster.
    pub nodes: &'a [NodeInput<'a>],
    /// All Leases that reserve update slots. Their names start with [`updates_api::names::LOCK_PREFIX`].
    pub locks: &'a [SlotLease<'a>],
    /// State of the etcd members. Must be current if a server may be updated next.
    pub etcd: &'a EtcdState,
    /// Whether a smartup operation is in progress on the cluster. Must be current if a server may
    /// be updated next.
    pub operation: &'a OperationState,
    /// State of the blocking alerts. Must be current if the spec sets `alerts.blocking`.
    pub alerts: &'a AlertState,
    /// The cause that pauses the drains and reboots of all nodes, such as a kured that does not wait for smartup.
    pub drain_pause: Option<&'a DrainPause>,
}

impl<'a> PlanInput<'a> {
    pub(super) fn node(&self, name: &str) -> Option<&'a NodeInput<'a>> {
        self.nodes.iter().find(|node| node.name() == name)
    }

    pub(super) fn other_nodes<'n>(
        &self,
        node: &NodeInput<'n>,
    ) -> impl Iterator<Item = &'a NodeInput<'a>> + use<'a, 'n> {
        let name = node.name();
        self.nodes.iter().filter(move |other| other.name() != name)
    }

    /// Returns true if a node other than `node` accepts new pods.
    pub(super) fn has_other_schedulable_node(&self, node: &NodeInput<'_>) -> bool {
        self.other_nodes(node).any(NodeInput::is_schedulable)
    }
}

/// Returns the available updates of a listing, or an empty slice if the last check for updates
/// failed or has not run.
pub(crate) fn listed_updates<T>(listing: Option<&UpdateListing<T>>) -> &[AvailableUpdate<T>] {
    listing
        .filter(|l| l.error.is_none() && l.checked_at.is_some())
        .map_or_default(|l| l.available.as_slice())
}

/// Returns the available updates that the last successful check on a node found, even if a later
/// check failed.
pub(crate) fn last_known<T>(listing: Option<&UpdateListing<T>>) -> &[AvailableUpdate<T>] {
    listing.map_or_default(|l| l.available.as_slice())
}

/// The state of one cluster node, as input to the planner.
#[derive(Debug, Clone, Copy)]
pub struct NodeInput<'a> {
    /// Name, labels and `NodeUpdate` of the node. The `NodeUpdate` of a deleted node with the same
    /// name counts as absent.
    pub node: node_status::StatusInput<'a>,
    pub uid: &'a str,
    /// True if the node's `Ready` condition is `True`.
    pub ready: bool,
    /// Start of the outage, by the controller's clock. `None` if the node is ready or the time is unknown.
    pub unready_since: Option<Timestamp>,
    /// The drain or reboot of the node by another tool, which may have expired.
    pub other_maintenance: Option<&'a OtherMaintenance>,
    /// True if the node is a server: a control plane node, or the host of an etcd member.
    pub server: bool,
    /// Whether the node is cordoned, and whether smartup or someone else owns the cordon.
    pub cordon: NodeCordon,
    /// Time when a user requested an immediate update of the node, from
    /// [`updates_api::names::RUN_ANNOTATION`]. `None` if there is no request.
    pub run_requested: Option<Timestamp>,
    pub drain_observation: Option<&'a DrainObservation>,
    /// Baseline that the controller has just recorded, for a transaction that has none.
    pub baseline: Option<&'a Baseline>,
    /// Fresh result of the health checks in the current phase.
    pub health: Option<&'a HealthResult>,
    pub moves: Option<&'a MoveObservation>,
    pub sample: Option<&'a Sample>,
    /// Latest observation of the Job that the node's current phase waits for.
    pub job: Option<&'a JobObservation>,
    /// An administrator's request for the node, from [`updates_api::names::REQUEST_ANNOTATION`]. `None`
    /// if there is no request.
    pub request: Option<&'a NodeRequest>,
    pub plan: Option<&'a DuePlan>,
    /// Time since which the controller has observed no change in the node's `progress` or `ready`,
    /// measured with the controller's clock. The time is never earlier than the start of the
    /// controller's complete view of the cluster. `None` if the controller observes the node for
    /// the first time.
    pub quiet_since: Option<Timestamp>,
    /// Time since which the controller has observed the node's update without an interruption.
    /// `None` if the controller observes the update for the first time.
    pub watched_since: Option<Timestamp>,
}

impl<'a> NodeInput<'a> {
    pub(super) fn name(&self) -> &'a str {
        self.node.name
    }

    pub(super) fn spec(&self) -> Option<&'a NodeUpdateSpec> {
        self.node.update.map(|u| &u.spec)
    }

    pub(super) fn status(&self) -> Option<&'a NodeUpdateStatus> {
        self.node.update?.status.as_ref()
    }

    pub(super) fn transaction(&self) -> Option<&'a UpdateTransaction> {
        self.spec()?.transaction.as_ref()
    }

    /// Returns the watch that can cause a rollback or a wait.
    pub(super) fn watch(&self) -> Option<&'a Watch> {
        self.any_watch().filter(|watch| !watch.only_reports())
    }

    pub(super) fn any_watch(&self) -> Option<&'a Watch> {
        self.spec()?.watch.as_deref()
    }

    /// Returns the maintenance by another tool that currently makes the node unavailable.
    pub(super) fn other_tool(&self, now: Timestamp) -> Option<&'a OtherMaintenance> {
        self.other_maintenance.filter(|other| other.is_active(now))
    }

    /// Returns true if the node is ready, and no other tool is taking it down.
    pub(super) fn is_available(&self, now: Timestamp) -> bool {
        self.ready && self.other_tool(now).is_none()
    }

    /// Returns true if the node accepts new pods. A witness runs no applications.
    pub(super) fn is_schedulable(&self) -> bool {
        self.ready && self.cordon == NodeCordon::No && !self.is_witness()
    }

    /// Returns the backoff after the node's last drain, if that drain was blocked. The backoff may
    /// have ended. No other node waits for such a node, because the blocker can last for months.
    pub(super) fn blocked_drain(&self) -> Option<&'a UpdateBackoff> {
        let has_drained = self.transaction().is_some_and(|t| {
            t.rebooted() || t.remaining_pods.is_some() && t.failure.is_none() && t.host_modified()
        });
        let retry = self.spec()?.retry.as_ref();
        retry.filter(|retry| retry.failure.reason.blocks_only_drains() && !has_drained)
    }

    /// Returns the reason why the updates that need a drain wait.
    pub(super) fn drain_hold_reason(&self) -> Reason {
        self.blocked_drain()
            .map_or(Reason::PodDisruptionBudget, |r| r.failure.reason.clone())
    }

    /// Returns true if a user has requested the update of the node within the last hour.
    pub(super) fn has_fresh_request(&self, now: Timestamp) -> bool {
        self.run_requested
            .is_some_and(|at| at <= now && now.duration_since(at) <= REQUEST_TTL)
    }

    /// Returns the periods before the transaction, oldest first.
    pub(super) fn evidence(&self) -> &'a [Period] {
        self.spec().map_or(&[], |spec| &spec.evidence)
    }

    pub(super) fn software(&self) -> Software<'a, '_> {
        Software { node: self }
    }

    pub(super) fn listed_packages(&self) -> &'a [AvailableUpdate<PackageId>] {
        listed_updates(self.status().and_then(|status| status.packages.as_ref()))
    }

    /// Returns the listed builds among `packages`, in the order of the listing.
    pub(super) fn builds_of(&self, packages: &[PackageId]) -> Vec<&'a AvailableUpdate<PackageId>> {
        let packages: HashSet<_> = packages.iter().collect();
        self.listed_packages()
            .iter()
            .filter(|build| packages.contains(&build.name))
            .collect()
    }

    /// Returns true if the last check for updates has succeeded.
    pub(super) fn has_listing(&self) -> bool {
        self.status().is_some_and(|status| {
            status
                .packages
                .as_ref()
                .is_none_or(|listing| listing.error.is_none() && listing.checked_at.is_some())
        })
    }

    pub(super) fn awaits_first_check(&self) -> bool {
        self.node.update.is_none_or(NodeUpdate::awaits_first_check)
    }

    pub(super) fn rollback_record(&self, update: &TransactionId) -> Option<&'a RollbackRecord> {
        self.status()?
            .rollbacks
            .iter()
            .find(|record| record.transaction == *update)
    }

    /// Returns the rollback policy. The default settings, which replace an invalid spec, must not
    /// enable a rollback.
    pub(super) fn rollback_policy(&self, spec: Option<&UpdateManagerSpec>) -> Rollbacks {
        let rules = spec
            .map(|spec| &spec.host)
            .or(self.spec().map(|spec| &spec.host));
        rules.map_or(Rollbacks::Automatic, |rules| rules.rollback)
    }

    /// Returns true if the node has not recovered from its update.
    pub(super) fn is_broken(&self) -> bool {
        self.transaction().is_some_and(UpdateTransaction::is_broken)
    }

    /// Returns true for a `Broken` node that the timer of a trial boot or the host guard can restart. An
    /// update agent that does not report has not stopped the guard.
    pub(super) fn may_reboot_by_itself(&self) -> bool {
        let (Some(t), Some(status)) = (self.transaction(), self.status()) else {
            return false;
        };
        let trial_boot = status
            .boot
            .as_ref()
            .and_then(|boot| boot.trial_boot.as_ref());

        t.is_broken()
            && (trial_boot.is_some_and(|trial_boot| trial_boot.state == TrialBootState::Running)
                || !status
                    .progress
                    .as_ref()
                    .is_some_and(|progress| progress.is_current(t)))
    }

    /// Returns true if the node is a server that runs the Kubernetes API. A witness runs only etcd.
    pub(super) fn runs_api(&self) -> bool {
        let is_only_member = self.is_witness() || self.etcd_report().is_some();
        self.server && (!is_only_member || Role::runs_api(self.node.labels))
    }

    fn is_witness(&self) -> bool {
        let labels = self.node.labels;
        self.server
            && labels.contains_key("node-role.kubernetes.io/etcd")
            && !Role::runs_api(labels)
    }

    /// Returns the update stage of the node, or stable if no stage is assigned yet.
    pub(super) fn update_stage(&self) -> UpdateStage {
        self.spec().map_or(UpdateStage::Stable, |spec| spec.stage)
    }
}

/// State of the Lease that a smartup operation, such as an upgrade, holds while disrupting servers.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum OperationState {
    Idle,
    /// A smartup operation is in progress. Contains the holder identity of the Lease.
    InProgress(String),
    /// A smartup operation may be in progress, because the Lease cannot be read. Contains the error
    /// message.
    Unknown(String),
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum AlertState {
    Quiet,
    /// Blocking alerts are firing. Contains the names of the alerts.
    Firing(Vec<String>),
    /// The state of the blocking alerts is unknown, because Prometheus cannot be queried. Contains
    /// the error message.
    Unknown(String),
}

/// The controller's observation of a Job that an update waits for: `hooks.preDrainJob`,
/// `hooks.postUpdateJob` or the Job of an upgrade Plan.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct JobObservation {
    /// Time when the controller observed the Job.
    pub at: Timestamp,
    /// Observed state of the Job: running, succeeded or failed.
    pub state: JobState,
}

/// State of a Kubernetes Job that the update of a node waits for.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum JobState {
    Running,
    Done,
    /// The Job failed or cannot be created. Contains the error message.
    Failed(String),
}
