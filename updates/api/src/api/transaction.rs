//! Types for an attempt to update a node: the request from the controller and the progress that the
//! update agent reports.

use jiff::Timestamp;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::Reason;
use super::baseline::Baseline;
use super::change::VersionChange;
use super::recovery::{CheckGroup, HostLimits, Retrial, RetrialKind, Rollback, RollbackOutcome};
use super::schema;
use super::settings::Reboots;
use crate::node_request::RollbackTarget;
use crate::upgrade_plan::PlanRun;
use crate::values::string_enum::choice;
use crate::{BootId, MetadataKey, NodeRequest, PackageName, PatchName, ServiceName, TransactionId};

choice! {
    /// Phase of a node's update. Only the controller changes the phase. See
    /// `docs/development/updates.md` for the transitions.
    ///
    /// A node without a transaction is idle. The phase is stored in the API server and therefore
    /// survives any restart. After a restart, the controller evaluates the phase again and
    /// continues. The update agent repeats the work of the phase, which is idempotent. The
    /// exception is `Installing`, for which the update agent records the intent on the host's disk
    /// in advance.
    Phase, "phase", "Phase of an update." {
        /// The controller checks whether pods, `PodDisruptionBudgets`, alerts and etcd quorum allow
        /// the update to start. The update is aborted after `timeouts.check`.
        #[default]
        Checking = "Checking",
        /// The update agent verifies that the packages are in the cache and downloads any missing
        /// package, or the `prepare` Job of an upgrade Plan runs. The host is not modified. The
        /// update is aborted after `timeouts.download`.
        Downloading = "Downloading",
        /// The update agent moves the VIP to another server. The update is aborted after
        /// `timeouts.preDrain`.
        ReleasingVip = "ReleasingVip",
        /// The pre-drain hooks run. The update is aborted after `timeouts.preDrain`.
        PreparingDrain = "PreparingDrain",
        /// The controller cordons and drains the node. The update is aborted after
        /// `timeouts.drain`.
        Draining = "Draining",
        /// The update agent installs the updates, which is allowed only in this phase. For an
        /// upgrade Plan, the `upgrade` Job runs instead, up to the deadline of the Job. After
        /// `timeouts.install` without progress, the phase changes to `Broken`. The timeout counts
        /// as a crash if the update agent had started the installation and the node is still
        /// ready.
        Installing = "Installing",
        /// The update agent reboots the host, which is allowed only in this phase. The phase
        /// changes to `Broken` after `timeouts.reboot`.
        Rebooting = "Rebooting",
        /// The update agent checks the critical services and runs `healthCheckCommand`. The
        /// controller compares the node with the baseline, for at most `timeouts.verify`.
        Verifying = "Verifying",
        /// The node has passed its checks during a trial boot, and the update agent stops the timer
        /// that would reboot the host. The phase changes to `Broken` after `timeouts.verify`.
        Confirming = "Confirming",
        /// The controller uncordons the node, the post-update hooks run, and the controller waits
        /// for the applications on the node, for at most `timeouts.workloads`.
        Recovering = "Recovering",
        /// A check keeps failing, so the controller cordons the node and drains it within the PDBs.
        /// The phase ends after `timeouts.preDrain`, even if pods remain.
        Isolating = "Isolating",
        /// The update agent restores the previous packages and the previous default kernel. The
        /// rollback fails after `timeouts.install` without progress.
        RollingBack = "RollingBack",
        /// The controller evicts the remaining pods before the reboot of a rollback, for at most
        /// `timeouts.drain`.
        RollbackDraining = "RollbackDraining",
        /// The update agent reboots the host into the previous kernel. The phase changes to
        /// `Broken` after `timeouts.reboot`.
        RollbackRebooting = "RollbackRebooting",
        /// The checks of `Verifying` run after a rollback.
        RollbackVerifying = "RollbackVerifying",
        /// The node has passed its checks after a rollback or a trial, and stays drained while the
        /// update agent records the update in the history. The next trial then replaces the
        /// transaction.
        PreparingTrial = "PreparingTrial",
        /// The node did not pass its checks in time, and the checks continue. The node keeps any
        /// cordon. This phase has no timeout and lasts until the node is healthy or deleted.
        Broken = "Broken",
        /// The update agent records the update in the history.
        /// Then the controller removes the transaction and the Lease. If
        /// the update agent does not report, the controller removes both after 5 minutes.
        Finalizing = "Finalizing",
    }
}

