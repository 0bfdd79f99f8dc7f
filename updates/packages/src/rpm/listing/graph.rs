//! Finds the builds that an update needs. A dry run for each of hundreds of builds would take too
//! long, so the needs come from the metadata. The package manager still resolves each installation.

use std::collections::{BTreeMap, BTreeSet};

use updates_api::PackageId;

use crate::rpm::arch_of;
use crate::rpm::capability::{Dependency, marks_install_only, name_of};
use crate::rpm::catalog::{Builds, Catalog, Metadata};

/// A package change without which a build cannot be installed.
pub(super) struct Need<'a> {
    /// The unmet dependency, for messages.
    pub subject: String,
    /// The builds that meet the need, in order of preference.
    pub options: Vec<&'a PackageId>,
}

type Build<'a> = (&'a PackageId, &'a Metadata);

/// Builds by package name or capability name.
struct Index<'a>(BTreeMap<&'a str, Vec<Build<'a>>>);

impl<'a> Index<'a> {
    fn new(builds: &'a Builds, keys: impl Fn(Build<'a>) -> BTreeSet<&'a str>) -> Self {
        let mut index: BTreeMap<_, Vec<_>> = BTreeMap::new();
        for build in builds {
            for key in keys(build) {
                index.entry(key).or_default().push(build);
            }
        }
        Self(index)
    }

    fn get(&self, key: &str) -> impl Iterator<Item = Build<'a>> {
        self.0.get(key).into_iter().flatten().copied()
    }

    fn meeting(&self, dependency: &Dependency<'_>) -> impl Iterator<Item = Build<'a>> {
        dependency
            .names()
            .flat_map(|name| self.get(name))
            .filter(|(_, build)| build.meets(dependency))
    }
}

/// The relations between the installed and the offered builds.
pub(super) struct Graph<'a> {
    catalog: &'a Catalog,
    /// A map from an installed build to its updates, from the oldest to the newest version.
    pub updates: BTreeMap<&'a PackageId, Vec<&'a PackageId>>,
    /// The inverse of `updates`.
    pub replaced: BTreeMap<&'a PackageId, &'a PackageId>,
    installed_names: Index<'a>,
    installed_providers: Index<'a>,
    /// The installed builds that require or conflict with a capability.
    installed_dependents: Index<'a>,
    offered_providers: Index<'a>,
}

impl<'a> Graph<'a> {
    pub(super) fn new(catalog: &'a Catalog) -> Self {
        let provided = |(_, build): Build<'a>| build.provides.iter().map(|p| name_of(p)).collect();
        let mentioned = |(_, build): Build<'a>| {
            build
                .requires
                .iter()
                .chain(&build.conflicts)
                .filter_map(|text| Dependency::parse(text))
                .flat_map(|dependency| dependency.names().collect::<Vec<_>>())
                .collect()
        };

        let mut graph = Self {
            catalog,
            updates: BTreeMap::new(),
            replaced: BTreeMap::new(),
            installed_names: Index::new(&catalog.installed, |(name, _)| [name.name()].into()),
            installed_providers: Index::new(&catalog.installed, provided),
            installed_dependents: Index::new(&catalog.installed, mentioned),
            offered_providers: Index::new(&catalog.offered, provided),
        };

        for new in catalog.offered.keys() {
            if let Some(old) = graph.predecessor(new).or(catalog.successors.get(new)) {
                graph.replaced.insert(new, old);
                graph.updates.entry(old).or_default().push(new);
            }
        }

