//! Decides which builds the holds, pins and update policy of a host allow.

use std::collections::{BTreeMap, BTreeSet};

use updates_api::api::{BlockCause, SecurityFix};

use crate::apt::control::Build;
use crate::apt::policy::{Exclusions, Policy};
use crate::apt::release::{is_own_release, provides_fixes};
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
    /// False if the update policy omits the repository, or if a phased rollout omits the host.
    pub selected: bool,
    /// The setting that prevents every installation of the build.
    pub block: Option<Block>,
    /// The setting that allows the build only as a dependency of another update.
    pub dependency_only: Option<Block>,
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

        let mut offers = Vec::new();
        let mut above_candidate = true;
        for version in table.newer() {
            let build = builds.remove(&format!("{}={}", table.id, version.number))?;
            above_candidate &= table.candidate.as_ref() != Some(&version.number);

            let pinned = above_candidate || version.priority < priority;
            let regular = version.sources.iter().any(|s| {
                s.priority >= DEFAULT_PRIORITY && (has_own_pin || is_own_release(s, self.release))
            });
            let is_marked = table.installed.is_some()
                && version
                    .sources
                    .iter()
                    .any(|source| provides_fixes(source, self.release));
            offers.push(Offer {
                installed: table.installed.clone(),
                adds_fix: is_marked,
                security: is_marked.then(SecurityFix::default),
                tracked: !pinned || regular,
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
