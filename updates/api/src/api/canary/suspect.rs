//! The experiment that decides whether the versions of a failed update are at fault.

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
    /// Versions that the controller told the node to install, except for skipped, banned and
    /// exonerated versions.
    #[schemars(with = "Vec<Version>")]
    pub versions: BTreeSet<Version>,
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

    /// Returns the first five versions and the number of further versions.
    pub fn describe_versions(&self) -> String {
        let versions: Vec<_> = self.versions.iter().map(ToString::to_string).collect();
        config::shorten_list(&versions, MAX_LISTED_VERSIONS, ", ")
    }

    /// Returns the name of the first failed health check, or `None` if no named check failed.
    pub fn failed_check(&self) -> Option<&str> {
        let (check, _) = self.failure.message.split_once(": ")?;
        (self.failure.reason == Reason::HealthCheckFailed && !check.contains(' ')).then_some(check)
    }

    /// Returns one line that names the versions, the node, the failure and the next step.
    pub fn describe(&self) -> String {
        format!(
            "{} became suspect after a failure on node {} ({}: {:.MAX_FAILURE_CHARS$}). {}",
            self.describe_versions(),
            self.node,
            self.failure.reason,
            self.failure.message.replace(char::is_control, " "),
            self.describe_next_step(),
        )
    }

    fn describe_next_step(&self) -> String {
        let last = self.attempts.last().map(|attempt| attempt.result);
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
                _ => format!("A trial on node {node} decides. No action is needed"),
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
        let version = match (self.versions.first(), self.versions.len()) {
            (Some(version), 1) => version.to_string(),
            _ => "VERSION".to_owned(),
        };
        let alternative = match self.versions.first() {
            Some(Version::Kernel(_)) => "To skip the kernel, remove it from the hosts".to_owned(),
            Some(Version::Plan { .. }) => "Alternatively, change the Plan".to_owned(),
            _ => format!("To skip the version, run `smartup updates ban {version}`"),
        };
        format!(
            "{cause}. To try again on one node, run `smartup updates unban {version}`. {alternative}"
        )
    }
}
