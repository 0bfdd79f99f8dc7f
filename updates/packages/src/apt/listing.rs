//! Lists the updates that a host lacks.

use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet};

use system::{Error, Machine, Result};
use updates_api::api::{PackageSelection, SecurityFix};
use updates_api::{PackageName, UpdateImpact};

use crate::apt::control::Build;
use crate::apt::offer::{Block, Offer, Restrictions};
use crate::apt::policy::Policy;
use crate::apt::refresh::refresh_repositories;
use crate::apt::requirements::{Installed, Requirements, requirements};
use crate::apt::versions::{Source, Sources, VersionTable, parse_sources};
use crate::apt::{query, simulated_changes};
use crate::{AvailableUpgrades, BlockedUpgrade, PackageUpgrade, UnreachableRepository};

const ACTION: &str = "list available updates";

/// Refreshes the repositories, and lists the installable and the blocked upgrades.
pub(crate) async fn available(
    host: &Machine,
    selection: &PackageSelection,
    known_fixes: &[(PackageName, SecurityFix)],
) -> Result<AvailableUpgrades> {
    let mut unreachable = refresh_repositories(host).await?;

    let native = query(host, ACTION, &["dpkg"], ["--print-architecture"]).await?;
    let status = query(host, ACTION, &["dpkg-query"], ["--status"]).await?;
    let mut builds = Build::parse_all(&status, native.trim());
    let cache = Cache {
        host,
        native: native.trim(),
        sources: parse_sources(&query(host, ACTION, &["apt-cache"], ["policy"]).await?),
        policy: Policy::effective(host, selection).await?,
        held: builds
            .iter()
            .filter(|b| b.held)
            .map(|b| b.id.clone())
            .collect(),
    };
    builds.retain(|build| build.installed);

    let installed = Installed::new(&builds);
    let ids = builds.iter().map(|build| build.id.clone()).collect();
    let mut offers = cache.offers_with_dependencies(ids, &installed).await?;
    restore_fixes(&mut offers, known_fixes);
    defer_phased_updates(host, &mut offers).await?;
    unreachable.extend(remove_invalid_names(&mut offers));

    let security_only = selection.security_only == Some(true);
    if security_only
        && !cache.sources.values().any(Source::is_security)
        && offers.iter().any(|offer| offer.tracked)
    {
        unreachable.push(UnreachableRepository {
            name: "security repository".to_owned(),
            reason: "cannot identify security fixes, because no package index has `-security` in \
                     its label, suite or codename; add a security repository, or unset \
                     host.packages.securityOnly"
                .to_owned(),
        });
    }

    let requirements = requirements(&installed, &offers);
    Ok(AvailableUpgrades {
        unreachable,
        ..select(&offers, &requirements, security_only)?
    })
}

