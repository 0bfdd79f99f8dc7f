//! Lists the updates that a host lacks.

mod coverage;

use std::collections::{BTreeMap, BTreeSet};

use system::{Error, Machine, Result};
use updates_api::PackageId;
use updates_api::api::{BlockCause, PackageSelection, SecurityFix};

use crate::apt::control::Build;
use crate::apt::offer::{Block, Offer, Restrictions};
use crate::apt::policy::Policy;
use crate::apt::refresh::refresh_repositories;
use crate::apt::requirements::{Installed, Requirements, requirements};
use crate::apt::versions::{Sources, VersionTable, parse_sources};
use crate::apt::{Apt, WITH_CACHE, fixes, query, release, simulated_changes};
use crate::distribution::Release;
use crate::fix_sources::KernelPackages;
use crate::{AvailableUpgrades, BlockedUpgrade, PackageUpgrade, UnreachableRepository};

const ACTION: &str = "list available updates";

/// Refreshes the repositories, and lists the installable and the blocked upgrades.
pub(crate) async fn available(
    host: &Machine,
    selection: &PackageSelection,
    known_fixes: &[(PackageId, SecurityFix)],
) -> Result<AvailableUpgrades> {
    let mut unreachable = refresh_repositories(host).await?;

    let native = query(host, ACTION, &["dpkg"], ["--print-architecture"]).await?;
    let status = query(host, ACTION, &["dpkg-query"], ["--status"]).await?;
    let mut builds = Build::parse_all(&status, native.trim())?;
    let cache = Cache {
        host,
        native: native.trim(),
        sources: parse_sources(&query(host, ACTION, &["apt-cache", WITH_CACHE], ["policy"]).await?),
        release: Release::of_host(host)?,
        policy: Policy::effective(host, selection).await?,
        held: builds
            .iter()
            .filter(|b| b.held)
            .map(|b| b.id.clone())
            .collect(),
    };
    builds.retain(|build| build.installed);

    let ids = builds.iter().map(|build| build.id.clone()).collect();
    let tables = cache.tables(&ids).await?;
    if let Some(own) = &cache.release
        && let Some(build) = release::candidate_of_later_release(&tables, &cache.sources, own)
    {
        return Ok(own.refuse_upgrade(build));
    }

    let packages = builds.iter().filter_map(Build::package).collect();
    let kernel = KernelPackages::of_host(&Apt, host, &packages).await?;
    let kernel_ids = fixes::kernel_ids(&kernel, &builds);
    let is_tracked = fixes::is_kernel_tracked(&kernel, &kernel_ids, &tables);
    unreachable.extend(release::missing_source(
        host,
        &cache.sources,
        cache.release.as_ref(),
    )?);
    unreachable.extend(kernel.missing_source(host, is_tracked)?);
    let mut coverage =
        coverage::find(host, &tables, cache.release.as_ref(), &mut unreachable).await?;

    let installed = Installed::new(&builds);
    let mut offers = cache
        .offers_with_dependencies(tables, &installed, &kernel_ids)
        .await?;
    defer_phased_updates(host, &mut offers).await?;
    fixes::restore_known(&mut offers, known_fixes);
    unreachable.extend(remove_invalid_names(&mut offers));

    let requirements = requirements(&installed, &offers);
    unreachable
        .extend(fixes::identify(host, &mut offers, &requirements, &builds, &kernel_ids).await);
    coverage.large_updates = fixes::large_updates(&offers, &requirements, &kernel_ids);

    let security_only = selection.security_only == Some(true);
    Ok(AvailableUpgrades {
        unreachable,
        coverage,
        ..select(&offers, &requirements, security_only)?
    })
}

struct Cache<'a> {
    host: &'a Machine,
    native: &'a str,
    sources: Sources,
    release: Option<Release>,
    policy: Policy,
    held: BTreeSet<String>,
}

