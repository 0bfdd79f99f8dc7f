//! Decides which offers are security fixes: those in a security archive, those whose changelog names
//! a CVE, and newer kernels from outside the `-updates` suite.

use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet};

use system::Machine;
use updates_api::api::{Coverage, SecurityFix};
use updates_api::{FoundUpdate, PackageId, UpdateImpact, is_kernel_source};

use super::changelogs::read_fixes;
use super::control::Build;
use super::offer::Offer;
use super::requirements::Requirements;
use super::versions::{INSTALLED_PRIORITY, VersionTable};
use crate::UnreachableRepository;
use crate::fix_sources::KernelPackages;
use crate::kernel_names::has_release_in_name;

/// The size in bytes above which a build that the host would not install is not downloaded for its
/// changelog. Ubuntu's `linux-firmware` has hundreds of megabytes.
const MAX_UNSELECTED_SIZE: u64 = 32 << 20;

/// Returns the IDs of the installed packages that contain `kernel`, and of their metapackages.
pub(super) fn kernel_ids(kernel: &KernelPackages, installed: &[Build]) -> BTreeSet<String> {
    let mut ids = BTreeSet::new();
    let mut pending: Vec<_> = installed
        .iter()
        .filter(|build| kernel.builds.iter().any(|part| part.name() == build.name))
        .collect();

    while let Some(part) = pending.pop() {
        if !ids.insert(part.id.clone()) {
            continue;
        }

        // An application can depend on a metapackage, but not on one release.
        let is_release = kernel
            .releases
            .iter()
            .any(|release| has_release_in_name(&part.name, release));
        pending.extend(installed.iter().filter(|other| {
            other
                .depends
                .iter()
                .flatten()
                .any(|relation| relation.name == part.name)
                && (is_release || other.package().is_some_and(|build| build.is_kernel()))
        }));
    }
    ids
}

/// Returns true if one of `kernel_ids` keeps its name across releases, and apt takes its versions
/// from a repository. A pin on the package shows up as a blocked fix instead.
pub(super) fn is_kernel_tracked(
    kernel: &KernelPackages,
    kernel_ids: &BTreeSet<String>,
    tables: &[VersionTable<'_>],
) -> bool {
    tables.iter().any(|table| {
        kernel_ids.contains(&table.id)
            && !kernel
                .releases
                .iter()
                .any(|release| has_release_in_name(&table.id, release))
            && table.versions.iter().any(|version| {
                (table.has_own_pin() || Some(&version.number) == table.candidate.as_ref())
                    && version
                        .sources
                        .iter()
                        .any(|source| source.priority >= INSTALLED_PRIORITY)
            })
    })
}

/// Marks the oldest offer that includes each known fix that the host lacks. A point release can
/// remove a fix from the security archive, and not every fix has a CVE ID.
pub(super) fn restore_known(offers: &mut [Offer], known_fixes: &[(PackageId, SecurityFix)]) {
    for (fixed, _) in known_fixes.iter().filter(|(_, fix)| !fix.keeps_stage_delay) {
        for offer in offers.iter_mut().filter(|o| o.build.name == fixed.name()) {
            let compare = |build: PackageId| {
                build
                    .is_same_package(fixed)
                    .then(|| build.cmp_version(fixed))
            };
            if installed_build(offer).and_then(compare) == Some(Ordering::Less)
                && let Some(order) = offer.build.package().and_then(compare)
                && order.is_ge()
            {
                let inherited = order.is_gt() && !is_marked(offer);
                offer.adds_fix = true;
                offer.security = Some(SecurityFix {
                    inherited,
                    ..SecurityFix::default()
                });
                break;
            }
        }
    }
}

/// Returns true if exactly this build is known as a fix, regardless of its content.
fn is_marked(offer: &Offer) -> bool {
    offer.security.as_ref().is_some_and(|fix| !fix.inherited)
}

/// Completes the fixes of `offers` from their content. Returns a problem if an unreadable changelog
/// leaves open whether an upgrade is a fix.
pub(super) async fn identify(
    host: &Machine,
    offers: &mut [Offer],
    requirements: &[Requirements],
    installed: &[Build],
    kernel_ids: &BTreeSet<String>,
) -> Option<UnreachableRepository> {
    let updates = updates_to_read(offers, requirements, kernel_ids);
    let (contents, error) = read_fixes(host, &updates, installed).await;

    for package in offers.chunk_by_mut(|a, b| a.build.id == b.build.id) {
        let id = package.first().map(|offer| &offer.build.id);
        if let Some(old) = installed.iter().find(|old| Some(&old.id) == id) {
            classify(package, old, &contents, kernel_ids.contains(&old.id));
        }
    }

    let error = error?.chain();
    tracing::warn!("{error}");
    let undecided: Vec<_> = offers
        .iter()
        .filter(|offer| offer.security.is_none())
        .filter_map(|offer| offer.build.package())
        .filter(|build| contents.get(build).is_some_and(|fix| fix.count.is_none()))
        .map(|build| build.to_string())
        .collect();
    if undecided.is_empty() {
        return None;
    }

    Some(UnreachableRepository {
        name: "changelogs".to_owned(),
        reason: format!(
            "the fixes in {} are unknown: {error}; check for updates again",
            config::shorten_list(&undecided, 3, ", ")
        ),
    })
}

/// Returns the names of the upgrades that can be fixes, but that are too large to read.
pub(super) fn large_updates(
    offers: &[Offer],
    requirements: &[Requirements],
    kernel_ids: &BTreeSet<String>,
) -> Vec<String> {
    let read: BTreeSet<_> = updates_to_read(offers, requirements, kernel_ids)
        .into_iter()
        .map(|(update, _)| update.name)
        .collect();
    let unread = offers
        .iter()
        .filter(|offer| offer.installed.is_some() && offer.tracked && offer.security.is_none())
        .filter(|offer| {
            offer
                .build
                .package()
                .is_some_and(|build| !read.contains(&build))
        });
    Coverage::limit(unread.map(|offer| offer.build.name.clone()))
}

/// Returns the upgrades that can be fixes, and the builds that they pull in.
fn updates_to_read<'a>(
    offers: &'a [Offer],
    requirements: &[Requirements],
    kernel_ids: &BTreeSet<String>,
) -> Vec<(FoundUpdate<PackageId>, &'a Build)> {
    let mut pending: Vec<_> = offers
        .iter()
        .enumerate()
        .filter(|(_, offer)| offer.installed.is_some() && needs_changelog(offer))
        .collect();

    let mut updates = BTreeMap::new();
    while let Some((index, offer)) = pending.pop() {
        let Some(name) = offer.build.package() else {
            continue;
        };

        updates.entry(index).or_insert_with(|| {
            let required: Vec<_> = match requirements.get(index) {
                Some(Ok(required)) => required
                    .iter()
                    .filter_map(|at| Some((*at, offers.get(*at)?)))
                    .collect(),
                _ if offer.can_lead_to_kernel_changelog(kernel_ids) => {
                    new_dependencies(offer, offers)
                }
                _ => Vec::new(),
            };
            let update = FoundUpdate {
                installed: installed_build(offer),
                requires: required
                    .iter()
                    .filter_map(|(_, other)| other.build.package())
                    .collect(),
                ..name.into()
            };
            pending.extend(required);
            (update, &offer.build)
        });
    }
    updates.into_values().collect()
}

