//! One attempt to update one node: what the controller asks, and what the agent answers.

use jiff::Timestamp;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::Reason;
use super::schema;
use super::settings::Reboots;
use crate::string_enum::choice;
use crate::upgrade_plan::PlanRun;
use crate::{BootId, MarkName, NodeRequest, PackageName, PatchName, ServiceName, TransactionId};

choice! {
    /// Phase of a node on its way through an update. Only the controller moves it;
    /// docs/development/updates.md draws the way.
    ///
    /// A node without a transaction is idle. Whatever is restarted, the phase stays: it is in the
    /// API server. The controller looks at the phase anew and goes on; the agent does what the
    /// phase asks anew (all of it can be done twice), but for `Installing`, whose intent it wrote
    /// on the host's disk ahead.
    Phase, "phase", "Phase of an update." {
        /// The controller looks whether pods, budgets, alerts and quorum let it start. Deadline
        /// `timeouts.check`: given back.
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
        /// The controller cordons the node and takes its pods off. Deadline `timeouts.drain`: given
        /// back.
        Draining = "Draining",
        /// The agent installs; the only phase in which it may. Or a Plan's `upgrade` runs, for as
        /// long as its Job may. Deadline `timeouts.install` without
        /// a sign of progress: counts as a crash where the agent had begun and its node is there,
        /// then `Broken`.
        Installing = "Installing",
        /// The agent reboots the host; the only phase in which it may. Deadline `timeouts.reboot`:
        /// `Broken`.
        Rebooting = "Rebooting",
        /// The agent compares the services and asks the gate; the controller looks at the node and
        /// the alerts. Deadline `timeouts.verify`: `Broken`.
        Verifying = "Verifying",
        /// The update is verified, but too late: the node stays cordoned, keeps its place among the
        /// unavailable ones and counts as failed. No deadline: it ends when the node is well, or
        /// gone. A node that was lost while it installed goes on with that when it is back.
        Broken = "Broken",
        /// The controller takes its cordon off; the agent notes the run in its history. Then, after
        /// `settleTime`, the transaction and the lease are gone. Deadline 5 minutes after that:
        /// gone without the agent's word.
        Finalizing = "Finalizing",
    }
}

choice! {
    /// Result so far of the agent's work in a phase.
    Outcome, "outcome",
    "Result of a phase so far." {
        /// At work.
        #[default]
        Running = "Running",
        /// Done.
        Done = "Done",
        /// The step ended badly, and the host is in order.
        Failed = "Failed",
        /// The host rebooted, or the program died or hung, while it installed.
        Crashed = "Crashed",
    }
}

choice! {
    /// A question that has three answers.
    Answer, "value", "One of yes, no or unknown." {
        /// Yes.
        Yes = "yes",
        /// No.
        No = "no",
        /// Nobody knows; that is never taken for a yes.
        #[default]
        Unknown = "unknown",
    }
}

