//! The evidence that concerns all nodes, and the suspects and bans that follow from it.

mod suspect;
pub(super) mod watch;

use std::collections::BTreeSet;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

pub use self::suspect::{Ban, Suspect, Symptom, describe_versions};
use super::transaction::period::{Change, Period};
use super::version::Version;

/// Results of the updates that other nodes depend on. Only the controller writes these results.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct DiagnosisStatus {
    /// Periods in which a node failed, or first passed with a version that other nodes still lack. The
    /// list starts with the oldest period, and outlasts the nodes.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub evidence: Vec<Period>,
    /// Versions that are withheld until they are released or banned.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub suspects: Vec<Suspect>,
    /// Automatic bans, oldest first. The bans of an administrator are in the spec.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub bans: Vec<Ban>,
    /// Requested commands and reboots that did not succeed on a node, and start on no other node.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    #[schemars(with = "Vec<Version>")]
    pub failed_requests: BTreeSet<Version>,
}

impl DiagnosisStatus {
    pub(super) fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    /// Returns the value of [`crate::names::RELEASE_ANNOTATION`] that releases the suspects and the bans
    /// that contain any of `versions`. The value keeps the releases of the `previous` value, which the
    /// controller may not have stored yet. The value names each failure, so the value never releases
    /// a later failure.
    pub fn release_annotation(&self, versions: &BTreeSet<Version>, previous: &str) -> String {
        let suspects = self
            .suspects
            .iter()
            .map(|suspect| (suspect.key(), &suspect.versions));
        let bans = self.bans.iter().map(|ban| (ban.key(), &ban.versions));

        let keys: Vec<_> = suspects
            .chain(bans)
            .filter(|(key, withheld)| {
                contains_key(previous, key) || !withheld.is_disjoint(versions)
            })
            .map(|(key, _)| key)
            .collect();
        keys.join(",")
    }

    /// Releases the suspects and the bans that a value of [`crate::names::RELEASE_ANNOTATION`] names.
    pub fn apply_release(&mut self, annotation: &str) {
        let suspects = self
            .suspects
            .extract_if(.., |suspect| contains_key(annotation, &suspect.key()))
            .map(|s| (s.node, s.failure.at, s.versions));
        let bans = self
            .bans
            .extract_if(.., |ban| contains_key(annotation, &ban.key()))
            .map(|ban| (ban.node, ban.at, ban.versions));

        for (node, at, mut versions) in suspects.chain(bans) {
            // An old ban has no periods left from which it could follow again.
            let involved: Vec<_> = self
                .evidence
                .iter()
                .filter(|period| !period.versions.is_disjoint(&versions))
                .collect();
            let Some(transaction) = involved.last().map(|period| period.transaction.clone()) else {
                continue;
            };

            // The ban of a kernel package has also withheld the boot of that kernel.
            if versions.iter().any(Version::is_kernel) {
                versions.extend(
                    involved
                        .iter()
                        .flat_map(|period| &period.versions)
                        .filter(|v| matches!(v, Version::Kernel(_)))
                        .cloned(),
                );
            }

            self.evidence.push(Period {
                versions,
                ..Period::new(&node, &transaction, Change::Release, at.0)
            });
        }
    }
}

fn contains_key(annotation: &str, key: &str) -> bool {
    annotation.split(',').any(|known| known == key)
}