impl Phase {
    /// Returns true if the controller evicts pods in this phase.
    pub fn evicts(self) -> bool {
        matches!(
            self,
            Self::Draining | Self::Isolating | Self::RollbackDraining
        )
    }

    /// Returns true if the update agent reboots the host in this phase.
    pub fn reboots(self) -> bool {
        matches!(self, Self::Rebooting | Self::RollbackRebooting)
    }

    /// Returns true if the checks before the uncordon run in this phase.
    pub fn verifies(self) -> bool {
        matches!(
            self,
            Self::Verifying | Self::RollbackVerifying | Self::Broken
        )
    }

    /// Returns true if the update agent records the update in the history in this phase.
    pub fn records_history(self) -> bool {
        matches!(self, Self::PreparingTrial | Self::Finalizing)
    }

    /// Returns true if the node is or may be unavailable to the cluster in this phase.
    pub fn disrupts(self) -> bool {
        let others = [
            Self::ReleasingVip,
            Self::PreparingDrain,
            Self::Installing,
            Self::RollingBack,
        ];
        self.evicts() || self.reboots() || others.contains(&self)
    }
}

choice! {
    /// Kind of work that an update does.
    Work, "kind of work", "Kind of work." {
        /// The update installs `packages` and `patches`.
        #[default]
        Install = "Install",
        /// The update only reboots the host.
        Reboot = "Reboot",
        /// The update runs the upgrade Plan in `plan`.
        Plan = "Plan",
        /// The update runs the command in `request`.
        Command = "Command",
        /// The update rolls back the earlier update that `request` names.
        Rollback = "Rollback",
    }
}

choice! {
    /// Result so far of the update agent's work in a phase.
    Outcome, "outcome",
    "Result of a phase so far." {
        /// The work is still in progress.
        #[default]
        Running = "Running",
        /// The work has completed.
        Done = "Done",
        /// The work failed, but the host is intact.
        Failed = "Failed",
        /// The host rebooted, or the installer was killed or hung, during the installation.
        Crashed = "Crashed",
    }
}

choice! {
    /// Cause of a failure for which no package version is responsible.
    FailureCause, "failure cause", "Cause of a failure for which no package version is responsible." {
        /// The host has a problem of its own, such as a full disk or damaged state files.
        #[default]
        HostProblem = "HostProblem",
        /// Another process was using the package manager.
        Locked = "Locked",
    }
}

choice! {
    /// A boolean value that may also be unknown.
    Tristate, "value", "One of yes, no or unknown." {
        /// The condition is known to be true.
        Yes = "yes",
        /// The condition is known to be false.
        No = "no",
        /// The value could not be determined. An unknown value is never treated as yes.
        #[default]
        Unknown = "unknown",
    }
}

choice! {
    /// Kind of update that is being installed.
    Part, "part", "Kind of update that is being installed." {
        /// Live patches, which are installed first.
        #[default]
        Patches = "patches",
        /// OS packages, which are installed after the live patches.
        Packages = "packages",
        /// A k3s update, which is installed last.
        K3s = "k3s",
    }
}

