//! Copies the periods that concern other nodes to the `UpdateManager`, and limits their size.
//!
//! A transaction ends only after its periods are stored there. Every pass until then copies the same
//! periods again, so neither a restart nor a lagging watch loses a result.

use std::collections::{BTreeMap, BTreeSet};

use jiff::{SignedDuration, Timestamp};
use updates_api::api::{Ban, Change, Period, Step, Version};

use super::reading::{self, Failure, Reading};
use crate::input::{NodeInput, PlanInput, versions};

/// Time after a failure within which every node checks for updates, and may find the versions.
const DISCOVERY_TIME: SignedDuration = SignedDuration::from_hours(25);
/// Maximum number of failures. Each has messages of up to 1 KB.
const MAX_STORED_FAILURES: usize = 64;
/// Maximum number of passes that only prove versions, and of bans.
const MAX_ENTRIES: usize = 256;
/// Maximum number of versions in all failures, in all proofs, and in all bans. The lists share the
/// 1.5 MB that etcd allows for the `UpdateManager`. A search in a point release needs 2,000.
const MAX_VERSIONS: usize = 4096;

/// Returns the stored evidence together with the results that are not stored yet. The transactions of
/// the nodes in `ending` have their final result.
pub(super) fn collect(
    input: &PlanInput<'_>,
    ending: &BTreeSet<&str>,
    now: Timestamp,
) -> Vec<Period> {
    let mut attempts: Vec<_> =
        reading::attempts(&input.rollout_statuses.diagnosis.evidence).collect();
    let mut put = |periods| {
        for (first, periods) in reading::attempts(periods) {
            match attempts
                .iter_mut()
                .find(|(known, _)| known.is_continued_by(first))
            {
                Some(known) => *known = (first, periods),
                None => attempts.push((first, periods)),
            }
        }
    };

    for node in input.nodes {
        // A change outside a transaction has no end that could wait for the copy.
        for (first, periods) in reading::attempts(node.evidence()) {
            let is_outside = matches!(first.change, Change::UnplannedBoot | Change::ManualRollback);
            if is_recent(first.since.0, now)
                && (first.change.is_late() || is_outside && is_failure(periods))
            {
                put(periods);
            }
        }

        if let Some(t) = node.transaction() {
            let is_handed_over = matches!(t.step, Step::Finalizing { follow_up: Some(_) });
            // A late boot withdraws its failure.
            let is_withdrawn = t.failure.is_none()
                && input
                    .rollout_statuses
                    .diagnosis
                    .evidence
                    .iter()
                    .any(|stored| {
                        stored.transaction == t.id
                            && stored.node == node.name()
                            && stored.failure.is_some()
                    });
            if ending.contains(node.name())
                || is_handed_over
                || is_withdrawn
                || is_failure(&t.periods)
            {
                put(&t.periods);
            }
        }
    }

    attempts
        .into_iter()
        .flat_map(|(_, periods)| periods)
        .cloned()
        .collect()
}

fn is_failure(periods: &[Period]) -> bool {
    matches!(reading::read(periods), Reading::Failure(_))
}

fn is_recent(at: Timestamp, now: Timestamp) -> bool {
    now.duration_since(at) < DISCOVERY_TIME
}

pub(super) fn is_in_progress(failure: &Failure, input: &PlanInput<'_>) -> bool {
    let first = input
        .node(&failure.period.node)
        .and_then(|node| node.transaction()?.periods.first());
    first.is_some_and(|first| first.transaction == failure.period.transaction)
}

/// Returns true if a failure matters even if no node lists its versions.
pub(super) fn is_fresh(failure: &Failure, input: &PlanInput<'_>, now: Timestamp) -> bool {
    is_recent(failure.cause.at.0, now) || is_in_progress(failure, input)
}

/// Returns the `versions` that one of the `nodes` lacks, is installing, or has not activated.
pub(super) fn outstanding<'a>(
    mut versions: BTreeSet<&Version>,
    nodes: impl IntoIterator<Item = &'a NodeInput<'a>>,
) -> BTreeSet<Version> {
    let mut found = BTreeSet::new();
    for version in nodes.into_iter().flat_map(versions::outstanding) {
        if versions.is_empty() {
            break;
        }
        if versions.remove(&version) {
            found.insert(version);
        }
    }
    found
}

