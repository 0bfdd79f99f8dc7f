//! Decides which of the offered builds a host can install, and why the other builds are blocked.

use std::collections::{BTreeMap, BTreeSet};

use updates_api::api::{BlockCause, SecurityFix};
use updates_api::{NamePattern, PackageId};

use super::graph::{Graph, Need};
use crate::rpm::catalog::{Block, Catalog, Metadata};
use crate::rpm::{arch_of, package_name};
use crate::{AvailableUpgrades, BlockedUpgrade, PackageUpgrade};

/// Lists the updates that the host lacks. An empty `repositories` selects all repositories.
pub(super) fn select_updates(
    catalog: &Catalog,
    security_only: bool,
    repositories: &[NamePattern],
) -> AvailableUpgrades {
    let selection = Selection::new(catalog, repositories);

    let mut pending: Vec<_> = selection.graph.replaced.keys().copied().collect();
    pending.retain(|new| {
        selection.is_installable(new) && (!security_only || selection.security(new).is_some())
    });
    let mut listed = BTreeMap::new();
    while let Some(new) = pending.pop() {
        listed.entry(new).or_insert_with(|| {
            let requires = selection.requires(new);
            pending.extend(&requires);
            PackageUpgrade {
                requires: requires.into_iter().cloned().collect(),
                ..selection.describe(new)
            }
        });
    }

    let mut upgrades: Vec<_> = listed.into_values().collect();
    upgrades.sort_by(|a, b| a.package.cmp_build(&b.package));
    let blocked = catalog.installed.keys().filter_map(|old| {
        let fix = selection.blocked_fix(old);
        if security_only {
            fix
        } else {
            fix.or_else(|| selection.blocked_update(old))
        }
    });
    AvailableUpgrades {
        upgrades,
        blocked: blocked.collect(),
        ..AvailableUpgrades::default()
    }
}

/// Returns the newest update of each package that no lock, vendor or priority rules out.
pub(super) fn newest_allowed(catalog: &Catalog) -> BTreeSet<PackageId> {
    let selection = Selection::new(catalog, &[]);
    let is_allowed = |new: &PackageId| {
        matches!(
            selection.blocks.get(new),
            None | Some((BlockCause::KeptBack, _))
        )
    };
    let priority = |new: &PackageId| catalog.offered.get(new).map(|b| catalog.priority(b));

    let newest = selection.graph.updates.values().filter_map(|updates| {
        let allowed = updates.iter().rev().copied().filter(|new| is_allowed(new));
        allowed.min_by_key(|new| priority(new))
    });
    newest.cloned().collect()
}

struct Selection<'a> {
    catalog: &'a Catalog,
    graph: Graph<'a>,
    needs: BTreeMap<&'a PackageId, Vec<Need<'a>>>,
    blocks: BTreeMap<&'a PackageId, Block>,
    /// The security versions of each package name, from the oldest to the newest.
    fixes: BTreeMap<&'a str, Vec<&'a PackageId>>,
}

impl<'a> Selection<'a> {
    fn new(catalog: &'a Catalog, repositories: &[NamePattern]) -> Self {
        let mut this = Self {
            catalog,
            graph: Graph::new(catalog),
            needs: BTreeMap::new(),
            blocks: BTreeMap::new(),
            fixes: BTreeMap::new(),
        };
        let mut fixes: Vec<_> = catalog.fixes.keys().collect();
        fixes.sort_by(|a, b| a.cmp_version(b));
        for fix in fixes {
            this.fixes.entry(fix.name()).or_default().push(fix);
        }

        for (new, build) in &catalog.offered {
            if !this.graph.is_lacking(new) {
                continue;
            }
            let block = repository_block(build, repositories)
                .or_else(|| catalog.blocks.get(new).cloned())
                .or_else(|| this.pin(new, build));
            this.blocks.extend(block.map(|block| (new, block)));

            // The dry run has proved that a candidate needs nothing but other candidates.
            let mut needs = this.graph.needs((new, build));
            if catalog.candidates.contains(new) {
                needs.retain(|need| need.options.iter().any(|o| catalog.candidates.contains(o)));
            }
            this.needs.insert(new, needs);
        }

        this.add_unexplained_candidates();
        // The first pass finds causes that are more specific than the refusal of the dry run.
        this.block_dependents();
        this.block_refused();
        this.block_dependents();
        this
    }

    fn is_installable(&self, new: &PackageId) -> bool {
        !self.blocks.contains_key(new)
    }

    fn updates(&self, old: &PackageId) -> &[&'a PackageId] {
        self.graph.updates.get(old).map_or(&[], Vec::as_slice)
    }

