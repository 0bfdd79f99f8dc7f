//! Types for an attempt to update a node: the request from the controller and the progress that the
//! update agent reports.

pub(super) mod disruption;
pub(super) mod interruptions;
pub(super) mod layer;
pub(super) mod metadata;
pub(super) mod period;
pub(super) mod pod_move;
pub(super) mod step;

use jiff::Timestamp;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use self::interruptions::Interruptions;
use self::metadata::OverwrittenMetadata;
use self::period::{Change, Period, PeriodResult};
use self::step::{DrainMode, Phase, Step};
use super::Reason;
use super::baseline::Baseline;
use super::change::VersionChange;
use super::recovery::{HostLimits, Rollback, RollbackOutcome};
use super::settings::Reboots;
use crate::api::PlanRun;
use crate::schema;
use crate::values::string_enum::choice;
use crate::{BootId, NodeRequest, PackageId, PatchName, ServiceName, TransactionId};

choice! {
    /// Kind of work that an update does.
    Work, "kind of work", "Kind of work." {
        /// The update installs `packages` and `patches`.
        #[default]
        Install = "Install",
        /// The update installs or boots suspect versions.
        Trial = "Trial",
        /// The update installs earlier updates again on a `Broken` node, which their rollback did not help.
        Reinstall = "Reinstall",
        /// The update only reboots the host.
        Reboot = "Reboot",
        /// The update only runs probes that have not verified the earlier updates.
        Check = "Check",
        /// The update runs the upgrade Plan in `plan`.
        Plan = "Plan",
        /// The update runs the command in `request`.
        Command = "Command",
        /// The update rolls back an earlier update.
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
    /// Cause of a failure or of a wait for which no package version is responsible.
    FailureCause, "failure cause", "Cause of a failure or of a wait for which no package version is responsible." {
        /// The host has a problem of its own, such as a full disk or damaged state files.
        #[default]
        HostProblem = "HostProblem",
        /// Another process was using the package manager.
        Locked = "Locked",
        /// The emergency stop keeps the host from starting the change.
        EmergencyStop = "EmergencyStop",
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

/// One attempt to take a node to a set of versions, as a list of steps. The controller writes this object.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct UpdateTransaction {
    /// Unique ID of this update attempt.
    pub id: TransactionId,
    /// Kind of work.
    #[serde(default)]
    pub work: Work,
    /// Package versions to install. A package that depends on an unlisted version is skipped
    /// and reported in `status.progress.skippedPackages`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub packages: Vec<PackageId>,
    /// Package versions that the host installs even if it cannot prepare their rollback.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub rollback_optional: Vec<PackageId>,
    /// Live patches to install.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub patches: Vec<PatchName>,
    /// Upgrade Plan that runs instead of a package update.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(with = "PlanRun")]
    pub plan: Option<PlanRun>,
    /// Command, reboot or rollback that an administrator requested.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(with = "NodeRequest")]
    pub request: Option<NodeRequest>,
    /// Reboot policy for this update.
    pub reboot: Reboots,
    /// Time when the update started.
    #[schemars(schema_with = "schema::time_schema")]
    pub started_at: Time,
    /// Current step.
    #[serde(flatten)]
    pub step: Step,
    /// Remaining steps. The controller skips a step that has nothing to do, and replaces the list after
    /// a failure.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub next: Vec<Step>,
    /// Time when the current phase started.
    #[schemars(schema_with = "schema::time_schema")]
    pub since: Time,
    /// Time when the current phase times out. Unset if the phase has no timeout. A restart of the
    /// controller restarts the timeout. The `Installing` phase does not time out while the update
    /// agent reports progress.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(schema_with = "schema::time_schema")]
    pub deadline: Option<Time>,
    /// Kernel release that must run after the reboot. Unset if the host has no new kernel.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 64))]
    pub kernel: Option<String>,
    /// Time limits that the host enforces without the controller.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(with = "HostLimits")]
    pub limits: Option<HostLimits>,
    /// Periods that the transaction has started. They move to `spec.evidence` when the transaction ends.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub periods: Vec<Period>,
    /// State of the node and its workloads before the first disruption. Everything that worked in
    /// this state must work again before the update succeeds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(with = "Baseline")]
    pub baseline: Option<Baseline>,
    /// Checks or pods that the current phase is waiting for.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 1024))]
    pub waiting_for: Option<String>,
    /// Previous values of the node labels and annotations that `hooks.nodeMetadata.during`
    /// overwrote. The controller restores these values when it uncordons the node.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub overwritten_metadata: Vec<OverwrittenMetadata>,
    /// Descriptions of the pods that were still on the node at the end of the last drain. Empty after a
    /// complete drain, and unset before a drain has ended.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub remaining_pods: Option<Vec<String>>,
    /// Time at which a drain of this update first waited for a running Job.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(schema_with = "schema::time_schema")]
    pub awaited_jobs_at: Option<Time>,
    /// Reason for the first reboot of the update. Unset without a reboot.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 256))]
    pub reboot_reason: Option<String>,
    /// Workloads, Jobs and data that the update has interrupted or deleted. Unset if there are none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(with = "Interruptions")]
    pub interruptions: Option<Box<Interruptions>>,
    /// Pods that the `Recovering` phase is moving. Unset until the pods are chosen, and empty afterwards.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub moves: Option<Vec<super::PodMove>>,
    /// Reason why the update failed or was aborted. Unset if there is no failure.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub failure: Option<UpdateFailure>,
}

impl UpdateTransaction {
    pub fn phase(&self) -> Phase {
        self.step.phase()
    }

    /// Returns the current step and the remaining steps.
    pub fn steps(&self) -> impl Iterator<Item = &Step> {
        std::iter::once(&self.step).chain(&self.next)
    }

    /// Returns true if the current step or a remaining step is of the given kind.
    pub fn has_step(&self, phase: Phase) -> bool {
        self.steps().any(|step| step.phase() == phase)
    }

    /// Returns true in the last step, in which the node is back in service.
    pub fn is_ending(&self) -> bool {
        self.step == Step::END
    }

    /// Returns true if only a repair of the node lets the transaction continue.
    pub fn is_broken(&self) -> bool {
        self.step == Step::Verifying && self.periods.last().is_some_and(Period::awaits_repair)
    }

    /// Returns true if the node is `Broken` only because its reboot has failed or timed out.
    pub fn is_lost_in_reboot(&self) -> bool {
        let has_failed_reboot = self
            .failure
            .as_ref()
            .is_some_and(|failure| failure.reason == Reason::RebootFailed);
        self.is_broken() && self.rebooted() && has_failed_reboot && self.periods.len() == 2
    }

    /// Returns `Broken` for a node that needs a repair, and otherwise the phase.
    pub fn describe_state(&self) -> &'static str {
        if self.is_broken() {
            "Broken"
        } else {
            self.phase().as_str()
        }
    }

    /// Returns true while the VIP and the pods leave a faulty node. No obstacle aborts these steps,
    /// because the update may have caused the obstacle.
    pub fn is_isolating(&self) -> bool {
        let goal = self
            .steps()
            .find(|step| !matches!(step, Step::ReleasingVip | Step::PreparingDrain));
        goal.and_then(Step::drain_mode) == Some(DrainMode::Isolation)
            || self.step == Step::ReleasingVip && goal == Some(&Step::Verifying)
    }

    /// Returns true if the transaction has packages or live patches.
    pub fn installs(&self) -> bool {
        !self.packages.is_empty() || !self.patches.is_empty()
    }

    /// Returns true if an installation, a command or a rollback has started.
    pub fn host_modified(&self) -> bool {
        self.periods.iter().any(|period| {
            (period.change.installs() || period.change.rolls_back())
                && period.result != PeriodResult::ChangeRefused
        })
    }

    /// Returns true if the controller has requested a boot of the update, or if the update has failed
    /// after a boot. The reboot of a rollback does not count.
    pub fn rebooted(&self) -> bool {
        self.periods
            .first()
            .is_some_and(|period| period.booted && !period.change.rolls_back())
    }

    /// Returns the boot ID of the host at the start of the last change or reboot.
    pub fn boot_id(&self) -> Option<&BootId> {
        self.periods.last()?.boot_id.as_ref()
    }

    /// Returns the failure after an earlier update that this transaction handles.
    pub fn late_failure(&self) -> Option<&Period> {
        self.periods
            .first()
            .filter(|period| period.change.is_late())
    }

    /// Returns true if a drain has ended, and has left no pod.
    pub fn is_drained(&self) -> bool {
        self.remaining_pods.as_ref().is_some_and(Vec::is_empty)
    }

    /// Returns true if a drain has ended, but has left pods on the node.
    pub fn has_remaining_pods(&self) -> bool {
        self.remaining_pods.is_some() && !self.is_drained()
    }

    /// Returns the administrator's request for a rollback, which can also arrive while the node is
    /// `Broken`. Returns `None` for an automatic rollback.
    pub fn rollback_request(&self) -> Option<&NodeRequest> {
        self.request
            .as_ref()
            .filter(|request| request.rollback.is_some())
    }

    pub fn initial_request(&self) -> Option<&NodeRequest> {
        self.request
            .as_ref()
            .filter(|request| request.rollback.is_none() || self.work == Work::Rollback)
    }

    /// Returns the period of the latest rollback, which may have been impossible.
    pub fn last_rollback(&self) -> Option<&Period> {
        self.periods
            .iter()
            .rfind(|period| period.change.rolls_back())
    }

    /// Returns why the reboot of a rollback has not started, if a `Broken` node waits for that reboot.
    pub fn postponed_reboot(&self) -> Option<&UpdateFailure> {
        if !self.is_broken() || !self.has_step(Phase::Rebooting) {
            return None;
        }
        self.last_rollback()?.failure.as_ref()
    }

    /// Returns true if the transaction has or has needed a rollback.
    pub fn has_rollback(&self) -> bool {
        self.rollback_outcome().is_some()
    }

    /// Returns the result of the latest rollback so far, or `None` if there is no rollback.
    pub fn rollback_outcome(&self) -> Option<RollbackOutcome> {
        if self.has_step(Phase::RollingBack) {
            return Some(RollbackOutcome::Pending);
        }
        let Some(rollback) = self.last_rollback() else {
            return (self.work == Work::Rollback).then_some(RollbackOutcome::Failed);
        };

        let result = match rollback.result {
            PeriodResult::Pending => self.periods.last()?.result,
            result => result,
        };
        // Only the checks that failed can show that the rollback has helped.
        let needs_applications = !self.periods.first()?.result.failed_before_uncordon();

        Some(match result {
            PeriodResult::ChangeRefused => RollbackOutcome::Impossible,
            PeriodResult::ChangeFailed => RollbackOutcome::Failed,
            PeriodResult::NodePassed if needs_applications => RollbackOutcome::Restored,
            _ if result.has_passed() => RollbackOutcome::Succeeded,
            _ if result.has_failed() => RollbackOutcome::Ineffective,
            _ => RollbackOutcome::Restored,
        })
    }

    /// Summarizes the latest rollback for the history and for messages.
    pub fn rollback(&self) -> Option<Rollback> {
        let failure = self
            .last_rollback()
            .map_or(&self.failure, |period| &period.failure);
        Some(Rollback {
            outcome: self.rollback_outcome()?,
            message: failure.as_ref().map(|failure| failure.message.clone()),
            request: self.rollback_request().cloned(),
        })
    }

    /// Returns true if the transaction changes nothing except for its reboot.
    pub fn is_reboot_only(&self) -> bool {
        self.work == Work::Reboot || self.work == Work::Trial && !self.installs()
    }

    /// Returns true if the transaction reboots the host regardless of any installation.
    pub fn is_for_reboot(&self) -> bool {
        self.is_reboot_only() || self.request.as_ref().is_some_and(|r| r.reboot)
    }

    /// Returns true if the current step or a remaining step evicts pods.
    pub fn will_drain(&self) -> bool {
        self.steps().any(Step::evicts)
    }

    /// Returns the health checks that cannot verify this update, with their errors.
    pub fn skipped_checks(&self) -> Option<&str> {
        self.baseline.as_ref()?.skipped_checks.as_deref()
    }

    /// Returns a human-readable description of the upgrade Plan or the request that this
    /// transaction runs. Returns `None` for a regular update.
    pub fn describe_operation(&self) -> Option<String> {
        match (&self.plan, self.initial_request(), self.work) {
            (Some(run), ..) => Some(format!("upgrade Plan {} at {}", run.name, run.version)),
            (_, Some(request), _) => Some(request.describe()),
            (.., Work::Rollback) => Some("rollback of an earlier update".into()),
            (.., Work::Check) => Some("health checks of earlier updates".into()),
            _ => None,
        }
    }
}

/// Failure of an update.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct UpdateFailure {
    /// Machine-readable reason for the failure, e.g. `InstallFailed`. The values are the same as
    /// for `status.nodes[].rpmPackages.reason` of the `UpdateManager`.
    pub reason: Reason,
    /// Name of the first health check that failed, e.g. `network/dns`. Unset if no named check failed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 1024))]
    pub check: Option<String>,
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
    /// True if the cause of the failures has gone since. The next failure then counts as the first.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub cause_gone: bool,
    /// True if the host, and not a version, is suspected of the failed installation. Another node runs the trial.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub host_suspected: bool,
    /// True if the backoff delays only an update that installs nothing, and reboots the host.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub only_reboot: bool,
    /// Digest of the updates that the backoff delays. The backoff does not apply if a different set
    /// of updates is due. Without this field and `onlyReboot`, the backoff delays every update of the node.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(with = "TransactionId")]
    pub due_digest: Option<TransactionId>,
}

