//! Lists and resolves updates. The functions are pure.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use updates_api::PackageId;
use updates_api::api::{BlockCause, SecurityFix};
use updates_packages::{
    AvailableUpgrades, BlockedUpgrade, DryRun, PackageChange, PackageTransaction, PackageUpgrade,
};

use super::database::{Database, file_size};
use super::repository::Build;

/// The packages of a host, and the builds in the metadata of its last refresh.
pub(super) struct Catalog {
    pub database: Database,
    /// The builds of a package are sorted from the oldest to the newest version.
    pub offered: Vec<Arc<Build>>,
}

impl Catalog {
    fn installed(&self, build: &PackageId) -> Option<&PackageId> {
        self.database.builds.get(build.name())
    }

    fn providers(&self, dependency: &PackageId) -> impl DoubleEndedIterator<Item = &Arc<Build>> {
        self.offered.iter().filter(move |build| {
            build.id.name() == dependency.name() && build.id.cmp_version(dependency).is_ge()
        })
    }

    /// Completes a request with the newest build of each missing dependency.
    pub(super) fn dry_run(&self, requested: &BTreeSet<PackageId>) -> DryRun {
        let mut pending = Vec::new();
        for id in requested {
            let build = self.offered.iter().find(|build| build.id == *id);
            pending.push(build.ok_or_else(|| format!("{id} is not available"))?);
            if self
                .installed(id)
                .is_some_and(|old| old.cmp_version(id).is_gt())
            {
                return Err(format!("{id} is older than the installed build"));
            }
        }

        let mut planned: BTreeMap<_, _> = requested.iter().map(|id| (id.name(), id)).collect();
        while let Some(build) = pending.pop() {
            for dependency in build.depends.iter().filter(|d| !self.database.satisfies(d)) {
                let unmet = || {
                    format!(
                        "{} depends on {dependency}, which is not available",
                        build.id
                    )
                };
                match planned.get(dependency.name()) {
                    Some(other) if other.cmp_version(dependency).is_ge() => {}
                    Some(_) => return Err(unmet()),
                    None => {
                        let newest = self.providers(dependency).next_back().ok_or_else(unmet)?;
                        planned.insert(dependency.name(), &newest.id);
                        pending.push(newest);
                    }
                }
            }
        }

        let changes = planned.into_values().map(|to| PackageChange {
            from: self.installed(to).cloned(),
            to: to.clone(),
        });
        Ok(PackageTransaction {
            wanted: requested.clone(),
            changes: changes.filter(|c| c.from.as_ref() != Some(&c.to)).collect(),
            removed: BTreeSet::new(),
        })
    }

    /// Lists the upgrades, and the new packages that the upgrades require.
    pub(super) fn available(
        &self,
        security_only: bool,
        known_fixes: &[(PackageId, SecurityFix)],
    ) -> AvailableUpgrades {
        let upgrades = self.offered.iter().filter(|build| {
            self.installed(&build.id)
                .is_some_and(|old| old.cmp_version(&build.id).is_lt())
        });

        let mut found = AvailableUpgrades::default();
        let mut pending = Vec::new();
        for build in upgrades {
            let upgrade = self.describe(build, known_fixes);
            if security_only && upgrade.security.is_none() {
                continue;
            }
            match self.dry_run(&[build.id.clone()].into()) {
                Ok(_) => pending.push(upgrade),
                Err(message) => found.blocked.push(BlockedUpgrade {
                    upgrade: PackageUpgrade {
                        requires: Vec::new(),
                        ..upgrade
                    },
                    cause: BlockCause::KeptBack,
                    message,
                }),
            }
        }

        let mut listed: BTreeSet<_> = pending.iter().map(|u| u.package.clone()).collect();
        while let Some(upgrade) = pending.pop() {
            let required = self
                .offered
                .iter()
                .filter(|b| upgrade.requires.contains(&b.id));
            let unlisted = required.filter(|build| listed.insert(build.id.clone()));
            pending.extend(unlisted.map(|build| self.describe(build, known_fixes)));
            found.upgrades.push(upgrade);
        }
        found
            .upgrades
            .sort_by(|a, b| a.package.cmp_build(&b.package));
        found
    }

    fn describe(&self, build: &Build, known_fixes: &[(PackageId, SecurityFix)]) -> PackageUpgrade {
        let id = &build.id;
        let installed = self.installed(id);

        let mut fixes = self
            .offered
            .iter()
            .filter(|b| b.is_security_fix)
            .map(|b| &b.id)
            .chain(&build.changelog_fixes)
            .chain(known_fixes.iter().map(|(fix, _)| fix));
        let includes_fix = fixes.any(|fix| {
            fix.name() == id.name()
                && fix.cmp_version(id).is_le()
                && installed.is_some_and(|old| old.cmp_version(fix).is_lt())
        });

        // A dependency gets the smallest upgrade, or else the newest build of a new package.
        let unmet = build.depends.iter().filter(|d| !self.database.satisfies(d));
        let requires = unmet.filter_map(|dependency| match self.installed(dependency) {
            Some(_) => self.providers(dependency).next(),
            None => self.providers(dependency).next_back(),
        });

        PackageUpgrade {
            package: id.clone(),
            installed: installed.cloned(),
            published: build.published,
            download: Some(file_size(id)),
            security: includes_fix.then(|| SecurityFix {
                inherited: !build.is_security_fix,
                ..SecurityFix::default()
            }),
            requires: requires.map(|build| build.id.clone()).collect(),
        }
    }
}
