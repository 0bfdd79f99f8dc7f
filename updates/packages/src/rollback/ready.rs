//! Limits an update to the packages whose rollback is ready.

use std::collections::{BTreeMap, BTreeSet};

use system::{Machine, Result};
use updates_api::PackageId;

use super::download::Failures;
use crate::{ExcludedPackage, PackageChange, PackageManager, PackageTransaction, ResolvedUpdate};

/// Returns the new builds of `update` whose rollback needs one of the `failed` previous builds. An error
/// affects all builds, and so does a removed package, because any build can have replaced that package.
pub(super) fn affected_builds(update: &PackageTransaction, failed: &Result<Failures>) -> Failures {
    let reason = |change: &PackageChange| match failed {
        Ok(failed) => {
            let mut previous = change.from.iter().chain(&update.removed);
            previous.find_map(|build| failed.get(build)).cloned()
        }
        Err(e) => Some(e.chain_with_hint()),
    };
    update
        .changes
        .iter()
        .filter_map(|change| Some((change.to.clone(), reason(change)?)))
        .collect()
}

/// Returns the part of a downloaded `update` to install now, given the `failures` of [`fetch`](super::fetch).
/// The `accepted` builds may lack their rollback, but are installed only after all other builds.
///
/// # Errors
/// Fails if the package manager fails.
pub async fn ready_part(
    host: &Machine,
    manager: &dyn PackageManager,
    update: ResolvedUpdate,
    failures: &Failures,
    accepted: &BTreeSet<PackageId>,
) -> Result<ResolvedUpdate> {
    if failures.is_empty() {
        return Ok(update);
    }

    let all: BTreeSet<_> = update.transaction.packages().cloned().collect();
    let mut waiting: BTreeSet<_> = failures.keys().cloned().collect();
    let mut part = manager.resolve_allowed(host, &(&all - &waiting)).await?;
    if part.transaction.is_empty() && !waiting.is_disjoint(accepted) {
        waiting = &waiting - accepted;
        part = manager.resolve_allowed(host, &(&all - &waiting)).await?;
    }

    // One failure usually affects many builds, and the message of a download has a limited length.
    let mut by_reason = BTreeMap::new();
    for (build, reason) in failures.iter().filter(|(b, _)| waiting.contains(*b)) {
        by_reason.entry(reason).or_insert(build);
    }
    let unprepared = by_reason
        .into_iter()
        .map(|(reason, build)| ExcludedPackage {
            package: build.clone(),
            reason: format!("cannot prepare the rollback: {reason}"),
        });

    Ok(ResolvedUpdate {
        transaction: part.transaction,
        excluded: unprepared
            .chain(part.excluded)
            .chain(update.excluded)
            .collect(),
    })
}
