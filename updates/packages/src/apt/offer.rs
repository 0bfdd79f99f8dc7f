//! Decides which builds the holds, pins and update policy of a host allow.

use std::collections::{BTreeMap, BTreeSet};

use updates_api::api::{BlockCause, SecurityFix};

use crate::apt::control::Build;
use crate::apt::policy::{Exclusions, Policy};
use crate::apt::release::{is_own_release, is_updates_suite, provides_fixes};
use crate::apt::versions::{DEFAULT_PRIORITY, Version, VersionTable};
use crate::distribution::Release;

/// The reason why a build cannot be installed.
#[derive(Debug, Clone)]
pub(super) struct Block {
    pub cause: BlockCause,
    /// The details of the cause, and the remedy.
    pub message: String,
}

/// A build that a repository offers, and that is newer than the installed build, if any.
#[derive(Debug)]
#[expect(clippy::struct_excessive_bools, reason = "the facts are independent")]
pub(super) struct Offer {
    pub build: Build,
    pub installed: Option<String>,
    /// True if the build has a fix that neither the installed build nor an older offer has.
    pub adds_fix: bool,
    /// All fixes of the build that the host lacks.
    pub security: Option<SecurityFix>,
    /// True if apt normally takes the updates of the package from the repository of the build. False,
    /// for example, for the backport of a package that was installed from the main archive.
    pub tracked: bool,
    /// True if the build is in the distribution's `-updates` suite, but in no security archive. For an
    /// installed package, a security archive must also have another version.
    pub in_updates_suite: bool,
    /// False if the update policy omits the repository, or if a phased rollout omits the host.
    pub selected: bool,
    /// The setting that prevents every installation of the build.
    pub block: Option<Block>,
    /// The setting that allows the build only as a dependency of another update.
    pub dependency_only: Option<Block>,
}

impl Offer {
    /// Returns true if the changelogs of the dependencies can show that a kernel is a fix, even if the
    /// kernel is blocked. Ubuntu names the CVEs only in the package with the modules, which the
    /// metapackage requires through the package with the image.
    pub(super) fn can_lead_to_kernel_changelog(&self, kernel_ids: &BTreeSet<String>) -> bool {
        self.in_updates_suite && (self.installed.is_none() || kernel_ids.contains(&self.build.id))
    }
}

/// The settings of a host that restrict updates.
pub(super) struct Restrictions<'a> {
    pub policy: &'a Policy,
    pub release: Option<&'a Release>,
    pub exclusions: Exclusions,
    pub held: &'a BTreeSet<String>,
}

