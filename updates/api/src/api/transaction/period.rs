//! The evidence about a node: what changed, who changed it, and what the checks then showed.
//!
//! Only the controller writes periods. They name no culprit, but two results depend on the diagnosis of their
//! time: `Watched` and `Unsteady`. The periods of a transaction can change until that transaction ends.

use std::collections::BTreeSet;

use crate::api::TestedWorkload;
use jiff::Timestamp;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::UpdateFailure;

use crate::api::baseline::Probe;
use crate::api::version::Version;
use crate::schema;
use crate::values::string_enum::choice;
use crate::{BootId, PackageId, TransactionId};

/// Maximum number of periods in the evidence of one node. That is half a year of weekly updates.
pub const MAX_NODE_PERIODS: usize = 32;
/// Number of updates that a node remembers even after a good boot.
pub const MIN_KEPT_UPDATES: usize = 5;

choice! {
    /// The event that starts a period.
    Change, "change", "Event that started the period." {
        /// The controller installed the versions, or ran an upgrade Plan or a command.
        #[default]
        Install = "Install",
        /// The controller installed earlier updates again, because their rollback did not help.
        Reinstall = "Reinstall",
        /// The controller only rebooted the host, which activated the versions.
        Reboot = "Reboot",
        /// The host booted, but not at the controller's request.
        UnplannedBoot = "UnplannedBoot",
        /// The controller ran probes that had not verified the earlier updates.
        Check = "Check",
        /// The node failed with the versions after its update had ended.
        LateFailure = "LateFailure",
        /// The watch after a trial of the versions ended.
        TrialEnd = "TrialEnd",
        /// The node failed again during the watch after the rollback of the versions.
        Relapse = "Relapse",
        /// The controller removed the versions.
        Rollback = "Rollback",
        /// The host returned from a trial boot to its previous kernel. The controller then removed the
        /// versions.
        Fallback = "Fallback",
        /// The host guard removed the versions without the controller.
        GuardRollback = "GuardRollback",
        /// An administrator removed the versions.
        ManualRollback = "ManualRollback",
        /// The controller started to wait for a repair of the node.
        Repair = "Repair",
        /// An administrator released the versions with `smartup updates unban`.
        Release = "Release",
    }
}

impl Change {
    /// Returns true if nothing has changed, and the period only adds a result to an earlier change.
    pub fn is_late(self) -> bool {
        matches!(self, Self::LateFailure | Self::TrialEnd | Self::Relapse)
    }

    /// Returns true if the change adds versions to a host.
    pub fn installs(self) -> bool {
        matches!(self, Self::Install | Self::Reinstall)
    }

    /// Returns true if the change removes versions from a host.
    pub fn rolls_back(self) -> bool {
        matches!(
            self,
            Self::Rollback | Self::Fallback | Self::GuardRollback | Self::ManualRollback
        )
    }
}

choice! {
    /// What the checks have shown in a period.
    PeriodResult, "result", "Result of the checks in the period." {
        /// The checks have no result.
        #[default]
        Pending = "Pending",
        /// The node checks passed. The applications were not checked.
        NodePassed = "NodePassed",
        /// The node checks and the applications passed.
        Passed = "Passed",
        /// The node checks passed, but only the checks after the reboot by the controller prove the versions.
        AwaitsReboot = "AwaitsReboot",
        /// A trial has passed so far, and continues as a watch.
        Watched = "Watched",
        /// No check failed, but some check had no result, or an alert was firing.
        Incomplete = "Incomplete",
        /// A check failed for longer than a start explains, but not until its timeout.
        Unsteady = "Unsteady",
        /// A network probe failed.
        NetworkFailed = "NetworkFailed",
        /// The node lost a CSI driver, an extended resource or a critical service.
        DriverFailed = "DriverFailed",
        /// Another node check failed, the host did not boot, or the package database was damaged.
        NodeFailed = "NodeFailed",
        /// Only a `DaemonSet` failed.
        DaemonSetFailed = "DaemonSetFailed",
        /// The node checks passed, but one of them failed after the uncordon.
        FailedInService = "FailedInService",
        /// Only an application on the node failed.
        ApplicationFailed = "ApplicationFailed",
        /// The rollback started, but did not finish.
        ChangeFailed = "ChangeFailed",
        /// The host could not start the change.
        ChangeRefused = "ChangeRefused",
    }
}