impl Cache<'_> {
    async fn query(&self, command: &str, names: &BTreeSet<String>) -> Result<String> {
        if names.is_empty() {
            return Ok(String::new());
        }
        // By default, apt treats an unknown name such as `libstdc++5` as a regular expression.
        let argv = [
            "apt-cache",
            WITH_CACHE,
            "-o",
            "APT::Cmd::Pattern-Only=true",
            command,
            "--",
        ];
        query(self.host, ACTION, &argv, names).await
    }

    async fn tables(&self, names: &BTreeSet<String>) -> Result<Vec<VersionTable<'_>>> {
        VersionTable::parse_all(&self.query("policy", names).await?, &self.sources)
    }

    /// Returns the offers in `tables`, and those for their missing dependencies. The offers are
    /// sorted by package, and then from the oldest to the newest version.
    async fn offers_with_dependencies<'s>(
        &'s self,
        mut tables: Vec<VersionTable<'s>>,
        installed: &Installed<'_>,
        kernel_ids: &BTreeSet<String>,
    ) -> Result<Vec<Offer>> {
        let mut requested: BTreeSet<_> = tables.iter().map(|table| table.id.clone()).collect();
        let mut packages = BTreeMap::new();
        let is_followed = |offer: &&Offer| {
            offer.block.is_none() || offer.can_lead_to_kernel_changelog(kernel_ids)
        };

        while !tables.is_empty() {
            let virtual_names = tables.iter().filter(|table| table.candidate.is_none());
            let mut names = self
                .providers(&virtual_names.map(|t| t.id.clone()).collect())
                .await?;

            let offers = self.offers(&tables).await?;
            for Offer { build, .. } in offers.values().flatten().filter(is_followed) {
                let missing = build
                    .depends
                    .iter()
                    .filter(|d| !installed.satisfies(d, build, build));
                for relation in missing.flatten() {
                    names.insert(relation.name.clone());
                    let arch = relation.arch.as_ref().unwrap_or(&build.arch);
                    if arch != self.native && arch != "any" {
                        names.insert(format!("{}:{arch}", relation.name));
                    }
                }
            }

            names.retain(|name| requested.insert(name.clone()));
            packages.extend(offers);
            tables = self.tables(&names).await?;
        }

        Ok(packages.into_values().flatten().collect())
    }

    async fn providers(&self, names: &BTreeSet<String>) -> Result<BTreeSet<String>> {
        let output = self.query("showpkg", names).await?;
        let sections = output.split("\nReverse Provides:").skip(1);
        Ok(sections
            .flat_map(|section| {
                section
                    .lines()
                    .take_while(|line| !line.starts_with("Package: "))
            })
            .filter_map(|line| line.split_whitespace().next().map(str::to_owned))
            .collect())
    }

    async fn offers(&self, tables: &[VersionTable<'_>]) -> Result<BTreeMap<String, Vec<Offer>>> {
        let tables: BTreeMap<_, _> = tables.iter().map(|table| (&table.id, table)).collect();
        let mut versions = BTreeSet::new();
        for (id, table) in &tables {
            versions.extend(
                table
                    .newer()
                    .map(|version| format!("{id}={}", version.number)),
            );
        }

        let builds = Build::parse_all(&self.query("show", &versions).await?, self.native)?;
        let names: Vec<_> = builds.iter().map(|build| build.name.as_str()).collect();
        let restrictions = Restrictions {
            policy: &self.policy,
            release: self.release.as_ref(),
            exclusions: self.policy.exclusions(self.host, &names).await?,
            held: &self.held,
        };

        let mut builds = builds.into_iter().map(|b| (b.to_string(), b)).collect();
        let offers = tables.into_iter().map(|(id, table)| {
            let offers = restrictions.offers(table, &mut builds).ok_or_else(|| {
                Error::failed(format!(
                    "cannot {ACTION}: apt lacks the record of a version of {id}"
                ))
                .hint("check for updates again with `smartup updates check`")
            })?;
            Ok((id.clone(), offers))
        });
        offers.collect()
    }
}

/// Blocks the upgrades whose phased rollout has not reached the host. Only apt can determine that.
async fn defer_phased_updates(host: &Machine, offers: &mut [Offer]) -> Result<()> {
    let is_phased = |o: &Offer| o.build.phased && o.installed.is_some() && !o.adds_fix;
    if !offers.iter().any(is_phased) {
        return Ok(());
    }

    // With `-y`, the simulation would fail if a pin requests a downgrade.
    let apt = ["apt-get", "-s", "-o", "APT::Get::Assume-Yes=false"];
    let simulated = query(host, ACTION, &apt, ["dist-upgrade"]).await?;
    let changes = simulated_changes(&simulated)?;
    let reached: BTreeSet<_> = changes.iter().map(|change| change.to.to_string()).collect();

    for offer in offers {
        if is_phased(offer) && !reached.contains(&offer.build.to_string()) {
            offer.selected = false;
            offer.block.get_or_insert_with(|| Block {
                cause: BlockCause::Phased,
                message: format!(
                    "the phased rollout of {} has not reached the host; wait, or set \
                     APT::Get::Always-Include-Phased-Updates",
                    offer.build
                ),
            });
        }
    }
    Ok(())
}

