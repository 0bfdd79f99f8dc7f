//! The experiment that decides which versions of a failed update are at fault.

use std::collections::BTreeSet;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::TransactionId;
use crate::api::reason::Reason;
use crate::api::recovery::CheckGroup;
use crate::api::schema;
use crate::api::transaction::UpdateFailure;
use crate::api::version::Version;
use crate::values::string_enum::choice;

/// Maximum number of versions that a message lists.
const MAX_LISTED_VERSIONS: usize = 5;
/// Maximum number of characters of a failure in the description of a suspect. The rest of the
/// description then fits into the 1,000 characters of an Event.
const MAX_FAILURE_CHARS: usize = 400;

/// The versions of a failed update. Only the node in `nextTrial` may install these versions.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct Suspect {
    /// Name of the node on which the versions last failed. The entry outlasts the node.
    pub node: String,
    /// ID of the update attempt that last failed.
    pub transaction: TransactionId,
    /// Versions that the controller told the node to install, except for skipped and banned
    /// versions, and for those that have passed since.
    #[schemars(with = "Vec<Version>")]
    pub versions: BTreeSet<Version>,
    /// The `versions` that can have caused the last failure. Empty after their ban, or after they
    /// have passed.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    #[schemars(with = "Vec<Version>")]
    pub candidates: BTreeSet<Version>,
    /// Number of trials that have a result. The first update does not count.
    #[serde(default)]
    pub trials: u32,
    /// Release of a kernel that remains installed on `node`, but does not run. A trial boots this
    /// kernel again.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 64))]
    pub kernel: Option<String>,
    /// Last failure.
    pub failure: UpdateFailure,
    /// The latest attempts to install the versions, oldest first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub attempts: Vec<Attempt>,
    /// Next or current trial. Unset if the experiment has ended, or if no safe trial exists.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(with = "NextTrial")]
    pub next_trial: Option<NextTrial>,
    /// True if a trial or an administrator has released the versions. The entry then remains as
    /// evidence until every node has the versions.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub released: bool,
}

/// One installation of suspect versions.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct Attempt {
    /// Name of the node that installed the versions.
    pub node: String,
    /// ID of the update attempt.
    pub transaction: TransactionId,
    /// Time of the failure, or the start of an attempt that passed.
    #[schemars(schema_with = "schema::time_schema")]
    pub at: Time,
    /// Result so far.
    pub result: AttemptResult,
    /// Group of checks that failed. Unset if the controller observed no failed check.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(with = "CheckGroup")]
    pub failed_checks: Option<CheckGroup>,
    /// True if the host rebooted before the failure.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub after_boot: bool,
    /// True if the attempt installed all candidates of the previous failure.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub repeats: bool,
}

choice! {
    /// What an installation has shown about its versions.
    AttemptResult, "attempt result", "Result of an installation of suspect versions." {
        /// The update has failed, and the rollback is in progress.
        #[default]
        Pending = "Pending",
        /// The update passed its checks without help.
        Passed = "Passed",
        /// The node failed with the versions, and passed without them.
        RollbackHelped = "RollbackHelped",
        /// The node works without the versions, but the failure may have had another cause, such as
        /// a power cut or an absent controller.
        Inconclusive = "Inconclusive",
        /// The host crashed or the package manager failed during the installation.
        InstallFailed = "InstallFailed",
        /// The node has not recovered, or fails with and without the versions.
        NodeBroken = "NodeBroken",
        /// The node works, but an application on the node fails with and without the versions.
        ApplicationBroken = "ApplicationBroken",
        /// No automatic rollback has tested the node without the versions.
        NotRolledBack = "NotRolledBack",
    }
}

/// The node that installs suspect versions next.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct NextTrial {
    /// Name of the node.
    pub node: String,
    /// Earliest time of the trial. The trial also waits for a maintenance window.
    #[schemars(schema_with = "schema::time_schema")]
    pub not_before: Time,
}

impl Suspect {
    pub(super) fn key(&self) -> String {
        format!("{}@{}", self.transaction, self.failure.at.0.as_second())
    }

    pub(super) fn is_named_in(&self, annotation: &str) -> bool {
        let own = self.key();
        annotation.split(',').any(|key| key == own)
    }

    /// Returns true if the versions stay withheld until an administrator bans or releases them.
    pub fn needs_person(&self) -> bool {
        !self.released && self.next_trial.is_none()
    }