impl Restrictions<'_> {
    /// Returns the offers for a package, oldest version first. Takes their records out of `builds`,
    /// whose keys have the format `name=version`. Returns `None` if a record is missing.
    pub(super) fn offers(
        &self,
        table: &VersionTable<'_>,
        builds: &mut BTreeMap<String, Build>,
    ) -> Option<Vec<Offer>> {
        let installed = table
            .versions
            .iter()
            .filter(|v| Some(&v.number) == table.installed.as_ref());
        let selected = table.newer().filter(|version| self.selects(version));
        let priority = selected
            .chain(installed)
            .map(|v| v.priority)
            .fold(1, i32::max);
        let has_own_pin = table.has_own_pin();
        let is_secured = |version: &Version<'_>| {
            version
                .sources
                .iter()
                .any(|source| provides_fixes(source, self.release))
        };
        let is_maintained = table.installed.is_none() || table.versions.iter().any(is_secured);

        let mut offers = Vec::new();
        let mut above_candidate = true;
        for version in table.newer() {
            let build = builds.remove(&format!("{}={}", table.id, version.number))?;
            above_candidate &= table.candidate.as_ref() != Some(&version.number);

            let pinned = above_candidate || version.priority < priority;
            let regular = version.sources.iter().any(|s| {
                s.priority >= DEFAULT_PRIORITY && (has_own_pin || is_own_release(s, self.release))
            });
            let is_marked = table.installed.is_some() && is_secured(version);
            let in_updates_suite = is_maintained
                && !is_secured(version)
                && version
                    .sources
                    .iter()
                    .any(|source| is_updates_suite(source, self.release));
            offers.push(Offer {
                installed: table.installed.clone(),
                adds_fix: is_marked,
                security: is_marked.then(SecurityFix::default),
                tracked: !pinned || regular,
                in_updates_suite,
                selected: self.selects(version),
                block: self.block(&build, version, pinned),
                dependency_only: self.whitelist_block(&build),
                build,
            });
        }

        offers.reverse();
        Some(offers)
    }

    fn selects(&self, version: &Version<'_>) -> bool {
        version.sources.iter().any(|s| self.policy.selects(s))
    }

    fn block(&self, build: &Build, version: &Version<'_>, pinned: bool) -> Option<Block> {
        let id = &build.id;
        let (cause, message) = if self.held.contains(id) {
            let message = format!("{id} is on hold; run `apt-mark unhold {id}` on the host");
            (BlockCause::Held, message)
        } else if self.exclusions.blacklisted.contains(&build.name) {
            let message = format!(
                "{id} is in the Package-Blacklist of unattended-upgrades; remove the entry, or set \
                 host.packages.ignoreHostPolicy"
            );
            (BlockCause::Excluded, message)
        } else if !self.selects(version) {
            let names: Vec<_> = version
                .sources
                .iter()
                .take(1)
                .flat_map(|s| s.names())
                .filter(|name| !name.is_empty())
                .collect();
            let message = format!(
                "the repository of {build} ({}) is not selected; add the repository to {}",
                names.join(", "),
                self.policy.repository_setting()
            );
            (BlockCause::RepositoryNotSelected, message)
        } else if pinned {
            let message = format!(
                "a pin or APT::Default-Release rules out {build}; inspect the priorities with \
                 `apt-cache policy {id}` on the host, and change them in /etc/apt"
            );
            (BlockCause::Pinned, message)
        } else if self.policy.strict_whitelist {
            return self.whitelist_block(build);
        } else {
            return None;
        };
        Some(Block { cause, message })
    }

    fn whitelist_block(&self, build: &Build) -> Option<Block> {
        let name = self.exclusions.not_whitelisted.get(&build.name)?;
        Some(Block {
            cause: BlockCause::Excluded,
            message: format!(
                "{name} is not in the Package-Whitelist of unattended-upgrades; add the package, \
                 or set host.packages.ignoreHostPolicy"
            ),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::apt::versions::parse_sources;

    /// Returns [`Offer::in_updates_suite`] for version 2, given the suites of the versions 1 and 2.
    fn in_updates_suite(old: &str, new: &str) -> bool {
        let suites = [
            ("Ubuntu", "noble"),
            ("Ubuntu", "noble-security"),
            ("Ubuntu", "noble-updates"),
            ("Vendor", "vendor-updates"),
        ]
        .map(|(origin, suite)| {
            format!(" 500 {suite}\n     release o={origin},a={suite},n=noble\n")
        });
        let sources = parse_sources(&suites.concat());
        let table = format!(
            "meta:\n  Installed: 1\n  Candidate: 2\n  Version table:\n     2 500\n        \
             500 {new}\n *** 1 500\n        500 {old}\n"
        );
        let tables = VersionTable::parse_all(&table, &sources).unwrap();

        let release = Release::parse("ID=ubuntu\nVERSION_ID=24.04\nVERSION_CODENAME=noble\n");
        let restrictions = Restrictions {
            policy: &Policy::default(),
            release: release.as_ref(),
            exclusions: Exclusions::default(),
            held: &BTreeSet::new(),
        };
        let builds = Build::parse_all("Package: meta\nVersion: 2", "amd64").unwrap();
        let mut builds = builds.into_iter().map(|b| (b.to_string(), b)).collect();
        restrictions.offers(&tables[0], &mut builds).unwrap()[0].in_updates_suite
    }

    #[test]
    fn the_updates_suite_counts_only_next_to_a_security_archive() {
        assert!(in_updates_suite("noble-security", "noble-updates"));
        assert!(!in_updates_suite("noble", "noble-updates"));
        for other in ["noble", "noble-security", "vendor-updates"] {
            assert!(!in_updates_suite("noble-security", other), "{other}");
        }
    }
}
