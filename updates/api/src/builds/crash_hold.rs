//! Holds back updates with which a host crashed. A crash on a single node does not ban an update.
//! The update is held back only on that node until enough nodes have crashed with the same update.
//! This module does no I/O.

use std::collections::BTreeSet;

use jiff::{SignedDuration, Timestamp};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::api::schema::time_schema;
use crate::{PackageName, PatchName, TransactionId};

/// Time for which an update is held back on a node after the host's first crash with the update.
/// The time doubles with each further crash.
const INITIAL_HOLD_DURATION: SignedDuration = SignedDuration::from_hours(7 * 24);
/// Maximum number of times that the duration of a crash hold doubles. The longest hold lasts 448
/// days.
const MAX_DOUBLINGS: u32 = 6;
/// Interval around a new crash within which the crashes of other nodes do not count toward a ban,
/// because a power outage takes down many hosts at once.
const SAME_CRASH_INTERVAL: SignedDuration = SignedDuration::from_mins(15);

/// Updates that are held back on one node because its host crashed or failed its health checks with
/// them.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct CrashHold {
    /// Name of the node.
    pub node: String,
    /// ID of the update attempt during which the host crashed.
    pub transaction: TransactionId,
    /// Time when the crash was detected. The hold starts at this time.
    #[schemars(schema_with = "time_schema")]
    pub at: Time,
    /// Number of times that the node crashed with any of these updates. The hold lasts 7 days after
    /// the first crash and doubles with each further crash, up to 448 days.
    pub crash_count: u32,
    /// Package versions that were being installed.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub packages: Vec<PackageName>,
    /// Live patches that were being installed.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub patches: Vec<PatchName>,
}

/// A newly detected crash of a host during an update.
#[derive(Debug, Clone, Copy)]
pub struct ObservedCrash<'a> {
    /// Name of the node that crashed.
    pub node: &'a str,
    /// ID of the update attempt during which the host crashed.
    pub transaction: &'a TransactionId,
    /// Current time, which is recorded as the time when the crash was detected.
    pub now: Timestamp,
    /// Packages that were being installed when the host crashed, and that are not banned.
    pub packages: &'a [PackageName],
    /// Live patches that were being installed when the host crashed, and that are not banned.
    pub patches: &'a [PatchName],
}

/// Result of evaluating a crash: the updates to ban for the cluster, and the updates to hold back
/// on individual nodes.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct HoldVerdict {
    /// Packages to ban for the cluster because enough nodes have crashed with each package.
    pub packages: Vec<PackageName>,
    /// Live patches to ban for the cluster because enough nodes have crashed with each patch.
    pub patches: Vec<PatchName>,
    /// Complete list of crash holds after the crash.
    pub holds: Vec<CrashHold>,
}

impl CrashHold {
    /// Returns the time until which the node does not install the held updates.
    pub fn until(&self) -> Timestamp {
        let factor = 1_i32 << self.crash_count.saturating_sub(1).min(MAX_DOUBLINGS);
        self.at
            .0
            .saturating_add(INITIAL_HOLD_DURATION.saturating_mul(factor))
            .unwrap_or(Timestamp::MAX)
    }

    /// Returns true if this crash hold covers any of the given packages or live patches.
    fn holds_any(&self, packages: &[PackageName], patches: &[PatchName]) -> bool {
        self.packages.iter().any(|p| packages.contains(p))
            || self.patches.iter().any(|p| patches.contains(p))
    }

    fn retain(
        &mut self,
        package: impl Fn(&PackageName) -> bool,
        patch: impl Fn(PatchName) -> bool,
    ) -> bool {
        self.packages.retain(package);
        self.patches.retain(|p| patch(*p));
        !self.packages.is_empty() || !self.patches.is_empty()
    }
}

/// Evaluates a host's crash during an update against the holds from earlier crashes. Returns the
/// updates to ban for the cluster and the new list of holds.
///
/// `threshold` is the number of nodes that must crash with an update before the update is banned
/// for the cluster. `is_confirmed` returns true for a package that must be banned regardless of the
/// threshold. Evaluating the same crash again with the returned holds leaves the holds unchanged.
pub fn after_crash(
    holds: &[CrashHold],
    crash: ObservedCrash<'_>,
    threshold: u32,
    is_confirmed: impl Fn(&PackageName) -> bool,
) -> HoldVerdict {
    let recorded = holds
        .iter()
        .find(|hold| hold.node == crash.node && hold.transaction == *crash.transaction);
    let at = recorded.map_or(crash.now, |hold| hold.at.0);

    let others: Vec<&CrashHold> = holds
        .iter()
        .filter(|hold| hold.node != crash.node)
        .filter(|hold| at.duration_since(hold.at.0).abs() > SAME_CRASH_INTERVAL)
        .collect();
    let reaches_threshold = |covers: &dyn Fn(&CrashHold) -> bool| {
        let crashed_nodes: BTreeSet<&str> = others
            .iter()
            .filter(|hold| covers(hold))
            .map(|hold| hold.node.as_str())
            .collect();
        u32::try_from(crashed_nodes.len() + 1).is_ok_and(|count| count >= threshold)
    };

    let (packages, held): (Vec<_>, Vec<_>) = crash
        .packages
        .iter()
        .cloned()
        .partition(|p| is_confirmed(p) || reaches_threshold(&|hold| hold.packages.contains(p)));
    let (patches, held_patches): (Vec<_>, Vec<_>) = crash
        .patches
        .iter()
        .copied()
        .partition(|p| reaches_threshold(&|hold| hold.patches.contains(p)));

    let mut holds = holds.to_vec();
    holds.retain_mut(|hold| hold.retain(|p| !packages.contains(p), |p| !patches.contains(&p)));
    if recorded.is_none() && !(held.is_empty() && held_patches.is_empty()) {
        let previous_count = holds
            .iter()
            .filter(|hold| hold.node == crash.node && hold.holds_any(&held, &held_patches))
            .map(|hold| hold.crash_count)
            .max();
        holds.retain_mut(|hold| {
            hold.node != crash.node
                || hold.retain(|p| !held.contains(p), |p| !held_patches.contains(&p))
        });
        holds.push(CrashHold {
            node: crash.node.to_owned(),
            transaction: crash.transaction.clone(),
            at: Time(at),
            crash_count: previous_count.unwrap_or_default().saturating_add(1),
            packages: held,
            patches: held_patches,
        });
    }

    HoldVerdict {
        packages,
        patches,
        holds,
    }
}

