//! Makes the next version of a suspect or automatically banned package suspect. Incomplete corrections are
//! common, so that version gets a trial, in which the failure of its predecessor counts as the first.

use std::collections::BTreeSet;

use sha2::{Digest as _, Sha256};
use updates_api::api::{
    AvailableUpdate, Ban, Change, Period, PeriodResult, UpdateFailure, Version,
};
use updates_api::{PackageId, TransactionId};

use super::blame::Blame;
use super::reading::{self, Aftermath, Failure, Reading};
use crate::input::{NodeInput, PlanInput};

/// Returns the periods of one attempt for each failure whose packages have successors without any evidence.
pub(super) fn inherit_failures(
    evidence: &[Period],
    blame: &Blame,
    bans: &[Ban],
    input: &PlanInput<'_>,
) -> Vec<Period> {
    let open = blame.cases.iter().filter(|case| case.is_open());
    let suspects = open.flat_map(|case| &case.candidates);
    let mut failed: BTreeSet<_> = suspects
        .chain(bans.iter().flat_map(|ban| &ban.versions))
        .collect();
    if failed.is_empty() {
        return Vec::new();
    }

    let mut known: BTreeSet<_> = evidence.iter().flat_map(Period::packages).collect();
    let attempts: Vec<_> = reading::attempts(evidence).collect();
    let mut inherited = Vec::new();
    for (_, periods) in attempts.into_iter().rev() {
        let Reading::Failure(failure) = reading::read(periods) else {
            continue;
        };
        if failure.aftermath != Aftermath::RollbackHelped {
            continue;
        }

        let mut successors = BTreeSet::new();
        let candidates = failure
            .candidates
            .iter()
            .filter(|version| failed.remove(*version));
        for package in candidates.filter_map(Version::os_package) {
            let mut proven = blame.proven.iter().filter_map(Version::os_package);
            let is_corrected = proven.any(|other| is_newer(other, package));

            if let Some((build, node)) = newest_build(package, input)
                && !is_corrected
                && known.insert(&build.name)
            {
                successors.insert(Version::Package(build.name.clone()));
                successors.extend(new_dependencies(build, node));
            }
        }
        inherited.extend(repeat(&failure, successors).into_iter().flatten());
    }
    inherited
}

fn is_newer(build: &PackageId, other: &PackageId) -> bool {
    build.is_same_package(other) && build.cmp_version(other).is_gt()
}

fn newest_build<'a>(
    package: &PackageId,
    input: &PlanInput<'a>,
) -> Option<(&'a AvailableUpdate<PackageId>, &'a NodeInput<'a>)> {
    input
        .nodes
        .iter()
        .flat_map(|node| {
            node.listed_packages()
                .iter()
                .map(move |build| (build, node))
        })
        .filter(|(build, _)| is_newer(&build.name, package))
        .max_by(|(a, _), (b, _)| a.name.cmp_version(&b.name))
}

/// Returns the packages that only `build` brings to `node`, such as the kernel of a metapackage.
fn new_dependencies(build: &AvailableUpdate<PackageId>, node: &NodeInput<'_>) -> Vec<Version> {
    node.listed_packages()
        .iter()
        .filter(|other| other.installed.is_none() && build.requires.contains(&other.name))
        .map(|other| Version::Package(other.name.clone()))
        .collect()
}

/// Returns `failure` and its rollback as an attempt with other `versions`, or `None` if there are none.
fn repeat(failure: &Failure, versions: BTreeSet<Version>) -> Option<[Period; 2]> {
    let digest = Sha256::digest(format!(
        "{} {}",
        failure.period.transaction,
        versions.first()?
    ));
    let transaction = TransactionId::of_digest(&digest);

    let first = Period {
        transaction: transaction.clone(),
        change: if failure.period.change.is_late() {
            Change::LateFailure
        } else {
            Change::Install
        },
        versions: versions.clone(),
        inherited: true,
        failure: Some(UpdateFailure {
            message: format!(
                "an earlier version failed with: {:.900}",
                failure.cause.message
            ),
            ..failure.cause.clone()
        }),
        ..failure.period.clone()
    };
    let rollback = Period {
        transaction,
        change: Change::Rollback,
        versions,
        result: PeriodResult::Passed,
        ..failure.rollback.clone()?
    };
    Some([first, rollback])
}