/// Removes the builds whose names dpkg accepts although they violate Debian's policy. Returns an
/// error for each such package that has an update.
fn remove_invalid_names(offers: &mut Vec<Offer>) -> Vec<UnreachableRepository> {
    let mut errors = Vec::new();
    offers.retain(|offer| {
        let id = &offer.build.id;

        let Some(error) = offer
            .installed
            .iter()
            .chain([&offer.build.version])
            .find_map(|v| format!("{id}={v}").parse::<PackageId>().err())
        else {
            return true;
        };

        if offer.installed.is_some() && ((offer.tracked && offer.selected) || offer.adds_fix) {
            errors.push(UnreachableRepository {
                name: format!("the repository of {id}"),
                reason: format!("{error}; upgrade the package on the host"),
            });
        }
        false
    });

    errors.dedup_by(|a, b| a.name == b.name);
    errors
}

struct Entry<'a> {
    index: usize,
    offer: &'a Offer,
    requirements: &'a Requirements,
}

impl Entry<'_> {
    fn block(&self) -> Option<&Block> {
        self.requirements
            .as_ref()
            .err()
            .or(self.offer.dependency_only.as_ref())
    }

    fn upgrade(&self, offers: &[Offer]) -> Result<PackageUpgrade> {
        let name = |text: String| {
            text.parse::<PackageId>()
                .map_err(|error| Error::failed(format!("cannot {ACTION}")).because(error))
        };
        let build = &self.offer.build;
        let installed = self.offer.installed.as_ref();
        let requires = self
            .requirements
            .iter()
            .flatten()
            .filter_map(|index| offers.get(*index));

        Ok(PackageUpgrade {
            package: name(build.to_string())?,
            installed: installed
                .map(|v| name(format!("{}={v}", build.id)))
                .transpose()?,
            published: None,
            download: build.size,
            security: self.offer.security.clone(),
            requires: requires
                .map(|o| name(o.build.to_string()))
                .collect::<Result<_>>()?,
        })
    }
}

/// Divides the offers into installable and blocked upgrades, and drops the unselected offers.
fn select(
    offers: &[Offer],
    requirements: &[Requirements],
    security_only: bool,
) -> Result<AvailableUpgrades> {
    let mut entries = Vec::new();

    for (index, (offer, requirements)) in offers.iter().zip(requirements).enumerate() {
        entries.push(Entry {
            index,
            offer,
            requirements,
        });
    }

    let packages = entries
        .chunk_by(|a, b| a.offer.build.id == b.offer.build.id)
        .filter(|builds| builds.iter().all(|e| e.offer.installed.is_some()));
    let mut pending = Vec::new();
    for package in packages.clone() {
        // If a security version is blocked, the next installable version provides its fix.
        let mut lacks_fix = false;
        for entry in package {
            lacks_fix |= entry.offer.adds_fix;
            if entry.block().is_none() && (lacks_fix || !security_only) {
                pending.push(entry);
                lacks_fix = false;
            }
        }
    }

    let mut listed = BTreeMap::new();
    while let Some(entry) = pending.pop() {
        if listed.insert(entry.index, entry).is_none() {
            pending.extend(
                entry
                    .requirements
                    .iter()
                    .flatten()
                    .filter_map(|index| entries.get(*index)),
            );
        }
    }

    // A package is blocked if the host would still lack a build after all listed upgrades.
    let mut blocked = Vec::new();
    for package in packages {
        let newer = package
            .iter()
            .rev()
            .take_while(|e| !listed.contains_key(&e.index));
        let lacking: Vec<_> = newer.collect();

        let fix = lacking.iter().find(|entry| entry.offer.adds_fix);
        let ordinary = lacking
            .iter()
            .find(|entry| entry.offer.tracked && entry.offer.selected && !security_only);

        if let Some(entry) = fix.or(ordinary)
            && let Some(block) = entry.block()
        {
            let upgrade = entry.upgrade(offers)?;
            blocked.push(BlockedUpgrade {
                upgrade: PackageUpgrade {
                    security: fix.and(upgrade.security),
                    requires: Vec::new(),
                    ..upgrade
                },
                cause: block.cause,
                message: block.message.clone(),
            });
        }
    }

    Ok(AvailableUpgrades {
        upgrades: listed
            .values()
            .map(|entry| entry.upgrade(offers))
            .collect::<Result<_>>()?,
        blocked,
        ..AvailableUpgrades::default()
    })
}
