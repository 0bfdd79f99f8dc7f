//! Selects the part of the suspect versions that the next trial installs.
//!
//! A trial installs the first half of the candidates. A part that passes stays installed, and a part
//! that fails becomes a case of its own.

use std::collections::BTreeSet;

use updates_api::PackageName;
use updates_api::api::{AvailableUpdate, Version};

use crate::diagnosis::{Aftermath, Case, Diagnosis};
use crate::input::NodeInput;
use crate::input::groups::{self, Group};

type Build = AvailableUpdate<PackageName>;

/// Returns the packages of the next trial of `case` on `node`.
pub(super) fn next_part(
    node: &NodeInput<'_>,
    case: &Case,
    diagnosis: &Diagnosis,
) -> Vec<PackageName> {
    let builds = installable_builds(node, case, diagnosis);

    // The package manager can have named the package whose script failed.
    let record = node.rollback_record(&case.failure.period.transaction);
    let is_named = |build: &Build| record.is_some_and(|record| record.failed.contains(&build.name));
    let has_named = case.failure.aftermath != Aftermath::NodeBroken
        && builds.iter().any(|build| is_named(build));
    let mut groups = groups::ordered(&builds, |build| {
        case.candidates.is_empty()
            || contains(&case.candidates, &build.name) && (!has_named || is_named(build))
    });
    merge_inseparable(&mut groups, diagnosis);

    // Only the same trial can confirm a result that concerns the host or a workload.
    let divides = matches!(
        case.failure.aftermath,
        Aftermath::RollbackHelped | Aftermath::Inconclusive
    );
    if divides && !case.candidates.is_empty() {
        groups.truncate(first_half(&groups));
    }

    let mut packages: Vec<_> = groups
        .into_iter()
        .flat_map(|group| group.packages)
        .collect();
    packages.sort();
    packages
}

/// Returns true if no trial can install only some of the `packages` that `node` lists.
pub(crate) fn is_indivisible(
    node: &NodeInput<'_>,
    packages: &[PackageName],
    diagnosis: &Diagnosis,
) -> bool {
    let builds: Vec<_> = node
        .listed_packages()
        .iter()
        .filter(|build| packages.contains(&build.name))
        .collect();
    let mut groups = groups::ordered(&builds, |_| true);
    merge_inseparable(&mut groups, diagnosis);

    builds.len() == packages.len() && groups.len() == 1
}

fn contains(versions: &BTreeSet<Version>, package: &PackageName) -> bool {
    versions.contains(&Version::Package(package.clone()))
}

/// Returns the builds of `case` that require no suspect version of another case.
fn installable_builds<'a>(
    node: &NodeInput<'a>,
    case: &Case,
    diagnosis: &Diagnosis,
) -> Vec<&'a Build> {
    let cases = diagnosis
        .experiments
        .iter()
        .map(|experiment| &experiment.case);
    let suspects: Vec<_> = cases.flat_map(|other| other.lacking_builds(node)).collect();
    let blocked =
        groups::dependent_builds(&suspects, |build| !contains(&case.versions, &build.name));

    let mut builds = case.lacking_builds(node);
    builds.retain(|build| !blocked.contains(&build.name));
    builds
}

/// Adds the groups that the host has refused to install on their own to the last of the other groups.
fn merge_inseparable(groups: &mut Vec<Group>, diagnosis: &Diagnosis) {
    let refused: Vec<_> = groups
        .extract_if(.., |group| {
            group
                .packages
                .iter()
                .all(|package| contains(&diagnosis.inseparable, package))
        })
        .collect();

    for group in refused {
        match groups.last_mut() {
            Some(last) => last.packages.extend(group.packages),
            None => groups.push(group),
        }
    }
}

/// Returns the number of security fixes if there are other groups too, and otherwise half of all.
fn first_half(groups: &[Group]) -> usize {
    let fixes = groups.iter().filter(|group| group.is_fix).count();
    if 0 < fixes && fixes < groups.len() {
        fixes
    } else {
        groups.len().div_ceil(2)
    }
}
