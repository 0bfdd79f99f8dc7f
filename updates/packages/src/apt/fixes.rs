//! Decides which offers are security fixes: those in a security archive, those whose changelog names
//! a CVE, and newer kernels from outside the `-updates` suite.

use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet};

use system::Machine;
use updates_api::api::SecurityFix;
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
mod tests {
    use updates_api::api::BlockCause;

    use super::*;
    use crate::apt::offer::Block;

    /// Returns an offer from an `-updates` suite that the host's policy omits.
    fn unselected(record: &str, installed: Option<&str>) -> Offer {
        Offer {
            build: Build::parse_all(record, "amd64").unwrap().remove(0),
            installed: installed.map(str::to_owned),
            adds_fix: false,
            security: None,
            tracked: true,
            in_updates_suite: true,
            selected: false,
            block: Some(Block {
                cause: BlockCause::RepositoryNotSelected,
                message: String::new(),
            }),
            dependency_only: None,
        }
    }

    /// Returns the packages whose changelogs are read if all `offers` are blocked.
    fn read_names(offers: &[Offer]) -> Vec<String> {
        let requirements: Vec<Requirements> = offers
            .iter()
            .map(|offer| Err(offer.block.clone().unwrap()))
            .collect();
        updates_to_read(offers, &requirements, &["meta".to_owned()].into())
            .into_iter()
            .map(|(_, build)| build.name.clone())
            .collect()
    }

    #[test]
    fn a_kernel_in_the_updates_suite_is_a_fix_unless_its_changelog_names_no_cve() {
        let is_fix = |content: Option<SecurityFix>| {
            let old = Build::parse_all("Package: meta\nVersion: 6.8.0.1", "amd64").unwrap();
            let mut offers = [unselected(
                "Package: meta\nVersion: 6.8.0.2",
                Some("6.8.0.1"),
            )];
            let contents = content
                .into_iter()
                .map(|fix| (offers[0].build.package().unwrap(), fix))
                .collect();
            classify(&mut offers, &old[0], &contents, true);
            offers[0].security.is_some()
        };

        assert!(!is_fix(Some(SecurityFix::named([]))));
        assert!(is_fix(Some(SecurityFix::named([
            "CVE-2026-1000".to_owned()
        ]))));
        assert!(is_fix(None));
    }

    #[test]
    fn only_a_blocked_kernel_leads_to_the_changelogs_of_its_dependencies() {
        let offers = [
            unselected("Package: meta\nVersion: 2\nDepends: image-2", Some("1")),
            unselected("Package: image-2\nVersion: 2\nDepends: modules-2", None),
            unselected("Package: modules-2\nVersion: 2\nSize: 150000000", None),
            unselected("Package: tool\nVersion: 2\nDepends: library", Some("1")),
            unselected("Package: library\nVersion: 2", None),
        ];
        assert_eq!(
            read_names(&offers),
            ["meta", "image-2", "modules-2", "tool"]
        );
    }

    #[test]
    fn a_large_build_is_downloaded_only_if_it_is_selected_or_a_known_fix() {
        let large = |name: &str| {
            unselected(
                &format!("Package: {name}\nVersion: 2\nSize: 310000000"),
                Some("1"),
            )
        };
        let offers = [
            large("firmware"),
            Offer {
                selected: true,
                ..large("selected")
            },
            Offer {
                adds_fix: true,
                ..large("fix")
            },
            unselected("Package: small\nVersion: 2\nSize: 1000000", Some("1")),
        ];
        assert_eq!(read_names(&offers), ["selected", "fix", "small"]);
    }

