//! The record of what an update has interrupted or deleted.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The maximum length of each list. The controller keeps ten records for each of thousands of nodes in memory.
const MAX_NAMES: usize = 16;

/// Harm that the drains and reboots of an update have done to applications. Each entry has the form
/// `KIND NAMESPACE/NAME`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct Interruptions {
    /// Workloads that lost their last ready pod.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 16), inner(length(max = 512)))]
    pub workloads: Vec<String>,
    /// Jobs that lost a running pod.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 16), inner(length(max = 512)))]
    pub jobs: Vec<String>,
    /// `StatefulSets` that lost a pod whose only storage was an emptyDir volume.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 16), inner(length(max = 512)))]
    pub empty_dirs: Vec<String>,
    /// True if a list omits entries, because each list has at most 16.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub truncated: bool,
}

impl Interruptions {
    /// Adds the entries of `other` that are new.
    pub fn add(&mut self, other: &Self) {
        self.truncated |= other.truncated;
        for (names, more) in [
            (&mut self.workloads, &other.workloads),
            (&mut self.jobs, &other.jobs),
            (&mut self.empty_dirs, &other.empty_dirs),
        ] {
            names.extend_from_slice(more);
            names.sort();
            names.dedup();
            self.truncated |= names.len() > MAX_NAMES;
            names.truncate(MAX_NAMES);
        }
    }

    /// Returns one phrase for each kind of harm, e.g. `interrupted: StatefulSet shop/db`.
    pub fn describe(&self) -> Vec<String> {
        let mut phrases = Vec::new();
        for (label, names) in [
            ("interrupted", &self.workloads),
            ("evicted while running", &self.jobs),
            ("lost emptyDir data", &self.empty_dirs),
        ] {
            let is_cut = self.truncated && names.len() >= MAX_NAMES;
            let more = if is_cut { " and others" } else { "" };
            if !names.is_empty() {
                phrases.push(format!("{label}: {}{more}", names.join(", ")));
            }
        }
        phrases
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn adding_is_idempotent_and_shows_an_omission() {
        let many = Interruptions {
            jobs: (0..=MAX_NAMES).map(|n| format!("Job n/{n}")).collect(),
            ..Interruptions::default()
        };
        let mut all = Interruptions::default();
        all.add(&many);
        let once = all.clone();
        all.add(&many);

        assert_eq!(all, once);
        assert_eq!(all.jobs.len(), MAX_NAMES);
        assert!(all.describe()[0].ends_with(" and others"));
    }
}