    /// Returns a block if the package manager prefers another vendor or repository. An installation
    /// of the exact build would override that preference.
    fn pin(&self, new: &PackageId, build: &Metadata) -> Option<Block> {
        let catalog = self.catalog;
        if catalog.candidates.contains(new) {
            return None;
        }

        let old = *self.graph.replaced.get(new)?;
        let candidate = self
            .updates(old)
            .iter()
            .find(|u| catalog.candidates.contains(u));
        let preferred = catalog.offered.get(candidate.map_or(old, |name| *name));

        let mut vendors = preferred.into_iter().chain(catalog.installed.get(old));
        let message = if !vendors.any(|known| known.vendor == build.vendor) {
            format!(
                "the update comes from another vendor ({}); to change the vendor, install {new} manually",
                build.vendor
            )
        } else if catalog.priority(preferred?) < catalog.priority(build) {
            format!(
                "a repository with a higher priority provides {}; change `priority` in the repository configuration",
                new.name()
            )
        } else {
            return None;
        };
        Some((BlockCause::Pinned, message))
    }

    /// Attributes new packages that no known need explains to the builds with unknown needs.
    fn add_unexplained_candidates(&mut self) {
        let mut unexplained: BTreeSet<_> = self.catalog.candidates.iter().collect();
        unexplained.retain(|new| !self.graph.replaced.contains_key(new));
        let mut pending: Vec<_> = self.graph.replaced.keys().copied().collect();
        pending.retain(|new| self.catalog.candidates.contains(new));
        while let Some(new) = pending.pop() {
            let options = self
                .needs
                .get(new)
                .into_iter()
                .flatten()
                .flat_map(|need| &need.options);
            pending.extend(options.filter(|option| unexplained.remove(**option)));
        }

        // A guess must not block an update.
        unexplained.retain(|new| self.is_installable(new));
        for build in self
            .catalog
            .offered
            .iter()
            .filter(|build| self.graph.has_unknown_needs(*build))
        {
            let needs = unexplained.iter().map(|new| Need {
                subject: new.name().to_owned(),
                options: vec![*new, build.0],
            });
            self.needs.entry(build.0).or_default().extend(needs);
        }
    }

    /// Blocks the updates that are newer than the candidate of their package.
    fn block_refused(&mut self) {
        for updates in self.graph.updates.values() {
            for new in updates
                .iter()
                .rev()
                .take_while(|new| !self.catalog.candidates.contains(new))
            {
                let message = format!(
                    "the package manager keeps the update back; to see the cause, install {new} manually"
                );
                self.blocks
                    .entry(new)
                    .or_insert((BlockCause::KeptBack, message));
            }
        }
    }

    /// Blocks every build with a need that no installable build meets.
    fn block_dependents(&mut self) {
        loop {
            let open = self
                .needs
                .iter()
                .filter(|(new, _)| self.is_installable(new));
            let blocks: Vec<_> = open
                .filter_map(|(new, needs)| Some((*new, needs.iter().find_map(|n| self.unmet(n))?)))
                .collect();
            if blocks.is_empty() {
                return;
            }
            self.blocks.extend(blocks);
        }
    }

    fn unmet(&self, need: &Need<'_>) -> Option<Block> {
        if need
            .options
            .iter()
            .any(|option| self.is_installable(option))
        {
            return None;
        }
        let subject = &need.subject;
        let message = match need
            .options
            .first()
            .and_then(|option| self.blocks.get(option))
        {
            Some((BlockCause::KeptBack, first_cause)) => first_cause.clone(),
            Some((_, cause)) => format!("the update requires {subject}, but {cause}"),
            None => format!(
                "the update requires {subject}; enable a repository that provides a suitable package, or resolve the conflict manually"
            ),
        };
        Some((BlockCause::KeptBack, message))
    }

    /// Returns the builds that `new` pulls in, with one build per package.
    fn requires(&self, new: &PackageId) -> Vec<&'a PackageId> {
        let mut required: Vec<_> = self
            .needs
            .get(new)
            .into_iter()
            .flatten()
            .filter_map(|need| {
                need.options
                    .iter()
                    .copied()
                    .find(|o| self.is_installable(o))
            })
            .filter(|other| !other.is_same_package(new))
            .collect();