impl PeriodResult {
    /// Returns true if the node checks have ended without a failure.
    pub fn has_passed(self) -> bool {
        matches!(
            self,
            Self::NodePassed | Self::Passed | Self::AwaitsReboot | Self::Watched | Self::Incomplete
        )
    }

    /// Returns true for a failure that a drained node shows.
    pub fn failed_before_uncordon(self) -> bool {
        matches!(
            self,
            Self::NetworkFailed | Self::DriverFailed | Self::NodeFailed | Self::DaemonSetFailed
        )
    }

    /// Returns true for a failure that only a node with applications shows.
    pub fn failed_after_uncordon(self) -> bool {
        matches!(self, Self::FailedInService | Self::ApplicationFailed)
    }

    /// Returns true if a workload failed, although the node passed its probes.
    pub fn is_workload_failure(self) -> bool {
        matches!(self, Self::DaemonSetFailed | Self::ApplicationFailed)
    }

    /// Returns true if a check failed until its timeout.
    pub fn has_failed(self) -> bool {
        self.failed_before_uncordon() || self.failed_after_uncordon()
    }
}

/// The time from one change of a node until the next change.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
#[expect(clippy::struct_excessive_bools, reason = "the fields are independent")]
pub struct Period {
    /// Name of the node.
    pub node: String,
    /// ID of the update attempt. A change outside an update has an ID of its own.
    pub transaction: TransactionId,
    /// Start of the period, according to the controller's clock.
    #[schemars(schema_with = "schema::time_schema")]
    pub since: Time,
    /// Event that started the period.
    pub change: Change,
    /// Versions that the change installed, activated or removed.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    #[schemars(with = "Vec<Version>")]
    pub versions: BTreeSet<Version>,
    /// True if the versions cannot be installed without each other.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub indivisible: bool,
    /// Workload that was moved to the node, or that ran there during a failure. A trial repeats that load.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(with = "TestedWorkload")]
    pub workload: Option<Box<TestedWorkload>>,
    /// True if the change includes a boot. For a later result, true if the host had booted with the versions.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub booted: bool,
    /// True if the host still needed a boot to activate its versions at the end of the change.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub owes_boot: bool,
    /// Boot ID of the host at the last request of the controller. Another ID shows a boot since then.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(with = "BootId")]
    pub boot_id: Option<BootId>,
    /// Result of the checks after the change.
    #[serde(default)]
    pub result: PeriodResult,
    /// Seconds from the change until a check started to fail.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub seconds_until_failure: Option<i64>,
    /// Duration of the node checks that passed after a rollback, in seconds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub check_seconds: Option<i64>,
    /// True if the versions have not run, and the period repeats the failure of their predecessors.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub inherited: bool,
    /// Probes that could not run.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub skipped: Vec<Probe>,
    /// Reason why the change failed or is incomplete.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub failure: Option<UpdateFailure>,
}

impl Period {
    pub fn new(node: &str, transaction: &TransactionId, change: Change, since: Timestamp) -> Self {
        Self {
            node: node.to_owned(),
            transaction: transaction.clone(),
            since: Time(since),
            change,
            versions: BTreeSet::new(),
            booted: false,
            owes_boot: false,
            indivisible: false,
            workload: None,
            boot_id: None,
            result: PeriodResult::Pending,
            seconds_until_failure: None,
            check_seconds: None,
            inherited: false,
            skipped: Vec::new(),
            failure: None,
        }
    }

    pub fn packages(&self) -> impl Iterator<Item = &PackageId> {
        self.versions.iter().filter_map(Version::os_package)
    }

    /// Returns true if the host has booted during this period.
    pub fn has_boot(&self) -> bool {
        self.booted && !self.change.is_late()
    }

    pub fn awaits_repair(&self) -> bool {
        self.change == Change::Repair && self.result == PeriodResult::Pending
    }

    /// Returns true for a rollback that has restored the packages, but could not reboot the host.
    pub fn lacks_reboot(&self) -> bool {
        self.change.rolls_back()
            && self.result == PeriodResult::ChangeFailed
            && !self.versions.is_empty()
    }

    /// Returns true if `later` belongs to the same update attempt.
    pub fn is_continued_by(&self, later: &Self) -> bool {
        let has_release = self.change == Change::Release || later.change == Change::Release;
        !has_release
            && self.node == later.node
            && (self.transaction == later.transaction
                || matches!(later.change, Change::Reinstall | Change::Repair))
    }
}
