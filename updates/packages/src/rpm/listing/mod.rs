//! Lists the updates that a host with dnf, yum or zypper lacks. This module queries the tools
//! through [`Frontend`]. The other modules are pure.

mod coverage;
mod graph;
mod release;
mod selection;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};

use system::{Machine, Result};
use updates_api::api::{BlockCause, PackageSelection, SecurityFix};
use updates_api::{BannedPackages, PackageId};

use self::graph::Graph;
use super::catalog::{Builds, Catalog, WITHOUT_SYMBOLS, parse_builds};
use super::frontend::{Frontend, Policy};
use crate::distribution::Release;
use crate::fix_sources::{KernelPackages, has_declared_mirror, missing_security_source};
use crate::output::check_output;
use crate::resolve::resolve_requested;
use crate::{AvailableUpgrades, PackageTransaction, UnreachableRepository};

/// The maximum length of a chain of new dependencies that only an older build has. Each step costs
/// one query. A build with a longer chain is omitted.
const MAX_DEPENDENCY_DEPTH: usize = 5;

/// Refreshes the repositories, and lists the updates that the host lacks.
pub(crate) async fn available(
    manager: &impl Frontend,
    host: &Machine,
    selection: &PackageSelection,
    known_fixes: &[(PackageId, SecurityFix)],
) -> Result<AvailableUpgrades> {
    let policy = if selection.ignore_host_policy {
        Policy::default()
    } else {
        manager.policy(host)?
    };
    let mut unreachable = manager.refresh(host).await?;

    let mut catalog = Catalog {
        installed: installed_builds(host).await?,
        ..Catalog::default()
    };
    let full_upgrade = match manager.fill_catalog(host, &policy, &mut catalog).await? {
        Some(transaction) => transaction,
        None => partial_upgrade(manager, host, &catalog).await?,
    };
    catalog.candidates = full_upgrade.packages().cloned().collect();
    if let Some(own) = Release::of_host(host)?
        && let Some(build) = release::candidate_of_later_release(&catalog, &own)
    {
        return Ok(own.refuse_upgrade(build));
    }
    add_dependencies(manager, host, &policy, &mut catalog).await?;

    let security_only = selection.security_only.unwrap_or(policy.security_only);
    let base = base_packages(&catalog);
    let unclassified = !catalog.fixes.keys().any(|fix| base.contains(fix.name()))
        && !manager.has_advisories(host, &base).await?;
    if unclassified && !has_declared_mirror(host)? {
        unreachable.push(missing_security_source(
            "security advisories",
            "no repository publishes advisories for the distribution's packages",
        ));
    } else if unclassified && security_only && !catalog.candidates.is_empty() {
        unreachable.push(UnreachableRepository {
            name: "security advisories".to_owned(),
            reason: "cannot identify security fixes, because no repository publishes advisories; \
                     set host.packages.securityOnly to false"
                .to_owned(),
        });
    }

    let coverage = coverage::find(manager, host, &catalog).await?;

    let installed = catalog.installed.keys().cloned().collect();
    let kernel = KernelPackages::of_host(manager, host, &installed).await?;
    let is_tracked = is_offered(manager, host, &catalog, &kernel.builds).await?;
    unreachable.extend(kernel.missing_source(host, is_tracked)?);
    restore_fixes(&mut catalog, known_fixes);
    add_kernel_fixes(&mut catalog, &kernel.builds);

    Ok(AvailableUpgrades {
        unreachable,
        unclassified,
        coverage,
        ..selection::select_updates(&catalog, security_only, &selection.repositories)
    })
}

/// Returns the names of the installed packages from the vendor of the C library. The advisories of an
/// extra repository such as EPEL do not cover those packages. The vendor must match exactly, because
/// the advisories of openSUSE do not cover the packages of SUSE either.
fn base_packages(catalog: &Catalog) -> BTreeSet<&str> {
    let libc = catalog
        .installed
        .iter()
        .find(|(build, _)| build.name() == "glibc");
    catalog
        .installed
        .iter()
        .filter(|(_, metadata)| libc.is_none_or(|(_, libc)| libc.vendor == metadata.vendor))
        .map(|(build, _)| build.name())
        .collect()
}

/// Returns true if a repository has any version of one of the installed `builds`.
async fn is_offered(
    manager: &impl Frontend,
    host: &Machine,
    catalog: &Catalog,
    builds: &[PackageId],
) -> Result<bool> {
    if builds.is_empty() {
        return Ok(false);
    }

    let names: BTreeSet<_> = builds.iter().map(|build| build.name().to_owned()).collect();
    let has_name = |offered: &Builds| offered.keys().any(|build| names.contains(build.name()));
    Ok(has_name(&catalog.offered)
        || has_name(&manager.providers(host, &Policy::default(), &names).await?))
}

