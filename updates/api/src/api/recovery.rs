//! Trial boots and package rollbacks, which return a host to its state before a bad update.

use std::collections::BTreeSet;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::schema;
use crate::values::string_enum::choice;
use crate::{BootId, NodeRequest, PackageId, TransactionId};

choice! {
    /// Policy that determines whether a new kernel boots on trial.
    TrialBootPolicy, "trial boot policy", "Whether a new kernel boots on trial." {
        /// A new kernel boots on trial if smartup is tested with the host's boot loader setup.
        #[default]
        Auto = "auto",
        /// A new kernel boots on trial if the boot loader has a safe one-time boot.
        Always = "always",
        /// A new kernel becomes the default without a trial boot.
        Never = "never",
    }
}

choice! {
    /// Policy that determines whether a failed update is rolled back.
    Rollbacks, "rollback policy", "Whether a failed update is rolled back." {
        /// The packages of an update that leaves its node unhealthy are rolled back.
        #[default]
        Automatic = "automatic",
        /// Packages are rolled back only by `smartup updates rollback`.
        Manual = "manual",
    }
}

/// Time limits that a host enforces without the controller.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct HostLimits {
    /// Seconds from the start of a trial boot until an unconfirmed host returns to its previous
    /// kernel. `timeouts.reboot` or twice `timeouts.verify`, whichever is longer.
    pub trial_boot_seconds: u32,
    /// Seconds without a heartbeat from the controller after which a host rolls back an
    /// installation that has not passed its node checks. Equal to `timeouts.verify`.
    pub guard_seconds: u32,
    /// True if the node is the only server, so that no other host can cause an outage of the API.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub only_server: bool,
}

/// Banned and suspect kernels. A host that supports trial boots keeps its previous kernel as the
/// default, and requires no reboot for these kernels.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize, JsonSchema)]
pub struct WithheldKernels {
    /// Versions of kernel packages.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    #[schemars(with = "Vec<PackageId>")]
    pub packages: BTreeSet<PackageId>,
    /// Kernel releases, as printed by `uname -r`.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    #[schemars(with = "Vec<String>")]
    pub releases: BTreeSet<String>,
}

impl WithheldKernels {
    pub fn is_empty(&self) -> bool {
        self.packages.is_empty() && self.releases.is_empty()
    }
}

/// Protection of a host against a kernel that does not boot.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct BootStatus {
    /// Reason why a new kernel boots without a trial boot. Unset if the host has a fallback.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 1024))]
    pub no_fallback: Option<String>,
    /// Trial boot that is in progress or has failed. Unset after the end of the update.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(with = "TrialBoot")]
    pub trial_boot: Option<TrialBoot>,
}

/// A single boot of a kernel that is not the default yet.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct TrialBoot {
    /// Release of the kernel on trial.
    #[schemars(length(max = 64))]
    pub kernel: String,
    /// State of the trial boot. After `BootFailed` and `Unconfirmed`, the previous kernel runs again.
    pub state: TrialBootState,
    /// Reason why the host has not returned to its previous kernel at the time limit of the trial boot.
    /// Unset unless the host is a server that etcd needs for its quorum.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 1024))]
    pub fallback_postponed: Option<String>,
}

choice! {
    /// State of a trial boot.
    TrialBootState, "trial boot state", "State of a trial boot." {
        /// The next boot starts the kernel.
        #[default]
        Armed = "Armed",
        /// The kernel runs, and so does the timer that returns the host to the previous kernel.
        Running = "Running",
        /// The kernel runs, and the timer is stopped. The previous kernel is still the default.
        Disarmed = "Disarmed",
        /// The previous kernel runs again, because the trial boot never reached userspace, or because
        /// the host is a server whose own API never started.
        BootFailed = "BootFailed",
        /// The previous kernel runs again, because the trial boot was not confirmed. The cause can also
        /// be an unavailable controller or a power failure.
        Unconfirmed = "Unconfirmed",
    }
}

/// A host's record of an update that a rollback can undo, or has undone.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct RollbackRecord {
    /// ID of the update attempt that installed the packages.
    pub transaction: TransactionId,
    /// Package versions that a rollback removes, or has removed.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub packages: Vec<PackageId>,
    /// Package versions that no rollback removes, because the host lacks or cannot boot their previous versions.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub missing: Vec<PackageId>,
    /// Package versions that an automatic rollback has left installed, because they may have
    /// migrated data. `smartup updates rollback` removes these versions.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub manual: Vec<PackageId>,
    /// Package versions that the package manager could not unpack or configure.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub failed: Vec<PackageId>,
    /// Whether the rollback is possible, running or complete.
    pub state: RecordState,
    /// Reason why the rollback is impossible, partial or not automatic, or has failed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 1024))]
    pub message: Option<String>,
    /// Cause of the rollback. Unset until a rollback starts.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(with = "RollbackTrigger")]
    pub trigger: Option<RollbackTrigger>,
    /// Boot ID of the host at the end of the rollback. Unset until the packages are restored.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(with = "BootId")]
    pub boot_id: Option<BootId>,
}