    /// Returns true if the next trial runs on another node than the last failure.
    pub fn needs_other_node(&self) -> bool {
        self.next_trial
            .as_ref()
            .is_some_and(|next| next.node != self.node)
    }

    /// Returns the attempt with the given ID.
    pub fn attempt(&self, id: &TransactionId) -> Option<&Attempt> {
        self.attempts.iter().find(|a| a.transaction == *id)
    }

    /// Returns the result of the latest attempt.
    pub fn last_result(&self) -> Option<AttemptResult> {
        self.attempts.last().map(|attempt| attempt.result)
    }

    /// Returns true if the boot of a kernel release is suspect.
    pub fn has_kernel_release(&self) -> bool {
        let mut versions = self.versions.iter();
        versions.any(|version| matches!(version, Version::Kernel(_)))
    }

    /// Returns the first five versions and the number of further versions.
    pub fn describe_versions(&self) -> String {
        describe_list(&self.versions)
    }

    /// Returns the name of the first failed health check, or `None` if no named check failed.
    pub fn failed_check(&self) -> Option<&str> {
        let (check, _) = self.failure.message.split_once(": ")?;
        (self.failure.reason == Reason::HealthCheckFailed && !check.contains(' ')).then_some(check)
    }

    /// Returns one line that names the versions, the node, the failure and the next step.
    pub fn describe(&self) -> String {
        format!("{}. {}", self.describe_failure(), self.describe_next_step())
    }

    /// Returns a clause that names the versions, the node and the failure.
    pub fn describe_failure(&self) -> String {
        format!(
            "{} became suspect after a failure on node {} ({}: {:.MAX_FAILURE_CHARS$})",
            self.describe_versions(),
            self.node,
            self.failure.reason,
            self.failure.message.replace(char::is_control, " "),
        )
    }

    fn describe_search(&self, node: &str) -> String {
        let trial = self.trials.saturating_add(1);
        match (self.trials, self.candidates.len()) {
            (0, 1) if self.versions.len() == 1 => format!("A trial on node {node} decides"),
            (0, _) => format!("Trials on node {node} search for the bad package"),
            (_, 0) => format!("Trial {trial} on node {node} tests the remaining versions"),
            _ => format!(
                "Trial {trial} on node {node} searches for the bad package among {}",
                describe_list(&self.candidates)
            ),
        }
    }

    /// Returns sentences, without the last period, about the next trial or the required commands.
    pub fn describe_next_step(&self) -> String {
        let last = self.last_result();
        if let Some(NextTrial { node, not_before }) = &self.next_trial {
            let date = not_before.0.strftime("%Y-%m-%d");
            return match last {
                Some(AttemptResult::NodeBroken) => {
                    format!(
                        "Repair node {}. Otherwise, node {node} runs a trial on or after {date}",
                        self.node
                    )
                }
                Some(AttemptResult::InstallFailed) if self.needs_other_node() => {
                    format!(
                        "Check the host of node {}. A trial on node {node} decides",
                        self.node
                    )
                }
                _ => self.describe_search(node),
            };
        }

        let cause = match last {
            Some(AttemptResult::NotRolledBack) => "No automatic rollback has tested the cause",
            Some(AttemptResult::ApplicationBroken) => {
                "Applications on two nodes fail with and without the update"
            }
            Some(AttemptResult::Inconclusive) => "The trials were inconclusive",
            _ => "No node can safely run a trial",
        };
        // One version releases the whole suspect.
        let version = self
            .versions
            .first()
            .map(ToString::to_string)
            .unwrap_or_default();
        let alternative = match self.versions.first() {
            Some(Version::Kernel(_)) => "To skip the kernel, remove it from the hosts".to_owned(),
            Some(Version::Plan { .. }) => "Alternatively, change the Plan".to_owned(),
            _ if self.versions.len() > 1 => {
                "To skip a version that `smartup updates bans` lists, ban it first".to_owned()
            }
            _ => format!("To skip the version, run `smartup updates ban {version}`"),
        };
        format!(
            "{cause}. To try again on one node, run `smartup updates unban {version}`. {alternative}"
        )
    }
}

fn describe_list(versions: &BTreeSet<Version>) -> String {
    let versions: Vec<_> = versions.iter().map(ToString::to_string).collect();
    config::shorten_list(&versions, MAX_LISTED_VERSIONS, ", ")
}
