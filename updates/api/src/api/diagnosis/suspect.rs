//! The published conclusions about the versions that have failed.

use std::collections::BTreeSet;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::TransactionId;
use crate::api::transaction::UpdateFailure;
use crate::api::version::Version;
use crate::schema;
use crate::values::string_enum::choice;

const MAX_LISTED_VERSIONS: usize = 5;
/// Maximum number of characters of a failure in the description of a suspect. The rest of the
/// description then fits into the 1,000 characters of an Event.
const MAX_FAILURE_CHARS: usize = 400;

/// Versions that are withheld after a failure. The controller derives this entry from `evidence`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct Suspect {
    /// Name of the node on which the versions last failed. The entry outlasts the node.
    pub node: String,
    /// Versions that only `trialNode` may install.
    #[schemars(with = "Vec<Version>")]
    pub versions: BTreeSet<Version>,
    /// Last failure.
    pub failure: UpdateFailure,
    /// Name of the node that runs the next trial. Unset if an administrator must decide.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub trial_node: Option<String>,
    /// Human-readable description of the next trial, or of the required commands.
    pub next_step: String,
}

impl Suspect {
    pub(super) fn key(&self) -> String {
        format!("{}@{}", self.node, self.failure.at.0.as_second())
    }

    /// Returns true if the versions stay withheld until an administrator bans or releases them.
    pub fn needs_person(&self) -> bool {
        self.trial_node.is_none()
    }

    /// Returns true if the next trial runs on another node than the last failure.
    pub fn needs_other_node(&self) -> bool {
        self.trial_node
            .as_ref()
            .is_some_and(|node| *node != self.node)
    }

    /// Returns one line that names the versions, the node, the failure and the next step.
    pub fn describe(&self) -> String {
        format!("{}. {}", self.describe_failure(), self.next_step)
    }

    /// Returns a clause that names the versions, the node and the failure.
    pub fn describe_failure(&self) -> String {
        format!(
            "{} became suspect after a failure on node {} ({}: {:.MAX_FAILURE_CHARS$})",
            describe_versions(&self.versions),
            self.node,
            self.failure.reason,
            self.failure.message.replace(char::is_control, " "),
        )
    }
}

/// A ban that an experiment has confirmed. The ban outlasts its periods, until `smartup updates unban`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct Ban {
    /// Packages and live patches that no node installs.
    #[schemars(with = "Vec<Version>")]
    pub versions: BTreeSet<Version>,
    /// Name of the node on which the versions last failed.
    pub node: String,
    /// ID of the update attempt that last failed.
    pub transaction: TransactionId,
    /// Time of the ban.
    #[schemars(schema_with = "schema::time_schema")]
    pub at: Time,
    /// Conditions under which the versions failed.
    #[serde(default)]
    pub symptom: Symptom,
    /// True if the node had booted with the versions before it failed.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub after_boot: bool,
    /// Name of the failed check if only a workload has failed, e.g. `Deployment/shop/web`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub workload: Option<String>,
    /// Human-readable evidence against the versions.
    pub message: String,
}

choice! {
    /// The conditions under which a banned version fails.
    Symptom, "symptom", "Conditions under which the versions failed." {
        /// The installation itself fails.
        #[default]
        Installation = "Installation",
        /// A node check fails after the installation.
        Node = "Node",
        /// A node check fails after a boot.
        Boot = "Boot",
        /// A `DaemonSet`, a driver or a service does not return after a boot, although the probes pass.
        Startup = "Startup",
        /// A node check fails, or the host crashes, only after some time or under load.
        Late = "Late",
        /// Only a workload fails.
        Workload = "Workload",
    }
}

impl Ban {
    pub(super) fn key(&self) -> String {
        format!("ban/{}@{}", self.transaction, self.at.0.as_second())
    }
}

/// Returns the first five versions and the number of further versions.
pub fn describe_versions(versions: &BTreeSet<Version>) -> String {
    let versions: Vec<_> = versions.iter().map(ToString::to_string).collect();
    config::shorten_list(&versions, MAX_LISTED_VERSIONS, ", ")
}
