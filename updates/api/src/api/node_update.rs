//! The `NodeUpdate` resource, through which the controller and the update agent of a node
//! communicate.

pub(super) mod etcd;
pub(super) mod job_wait;

use std::time::Duration;

use config::{K3sVersion, SnapshotSchedule};
use jiff::Timestamp;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use kube::CustomResource;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use self::etcd::EtcdReport;
use self::job_wait::JobWait;
use super::download::{DownloadProgress, DownloadRequest};
use super::fix::{FixLookup, FixRequest};
use super::listing::UpdateListing;
use super::recovery::{BootStatus, RollbackForecast, RollbackRecord, WithheldKernels};
use super::settings::HostRules;
use super::transaction::layer::{self, Layer};
use super::transaction::period::Period;
use super::transaction::{
    AgentProgress, RebootNeed, Tristate, UpdateBackoff, UpdateFailure, UpdateRun,
    UpdateTransaction, Work,
};
use crate::schema;
use crate::values::k3s_release;
use crate::{
    BootId, Disrupted, Distribution, NodePolicy, PackageId, PatchName, ServiceName, TransactionId,
    UpdateStage,
};

// The resource is namespaced so that a Role is enough for the update agents, and so that deleting
// the namespace leaves nothing behind. The Node owns the object with the same name.
/// Desired update state of one node. The controller writes the spec. Do not edit it.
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
    doc = "NodeUpdate tracks the available updates and the update in progress on one node.",
    printcolumn = r#"{"name":"Stage","type":"string","jsonPath":".spec.stage"}"#,
    printcolumn = r#"{"name":"Requested","type":"string","jsonPath":".spec.requestedStage"}"#,
    printcolumn = r#"{"name":"Phase","type":"string","jsonPath":".spec.transaction.phase"}"#,
    printcolumn = r#"{"name":"Broken","type":"date","jsonPath":".spec.brokenSince"}"#,
    printcolumn = r#"{"name":"Kernel","type":"string","jsonPath":".status.kernel"}"#,
    printcolumn = r#"{"name":"Reboot","type":"string","jsonPath":".status.reboot.needed"}"#,
    printcolumn = r#"{"name":"Updated","type":"date","jsonPath":".status.lastUpdate"}"#,
    printcolumn = r#"{"name":"Agent","type":"string","jsonPath":".status.agentVersion"}"#,
    printcolumn = r#"{"name":"Reported","type":"date","jsonPath":".status.reportedAt"}"#
)]
pub struct NodeUpdateSpec {
    /// Effective stage of the node. The stage determines how long the node waits after an update is
    /// published.
    pub stage: UpdateStage,
    /// Stage that the node label `maintenance.virtuozzo.io/auto-updates-policy` or the node's group
    /// requests. With `auto`, the controller assigns a stage once, and the node keeps that stage.
    pub requested_stage: NodePolicy,
    /// Opaque token. When the token changes, the update agent checks for updates immediately.
    pub check: String,
    /// Settings for the update agent, copied from `spec.host` of the `UpdateManager`.
    #[serde(default, skip_serializing_if = "HostRules::is_default")]
    pub host: HostRules,
    /// Banned and suspect kernels, which boot only if `transaction` installs or names them.
    #[serde(default, skip_serializing_if = "WithheldKernels::is_empty")]
    pub withheld_kernels: WithheldKernels,
    /// Next k3s release for this node, derived from `spec.k3sVersion` of the `UpdateManager`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(with = "K3sRequest")]
    pub k3s: Option<K3sRequest>,
    /// Fixes that an administrator has requested with `smartup updates run`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(with = "FixRequest")]
    pub fix: Option<FixRequest>,
    /// Fixes that `smartup updates report --cve` looks up. The node installs nothing.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(with = "FixRequest")]
    pub lookup: Option<Box<FixRequest>>,
    /// Packages to download before the next update starts. Unset while an update is in progress.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(with = "DownloadRequest")]
    pub download: Option<DownloadRequest>,
    /// Update that is in progress on the node. Unset if the node is idle.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(with = "UpdateTransaction")]
    pub transaction: Option<UpdateTransaction>,
    /// Time since which the node is `Broken`. The node did not recover from its update, and keeps its
    /// cordon until it passes its checks. Unset for any other node.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(schema_with = "schema::time_schema")]
    pub broken_since: Option<Time>,
    /// Up to 32 recent changes of the node before `transaction`, with their results, oldest first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub evidence: Vec<Period>,
    /// Checks that continue after the last update. Unset if the node is not watched.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(with = "super::Watch")]
    pub watch: Option<Box<super::Watch>>,
    /// Start of the last phase of the last successful update, according to the controller's clock.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(schema_with = "schema::time_schema")]
    pub finished_at: Option<Time>,
    /// Backoff after a failed or deferred update. Cleared by the next successful update.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(with = "UpdateBackoff")]
    pub retry: Option<UpdateBackoff>,
    /// Obstacle that the drain for a pending update would meet.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(with = "DrainBlocker")]
    pub drain_blocker: Option<DrainBlocker>,
    /// Jobs for which the next update waits. Unset while an update is in progress.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(with = "JobWait")]
    pub job_wait: Option<Box<JobWait>>,
    /// Backoffs for upgrade Plans that failed on the node. These backoffs do not delay other
    /// updates.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub plan_backoffs: Vec<PlanBackoff>,
    /// Workloads and resources that have not recovered from a drain of this node.
    #[serde(default, skip_serializing_if = "Disrupted::is_empty")]
    pub disrupted: Disrupted,
}