        for (old, updates) in &mut graph.updates {
            let is_renamed = |new: &PackageId| new.name() != old.name();
            updates.sort_by(|a, b| is_renamed(a).cmp(&is_renamed(b)).then(a.cmp_version(b)));
        }
        graph
    }

    /// Returns the newest installed build of the same package, if that build is older than `new`.
    pub(super) fn predecessor(&self, new: &PackageId) -> Option<&'a PackageId> {
        self.installed_names
            .get(new.name())
            .map(|(old, _)| old)
            .filter(|old| is_compatible(old, new))
            .max_by(|a, b| a.cmp_version(b))
            .filter(|old| old.cmp_version(new).is_lt())
    }

    /// Returns true if the offered build is an update, or a package that is not installed.
    pub(super) fn is_lacking(&self, new: &PackageId) -> bool {
        let mut installed = self.installed_names.get(new.name());
        self.replaced.contains_key(new) || !installed.any(|(old, _)| is_compatible(old, new))
    }

    /// Returns the installed build that `new` removes. Kernels are installed side by side.
    fn removed(&self, (new, build): Build<'a>) -> Option<Build<'a>> {
        if build.provides.iter().any(|p| marks_install_only(p)) {
            return None;
        }

        let old = self.replaced.get(new)?;
        self.catalog.installed.get_key_value(*old)
    }

    /// Returns the dependencies among `texts` whose condition is met.
    fn active(
        &self,
        texts: &'a BTreeSet<String>,
    ) -> impl Iterator<Item = (&'a str, Dependency<'a>)> {
        texts
            .iter()
            .filter_map(|text| Some((text.as_str(), Dependency::parse(text)?)))
            .filter(|(_, dependency)| {
                dependency.condition.is_none_or(|condition| {
                    let mut providers = self.installed_providers.get(name_of(condition));
                    providers.any(|(_, build)| build.has_capability(condition))
                })
            })
    }

    /// Returns true if the dependency is met after the installation of only `new`.
    fn is_met(&self, dependency: &Dependency<'_>, new: Build<'a>) -> bool {
        let old = self.replaced.get(new.0);
        let mut providers = self.installed_providers.meeting(dependency);
        new.1.meets(dependency)
            || providers.any(|(name, _)| Some(&name) != old || self.removed(new).is_none())
    }

    /// Returns the dependencies of `new` that the host does not meet.
    fn unmet(&self, new: Build<'a>) -> impl Iterator<Item = (&'a str, Dependency<'a>)> {
        self.active(&new.1.requires)
            .filter(move |(_, dependency)| !self.is_met(dependency, new))
    }

    /// Returns the lacking builds that meet a dependency of `dependent`. Updates come first, from
    /// the oldest. New packages start with the newest, because the package manager selects them.
    fn providers(&self, dependency: &Dependency<'_>, dependent: &PackageId) -> Vec<&'a PackageId> {
        let (mut updates, mut added): (Vec<_>, Vec<_>) = self
            .offered_providers
            .meeting(dependency)
            .filter(|(name, _)| self.is_lacking(name))
            .partition(|(name, _)| self.replaced.contains_key(name));
        updates.sort_by(|a, b| a.0.cmp_version(b.0));

        added.retain(|(name, _)| !self.catalog.blocks.contains_key(name));
        added.sort_by(|a, b| a.0.name().cmp(b.0.name()).then(b.0.cmp_version(a.0)));
        let selected = added.into_iter().min_by_key(|(name, build)| {
            (
                !self.catalog.candidates.contains(name),
                self.catalog.priority(build),
                !is_compatible(name, dependent),
                arch_of(name) != std::env::consts::ARCH && arch_of(name) != "noarch",
            )
        });
        updates
            .into_iter()
            .chain(selected)
            .map(|(name, _)| name)
            .collect()
    }

    /// Returns the capability names whose providers the catalog still lacks.
    pub(super) fn missing_names(&self) -> BTreeSet<String> {
        let Catalog {
            offered,
            candidates,
            ..
        } = self.catalog;
        let unknown = candidates.iter().filter(|new| !offered.contains_key(new));
        let mut names: BTreeSet<_> = unknown.map(|new| new.name().to_owned()).collect();

        for new in offered.iter().filter(|(new, _)| self.is_lacking(new)) {
            for (_, dependency) in self.unmet(new) {
                if self.providers(&dependency, new.0).is_empty() {
                    names.extend(dependency.names().map(str::to_owned));
                }
            }
        }
        names
    }

    pub(super) fn needs(&self, new: Build<'a>) -> Vec<Need<'a>> {
        let mut needs: Vec<_> = self
            .unmet(new)
            .map(|(text, dependency)| Need {
                subject: text.to_owned(),
                options: self.providers(&dependency, new.0),
            })
            .collect();
        if new.1.provides.is_empty() {
            return needs;
        }

        let old = self.removed(new);
        let changed = new
            .1
            .provides
            .iter()
            .chain(old.iter().flat_map(|o| &o.1.provides));
        let mut affected: BTreeMap<_, _> = changed
            .flat_map(|provided| self.installed_dependents.get(name_of(provided)))
            .chain(self.installed_names.get(new.0.name()))
            .collect();

        for (_, conflict) in self.active(&new.1.conflicts) {
            affected.extend(self.installed_providers.meeting(&conflict));
        }

        affected.retain(|name, _| self.replaced.get(new.0) != Some(name));
        for other in affected
            .into_iter()
            .filter(|other| self.breaks(new, old, *other))
        {
            let mut options: Vec<_> = self
                .updates
                .get(other.0)
                .into_iter()
                .flatten()
                .filter_map(|name| self.catalog.offered.get_key_value(*name))
                .filter(|update| !self.breaks(new, old, *update))
                .map(|(name, _)| name)
                .collect();

            // A capability can move to another package.
            for (_, dependency) in self.active(&other.1.requires) {
                if !self.is_met(&dependency, new) {
                    options.extend(
                        self.providers(&dependency, other.0)
                            .into_iter()
                            .filter(|name| name.name() != new.0.name()),
                    );
                }
            }

            needs.push(Need {
                subject: format!("an update or the removal of {}", other.0.name()),
                options,
            });
        }

        needs
    }

    /// Returns true if `other` cannot be installed after `new` has replaced `old`.
    fn breaks(&self, new: Build<'a>, old: Option<Build<'a>>, other: Build<'a>) -> bool {
        if other.0.name() == new.0.name() {
            // The architectures of a package are upgraded together.
            return !other.0.is_same_package(new.0) && other.0.cmp_version(new.0).is_ne();
        }

        let conflicts = |a: &'a Metadata, b: &Metadata| {
            self.active(&a.conflicts)
                .any(|(_, conflict)| b.meets(&conflict))
        };
        let loses_dependency = |(_, old): Build<'a>| {
            self.active(&other.1.requires).any(|(_, dependency)| {
                dependency.names().any(|name| old.has_capability(name))
                    && !other.1.meets(&dependency)
                    && !self.is_met(&dependency, new)
            })
        };
        conflicts(new.1, other.1) || conflicts(other.1, new.1) || old.is_some_and(loses_dependency)
    }

    /// Returns true if `new` may have needs that [`Self::needs`] cannot find.
    pub(super) fn has_unknown_needs(&self, (new, build): Build<'a>) -> bool {
        let old = self
            .replaced
            .get(new)
            .and_then(|old| self.catalog.installed.get(*old));
        let is_new = |text: &&String| old.is_none_or(|old| !old.requires.contains(*text));
        build.provides.is_empty()
            || build.requires.iter().filter(is_new).any(|text| {
                Dependency::parse(text).is_none_or(|dependency| dependency.condition.is_some())
            })
    }
}

/// Returns true if a build of one architecture can replace a build of the other architecture.
fn is_compatible(a: &PackageId, b: &PackageId) -> bool {
    let a = arch_of(a);
    let b = arch_of(b);
    a == b || a == "noarch" || b == "noarch"
}
