//! Finds the largest subset of the requested packages that can be installed without a banned
//! package.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};
use system::Result;
use updates_api::{BannedPackages, PackageId};

use crate::PackageTransaction;

/// The result of a package manager dry run: the exact transaction, or the reason why no transaction
/// is possible.
pub type DryRun = std::result::Result<PackageTransaction, String>;

/// A requested package that is not part of the resolved transaction.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExcludedPackage {
    /// The requested package build that was excluded from the transaction.
    pub package: PackageId,
    /// The reason for the exclusion: the package is banned, depends on a banned package, or cannot
    /// be installed.
    pub reason: String,
}

/// The transaction for the installable part of the requested packages, and the excluded packages.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct ResolvedUpdate {
    /// The transaction that installs all installable requested packages and their dependencies.
    pub transaction: PackageTransaction,
    /// The requested packages that the transaction does not install.
    pub excluded: Vec<ExcludedPackage>,
}

/// Resolves the largest subset of `requested` whose transaction contains no banned package. The
/// result is always a complete transaction from a dry run of the package manager. A transaction is
/// never split or edited.
///
/// Blocking packages are found by bisection, so n blocking packages among m packages take about
/// n·log₂(m) dry runs.
pub(crate) async fn resolve_requested<F>(
    requested: &BTreeSet<PackageId>,
    bans: &BannedPackages<'_>,
    mut dry_run: F,
) -> Result<ResolvedUpdate>
where
    F: AsyncFnMut(&BTreeSet<PackageId>) -> Result<DryRun>,
{
    let (banned, requested): (Vec<_>, Vec<_>) =
        requested.iter().cloned().partition(|p| bans.includes(p));
    let mut excluded: Vec<_> = banned
        .into_iter()
        .map(|package| ExcludedPackage {
            package,
            reason: "the package is banned".to_owned(),
        })
        .collect();

    let mut transaction = PackageTransaction::default();

    // `untried` is a stack, so the bisection of one half completes before the next half is tried.
    let mut untried = vec![requested];
    while let Some(mut subset) = untried.pop() {
        if subset.is_empty() {
            continue;
        }

        let candidate = transaction.wanted.iter().chain(&subset).cloned().collect();
        let result = dry_run(&candidate).await?;
        match result.and_then(|t| t.rejection_reason(bans).map_or(Ok(t), Err)) {
            Ok(accepted) => transaction = accepted,
            Err(reason) => {
                let rest = subset.split_off(subset.len() / 2);
                if subset.is_empty() {
                    excluded.extend(rest.into_iter().map(|package| ExcludedPackage {
                        package,
                        reason: reason.clone(),
                    }));
                } else {
                    untried.extend([rest, subset]);
                }
            }
        }
    }

    // apt completes a request only with the newest versions, so older builds that require each
    // other fail if the bisection separates them. The rejection names the missing packages.
    for entry in excluded.iter().filter(|e| !bans.includes(&e.package)) {
        let mut group = transaction.wanted.clone();
        let mut reason = entry.reason.clone();
        if !group.insert(entry.package.clone()) {
            continue;
        }

        while let Some(other) = excluded.iter().map(|e| &e.package).find(|other| {
            !group.contains(other) && !bans.includes(other) && names_package(&reason, other)
        }) {
            group.insert(other.clone());
            let result = dry_run(&group).await?;
            match result.and_then(|t| t.rejection_reason(bans).map_or(Ok(t), Err)) {
                Ok(accepted) => {
                    transaction = accepted;
                    break;
                }
                Err(next) => reason = next,
            }
        }
    }

    // A package that cannot be installed alone can be pulled in by another package, for example by
    // the build for a second architecture.
    let installed: BTreeSet<_> = transaction.packages().collect();
    excluded.retain(|entry| !installed.contains(&entry.package));
    excluded.sort_by(|a, b| a.package.cmp(&b.package));
    Ok(ResolvedUpdate {
        transaction,
        excluded,
    })
}