/// Obstacle to a drain, which the controller has found before the maintenance window.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct DrainBlocker {
    /// Reason with which the drain would fail, or `Deferred` if the pods could not be checked.
    #[schemars(with = "String")]
    pub reason: super::Reason,
    /// Names of the pods and of their obstacles.
    #[schemars(length(max = 1024))]
    pub message: String,
    /// True if the obstacle is not expected to go away by itself.
    pub lasting: bool,
}

impl NodeUpdate {
    /// Returns true if the host reports a member of etcd, or cannot rule one out.
    pub fn may_run_etcd(&self) -> bool {
        let report = self.status.as_ref().and_then(|status| status.etcd.as_ref());
        report.is_some_and(EtcdReport::may_be_member)
    }

    /// Returns true if no check has finished yet, so that the updates of the host are unknown.
    pub fn awaits_first_check(&self) -> bool {
        self.status.as_ref().is_none_or(|status| {
            status.packages.is_none() && status.check.is_empty() && self.has_open_check()
        })
    }

    /// Returns true if the status does not reflect the check that the spec requests.
    pub fn has_open_check(&self) -> bool {
        let reported = self.status.as_ref().map(|status| &status.check);
        reported != Some(&self.spec.check)
    }

    /// Returns true if this object belongs to the node with this UID, instead of another node with
    /// the same name. Also returns true if the object has no owner, for example after a restore
    /// from a backup, because garbage collection would never remove such an object.
    pub fn belongs_to(&self, node_uid: &str) -> bool {
        self.metadata
            .owner_references
            .iter()
            .flatten()
            .all(|owner| owner.uid == node_uid)
    }
}

impl NodeUpdateSpec {
    /// Returns the `NodeUpdate` spec of a node with no update in progress and with default host
    /// settings.
    pub fn new(stage: UpdateStage, requested_stage: NodePolicy, check: impl Into<String>) -> Self {
        Self {
            stage,
            requested_stage,
            check: check.into(),
            host: HostRules::default(),
            withheld_kernels: WithheldKernels::default(),
            k3s: None,
            fix: None,
            lookup: None,
            download: None,
            transaction: None,
            broken_since: None,
            evidence: Vec::new(),
            watch: None,
            finished_at: None,
            retry: None,
            drain_blocker: None,
            job_wait: None,
            plan_backoffs: Vec::new(),
            disrupted: Disrupted::default(),
        }
    }

    /// Replaces the transaction. The periods of a transaction that ends move to the evidence.
    pub fn set_transaction(&mut self, transaction: Option<UpdateTransaction>) {
        let last = transaction.as_ref().and_then(|t| t.periods.last());
        if let Some(ended) = self.transaction.take()
            && last.is_none()
        {
            if let Some(failure) = ended.late_failure() {
                self.evidence
                    .retain(|period| period.transaction != failure.transaction);
            }
            if ended.failure.is_none() && (ended.host_modified() || ended.rebooted()) {
                self.finished_at = Some(ended.since);
            }
            self.add_evidence(ended.periods);
        }

        self.broken_since = match (&transaction, last) {
            (Some(t), Some(period)) if t.is_broken() => Some(period.since.clone()),
            _ => None,
        };
        self.job_wait = None;
        self.transaction = transaction;
    }