/// Returns `holds` without the given packages on `node`. The node installed the packages
/// successfully, so the packages did not cause the earlier crash.
pub fn after_success(holds: &[CrashHold], node: &str, packages: &[PackageName]) -> Vec<CrashHold> {
    let mut holds = holds.to_vec();
    holds.retain_mut(|hold| hold.node != node || hold.retain(|p| !packages.contains(p), |_| true));
    holds
}

#[cfg(test)]
mod tests {
    use super::*;

    fn package(name: &str) -> PackageName {
        format!("{name}-1-1.noarch").parse().unwrap()
    }

    /// Simulates a crash of `node` with `packages`, at `hour` hours after the Unix epoch.
    fn crash(holds: &[CrashHold], node: &str, hour: i64, packages: &[&str]) -> HoldVerdict {
        let packages: Vec<_> = packages.iter().map(|name| package(name)).collect();
        let transaction = format!("{:016x}", hour * 100 + i64::from(node.as_bytes()[1]))
            .parse()
            .unwrap();
        let observed = |now| ObservedCrash {
            node,
            transaction: &transaction,
            now,
            packages: &packages,
            patches: &[],
        };
        let now = Timestamp::from_second(hour * 3600).unwrap();
        let verdict = after_crash(holds, observed(now), 2, |_| false);
        let later = now + SignedDuration::from_hours(1);
        let remaining: Vec<_> = packages
            .iter()
            .filter(|p| !verdict.packages.contains(p))
            .cloned()
            .collect();
        let again = after_crash(
            &verdict.holds,
            ObservedCrash {
                packages: &remaining,
                ..observed(later)
            },
            2,
            |_| false,
        );
        assert_eq!(
            (again.packages, &again.holds),
            (vec![], &verdict.holds),
            "a second evaluation gives the same result"
        );
        verdict
    }

    #[test]
    fn bans_only_packages_that_crashed_two_nodes() {
        let first = crash(&[], "h1", 1, &["ssl", "bash"]);
        assert!(first.packages.is_empty());
        // Repeated crashes of the same node count as a single node.
        let again = crash(&first.holds, "h1", 200, &["ssl", "vim"]);
        assert!(again.packages.is_empty());
        let summary = |hold: &CrashHold| (hold.packages.clone(), hold.crash_count);
        assert_eq!(
            again.holds.iter().map(summary).collect::<Vec<_>>(),
            [
                (vec![package("bash")], 1),
                (vec![package("ssl"), package("vim")], 2)
            ]
        );
        let weeks = |hold: &CrashHold| hold.until().duration_since(hold.at.0).as_hours() / 168;
        assert_eq!(again.holds.iter().map(weeks).collect::<Vec<_>>(), [1, 2]);

        let second = crash(&again.holds, "h2", 300, &["ssl", "emacs"]);
        assert_eq!(second.packages, [package("ssl")]);
        let remaining: Vec<_> = second.holds.iter().flat_map(|h| &h.packages).collect();
        assert_eq!(
            remaining,
            [&package("bash"), &package("vim"), &package("emacs")]
        );
    }

    #[test]
    fn simultaneous_crashes_count_as_one() {
        let first = crash(&[], "h1", 1, &["ssl"]);
        let second = crash(&first.holds, "h2", 1, &["ssl"]);
        assert!(second.packages.is_empty() && second.holds.len() == 2);
        assert_eq!(crash(&second.holds, "h3", 2, &["ssl"]).packages.len(), 1);
    }

    #[test]
    fn successful_install_releases_the_hold() {
        let holds = crash(&[], "h1", 1, &["ssl", "bash"]).holds;
        assert_eq!(after_success(&holds, "h2", &[package("ssl")]), holds);
        let remaining = after_success(&holds, "h1", &[package("ssl")]);
        assert_eq!(remaining[0].packages, [package("bash")]);
        assert!(after_success(&remaining, "h1", &[package("bash")]).is_empty());
    }
}