/// The package cache of apt.
struct Cache<'a> {
    host: &'a Machine,
    native: &'a str,
    sources: Sources,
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
            "-o",
            "APT::Cmd::Pattern-Only=true",
            command,
            "--",
        ];
        query(self.host, ACTION, &argv, names).await
    }

    /// Returns the offers for the packages `names` and for their missing dependencies. The offers
    /// are sorted by package, and then from the oldest to the newest version.
    async fn offers_with_dependencies(
        &self,
        mut names: BTreeSet<String>,
        installed: &Installed<'_>,
    ) -> Result<Vec<Offer>> {
        let mut requested = names.clone();
        let mut packages = BTreeMap::new();

        while !names.is_empty() {
            let output = self.query("policy", &names).await?;
            let tables = VersionTable::parse_all(&output, &self.sources)?;
            let virtual_names = tables.iter().filter(|table| table.candidate.is_none());
            names = self
                .providers(&virtual_names.map(|t| t.id.clone()).collect())
                .await?;

            let offers = self.offers(&tables).await?;
            for Offer { build, .. } in offers.values().flatten().filter(|o| o.block.is_none()) {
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
        }

        Ok(packages.into_values().flatten().collect())
    }

    /// Returns the names of the packages that provide the virtual packages `names`.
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

        let builds = Build::parse_all(&self.query("show", &versions).await?, self.native);
        let names: Vec<_> = builds.iter().map(|build| build.name.as_str()).collect();
        let restrictions = Restrictions {
            policy: &self.policy,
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

/// Marks the oldest offer that includes each known fix that the host lacks. A point release can
/// remove a fix from the security archive.
fn restore_fixes(offers: &mut [Offer], known_fixes: &[(PackageName, SecurityFix)]) {
    for (fix, _) in known_fixes {
        for offer in offers.iter_mut().filter(|o| o.build.name == fix.name()) {
            let compare = |version: &String| {
                let build: PackageName = format!("{}={version}", offer.build.id).parse().ok()?;
                build.is_same_package(fix).then(|| build.cmp_version(fix))
            };
            if offer.installed.as_ref().and_then(compare) == Some(Ordering::Less)
                && let Some(order) = compare(&offer.build.version)
                && order.is_ge()
            {
                offer.inherited = order.is_gt() && (offer.inherited || !offer.security);
                offer.security = true;
                break;
            }
        }
    }
}

/// Removes the upgrades whose phased rollout has not reached the host. Only apt can determine that.
async fn defer_phased_updates(host: &Machine, offers: &mut Vec<Offer>) -> Result<()> {
    let is_phased = |o: &Offer| o.build.phased && o.installed.is_some() && !o.security;
    if !offers.iter().any(is_phased) {
        return Ok(());
    }

    // With `-y`, the simulation would fail if a pin requests a downgrade.
    let apt = ["apt-get", "-s", "-o", "APT::Get::Assume-Yes=false"];
    let simulated = query(host, ACTION, &apt, ["dist-upgrade"]).await?;
    let changes = simulated_changes(&simulated)?;
    let reached: BTreeSet<_> = changes.iter().map(|change| change.to.to_string()).collect();
    offers.retain(|offer| !is_phased(offer) || reached.contains(&offer.build.to_string()));
    Ok(())
}

/// Removes the builds whose names dpkg accepts although they violate Debian's policy. Returns an
/// error for each such package that has an update.
fn remove_invalid_names(offers: &mut Vec<Offer>) -> Vec<UnreachableRepository> {
    let mut errors = Vec::new();
    offers.retain(|offer| {
        let id = &offer.build.id;

        let mut versions = offer.installed.iter().chain([&offer.build.version]);
        let Some(error) = versions.find_map(|v| format!("{id}={v}").parse::<PackageName>().err())
        else {
            return true;
        };

        if offer.installed.is_some() && (offer.tracked || offer.security) {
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

/// An offer with the result of its analysis.
struct Entry<'a> {
    index: usize,
    offer: &'a Offer,
    requirements: &'a Requirements,
    /// True if the build includes a security version that is newer than the installed version.
    is_fix: bool,
}

impl Entry<'_> {
    fn block(&self) -> Option<&Block> {
        let block = self.requirements.as_ref().err();
        block.or(self.offer.dependency_only.as_ref())
    }

    fn upgrade(&self, offers: &[Offer]) -> Result<PackageUpgrade> {
        let name = |text: String| {
            text.parse::<PackageName>()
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
            impact: UpdateImpact::of_package(&build.name),
            security: self.is_fix.then(|| SecurityFix {
                inherited: !self.offer.security || self.offer.inherited,
                ..SecurityFix::default()
            }),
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
    let mut last_fixed = None;
    for (index, (offer, requirements)) in offers.iter().zip(requirements).enumerate() {
        if offer.security && offer.installed.is_some() {
            last_fixed = Some(&offer.build.id);
        }
        entries.push(Entry {
            index,
            offer,
            requirements,
            is_fix: last_fixed == Some(&offer.build.id),
        });
    }

    let packages = entries.chunk_by(|a, b| a.offer.build.id == b.offer.build.id);
    let packages = packages.filter(|builds| builds.iter().all(|e| e.offer.installed.is_some()));
    let mut pending = Vec::new();
    for package in packages.clone() {
        // If a security version is blocked, the next installable version provides its fix.
        let mut lacks_fix = false;
        for entry in package {
            lacks_fix |= entry.offer.security;
            if entry.block().is_none() && (lacks_fix || !security_only) {
                pending.push(entry);
                lacks_fix = false;
            }
        }
    }

    let mut listed = BTreeMap::new();
    while let Some(entry) = pending.pop() {
        if listed.insert(entry.index, entry).is_none() {
            let requires = entry.requirements.iter().flatten();
            pending.extend(requires.filter_map(|index| entries.get(*index)));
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

        let fix = lacking.iter().find(|entry| entry.offer.security);
        let ordinary = lacking
            .iter()
            .find(|entry| entry.offer.tracked && !security_only);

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
        unreachable: Vec::new(),
    })
}