/// Returns true if `text` contains the name of `package`, alone or as part of any build.
fn names_package(text: &str, package: &PackageId) -> bool {
    text.split([' ', ',', ';']).any(|word| {
        word.split(':').next() == Some(package.name())
            || word
                .parse()
                .is_ok_and(|build: PackageId| build.name() == package.name())
    })
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;
    use std::task::{Context, Poll, Waker};

    use proptest::prelude::*;

    use super::*;
    use crate::PackageChange;

    /// A map from each test package (p0, p1, …) to the direct dependencies of that package.
    type DependencyGraph = BTreeMap<u8, BTreeSet<u8>>;

    fn name(number: u8) -> PackageId {
        format!("p{number}-2-1.noarch").parse().unwrap()
    }

    fn closure(graph: &DependencyGraph, roots: impl IntoIterator<Item = u8>) -> BTreeSet<u8> {
        let (mut all, mut next) = (BTreeSet::new(), roots.into_iter().collect::<Vec<_>>());
        while let Some(p) = next.pop() {
            if all.insert(p) {
                next.extend(graph.get(&p).into_iter().flatten());
            }
        }
        all
    }

    /// Resolves a request against a fake package manager. Returns the result and the number of dry
    /// runs.
    fn run(
        graph: &DependencyGraph,
        requested: &BTreeSet<u8>,
        bans: &BTreeSet<u8>,
        missing: &BTreeSet<u8>,
    ) -> (ResolvedUpdate, usize) {
        let mut dry_runs = 0;
        let dry_run = async |subset: &BTreeSet<PackageId>| {
            dry_runs += 1;
            let numbers = (0..=u8::MAX).filter(|n| subset.contains(&name(*n)));
            let all = closure(graph, numbers);
            if !all.is_disjoint(missing) {
                return Ok(Err("nothing provides it".into()));
            }
            let changes = all
                .into_iter()
                .map(|n| PackageChange {
                    from: None,
                    to: name(n),
                })
                .collect();
            Ok(Ok(PackageTransaction {
                wanted: subset.clone(),
                changes,
                removed: BTreeSet::new(),
            }))
        };
        let names = |set: &BTreeSet<u8>| set.iter().map(|n| name(*n)).collect::<BTreeSet<_>>();
        let banned = names(bans);
        let (requested, bans) = (names(requested), banned.iter().collect());
        let mut future = Box::pin(resolve_requested(&requested, &bans, dry_run));
        let Poll::Ready(resolved) = future
            .as_mut()
            .poll(&mut Context::from_waker(Waker::noop()))
        else {
            unreachable!()
        };
        drop(future);
        (resolved.unwrap(), dry_runs)
    }

    #[test]
    fn a_ban_excludes_dependent_packages() {
        let graph = DependencyGraph::from([(1, [0].into()), (2, [1].into()), (3, [4].into())]);
        let (resolved, _) = run(&graph, &[0, 1, 2, 3].into(), &[0].into(), &[].into());
        let excluded: Vec<_> = resolved
            .excluded
            .iter()
            .map(|e| format!("{}: {}", e.package, e.reason))
            .collect();
        let installed: Vec<_> = resolved
            .transaction
            .packages()
            .map(ToString::to_string)
            .collect();
        insta::assert_snapshot!(format!("{}\n{}", excluded.join("\n"), installed.join("\n")), @"
        p0-2-1.noarch: the package is banned
        p1-2-1.noarch: would also install p0-2-1.noarch, which is banned
        p2-2-1.noarch: would also install p0-2-1.noarch, which is banned
        p3-2-1.noarch
        p4-2-1.noarch
        ");
    }

    #[test]
    fn bisection_finds_one_blocking_package_in_few_dry_runs() {
        let all = (0..200).collect();
        assert_eq!(
            run(&DependencyGraph::new(), &all, &[].into(), &[].into()).1,
            1
        );
        let (resolved, dry_runs) = run(&DependencyGraph::new(), &all, &[].into(), &[77].into());
        assert_eq!(
            (resolved.excluded.len(), resolved.transaction.wanted.len()),
            (1, 199)
        );
        assert!(dry_runs <= 17, "{dry_runs}");
    }

    #[tokio::test]
    async fn a_package_pulled_in_by_another_is_not_excluded() {
        // This models dnf, where p0 is the i686 build of p1. p2 is not installable, so the
        // bisection separates p0 from p1.
        let dry_run = async |subset: &BTreeSet<PackageId>| {
            if subset.contains(&name(2)) || !subset.contains(&name(1)) {
                return Ok(Err("Nothing to do".into()));
            }
            let changes = (0..2).map(|n| PackageChange {
                from: None,
                to: name(n),
            });
            Ok(Ok(PackageTransaction {
                wanted: subset.clone(),
                changes: changes.collect(),
                removed: BTreeSet::new(),
            }))
        };
        let requested: BTreeSet<_> = (0..3).map(name).collect();
        let banned = BTreeSet::<PackageId>::new();
        let bans: BannedPackages<'_> = banned.iter().collect();
        let resolved = resolve_requested(&requested, &bans, dry_run).await.unwrap();
        let excluded: Vec<_> = resolved.excluded.into_iter().map(|e| e.package).collect();
        assert_eq!(excluded, [name(2)]);
    }

    proptest! {
        #[test]
        fn resolves_the_largest_subset_with_all_dependencies(
            graph in prop::collection::btree_map(0u8..24, prop::collection::btree_set(0u8..24, 0..3), 0..24),
            requested in prop::collection::btree_set(0u8..24, 0..24),
            bans in prop::collection::btree_set(0u8..24, 0..4),
            missing in prop::collection::btree_set(0u8..24, 0..4),
        ) {
            let (resolved, _) = run(&graph, &requested, &bans, &missing);
            let bad: BTreeSet<_> = bans.union(&missing).copied().collect();
            let installable: BTreeSet<_> = requested.iter().copied().filter(|n| closure(&graph, [*n]).is_disjoint(&bad)).collect();
            let names: BTreeSet<_> = installable.iter().map(|n| name(*n)).collect();
            prop_assert_eq!(&resolved.transaction.wanted, &names);
            let changes: BTreeSet<_> = resolved.transaction.packages().cloned().collect();
            let expected: BTreeSet<_> = closure(&graph, installable).into_iter().map(name).collect();
            prop_assert_eq!(changes, expected);
            prop_assert_eq!(resolved.excluded.len() + names.len(), requested.len());
        }
    }
}