    /// Appends finished periods to the evidence, and removes the oldest periods at the size limit.
    pub fn add_evidence(&mut self, periods: impl IntoIterator<Item = Period>) {
        self.evidence.extend(periods);
        layer::limit_size(&mut self.evidence);
    }

    /// Returns the updates that the node has after its evidence and the `current` periods, newest first.
    pub fn installed_updates<'a>(&'a self, current: &'a [Period]) -> Vec<Layer<'a>> {
        layer::installed_updates(self.evidence.iter().chain(current))
    }

    /// Returns the earlier updates that can have caused a failure of `t`, newest first. After a boot,
    /// these are the updates since the last good boot. In a trial, they include the parts that have passed in
    /// the same drain. The controller and the host guard share this rule.
    pub fn earlier_candidates(&self, t: &UpdateTransaction) -> Vec<TransactionId> {
        let has_not_served = |update: &Layer<'_>| {
            let baseline = t.baseline.as_ref();
            baseline.is_some_and(|baseline| baseline.at <= update.period.since)
                // The rollback of a running kernel would need another boot.
                && !update.versions.iter().any(|version| version.is_kernel())
        };
        let is_candidate = |update: &Layer<'_>| match t.work {
            Work::Check if !update.unchecked.is_empty() => !t.periods.is_empty(),
            Work::Trial if has_not_served(update) => true,
            Work::Install | Work::Trial | Work::Reboot | Work::Check => {
                t.rebooted() && !update.has_good_boot
            }
            Work::Reinstall | Work::Rollback | Work::Plan | Work::Command => false,
        };

        self.installed_updates(&[])
            .iter()
            .filter(|update| update.is_complete() && is_candidate(update))
            .map(|update| update.period.transaction.clone())
            .collect()
    }

    /// Returns the failure or deferral that has ended the request in `fix` on this node.
    pub fn fix_failure<'a>(&'a self, status: &'a NodeUpdateStatus) -> Option<&'a UpdateFailure> {
        let requested = self.fix.as_ref()?.at.0;

        // The backoff keeps an earlier harmful failure, so only the history shows a later deferral.
        let recorded = status.history.iter().filter_map(|run| run.failure.as_ref());
        std::iter::once(&self.retry.as_ref()?.failure)
            .chain(recorded)
            .find(|failure| failure.at.0 >= requested)
    }

    /// Returns the health checks that were skipped for the current update, or else for the last
    /// update.
    pub fn skipped_checks<'a>(&'a self, status: &'a NodeUpdateStatus) -> Option<&'a str> {
        match self.transaction.as_ref().filter(|t| t.baseline.is_some()) {
            Some(transaction) => transaction.skipped_checks(),
            None => status.history.first()?.skipped_checks.as_deref(),
        }
    }

    /// Returns the backoff from the last failure of the same kind of work as `transaction`. An
    /// upgrade Plan has a separate backoff from regular updates.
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

    /// Returns the `NodeUpdate` spec after the current update has finished. `backoff` is the
    /// backoff that results from a failed update. `None` clears the previous backoff.
    #[must_use]
    pub fn after_update(&self, backoff: Option<UpdateBackoff>) -> Self {
        let mut after = self.clone();
        after.set_transaction(None);

        match self
            .transaction
            .as_ref()
            .map(|t| (t.plan.clone(), t.initial_request()))
        {
            // A requested command or reboot is attempted only once, so no backoff applies.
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

/// k3s release that a node should upgrade to.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct K3sRequest {
    /// k3s release, e.g. `v1.37.3+k3s1`.
    #[serde(deserialize_with = "k3s_release::deserialize")]
    #[schemars(schema_with = "k3s_release::schema")]
    pub release: K3sVersion,
    /// Time when the release was first selected. Stage delays count from this time.
    #[schemars(schema_with = "schema::time_schema")]
    pub since: Time,
}

/// Maximum number of finished updates in the history of a node.
pub const MAX_HISTORY_LEN: usize = 10;

/// Backoff for a revision of an upgrade Plan that failed on a node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct PlanBackoff {
    /// Name of the Plan.
    pub plan: String,
    /// Hash of the Plan revision that failed. The backoff does not apply to other revisions.
    pub hash: String,
    /// Backoff after the last failure.
    pub backoff: UpdateBackoff,
}