        required.sort_by(|a, b| b.cmp_build(a));
        required.dedup_by(|a, b| a.is_same_package(b));
        required.reverse();
        required
    }

    fn installed(&self, new: &PackageId) -> Option<&'a PackageId> {
        self.graph
            .replaced
            .get(new)
            .copied()
            .or_else(|| self.graph.predecessor(new))
    }

    /// Returns the security versions that are newer than `old`, from the oldest to the newest.
    fn missing_fixes(&self, old: &PackageId) -> impl DoubleEndedIterator<Item = &'a PackageId> {
        self.fixes
            .get(old.name())
            .into_iter()
            .flatten()
            .copied()
            .filter(move |fix| fix.cmp_version(old).is_gt())
    }

    fn security(&self, new: &PackageId) -> Option<SecurityFix> {
        let old = self.installed(new)?;
        let missing = self.missing_fixes(old);
        let included: Vec<_> = missing.filter(|fix| includes(new, fix)).collect();
        let advisories = included
            .iter()
            .filter_map(|fix| self.catalog.fixes.get(*fix));

        let is_kernel = self.catalog.kernel_names.contains(new.name());
        let is_series_advised = included.iter().any(|fix| {
            fix.series() == new.series()
                && self
                    .catalog
                    .fixes
                    .get(*fix)
                    .is_some_and(|a| !a.ids.is_empty())
        });
        Some(SecurityFix {
            keeps_stage_delay: is_kernel && new.series() != old.series() && !is_series_advised,
            in_use: is_kernel,
            inherited: included.last()?.cmp_version(new).is_ne(),
            severity: advisories.clone().filter_map(|a| a.severity).max(),
            ..SecurityFix::named(advisories.flat_map(|a| &a.ids).cloned())
        })
    }

    fn describe(&self, new: &PackageId) -> PackageUpgrade {
        let build = self.catalog.offered.get(new);
        PackageUpgrade {
            package: new.clone(),
            installed: self.installed(new).cloned(),
            published: build.and_then(|build| build.published),
            download: build.and_then(|build| build.download),
            security: self.security(new),
            requires: Vec::new(),
        }
    }

    fn describe_blocked(&self, new: &PackageId) -> Option<BlockedUpgrade> {
        let (cause, message) = self.blocks.get(new)?.clone();
        Some(BlockedUpgrade {
            upgrade: self.describe(new),
            cause,
            message,
        })
    }

    /// Returns the newest fix for an installed build, unless an installable build includes the fix.
    fn blocked_fix(&self, old: &PackageId) -> Option<BlockedUpgrade> {
        let fix = self.missing_fixes(old).next_back()?;
        let mut fixed = self.updates(old).iter().filter(|new| includes(new, fix));
        if fixed.clone().any(|new| self.is_installable(new)) {
            return None;
        }
        if let Some(new) = fixed.next() {
            return self.describe_blocked(new);
        }

        // Of several installed kernels, only the newest counts.
        let new = package_name(old.name(), &fix.version(), &arch_of(old))?;
        (self.graph.predecessor(&new)? == old).then(|| BlockedUpgrade {
            upgrade: self.describe(&new),
            cause: BlockCause::KeptBack,
            message: format!("an advisory requires {new}, which no enabled repository offers; check the repositories and their mirrors"),
        })
    }

    /// Returns the newest update from the selected sources, if that update is blocked.
    fn blocked_update(&self, old: &PackageId) -> Option<BlockedUpgrade> {
        let newest = self.updates(old).iter().rfind(|new| {
            !matches!(
                self.blocks.get(**new),
                Some((BlockCause::RepositoryNotSelected | BlockCause::Pinned, _))
            )
        })?;
        let mut blocked = self.describe_blocked(newest)?;
        // An installable build provides any fix that this build includes.
        blocked.upgrade.security = None;
        Some(blocked)
    }
}

/// Returns true if `new` includes the security version `fix`, or obsoletes the vulnerable package.
fn includes(new: &PackageId, fix: &PackageId) -> bool {
    new.name() != fix.name() || new.cmp_version(fix).is_ge()
}

fn repository_block(build: &Metadata, selected: &[NamePattern]) -> Option<Block> {
    // The repositories of Virtuozzo Linux are named `virtuozzolinux-…` and do not match.
    let is_virtuozzo = |id: &String| id == "virtuozzo" || id.starts_with("virtuozzo-");
    let is_selected = |id: &String| selected.iter().any(|pattern| pattern.matches(id));
    let ids = &build.repositories;

    let message = if !ids.is_empty() && ids.iter().all(is_virtuozzo) {
        "Virtuozzo Hybrid Server manages the package; run Virtuozzo's updater".to_owned()
    } else if selected.is_empty() || ids.iter().any(is_selected) {
        return None;
    } else {
        let id = ids.first().map_or("of the package", String::as_str);
        format!(
            "the repository {id} is not selected; add the repository to host.packages.repositories"
        )
    };
    Some((BlockCause::RepositoryNotSelected, message))
}