/// One attempt to update a node. The controller writes this object.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
#[expect(clippy::struct_excessive_bools, reason = "the flags are independent")]
pub struct UpdateTransaction {
    /// Unique ID of this update attempt.
    pub id: TransactionId,
    /// Kind of work.
    #[serde(default)]
    pub work: Work,
    /// Place of this update in the search for a bad package. Unset unless the versions are suspect.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(with = "Retrial")]
    pub retrial: Option<Retrial>,
    /// Package versions to install. A package that depends on an unlisted version is skipped
    /// and reported in `status.progress.skippedPackages`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub packages: Vec<PackageName>,
    /// Live patches to install.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub patches: Vec<PatchName>,
    /// Upgrade Plan that runs instead of a package update.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(with = "PlanRun")]
    pub plan: Option<PlanRun>,
    /// Command or reboot that an administrator requested. The request runs instead of a package
    /// update.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(with = "NodeRequest")]
    pub request: Option<NodeRequest>,
    /// Reboot policy for this update.
    pub reboot: Reboots,
    /// True if the node is drained before the installation. If false, the node is drained only if a
    /// reboot is required.
    #[serde(default)]
    pub drain_first: bool,
    /// Time when the update started.
    #[schemars(schema_with = "schema::time_schema")]
    pub started_at: Time,
    /// Boot ID of the host before the update. A different boot ID shows that the host has rebooted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(with = "BootId")]
    pub boot_id: Option<BootId>,
    /// Current phase of the update. `Isolating` drains a node that fails its checks. `Broken` means
    /// that the node did not recover in time and needs attention.
    pub phase: Phase,
    /// Time when the current phase started.
    #[schemars(schema_with = "schema::time_schema")]
    pub since: Time,
    /// Time when the current phase times out. Unset if the phase has no timeout. A restart of the
    /// controller restarts the timeout. The `Installing` phase does not time out while the update
    /// agent reports progress.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(schema_with = "schema::time_schema")]
    pub deadline: Option<Time>,
    /// True if the installation has started, so the host may have been modified.
    #[serde(default)]
    pub host_modified: bool,
    /// True if the host already reported `status.reboot.blockedBy` when the update started.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub reboot_was_blocked: bool,
    /// True if the controller has requested the reboot of the update. The reboot of a rollback does
    /// not count.
    #[serde(default)]
    pub rebooted: bool,
    /// Kernel release that must run after the reboot. Unset if the host has no new kernel.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 64))]
    pub kernel: Option<String>,
    /// ID of an earlier update whose packages take effect with the reboot of this update. An automatic
    /// rollback undoes the earlier update instead of this update.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(with = "TransactionId")]
    pub activates: Option<TransactionId>,
    /// Time limits that the host enforces without the controller.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(with = "HostLimits")]
    pub limits: Option<HostLimits>,
    /// Rollback of this update, or the rollback that `request` specifies. Unset if the update needs
    /// no rollback.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(with = "Rollback")]
    pub rollback: Option<Rollback>,
    /// Group of checks that the controller has seen fail with this update. Unset if a rollback
    /// cannot show whether the update was the cause.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(with = "CheckGroup")]
    pub failed_checks: Option<CheckGroup>,
    /// True if `ReleasingVip` and `PreparingDrain` lead to `Isolating`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub isolating: bool,
    /// True if a check has failed for long or has no result, so that the update proves no version.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub unproven: bool,
    /// State of the node and its workloads before the first disruption. Everything that worked in
    /// this state must work again before the update succeeds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(with = "Baseline")]
    pub baseline: Option<Baseline>,
    /// True if the post-update hooks run or have run in the `Recovering` phase.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub recovering: bool,
    /// True if the reboot skips the graceful node shutdown, because the API did not admit new pods.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub keeps_pods: bool,
    /// Checks or pods that the current phase is waiting for.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 1024))]
    pub waiting_for: Option<String>,
    /// Previous values of the node labels and annotations that `hooks.nodeMetadata.during`
    /// overwrote. The controller restores these values when it uncordons the node.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub overwritten_metadata: Vec<OverwrittenMetadata>,
    /// Pods that were still on the node when `drain.forceReboot` or a rollback ended the drain.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 1024))]
    pub remaining_pods: Option<String>,
    /// Reason why the update failed or was aborted. Unset if there is no failure.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub failure: Option<UpdateFailure>,
}

impl UpdateTransaction {
    /// Returns true if the update repeats an update whose rollback did not help an application.
    pub fn is_reinstallation(&self) -> bool {
        self.retrial
            .as_ref()
            .is_some_and(|r| r.kind == RetrialKind::Reinstallation)
    }

    /// Returns the administrator's request for a rollback, which can also arrive while the
    /// transaction is `Broken`. Returns `None` for an automatic rollback.
    pub fn rollback_request(&self) -> Option<&NodeRequest> {
        self.rollback.as_ref()?.request.as_ref()
    }

    /// Returns the result of the rollback so far, or `None` if there is no rollback.
    pub fn rollback_outcome(&self) -> Option<RollbackOutcome> {
        self.rollback.as_ref().map(|rollback| rollback.outcome)
    }

    /// Returns the update that the `RollingBack` phase undoes. Defaults to this transaction.
    pub fn rollback_target(&self) -> RollbackTarget {
        let requested = self.rollback_request().and_then(|r| r.rollback.clone());
        requested.unwrap_or_else(|| RollbackTarget {
            transaction: self.activates.as_ref().unwrap_or(&self.id).clone(),
            package: None,
        })
    }

    /// Returns true if the transaction reboots the host regardless of any installation.
    pub fn is_for_reboot(&self) -> bool {
        self.work == Work::Reboot || self.request.as_ref().is_some_and(|r| r.reboot)
    }

    /// Returns true if the transaction is known to drain the node. Any other package update drains
    /// the node only if the installation turns out to require a reboot.
    pub fn will_drain(&self) -> bool {
        !self.skips_drain()
            && (self.drain_first
                || self.work == Work::Reboot
                || self.reboot == Reboots::Always
                || self.phase.evicts())
    }