/// Observed update state of one node. The update agent on the node writes the status.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct NodeUpdateStatus {
    /// smartup version of the update agent.
    pub agent_version: String,
    /// Time of the last report from the update agent.
    #[schemars(schema_with = "schema::time_schema")]
    pub reported_at: Time,
    /// Version of the running kernel, as printed by `uname -r`.
    pub kernel: String,
    /// Build of the running kernel, as printed by `uname -v`. A fix can keep the kernel's version.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub kernel_build: String,
    /// Release of the Linux distribution. Unset for a rolling release.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(with = "Distribution")]
    pub distribution: Option<Distribution>,
    /// Value of `spec.check` that this status reflects.
    pub check: String,
    /// Available package updates. Unset before the first check, and if the host has no supported package
    /// manager.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub packages: Option<UpdateListing<PackageId>>,
    /// Available live patches. Unset if the host has no live patching tool.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub patches: Option<UpdateListing<PatchName>>,
    /// Builds that contain the fixes in `spec.fix`. Unset until the lookup has finished.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(with = "FixLookup")]
    pub fix: Option<FixLookup>,
    /// Builds that contain the fixes in `spec.lookup`. Unset until the lookup has finished.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(with = "FixLookup")]
    pub lookup: Option<Box<FixLookup>>,
    /// Virtuozzo Storage services on the host, e.g. `vstorage-mdsd.service`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub storage_services: Vec<String>,
    /// True if the host is image-based. The host's own updater installs its OS updates, and the
    /// operator only coordinates the reboots.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub reboot_only: bool,
    /// Fact about the kubelet that the update agent lacks, and the setting that supplies it. If set, the
    /// node keeps its own updater, and the operator neither updates nor reboots the node.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 1024))]
    pub missing_fact: Option<String>,
    /// Members of etcd, as the host sees them. Unset on k3s, and if the API server uses another database.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(with = "EtcdReport")]
    pub etcd: Option<EtcdReport>,
    /// Protection against a kernel that does not boot. Unset until the host is inspected.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(with = "BootStatus")]
    pub boot: Option<BootStatus>,
    /// The latest updates that a rollback can undo or has undone, newest first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 32))]
    pub rollbacks: Vec<RollbackRecord>,
    /// Reason why the host guard is not running, so that the host cannot roll the update in progress
    /// back without the controller. Unset if the guard is running or is not needed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 1024))]
    pub guard_error: Option<String>,
    /// Whether the available package updates can be rolled back. Unset if that is unknown.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(with = "RollbackForecast")]
    pub rollback_forecast: Option<RollbackForecast>,
    /// Current boot ID of the host, from `/proc/sys/kernel/random/boot_id`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(with = "BootId")]
    pub boot_id: Option<BootId>,
    /// Time at which the update agent found that the previous boot had ended without a shutdown. Unset after a
    /// clean shutdown.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(schema_with = "schema::time_schema")]
    pub crashed_at: Option<Time>,
    /// Whether the host requires a reboot, and why.
    #[serde(default)]
    pub reboot: RebootNeed,
    /// Time since which the host has required a reboot. Only a check that finds no such requirement clears this
    /// field, so the time can precede the current boot.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(schema_with = "schema::time_schema")]
    pub reboot_required_since: Option<Time>,
    /// Holders of the systemd inhibitor locks that block a reboot, or the reason why the locks are
    /// unknown. Unset if the host has no such lock.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 1024))]
    pub reboot_inhibitor: Option<String>,
    /// True if the host holds the virtual IP (VIP) that smartup manages for the Kubernetes API.
    #[serde(default)]
    pub has_vip: bool,
    /// URL of the load balancer or DNS name of the Kubernetes API. Set only on the servers of a
    /// cluster that smartup has set up with `endpoint` instead of a VIP.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub api_endpoint: Option<String>,
    /// Earliest expiry time of the certificates that k3s requires on the host. Unset if the host
    /// has no such certificates.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(schema_with = "schema::time_schema")]
    pub certificates_expire_at: Option<Time>,
    /// Status of scheduled etcd backups. Unset if the host has no snapshot schedule.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(with = "StoredSnapshots")]
    pub snapshots: Option<StoredSnapshots>,
    /// Critical systemd services that have failed on the host.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub failed_services: Vec<ServiceName>,
    /// Progress of the update agent on the download in `spec.download`. Unset if no download is
    /// requested.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(with = "DownloadProgress")]
    pub download: Option<DownloadProgress>,
    /// Progress of the update agent on the update in `spec.transaction`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(with = "AgentProgress")]
    pub progress: Option<AgentProgress>,
    /// Time when the last successful update finished.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(schema_with = "schema::time_schema")]
    pub last_update: Option<Time>,
    /// The last 10 finished updates, newest first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub history: Vec<UpdateRun>,
}