/// Records each newer kernel as a fix. `parts` has the installed builds with the files of the running
/// flavor. A metapackage has no files, but has the same version.
fn add_kernel_fixes(catalog: &mut Catalog, parts: &[PackageId]) {
    let is_part = |build: &&PackageId| {
        parts.contains(build)
            || (build.is_kernel() && parts.iter().any(|part| part.cmp_version(build).is_eq()))
    };
    catalog.kernel_names = catalog
        .installed
        .keys()
        .filter(is_part)
        .map(|build| build.name().to_owned())
        .collect();

    for build in catalog.offered.keys() {
        let is_retracted = matches!(catalog.blocks.get(build), Some((BlockCause::Pinned, _)));
        if catalog.kernel_names.contains(build.name()) && !is_retracted {
            catalog.fixes.entry(build.clone()).or_default();
        }
    }
}

/// Adds the known fixes that an offered build includes, but that no advisory covers anymore. Fedora
/// and EPEL can drop an advisory together with the superseded build.
fn restore_fixes(catalog: &mut Catalog, known_fixes: &[(PackageId, SecurityFix)]) {
    for (build, fix) in known_fixes {
        let includes =
            |new: &PackageId| new.name() == build.name() && new.cmp_version(build).is_ge();
        if catalog.offered.keys().any(includes) && !catalog.fixes.keys().any(includes) {
            let advisories = catalog.fixes.entry(build.clone()).or_default();
            advisories.add(fix.names.iter().cloned(), fix.severity);
        }
    }
}

/// Returns the total size in bytes of the package files of a transaction.
pub(crate) async fn download_size(
    manager: &impl Frontend,
    host: &Machine,
    transaction: &PackageTransaction,
) -> Result<u64> {
    let sizes = offered_sizes(manager, host, &transaction.packages().cloned().collect()).await?;
    Ok(sizes.into_values().fold(0, u64::saturating_add))
}

/// Returns the download size in bytes of each of the `builds` that a repository offers.
pub(crate) async fn offered_sizes(
    manager: &impl Frontend,
    host: &Machine,
    builds: &BTreeSet<PackageId>,
) -> Result<BTreeMap<PackageId, u64>> {
    let names = builds.iter().map(|p| p.name().to_owned()).collect();
    let offered = manager.providers(host, &Policy::default(), &names).await?;
    Ok(builds
        .iter()
        .filter_map(|p| Some((p.clone(), offered.get(p)?.download?)))
        .collect())
}

async fn installed_builds(host: &Machine) -> Result<Builds> {
    let format = "@\\t%{NAME}\\t%{EPOCHNUM}:%{VERSION}-%{RELEASE}\\t%{ARCH}\\t\\t\\t\\t\
                  %|VENDOR?{%{VENDOR}}|\\n@provides\\n[%{PROVIDENEVRS}\\n]\
                  @requires\\n[%{REQUIRENEVRS}\\n]@conflicts\\n[%{CONFLICTNEVRS}\\n]";
    let out = host
        .run_monitored(&[WITHOUT_SYMBOLS, ["rpm", "-qa", "--qf", format]].concat())
        .await?;
    check_output("list installed packages", &out)?;
    parse_builds(&out.stdout)
}

/// Finds the largest possible upgrade after the package manager has refused a full upgrade.
async fn partial_upgrade(
    manager: &impl Frontend,
    host: &Machine,
    catalog: &Catalog,
) -> Result<PackageTransaction> {
    let requested = selection::newest_allowed(catalog);
    let dry_run = async |subset: &BTreeSet<PackageId>| manager.dry_run(host, subset).await;
    let resolved = resolve_requested(&requested, &BannedPackages::default(), dry_run).await?;
    Ok(resolved.transaction)
}

/// Adds the new packages that the offered builds may pull in.
async fn add_dependencies(
    manager: &impl Frontend,
    host: &Machine,
    policy: &Policy,
    catalog: &mut Catalog,
) -> Result<()> {
    let mut queried = BTreeSet::new();
    for _ in 0..MAX_DEPENDENCY_DEPTH {
        let names = &Graph::new(catalog).missing_names() - &queried;
        if names.is_empty() {
            break;
        }
        for (name, build) in manager.providers(host, policy, &names).await? {
            catalog.offered.entry(name).or_insert(build);
        }
        queried.extend(names);
    }

    // A repository can lack readable metadata, for example a plain directory in zypper.
    for candidate in &catalog.candidates {
        catalog.offered.entry(candidate.clone()).or_default();
    }
    Ok(())
}