    /// Returns true if this transaction runs an upgrade Plan or a requested command without
    /// draining the node. Returns false for a regular update.
    pub fn skips_drain(&self) -> bool {
        let plan = self.plan.as_ref().is_some_and(|run| run.drain.is_none());
        let request = self.request.as_ref().is_some_and(|r| !r.drains());
        (plan || request) && self.rollback.is_none() && !self.isolating
    }

    /// Returns the health checks that cannot verify this update, with their errors.
    pub fn skipped_checks(&self) -> Option<&str> {
        self.baseline.as_ref()?.skipped_checks.as_deref()
    }

    /// Returns a human-readable description of the upgrade Plan or the request that this
    /// transaction runs. Returns `None` for a regular update.
    pub fn describe_operation(&self) -> Option<String> {
        let plan = self.plan.as_ref();
        let plan = plan.map(|run| format!("upgrade Plan {} at {}", run.name, run.version));
        plan.or_else(|| self.request.as_ref().map(NodeRequest::describe))
    }
}

choice! {
    /// Kind of node metadata: a label or an annotation.
    MetadataKind, "metadata kind", "Kind of node metadata." {
        /// A node label.
        #[default]
        Label = "label",
        /// A node annotation.
        Annotation = "annotation",
    }
}

// Stored here instead of on the Node, because a kubelet can write all annotations of its Node but
// only some labels.
/// Previous value of a node label or annotation that `hooks.nodeMetadata.during` overwrote.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct OverwrittenMetadata {
    /// Whether the entry is a label or an annotation.
    pub kind: MetadataKind,
    /// Key of the label or annotation.
    pub name: MetadataKey,
    /// Previous value. Unset if the node did not have the key.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub value: Option<String>,
}

/// Failure of an update.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct UpdateFailure {
    /// Machine-readable reason for the failure, e.g. `InstallFailed`. The values are the same as
    /// for `status.nodes[].rpmPackages.reason` of the `UpdateManager`.
    pub reason: Reason,
    /// Human-readable description of the failure.
    #[schemars(length(max = 1024))]
    pub message: String,
    /// Time of the failure.
    #[schemars(schema_with = "schema::time_schema")]
    pub at: Time,
}

/// Backoff after a failed or deferred update.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct UpdateBackoff {
    /// Failure that caused the backoff.
    pub failure: UpdateFailure,
    /// Earliest time of the next attempt.
    #[schemars(schema_with = "schema::time_schema")]
    pub not_before: Time,
    /// Number of consecutive failures of the same kind.
    pub failure_count: u32,
    /// Digest of the updates that the backoff delays. The backoff does not apply if a different set
    /// of updates is due. If unset, the backoff delays every update of the node.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(with = "TransactionId")]
    pub due_digest: Option<TransactionId>,
}

/// Progress of the update agent. The update agent reports every change, and reports once a minute
/// while an installation makes progress.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct AgentProgress {
    /// ID of the update attempt that this progress belongs to.
    pub transaction: TransactionId,
    /// Phase that this progress belongs to. The progress is stale if this phase differs from
    /// `spec.transaction.phase`.
    pub phase: Phase,
    /// Result of the phase so far. `Crashed` means that the host rebooted, or that the installer
    /// was killed or hung, during the installation.
    pub outcome: Outcome,
    /// Time when the update agent last observed progress.
    #[schemars(schema_with = "schema::time_schema")]
    pub at: Time,
    /// Human-readable description of the current activity or of the failure.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 1024))]
    pub message: Option<String>,
    /// Cause of a failed installation for which no package version is responsible. Unset if the
    /// versions may be at fault.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(with = "FailureCause")]
    pub cause: Option<FailureCause>,
    /// Kind of update that is being installed, or that was being installed at the time of a crash.
    /// Unset before the installation starts.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(with = "Part")]
    pub part: Option<Part>,
    /// Packages that are not installed because they depend on builds outside this update. Set from
    /// the `Downloading` phase onward.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub skipped_packages: Vec<PackageName>,
    /// True if the live patches are not installed because the live patching tool would have made
    /// other changes too. Set from the `Installing` phase onward.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub patches_skipped: bool,
    /// True if the node must be drained before the installation, because the packages affect
    /// running pods. Set from the `Downloading` phase onward.
    #[serde(default)]
    pub drain_first: bool,
}

/// Maximum length of the package name list in a history entry, in bytes. The limit is small because
/// the controller keeps ten entries for each of thousands of nodes in memory.
const MAX_NAMES_LENGTH: usize = 256;

