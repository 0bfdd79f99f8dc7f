//! The versions that a canary has completed, and the versions that are suspect after a failure.

mod suspect;

use std::collections::BTreeSet;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

pub use self::suspect::{Attempt, AttemptResult, NextTrial, Suspect};
use super::version::Version;
use crate::{BootId, TransactionId};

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