/// Returns true if a node other than `node` lacks one of the `versions`. At a size limit, such entries
/// remain, so that a node cannot displace them by failing with invented versions.
fn protects_other_node(versions: &BTreeSet<Version>, node: &str, input: &PlanInput<'_>) -> bool {
    input
        .nodes
        .iter()
        .filter(|other| other.name() != node)
        .flat_map(versions::outstanding)
        .any(|version| versions.contains(&version))
}

/// Returns the part of `evidence` that decides the status of the `needed` versions.
pub(super) fn retain(
    evidence: &[Period],
    needed: &BTreeSet<Version>,
    input: &PlanInput<'_>,
    now: Timestamp,
) -> Vec<Period> {
    let failures = needed_failures(evidence, needed, input, now);
    let mut kept = Vec::new();
    let mut failed = BTreeMap::new();
    let mut shown = BTreeMap::<Version, Vec<_>>::new();
    let (mut entries, mut versions) = (0, 0);

    for (index, (first, periods)) in reading::attempts(evidence).enumerate() {
        let reading = reading::read(periods);
        let proves = match reading {
            Reading::Failure(failure) if failures.contains(&index) => {
                shown.retain(|version, _| !failure.versions.contains(version));
                failed.extend(
                    failure
                        .versions
                        .iter()
                        .map(|version| (version.clone(), failure.earliest_trial())),
                );
                kept.extend_from_slice(periods);
                continue;
            }
            Reading::Failure(_) | Reading::Nothing => continue,
            Reading::Pass { proves, .. } => proves,
            Reading::Release | Reading::Refusal => false,
        };

        // Thousands of nodes show the same about a version. After a failure, one pass releases the version,
        // and the next pass can prove it. Otherwise, the first proof suffices.
        let mut first = first.clone();
        let has_room = entries < MAX_ENTRIES && versions < MAX_VERSIONS;
        first.versions.retain(|version| {
            let (kind, limit) = match failed.get(version) {
                Some(_) if first.change == Change::Release => return true,
                Some(at) if *at <= first.since.0 => {
                    (Some((first.change, first.result, first.booted)), 2)
                }
                None if proves && has_room && needed.contains(version) => (None, 1),
                _ => return false,
            };
            let earlier = shown.entry(version.clone()).or_default();
            let is_new = earlier.iter().filter(|known| **known == kind).count() < limit;
            if is_new {
                earlier.push(kind);
            }
            is_new
        });

        if !first.versions.is_empty() {
            entries += 1;
            versions += first.versions.len();
            kept.push(first);
            kept.extend(periods.iter().skip(1).cloned());
        }
    }

    kept
}

/// Returns the positions of the failed attempts to keep.
fn needed_failures(
    evidence: &[Period],
    needed: &BTreeSet<Version>,
    input: &PlanInput<'_>,
    now: Timestamp,
) -> BTreeSet<usize> {
    let mut failures = Vec::new();
    for (index, (_, periods)) in reading::attempts(evidence).enumerate() {
        if let Reading::Failure(failure) = reading::read(periods)
            && (is_fresh(&failure, input, now) || !failure.versions.is_disjoint(needed))
        {
            let size: usize = periods.iter().map(|period| period.versions.len()).sum();
            failures.push((index, size, failure));
        }
    }

    let size: usize = failures.iter().map(|(_, size, _)| size).sum();
    if failures.len() > MAX_STORED_FAILURES || size > MAX_VERSIONS {
        // Without its newest failure, a search would repeat the same trial.
        failures.reverse();
        failures
            .sort_by_cached_key(|(.., f)| !protects_other_node(&f.versions, &f.period.node, input));
    }

    let mut used = 0;
    let fitting = failures
        .iter()
        .take(MAX_STORED_FAILURES)
        .take_while(|(_, size, _)| {
            let has_room = used <= MAX_VERSIONS;
            used += size;
            has_room
        });
    fitting.map(|(index, ..)| *index).collect()
}

/// Removes the oldest bans that no other node needs, while the list exceeds its limits.
pub(super) fn limit_bans(bans: &mut Vec<Ban>, input: &PlanInput<'_>) {
    while bans.len() > MAX_ENTRIES
        || bans.iter().map(|ban| ban.versions.len()).sum::<usize>() > MAX_VERSIONS
    {
        let Some(oldest) = bans
            .iter()
            .position(|ban| !protects_other_node(&ban.versions, &ban.node, input))
        else {
            return;
        };
        bans.remove(oldest);
    }
}