/// A finished update.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct UpdateRun {
    /// ID of the update attempt.
    pub transaction: TransactionId,
    /// Time when the update started.
    #[schemars(schema_with = "schema::time_schema")]
    pub started_at: Time,
    /// Time when the update finished.
    #[schemars(schema_with = "schema::time_schema")]
    pub finished_at: Time,
    /// Number of packages in the update.
    pub packages: u32,
    /// Comma-separated names of the packages, excluding skipped packages. A long list is truncated.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 256))]
    pub package_names: Option<String>,
    /// Old and new versions of the packages. A `NodeUpdate` keeps its latest 100 changes.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 100))]
    pub changes: Vec<VersionChange>,
    /// True if `changes` is incomplete. The history on the host has all changes.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub changes_omitted: bool,
    /// Number of live patches in the update.
    pub patches: u32,
    /// Upgrade Plan, command or requested reboot that ran instead of a package update.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 1024))]
    pub operation: Option<String>,
    /// Time when an administrator requested the command or reboot.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(schema_with = "schema::time_schema")]
    pub requested_at: Option<Time>,
    /// True if the host was rebooted.
    pub rebooted: bool,
    /// Health checks that did not verify the update, with their errors from before the update.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 1024))]
    pub skipped_checks: Option<String>,
    /// Result of the rollback. Unset if the update needed no rollback.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(with = "Rollback")]
    pub rollback: Option<Rollback>,
    /// Reason why the update failed or was aborted. Unset if the update succeeded.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub failure: Option<UpdateFailure>,
    /// Last lines that the package manager printed during the installation, with secrets redacted.
    /// Unset if the update succeeded. A `NodeUpdate` keeps only its latest output.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 2048))]
    pub output: Option<String>,
}

impl UpdateRun {
    /// Returns the history entry for a transaction that finished at `finished_at`.
    pub fn of_transaction(transaction: &UpdateTransaction, finished_at: Timestamp) -> Self {
        Self {
            transaction: transaction.id.clone(),
            started_at: transaction.started_at.clone(),
            finished_at: Time(finished_at),
            packages: u32::try_from(transaction.packages.len()).unwrap_or(u32::MAX),
            package_names: None,
            changes: Vec::new(),
            changes_omitted: false,
            patches: u32::try_from(transaction.patches.len()).unwrap_or(u32::MAX),
            operation: transaction.describe_operation(),
            requested_at: transaction
                .request
                .as_ref()
                .map(|request| request.at.clone()),
            rebooted: transaction.rebooted || transaction.rollback.iter().any(|r| r.rebooted),
            skipped_checks: transaction.skipped_checks().map(str::to_owned),
            rollback: transaction.rollback.clone(),
            failure: transaction.failure.clone(),
            output: None,
        }
    }

    /// Sets `package_names` of the history entry to as many names from `packages` as fit in 256
    /// bytes.
    pub fn set_package_names<'a>(&mut self, packages: impl Iterator<Item = &'a PackageName>) {
        let names: Vec<&str> = packages.map(PackageName::name).collect();
        self.package_names = (1..=names.len())
            .map(|shown| config::shorten_list(&names, shown, ", "))
            .take_while(|text| text.len() <= MAX_NAMES_LENGTH)
            .last();
    }

    /// Returns true if this entry in the node's update history is the result of `request`, a
    /// requested command, reboot or rollback.
    pub fn is_result_of(&self, request: &NodeRequest) -> bool {
        let of_rollback = self.rollback.as_ref().and_then(|r| r.request.as_ref());
        of_rollback == Some(request)
            || self.requested_at.as_ref() == Some(&request.at)
                && self.operation == Some(request.describe())
    }
}

/// Whether a host requires a reboot, and why.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct RebootNeed {
    /// Whether the host requires a reboot. `unknown` does not trigger a reboot.
    pub needed: Tristate,
    /// Reason why the reboot is required, or why the requirement is unknown.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 1024))]
    pub message: Option<String>,
    /// Release of the newly installed kernel that the next boot should start. Unset if the host has
    /// no new kernel.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 64))]
    pub kernel: Option<String>,
    /// systemd services that still use binaries or libraries that an update has replaced.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub outdated_services: Vec<ServiceName>,
    /// Reason why the host must not reboot, such as an unclean package database or a new kernel
    /// without an initrd. Unset if nothing blocks a reboot.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 1024))]
    pub blocked_by: Option<String>,
}