fn needs_changelog(offer: &Offer) -> bool {
    let is_large = offer
        .build
        .size
        .is_some_and(|size| size > MAX_UNSELECTED_SIZE);
    offer.adds_fix || (offer.tracked && (offer.selected || !is_large))
}

/// Returns the offers of new packages that satisfy a dependency of `offer`, with their indexes.
fn new_dependencies<'a>(offer: &Offer, offers: &'a [Offer]) -> Vec<(usize, &'a Offer)> {
    let owner = &offer.build;
    offers
        .iter()
        .enumerate()
        .filter(|(_, other)| {
            other.installed.is_none()
                && owner
                    .depends
                    .iter()
                    .any(|alternatives| other.build.satisfies(alternatives, owner))
        })
        .collect()
}

fn installed_build(offer: &Offer) -> Option<PackageId> {
    format!("{}={}", offer.build.id, offer.installed.as_ref()?)
        .parse()
        .ok()
}

/// Sets the fixes of the offers of one package, which start with the oldest version. `contents` has
/// the IDs in the changelog entries that the host lacks.
fn classify(
    package: &mut [Offer],
    installed: &Build,
    contents: &BTreeMap<PackageId, SecurityFix>,
    is_kernel: bool,
) {
    // The series of the installed build, and then of the newest build from a security archive.
    let mut base = series(installed, is_kernel);
    let mut older_count = 0;
    let mut has_fix = false;

    for offer in package {
        let Some(build) = offer.build.package() else {
            continue;
        };
        let content = contents.get(&build).cloned().unwrap_or_default();
        let count = content
            .count
            .or_else(|| content.names.len().try_into().ok())
            .unwrap_or(0);

        // A kernel's changelog lacks the IDs that are assigned later, so every kernel is presumed to
        // be a fix. In `-updates`, the distribution has decided that the kernel is none.
        let is_bug_fix = offer.in_updates_suite && contents.contains_key(&build);
        let is_kernel_fix = is_kernel && offer.tracked && !is_bug_fix;
        let is_own_fix = is_marked(offer) || count > older_count || is_kernel_fix;
        older_count = older_count.max(count);
        if is_marked(offer) {
            base = series(&offer.build, is_kernel);
        }
        let is_major = series(&offer.build, is_kernel) != base;

        offer.adds_fix |= is_own_fix;
        has_fix |= offer.adds_fix;
        offer.security = has_fix.then_some(SecurityFix {
            inherited: !is_own_fix,
            keeps_stage_delay: is_major && (is_kernel || count > 0),
            in_use: is_kernel,
            ..content
        });
    }
}

/// Returns the major version, and for a kernel also the minor version. A metapackage can have a
/// version of its own, so the name of its dependency takes precedence. A name such as
/// `linux-image-generic-hwe-24.04` contains Ubuntu's release instead.
fn series(build: &Build, is_kernel: bool) -> Option<(u32, Option<u32>)> {
    let package = build.package()?;
    if !is_kernel && !is_kernel_source(build.source()?.name()) {
        return Some((package.major_version()?, None));
    }

    build
        .depends
        .iter()
        .flatten()
        .filter(|relation| UpdateImpact::of_package(&relation.name) == Some(UpdateImpact::Kernel))
        .filter(|relation| !relation.name.ends_with(".04"))
        .find_map(|relation| {
            let version = relation.name.split('-').find(|word| word.contains('.'))?;
            format!("linux={version}")
                .parse::<PackageId>()
                .ok()?
                .series()
        })
        .or_else(|| package.series())
}

#[cfg(test)]
mod tests;