impl UpdateBackoff {
    /// Returns a backoff that delays every update of the node.
    pub fn new(failure: UpdateFailure, not_before: Time, failure_count: u32) -> Self {
        Self {
            failure,
            not_before,
            failure_count,
            cause_gone: false,
            host_suspected: false,
            only_reboot: false,
            due_digest: None,
        }
    }

    /// Returns the number of consecutive failures whose cause can still exist.
    pub fn standing_failures(&self) -> u32 {
        if self.cause_gone {
            0
        } else {
            self.failure_count
        }
    }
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
    /// Value of `spec.transaction.since` that this progress belongs to. A phase can occur repeatedly.
    #[schemars(schema_with = "schema::time_schema")]
    pub since: Time,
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
    /// Cause of a failed or held change for which no package version is responsible. Unset if the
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
    pub skipped_packages: Vec<PackageId>,
    /// True if the live patches are not installed because the live patching tool would have made
    /// other changes too. Set from the `Installing` phase onward.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub patches_skipped: bool,
    /// True if the node must be drained before the installation, because the packages affect
    /// running pods. Set from the `Downloading` phase onward.
    #[serde(default)]
    pub drain_first: bool,
}

impl AgentProgress {
    pub fn is_current(&self, transaction: &UpdateTransaction) -> bool {
        self.transaction == transaction.id
            && self.phase == transaction.phase()
            && self.since == transaction.since
    }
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
    /// Names of the packages, excluding skipped packages. A long list is truncated.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 100), inner(length(max = 256)))]
    pub package_names: Vec<String>,
    /// Number of names that were cut from `packageNames`. Unset if the list is complete.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub omitted_package_names: Option<u32>,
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
    /// Reason for the first reboot of the update. Unset without a reboot.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 256))]
    pub reboot_reason: Option<String>,
    /// Workloads, Jobs and data that the update has interrupted or deleted. Unset if there are none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(with = "Interruptions")]
    pub interruptions: Option<Box<Interruptions>>,
    /// True if the host needed no reboot at the end of the update, and no service used a replaced file.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub activated: bool,
    /// Health checks that did not verify the update, with their errors from before the update.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 1024))]
    pub skipped_checks: Option<String>,
    /// Names of the packages that were installed without a rollback, on request or after a security fix
    /// had waited for its rollback.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 1024))]
    pub without_rollback: Option<String>,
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
    pub fn of_transaction(transaction: &UpdateTransaction, finished_at: Timestamp) -> Self {
        let rebooted = transaction
            .periods
            .iter()
            .any(|p| p.has_boot() && !matches!(p.change, Change::UnplannedBoot | Change::Check));
        Self {
            transaction: transaction.id.clone(),
            started_at: transaction.started_at.clone(),
            finished_at: Time(finished_at),
            packages: u32::try_from(transaction.packages.len()).unwrap_or(u32::MAX),
            package_names: Vec::new(),
            omitted_package_names: None,
            changes: Vec::new(),
            changes_omitted: false,
            patches: u32::try_from(transaction.patches.len()).unwrap_or(u32::MAX),
            operation: transaction.describe_operation(),
            requested_at: transaction
                .initial_request()
                .map(|request| request.at.clone()),
            rebooted,
            reboot_reason: rebooted
                .then(|| transaction.reboot_reason.clone())
                .flatten(),
            interruptions: transaction.interruptions.clone(),
            activated: false,
            skipped_checks: transaction.skipped_checks().map(str::to_owned),
            without_rollback: None,
            rollback: transaction.rollback(),
            failure: transaction.failure.clone(),
            output: None,
        }
    }

    /// Sets `package_names` of the history entry to as many names from `packages` as fit in 256
    /// bytes as a sentence, and counts the other names.
    pub fn set_package_names<'a>(&mut self, packages: impl Iterator<Item = &'a PackageId>) {
        let names: Vec<&str> = packages.map(PackageId::name).collect();
        let kept = (1..=names.len())
            .take_while(|shown| {
                config::shorten_list(&names, *shown, ", ").len() <= MAX_NAMES_LENGTH
            })
            .count();
        let omitted = u32::try_from(names.len() - kept).unwrap_or(u32::MAX);

        self.package_names = names.into_iter().take(kept).map(str::to_owned).collect();
        self.omitted_package_names = (omitted > 0).then_some(omitted);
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
    /// True if `blockedBy` does not apply to the reboot of a rollback, because it has only findings of
    /// the boot checks `kubelet`, `swap` and `certificates`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub allows_rollback: bool,
}
