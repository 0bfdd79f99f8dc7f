//! Selects the part of the suspect versions that the next trial installs.
//!
//! If some packages are likely to be at fault, the first trial installs all others. Otherwise, a trial
//! installs the first half. A part that passes stays installed, and is released. A part that fails becomes
//! a case of its own, which waits until the rest has had its trial. With one bad package, that makes at
//! most 2 × ⌈log2(sets)⌉ + 4 trials. No trial installs a version whose successor has appeared.

use std::collections::BTreeSet;

use updates_api::PackageId;
use updates_api::api::{AvailableUpdate, Version};

use crate::diagnosis::{Aftermath, Case, Diagnosis};
use crate::due::filter::UpdateFilter;
use crate::input::NodeInput;
use crate::input::package_sets::{self, PackageSet};

type Build = AvailableUpdate<PackageId>;

/// Returns the packages of the next trial of `case` on `node`.
pub(super) fn next_part(
    node: &NodeInput<'_>,
    case: &Case,
    diagnosis: &Diagnosis,
    rules: &UpdateFilter<'_>,
) -> Vec<PackageId> {
    let remaining = |case: &Case| {
        installable_builds(node, case, diagnosis, &replaced_builds(node, case, rules))
    };

    // A replaced version can be the cause. A trial that takes days then tests all that is left at once.
    let may_be_rid_of_cause = |case: &Case| {
        if !case.is_slow() {
            return false;
        }

        let builds = remaining(case);
        let is_left = |package: &PackageId| builds.iter().any(|build| build.name == *package);
        let mut candidates = case.candidates.iter().filter_map(Version::os_package);
        case.failure.period.inherited || !candidates.all(is_left)
    };
    if may_be_rid_of_cause(case) {
        let builds = diagnosis
            .cases_of(node)
            .into_iter()
            .filter(|other| other.is_due(rules.now) && may_be_rid_of_cause(other))
            .flat_map(remaining);
        let packages: BTreeSet<_> = builds.map(|build| build.name.clone()).collect();
        return packages.into_iter().collect();
    }

    let mut builds = remaining(case);

    // Only the same trial can confirm a result that concerns the host or a workload.
    let divides = !case.candidates.is_empty()
        && matches!(
            case.failure.aftermath,
            Aftermath::RollbackHelped | Aftermath::Inconclusive
        );

    // The package manager can have named the package whose script failed.
    let record = node.rollback_record(&case.failure.period.transaction);
    let has_recovered = divides || case.failure.aftermath == Aftermath::InstallFailed;
    let clues: [&dyn Fn(&Build) -> bool; 3] = [
        &|build| contains(&case.candidates, &build.name),
        &|build| has_recovered && record.is_some_and(|record| record.failed.contains(&build.name)),
        &|build| divides && build.disrupts_pods(),
    ];
    let likely = clues
        .into_iter()
        .map(|is_likely| package_sets::dependent_sets(&builds, is_likely))
        .find(|likely| {
            !likely.is_empty()
                && builds.iter().any(|build| {
                    !likely.contains(&build.name) && !contains(&diagnosis.inseparable, &build.name)
                })
        });
    // A slow fault leaves time for few trials, so the likely packages go first.
    let tries_likely = divides && case.is_slow();
    builds.retain(|build| {
        likely
            .as_ref()
            .is_none_or(|likely| likely.contains(&build.name) == tries_likely)
    });

    let mut sets = package_sets::ordered(&builds);
    merge_inseparable(&mut sets, diagnosis);
    if divides && likely.is_none() && case.installed_kernel(node).is_none() {
        sets.truncate(first_half(&sets));
    }

    let mut packages: Vec<_> = sets.into_iter().flat_map(|set| set.packages).collect();
    packages.sort();
    packages
}

/// Returns true if no trial can install only some of the `packages` that `node` lists.
pub(crate) fn is_indivisible(
    node: &NodeInput<'_>,
    packages: &[PackageId],
    diagnosis: &Diagnosis,
) -> bool {
    let builds = node.builds_of(packages);
    let mut sets = package_sets::ordered(&builds);
    merge_inseparable(&mut sets, diagnosis);

    builds.len() == packages.len() && sets.len() == 1
}

fn contains(versions: &BTreeSet<Version>, package: &PackageId) -> bool {
    versions.contains(&Version::Package(package.clone()))
}

/// Returns the suspect builds of which `node` lists a newer version that is not banned, together with the new
/// packages that they would bring, such as their kernels.
fn replaced_builds<'a>(
    node: &NodeInput<'a>,
    case: &Case,
    rules: &UpdateFilter<'_>,
) -> BTreeSet<&'a PackageId> {
    let suspects = case.lacking_builds(node);
    let (replaced, current): (Vec<&Build>, Vec<&Build>) = suspects.iter().partition(|build| {
        node.listed_packages().iter().any(|other| {
            other.name.is_same_package(&build.name)
                && other.name.cmp_version(&build.name).is_gt()
                && !rules.is_banned(&other.name)
        })
    });

    let is_required_by =
        |builds: &[&Build], name| builds.iter().any(|build| build.requires.contains(name));
    let unneeded = current.iter().filter(|build| {
        build.installed.is_none()
            && is_required_by(&replaced, &build.name)
            && !is_required_by(&current, &build.name)
    });
    let all = replaced.iter().chain(unneeded);
    all.map(|build| &build.name).collect()
}

/// Returns the builds of `case` that neither are nor require a `replaced` build, or a suspect of another case.
fn installable_builds<'a>(
    node: &NodeInput<'a>,
    case: &Case,
    diagnosis: &Diagnosis,
    replaced: &BTreeSet<&PackageId>,
) -> Vec<&'a Build> {
    let suspects: Vec<_> = diagnosis
        .experiments
        .iter()
        .map(|experiment| &experiment.case)
        .flat_map(|other| other.lacking_builds(node))
        .collect();
    let blocked = package_sets::dependent_builds(&suspects, |build| {
        !contains(&case.versions, &build.name) || replaced.contains(&build.name)
    });

    let mut builds = case.lacking_builds(node);
    builds.retain(|build| !blocked.contains(&build.name));
    builds
}

/// Adds the sets that the host has refused to install on their own to the last of the other sets.
fn merge_inseparable(sets: &mut Vec<PackageSet>, diagnosis: &Diagnosis) {
    let refused: Vec<_> = sets
        .extract_if(.., |set| {
            set.packages
                .iter()
                .all(|package| contains(&diagnosis.inseparable, package))
        })
        .collect();

    for set in refused {
        match sets.last_mut() {
            Some(last) => last.packages.extend(set.packages),
            None => sets.push(set),
        }
    }
}

/// Returns the number of security fixes if there are other sets too, and otherwise half of all.
fn first_half(sets: &[PackageSet]) -> usize {
    let fixes = sets.iter().filter(|set| set.is_fix).count();
    if 0 < fixes && fixes < sets.len() {
        fixes
    } else {
        sets.len().div_ceil(2)
    }
}