choice! {
    /// Of what kind the items are that are being installed.
    Part, "part", "Kind of update that is being installed." {
        /// Live patches: they come first.
        #[default]
        Patches = "patches",
        /// Packages.
        Packages = "packages",
        /// k3s: it comes last.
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
    /// Current phase of the update. `ReleasingVip` moves the VIP to another server.
    /// `PreparingDrain` runs the pre-drain hooks. `Broken` means that the node did not recover in
    /// time and needs attention. `Finalizing` uncordons the node and runs the post-update hooks.
    pub phase: Phase,
    /// Time when the current phase started.
    #[schemars(schema_with = "schema::time_schema")]
    pub since: Time,
    /// Time when the current phase times out. Unset if the phase has no timeout. The `Installing`
    /// phase does not time out while the update agent reports progress.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(schema_with = "schema::time_schema")]
    pub deadline: Option<Time>,
    /// True if the installation has started, so the host may have been modified.
    #[serde(default)]
    pub host_modified: bool,
    /// True if the controller has requested a reboot of the host.
    #[serde(default)]
    pub rebooted: bool,
    /// True if the host is being rolled back to the OS image or snapshot from before this update.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub rolled_back: bool,
    /// Previous values of the node labels and annotations that `nodeMetadataDuring` overwrote. The
    /// controller restores these values when it uncordons the node.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub overwritten_metadata: Vec<OverwrittenMark>,
    /// Pods that were still on the node when `drain.forceReboot` continued the update.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 1024))]
    pub remaining_pods: Option<String>,
    /// Reason why the update failed or was aborted. Unset if there is no failure.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub failure: Option<UpdateFailure>,
}

impl UpdateTransaction {
    /// True if the host is only rebooted, and nothing done to it before.
    pub fn is_reboot_only(&self) -> bool {
        let command = self.request.as_ref().and_then(|r| r.command.as_ref());
        self.packages.is_empty()
            && self.patches.is_empty()
            && self.plan.is_none()
            && command.is_none()
    }

    /// True if pods stay on the node: the Plan or the request wants it so.
    pub fn leaves_pods(&self) -> bool {
        let plan = self.plan.as_ref().is_some_and(|run| run.drain.is_none());
        let request = self.request.as_ref().is_some_and(|r| !r.drains());
        plan || request
    }

    /// Plan or request that is carried out, for people.
    pub fn describe_order(&self) -> Option<String> {
        let plan = self.plan.as_ref();
        let plan = plan.map(|run| format!("upgrade Plan {} at {}", run.name, run.version));
        plan.or_else(|| self.request.as_ref().map(NodeRequest::describe))
    }
}

choice! {
    /// Kind of a mark on a node.
    MarkKind, "metadata kind", "Kind of node metadata." {
        /// A label.
        #[default]
        Label = "label",
        /// An annotation.
        Annotation = "annotation",
    }
}

// Stored here instead of on the Node, because a kubelet can write all annotations of its Node but
// only some labels.
/// Previous value of a node label or annotation that `nodeMetadataDuring` overwrote.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct OverwrittenMark {
    /// Whether the entry is a label or an annotation.
    pub kind: MarkKind,
    /// Key of the label or annotation.
    pub name: MarkName,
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

/// Bytes that a run has for the names of its packages: a controller keeps ten runs of each of
/// thousands of nodes in memory.
const NAMES_LENGTH: usize = 256;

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
    /// Reason why the update failed or was aborted. Unset if the update succeeded.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub failure: Option<UpdateFailure>,
}

impl UpdateRun {
    /// Entry in a node's history for its transaction, which is over at `finished_at`.
    pub fn of_transaction(transaction: &UpdateTransaction, finished_at: Timestamp) -> Self {
        Self {
            transaction: transaction.id.clone(),
            started_at: transaction.started_at.clone(),
            finished_at: Time(finished_at),
            packages: u32::try_from(transaction.packages.len()).unwrap_or(u32::MAX),
            package_names: None,
            patches: u32::try_from(transaction.patches.len()).unwrap_or(u32::MAX),
            operation: transaction.describe_order(),
            requested_at: transaction
                .request
                .as_ref()
                .map(|request| request.at.clone()),
            rebooted: transaction.rebooted,
            failure: transaction.failure.clone(),
        }
    }

    /// Notes the names of these packages, as many as there is room for.
    pub fn name_packages<'a>(&mut self, packages: impl Iterator<Item = &'a PackageName>) {
        let names: Vec<&str> = packages.map(PackageName::name).collect();
        self.package_names = (1..=names.len())
            .map(|shown| cluster::shorten_list(&names, shown, ", "))
            .take_while(|text| text.len() <= NAMES_LENGTH)
            .last();
    }

    /// True if it is what came of a request.
    pub fn is_of(&self, request: &NodeRequest) -> bool {
        self.requested_at.as_ref() == Some(&request.at)
            && self.operation == Some(request.describe())
    }
}

/// Whether a host requires a reboot, and why.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct RebootNeed {
    /// Whether the host requires a reboot. `unknown` does not trigger a reboot.
    pub needed: Answer,
    /// Reason why the reboot is required, or why the requirement is unknown.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 1024))]
    pub message: Option<String>,
    /// systemd services that still use binaries or libraries that an update has replaced.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub outdated_services: Vec<ServiceName>,
    /// Reason why the host must not reboot, such as an unclean package database or a new kernel
    /// without an initrd. Unset if nothing blocks a reboot.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 1024))]
    pub blocked_by: Option<String>,
}
