//! The versions that a canary has completed, and the versions that are suspect after a failure.

use std::collections::BTreeSet;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::reason::Reason;
use super::transaction::UpdateFailure;
use super::version::Version;
use crate::{BootId, TransactionId};

/// Maximum number of versions that a message lists.
const MAX_LISTED_VERSIONS: usize = 5;
/// Maximum number of characters of a failure in the description of a suspect. The rest of the
/// description then fits into the 1,000 characters of an Event.
const MAX_FAILURE_CHARS: usize = 400;

/// Results of the updates that other nodes depend on. Only the controller writes these results.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct CanaryStatus {
    /// Versions that one node has completed and that other nodes still lack. Any other version runs
    /// on only one node at a time.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    #[schemars(with = "Vec<Version>")]
    pub proven: BTreeSet<Version>,
    /// Failed updates whose versions are withheld until they are released or banned.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub suspects: Vec<Suspect>,
    /// Updates that a canary has installed, but whose reboot was deferred.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub awaiting_reboot: Vec<DeferredReboot>,
    /// Requested commands and reboots that did not succeed on a node, and start on no other node.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    #[schemars(with = "Vec<Version>")]
    pub failed_requests: BTreeSet<Version>,
}

impl CanaryStatus {
    pub(super) fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    /// Returns the suspects that are not released.
    pub fn active_suspects(&self) -> impl Iterator<Item = &Suspect> {
        self.suspects.iter().filter(|suspect| !suspect.released)
    }

    /// Returns the value of [`crate::names::RELEASE_ANNOTATION`] that releases the suspects that
    /// contain any of `versions`. The value keeps the releases of the `previous` value, which the
    /// controller may not have stored yet. The value names each failure, so the value never releases
    /// a later failure.
    pub fn release_annotation(&self, versions: &BTreeSet<Version>, previous: &str) -> String {
        let released = self.suspects.iter().filter(|suspect| {
            suspect.is_named_in(previous) || !suspect.versions.is_disjoint(versions)
        });
        released.map(Suspect::key).collect::<Vec<_>>().join(",")
    }

    /// Releases the suspects that a value of [`crate::names::RELEASE_ANNOTATION`] names.
    pub fn apply_release(&mut self, annotation: &str) {
        for suspect in &mut self.suspects {
            suspect.released |= suspect.is_named_in(annotation);
        }
    }
}

/// A failed update, whose versions are withheld from all nodes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct Suspect {
    /// Name of the node on which the update failed. The suspect outlasts the node.
    pub node: String,
    /// ID of the failed update attempt.
    pub transaction: TransactionId,
    /// Versions that the controller told the node to install, except for skipped and banned
    /// versions.
    #[schemars(with = "Vec<Version>")]
    pub versions: BTreeSet<Version>,
    /// Failure of the update.
    pub failure: UpdateFailure,
    /// True if an administrator has released the versions. The entry then remains only until the
    /// node no longer reports the failure.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub released: bool,
}

impl Suspect {
    fn key(&self) -> String {
        format!("{}@{}", self.transaction, self.failure.at.0.as_second())
    }

    fn is_named_in(&self, annotation: &str) -> bool {
        let own = self.key();
        annotation.split(',').any(|key| key == own)
    }

    /// Returns true if the versions stay withheld until an administrator bans or releases them.
    pub fn needs_person(&self) -> bool {
        true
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

    /// Returns one line that names the versions, the node, the failure and the next command.
    pub fn describe(&self) -> String {
        let version = match self.versions.first() {
            Some(only) if self.versions.len() == 1 => only.to_string(),
            _ => "VERSION".to_owned(),
        };
        let alternative = match self.versions.first() {
            Some(Version::Kernel(_)) => "To skip the kernel, remove it from the hosts".to_owned(),
            Some(Version::Plan { .. }) => "Alternatively, change the Plan".to_owned(),
            _ => format!("To skip the version, run `smartup updates ban {version}`"),
        };

        format!(
            "{} became suspect after a failure on node {} ({}: {:.MAX_FAILURE_CHARS$}). To try again on one \
             node, run `smartup updates unban {version}`. {alternative}",
            self.describe_versions(),
            self.node,
            self.failure.reason,
            self.failure.message.replace(char::is_control, " "),
        )
    }
}

/// Versions that a canary has installed, and that are complete only after its next reboot.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct DeferredReboot {
    /// Name of the canary node.
    pub node: String,
    /// ID of the update attempt that installed the versions.
    pub transaction: TransactionId,
    /// Installed versions that no node has completed yet.
    #[schemars(with = "Vec<Version>")]
    pub versions: BTreeSet<Version>,
    /// Boot ID of the host after the installation.
    pub boot_id: BootId,
    /// Kernel release that must run after the reboot. Unset if the host has no new kernel.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 64))]
    pub kernel: Option<String>,
}