impl NodeUpdateStatus {
    pub fn new(reported_at: Time) -> Self {
        Self {
            agent_version: String::new(),
            reported_at,
            kernel: String::new(),
            kernel_build: String::new(),
            distribution: None,
            check: String::new(),
            packages: None,
            patches: None,
            fix: None,
            lookup: None,
            storage_services: Vec::new(),
            reboot_only: false,
            missing_fact: None,
            etcd: None,
            boot: None,
            rollbacks: Vec::new(),
            guard_error: None,
            rollback_forecast: None,
            boot_id: None,
            crashed_at: None,
            reboot: RebootNeed::default(),
            reboot_required_since: None,
            reboot_inhibitor: None,
            has_vip: false,
            api_endpoint: None,
            certificates_expire_at: None,
            snapshots: None,
            failed_services: Vec::new(),
            download: None,
            progress: None,
            last_update: None,
            history: Vec::new(),
        }
    }

    /// Returns the failure message if the host runs another kernel release than `intended`.
    pub fn wrong_kernel(&self, intended: Option<&str>) -> Option<String> {
        let intended = intended.filter(|intended| *intended != self.kernel)?;
        // uname(2) limits a release to 64 characters.
        let running = &self.kernel;
        Some(format!(
            "the host booted kernel {running:.64} instead of {intended}"
        ))
    }

    /// Returns true if the node has had the single reboot of a request for all security fixes.
    pub fn has_rebooted_for(&self, request: &FixRequest) -> bool {
        let mut runs = self.history.iter();
        request.security && runs.any(|run| run.rebooted && run.started_at.0 >= request.at.0)
    }

    /// Returns true if a request for all security fixes needs a reboot for a fix that is installed already.
    pub fn must_reboot_for(&self, request: &FixRequest) -> bool {
        let listing = self.packages.as_ref();
        request.security
            && self.reboot.needed == Tristate::Yes
            && listing.is_some_and(|listing| listing.fixes_not_running().next().is_some())
            && !self.has_rebooted_for(request)
    }

    /// Returns the time when the last update attempt on the node finished, whether or not the
    /// attempt succeeded.
    pub fn last_attempt_at(&self) -> Option<Timestamp> {
        let last_run = self.history.first().map(|run| run.finished_at.0);
        last_run.max(self.last_update.as_ref().map(|at| at.0))
    }
}

/// Status of the etcd snapshots in the backup targets of cluster.yaml.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct StoredSnapshots {
    /// Interval between scheduled snapshots, in seconds.
    pub interval_seconds: u32,
    /// Time of the latest snapshot in the backup target that is furthest behind. Unset until this
    /// server has reached every backup target since it booted. Only the server that takes the
    /// scheduled snapshots contacts the backup targets.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(schema_with = "schema::time_schema")]
    pub newest: Option<Time>,
}

impl StoredSnapshots {
    /// Returns true if no etcd snapshot is known in the backup targets, or if the next snapshot is
    /// overdue according to [`SnapshotSchedule::is_overdue`].
    pub fn is_overdue(&self, now: Timestamp) -> bool {
        let interval = Duration::from_secs(self.interval_seconds.into());
        let newest = self.newest.as_ref();
        newest.is_none_or(|newest| SnapshotSchedule::is_overdue(newest.0, interval, now))
    }
}