impl RollbackRecord {
    /// Returns the package versions that an administrator can still roll back.
    pub fn remaining_packages(&self) -> &[PackageId] {
        match self.state {
            RecordState::Restored => &self.manual,
            _ => &self.packages,
        }
    }
}

choice! {
    /// State of the rollback of one update on its host.
    RecordState, "rollback state", "State of the rollback of one update on its host." {
        /// The host lacks the previous packages, or cannot install or boot them.
        #[default]
        Unavailable = "Unavailable",
        /// The host has the previous versions of `packages`.
        Available = "Available",
        /// The host has the previous packages, but each package may have migrated its data.
        ManualOnly = "ManualOnly",
        /// The rollback has started.
        Running = "Running",
        /// The previous packages are installed again.
        Restored = "Restored",
        /// The rollback has failed.
        Failed = "Failed",
    }
}

choice! {
    /// Cause of a rollback on a host.
    RollbackTrigger, "rollback trigger", "Cause of a rollback on a host." {
        /// The controller entered the `RollingBack` phase.
        #[default]
        Controller = "Controller",
        /// The host lost the API or the controller after the installation.
        ConnectionLost = "ConnectionLost",
        /// The host is the only server, and its own API failed after the installation.
        ApiFailed = "ApiFailed",
        /// An administrator ran `smartup updates rollback` on the host, without the API.
        Local = "Local",
    }
}

/// Progress or result of a rollback.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct Rollback {
    /// Result so far. `Restored` means that the checks after the rollback have not finished.
    pub outcome: RollbackOutcome,
    /// Reason why the rollback was impossible, failed or did not help.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 1024))]
    pub message: Option<String>,
    /// Request of the administrator. Unset for an automatic rollback.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(with = "NodeRequest")]
    pub request: Option<NodeRequest>,
}

choice! {
    /// Result of a rollback so far.
    RollbackOutcome, "rollback outcome", "Result of a rollback so far." {
        /// The node is being drained, or the packages are being restored.
        #[default]
        Pending = "Pending",
        /// The host is restored, and the checks have not finished.
        Restored = "Restored",
        /// The host is restored, and the node has passed its checks.
        Succeeded = "Succeeded",
        /// The host is restored, but the node still failed its checks.
        Ineffective = "Ineffective",
        /// The rollback started, but did not restore the packages.
        Failed = "Failed",
        /// No automatic rollback was possible.
        Impossible = "Impossible",
    }
}

impl Rollback {
    /// Returns a clause for a status or an Event, e.g. `the rollback did not help: REASON`.
    pub fn describe(&self) -> String {
        let outcome = match self.outcome {
            RollbackOutcome::Pending => "rolling back",
            RollbackOutcome::Restored => "verifying the rollback",
            RollbackOutcome::Succeeded => "rolled back",
            RollbackOutcome::Ineffective => "the rollback did not help",
            RollbackOutcome::Failed => "the rollback failed",
            RollbackOutcome::Impossible => "no automatic rollback was possible",
        };

        match &self.message {
            Some(message) => format!("{outcome}: {message}"),
            None => outcome.to_owned(),
        }
    }
}

/// Prediction of whether the available updates of a host can be rolled back.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct RollbackForecast {
    /// Reason why the host can roll back no update. Unset if the host supports rollbacks.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 1024))]
    pub unsupported: Option<String>,
    /// Names of the packages whose installed version the host can neither obtain nor rebuild.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub missing: Vec<String>,
    /// Names of the packages that may migrate data, and are therefore never rolled back automatically:
    /// data servers, and services from outside the distribution.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub manual: Vec<String>,
    /// Names of the kernel packages that cannot be rolled back after their boot, because smartup
    /// cannot control the boot loader.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub kernels: Vec<String>,
    /// Names of the boot loader packages that a rollback keeps after a boot, because Secure Boot may
    /// refuse their previous versions.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub boot_loaders: Vec<String>,
    /// Packages for which the last download has failed to prepare the rollback.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub unprepared: Vec<UnpreparedRollback>,
}

/// A package whose update waits for the preparation of its rollback.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct UnpreparedRollback {
    /// Name of the package.
    pub name: String,
    /// Time of the first of the consecutive failures.
    #[schemars(schema_with = "schema::time_schema")]
    pub since: Time,
}

impl RollbackForecast {
    /// Returns true if no automatic rollback would undo the update of the package `name`.
    pub fn excludes(&self, name: &str) -> bool {
        self.missing
            .iter()
            .chain(&self.manual)
            .chain(&self.kernels)
            .chain(self.unprepared.iter().map(|package| &package.name))
            .any(|excluded| excluded == name)
    }
}
