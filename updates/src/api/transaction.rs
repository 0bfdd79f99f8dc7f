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
    Phase, "phase", "Where the node is on its way through the update." {
        /// The controller looks whether pods, budgets, alerts and quorum let it start. Deadline
        /// `timeouts.check`: given back.
        #[default]
        Checking = "Checking",
        /// The agent resolves and downloads, or a Plan's `prepare` runs; nothing on the host is
        /// changed. Deadline `timeouts.download`: given back.
        Downloading = "Downloading",
        /// The agent lets the floating address move to another server. Deadline
        /// `timeouts.handOver`: given back.
        HandingOver = "HandingOver",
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
        Releasing = "Releasing",
    }
}

choice! {
    /// Result so far of the agent's work in a phase.
    Outcome, "outcome",
    "Running, Done, Failed, or Crashed: the host or the program that installs ended in the middle, \
     or hung." {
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
    Answer, "answer", "yes, no or unknown." {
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
    Part, "part", "patches are installed first, then packages, then k3s." {
        /// Live patches: they come first.
        #[default]
        Patches = "patches",
        /// Packages.
        Packages = "packages",
        /// k3s: it comes last.
        K3s = "k3s",
    }
}

/// Update of a node: what is to be done, and the phase that was reached. Written by the controller.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
#[expect(clippy::struct_excessive_bools, reason = "each is a fact of its own")]
pub struct UpdateTransaction {
    /// ID of the transaction.
    pub id: TransactionId,
    /// These packages are installed, and nothing else: what needs more than these is left out and
    /// reported as such.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub packages: Vec<PackageName>,
    /// These live patches are installed.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub patches: Vec<PatchName>,
    /// Plan that is carried out in the place of packages and patches.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(with = "PlanRun")]
    pub plan: Option<PlanRun>,
    /// Request that is carried out in the place of packages and patches.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(with = "NodeRequest")]
    pub request: Option<NodeRequest>,
    /// Rule for rebooting the host.
    pub reboot: Reboots,
    /// True if pods are taken off before it is installed, and not only before a reboot.
    #[serde(default)]
    pub drain_first: bool,
    /// Time at which the update was decided.
    #[schemars(schema_with = "schema::time_schema")]
    pub started_at: Time,
    /// The host's boot when it was decided: another one later means that the host was rebooted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(with = "BootId")]
    pub boot_id: Option<BootId>,
    /// Phase that the update has reached.
    pub phase: Phase,
    /// Time at which the current phase began.
    #[schemars(schema_with = "schema::time_schema")]
    pub since: Time,
    /// Until when the phase may last; absent: as long as it takes. In `Installing` each sign of
    /// progress puts it off.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(schema_with = "schema::time_schema")]
    pub deadline: Option<Time>,
    /// True if the update finds out which of some suspects makes hosts crash: it has no other
    /// packages, but where they may need each other.
    #[serde(default)]
    pub trial: bool,
    /// True if anything was, or may have been, installed.
    #[serde(default)]
    pub touched: bool,
    /// True if the host was asked to reboot.
    #[serde(default)]
    pub rebooted: bool,
    /// True if the host goes back to the system that it had before this update.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub rolled_back: bool,
    /// Labels and annotations of the node that `marksDuring` took the place of, as they were.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub overwritten_marks: Vec<OverwrittenMark>,
    /// Pods that were still on the node when it was updated or rebooted all the same
    /// (`drain.forceReboot`).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 1024))]
    pub undrained: Option<String>,
    /// Reason why the update does not come to a good end.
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
        let plan = plan.map(|run| format!("the Plan {}, {}", run.name, run.version));
        plan.or_else(|| self.request.as_ref().map(NodeRequest::describe))
    }
}

choice! {
    /// Kind of a mark on a node.
    MarkKind, "mark", "label or annotation." {
        /// A label.
        #[default]
        Label = "label",
        /// An annotation.
        Annotation = "annotation",
    }
}

/// A label or annotation of a node as it was before `marksDuring`. It is kept here and not on the
/// node: a node may write its own annotations, but not each of its labels.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct OverwrittenMark {
    /// label or annotation.
    pub kind: MarkKind,
    /// Name of the mark.
    pub name: MarkName,
    /// Value that it had; absent: there was none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub value: Option<String>,
}