    /// Classifies the offers of a package. An offer has its version, the number of CVE IDs that the
    /// host lacks, and whether a security archive has the offer.
    fn classified(name: &str, installed: &str, offered: &[(&str, u32, bool)]) -> Vec<&'static str> {
        let mut contents = BTreeMap::new();
        let mut offers = Vec::new();
        for &(version, count, is_marked) in offered {
            let build = Build::parse_all(&format!("Package: {name}\nVersion: {version}"), "amd64")
                .unwrap()
                .remove(0);
            let ids = (0..count).map(|n| format!("CVE-2026-100{n}"));
            contents.insert(build.package().unwrap(), SecurityFix::named(ids));
            offers.push(Offer {
                build,
                installed: Some(installed.to_owned()),
                adds_fix: is_marked,
                security: is_marked.then(SecurityFix::default),
                tracked: true,
                in_updates_suite: false,
                selected: true,
                block: None,
                dependency_only: None,
            });
        }

        let old =
            Build::parse_all(&format!("Package: {name}\nVersion: {installed}"), "amd64").unwrap();
        classify(&mut offers, &old[0], &contents, name == "linux-image-amd64");
        offers
            .iter()
            .map(|offer| match &offer.security {
                None => "ordinary",
                Some(fix) if fix.keeps_stage_delay => "delayed fix",
                Some(fix) if fix.inherited => "inherited",
                Some(_) => "fix",
            })
            .collect()
    }

    /// Debian 12 fixed CVE-2025-6297 in dpkg with a point release, according to its changelog.
    #[test]
    fn a_cve_in_the_changelog_is_a_fix_in_any_repository() {
        let offered = [
            ("1.21.22", 0, false),
            ("1.21.23", 1, false),
            ("1.21.24", 1, false),
        ];
        assert_eq!(
            classified("dpkg", "1.21.21", &offered),
            ["ordinary", "fix", "inherited"]
        );
    }

    #[test]
    fn only_a_security_archive_shortens_the_delay_of_a_major_version() {
        assert_eq!(
            classified("tool", "1.4-1", &[("2.0-1", 1, false)]),
            ["delayed fix"]
        );
        assert_eq!(
            classified("tool", "1.4-1", &[("2.0-1", 1, true), ("2.0-2", 2, false)]),
            ["fix", "fix"]
        );
        assert_eq!(
            classified("tool", "20230311", &[("20250419", 1, false)]),
            ["fix"]
        );
    }

    /// trixie-backports went from Linux 7.2.11 to 7.3.8, and has no security archive.
    #[test]
    fn every_newer_kernel_of_the_running_flavor_is_a_fix() {
        let offered = [
            ("7.2.12-1~bpo13+1", 0, false),
            ("7.3.8-1~bpo13+1", 0, false),
        ];
        assert_eq!(
            classified("linux-image-amd64", "7.2.11-1~bpo13+1", &offered),
            ["fix", "delayed fix"]
        );
        assert_eq!(
            classified("linux-image-rt-amd64", "7.2.11-1~bpo13+1", &offered),
            ["ordinary", "ordinary"]
        );
    }

    #[test]
    fn a_metapackage_has_any_name_and_an_application_is_no_metapackage() {
        let installed = Build::parse_all(
            "Package: image-6.1-board\nVersion: 1\n\n\
             Package: board-latest\nVersion: 1\nDepends: image-6.1-board\n\n\
             Package: application\nVersion: 1\nDepends: board-latest",
            "arm64",
        )
        .unwrap();
        let kernel = KernelPackages {
            releases: ["6.1-board".to_owned()].into(),
            builds: vec![installed[0].package().unwrap()],
        };
        assert!(
            kernel_ids(&kernel, &installed)
                .iter()
                .eq(["board-latest", "image-6.1-board"])
        );
    }

    #[test]
    fn a_metapackage_has_the_series_of_its_kernel() {
        for (version, kernel) in [
            ("2.0.1", "proxmox-kernel-6.17"),
            ("6.17.0-9", "linux-image-generic-hwe-24.04"),
        ] {
            let record = format!("Package: meta\nVersion: {version}\nDepends: {kernel}");
            assert_eq!(
                series(&Build::parse_all(&record, "amd64").unwrap()[0], true),
                Some((6, Some(17)))
            );
        }
    }
}