/// Failure of a node's update.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct UpdateFailure {
    /// In one word.
    pub reason: Reason,
    /// For people.
    #[schemars(length(max = 1024))]
    pub message: String,
    /// Time of the failure.
    #[schemars(schema_with = "schema::time_schema")]
    pub at: Time,
}

/// Reason why, and time until when, a node is left alone after an update that did not come to a
/// good end. Written by the controller; gone after the next good end.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct UpdateBackoff {
    /// Failure that led to it.
    pub failure: UpdateFailure,
    /// Not before then.
    #[schemars(schema_with = "schema::time_schema")]
    pub not_before: Time,
    /// Number of such failures in a row.
    pub times: u32,
}

/// Progress of the agent. Written by the agent, whenever it changes; while it installs, also each
/// minute in which there is progress.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct AgentProgress {
    /// ID of the transaction that this progress belongs to.
    pub transaction: TransactionId,
    /// Phase that this progress belongs to. What is about another one than the transaction's is old
    /// news.
    pub phase: Phase,
    /// Result of that phase so far: Running, Done, Failed or Crashed.
    pub outcome: Outcome,
    /// The last sign of progress.
    #[schemars(schema_with = "schema::time_schema")]
    pub at: Time,
    /// For people: what is being done, or why it failed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 1024))]
    pub message: Option<String>,
    /// In `Installing`, once it was begun: what is being installed, or was when it crashed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(with = "Part")]
    pub part: Option<Part>,
    /// Packages of the transaction that are not installed, for they need something that is not in
    /// it. From `Downloading` on.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub left_out: Vec<PackageName>,
    /// The live patches of the transaction are not installed, for what installs them would have
    /// done anything else by then. From `Installing` on.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub patches_refused: bool,
    /// Pods must be taken off before it is installed: the packages stop what runs them. From
    /// `Downloading` on.
    #[serde(default)]
    pub drain_first: bool,
}

/// Bytes that a run has for the names of its packages: a controller keeps ten runs of each of
/// thousands of nodes in memory.
const NAMES_LENGTH: usize = 256;

/// One update that came to an end.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct UpdateRun {
    /// ID of the transaction.
    pub transaction: TransactionId,
    /// Time at which the update was decided.
    #[schemars(schema_with = "schema::time_schema")]
    pub started_at: Time,
    /// Time at which the update was over.
    #[schemars(schema_with = "schema::time_schema")]
    pub finished_at: Time,
    /// Number of packages that were to be installed.
    pub packages: u32,
    /// Names of those packages, without the ones that were left out; of many, the first ones and
    /// the number of the others.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 256))]
    pub package_names: Option<String>,
    /// Number of live patches that were to be installed.
    pub patches: u32,
    /// Plan or request that was carried out in the place of packages.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 1024))]
    pub order: Option<String>,
    /// Time at which that request was made.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(schema_with = "schema::time_schema")]
    pub requested_at: Option<Time>,
    /// True if the host was rebooted.
    pub rebooted: bool,
    /// Reason why the update did not come to a good end.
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
            order: transaction.describe_order(),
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
        self.requested_at.as_ref() == Some(&request.at) && self.order == Some(request.describe())
    }
}

/// Need of the host for a reboot.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct RebootNeed {
    /// In one word.
    pub needed: Answer,
    /// Reason for the need, or why it is unknown.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 1024))]
    pub because: Option<String>,
    /// Services that still run programs or libraries which an update has replaced.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub outdated_services: Vec<ServiceName>,
}
