//! Finds the other builds that an offered build requires.
//!
//! apt resolves dependencies only to candidate versions, and one simulation per build would take
//! minutes. This module therefore compares each build with the installed packages. apt still
//! resolves every transaction before the installation.

use std::collections::{BTreeMap, BTreeSet};

use updates_api::api::BlockCause;

use crate::apt::control::{Build, Relation};
use crate::apt::offer::{Block, Offer};

/// The indexes of the offers that an offer requires directly, or the reason why the offer cannot be
/// installed.
pub(super) type Requirements = Result<BTreeSet<usize>, Block>;

#[derive(Default)]
pub(super) struct Installed<'a> {
    /// The packages that have or provide a name.
    providers: BTreeMap<&'a str, Vec<&'a Build>>,
    /// The packages that depend on a name or conflict with a name.
    referrers: BTreeMap<&'a str, Vec<&'a Build>>,
}

fn lookup<'a, T>(index: &'a BTreeMap<&str, Vec<T>>, name: &str) -> &'a [T] {
    index.get(name).map_or(&[], Vec::as_slice)
}

impl<'a> Installed<'a> {
    pub(super) fn new(builds: &'a [Build]) -> Self {
        let mut index = Self::default();
        for build in builds {
            for name in build.names() {
                index.providers.entry(name).or_default().push(build);
            }
            for relation in build.depends.iter().flatten().chain(&build.conflicts) {
                index
                    .referrers
                    .entry(&relation.name)
                    .or_default()
                    .push(build);
            }
        }
        index
    }

    /// Returns true if a dependency of `owner` is satisfied after the installation of `new`.
    pub(super) fn satisfies(&self, alternatives: &[Relation], owner: &Build, new: &Build) -> bool {
        let providers = alternatives
            .iter()
            .flat_map(|r| lookup(&self.providers, &r.name));
        let mut remaining = providers.filter(|build| build.id != new.id);
        new.satisfies(alternatives, owner) || remaining.any(|b| b.satisfies(alternatives, owner))
    }

    fn replaced_by(&self, new: &Build) -> Option<&'a Build> {
        lookup(&self.providers, &new.name)
            .iter()
            .copied()
            .find(|build| build.id == new.id)
    }

    /// Returns the other packages that the installation of `new` can break.
    fn affected_by(&self, new: &Build) -> impl Iterator<Item = &'a Build> + use<'a> {
        let names = self
            .replaced_by(new)
            .into_iter()
            .chain([new])
            .flat_map(Build::names);
        let rejected = new.conflicts.iter().map(|r| &r.name).chain([&new.name]);
        let affected: BTreeMap<&'a str, &'a Build> = names
            .flat_map(|name| lookup(&self.referrers, name))
            .chain(rejected.flat_map(|name| lookup(&self.providers, name)))
            .filter(|build| build.id != new.id)
            .map(|build| (build.id.as_str(), *build))
            .collect();
        affected.into_values()
    }
}

/// A change that the installation of a build makes necessary.
struct Need {
    /// The indexes of the offers that meet the need, in the order of preference.
    options: Vec<usize>,
    /// The consequence if no option can be installed.
    problem: String,
}

/// The installed packages and the offers of a host.
struct Catalog<'a> {
    installed: &'a Installed<'a>,
    /// The offers that have or provide a name, with their indexes.
    providers: BTreeMap<&'a str, Vec<(usize, &'a Offer)>>,
}

impl<'a> Catalog<'a> {
    fn needs(&self, new: &Build) -> Vec<Need> {
        let mut needs = Vec::new();
        for alternatives in &new.depends {
            if !self.installed.satisfies(alternatives, new, new) {
                let name = alternatives.first().map_or_default(ToString::to_string);
                needs.push(Need {
                    options: self.options(alternatives, new, new),
                    problem: format!("{new} depends on {name}, which is not available"),
                });
            }
        }

        let old = self.installed.replaced_by(new);
        for other in self.installed.affected_by(new) {
            let breaks = |alternatives: &[Relation], owner: &Build| {
                old.is_some_and(|old| old.satisfies(alternatives, owner))
                    && !self.installed.satisfies(alternatives, owner, new)
            };

            // An upgrade of the other package helps, unless the upgrade needs the old build too.
            let upgrade_or = |substitutes: Vec<usize>| {
                let upgrades = self.compatible(&other.name, new).filter(|(_, offer)| {
                    let build = &offer.build;
                    let unmet = |d: &Vec<Relation>| {
                        breaks(d, build) && self.options(d, build, new).is_empty()
                    };
                    build.id == other.id && !build.depends.iter().any(unmet)
                });
                Need {
                    options: upgrades
                        .map(|(index, _)| index)
                        .chain(substitutes)
                        .collect(),
                    problem: format!("{new} requires the removal of {}", other.id),
                }
            };

            if new.conflicts_with(other) {
                needs.push(upgrade_or(Vec::new()));
            } else {
                let broken = other.depends.iter().filter(|d| breaks(d, other));
                needs.extend(broken.map(|d| upgrade_or(self.options(d, other, new))));
            }
        }

        needs
    }

    /// Returns the offers that satisfy a dependency of `owner` and can be installed with `new`.
    /// Prefers the smallest upgrade of an installed package, and then the newest version of a new
    /// package, which lacks no fixes.
    fn options(&self, alternatives: &[Relation], owner: &Build, new: &Build) -> Vec<usize> {
        let mut options = Vec::new();
        for (position, relation) in alternatives.iter().enumerate() {
            for (index, offer) in self.compatible(&relation.name, new) {
                if offer.build.satisfies(alternatives, owner) {
                    let is_new = offer.installed.is_none();
                    let is_virtual = offer.build.name != relation.name;
                    let is_foreign = offer.build.id != offer.build.name;
                    let age = is_new.then_some(std::cmp::Reverse(index));
                    options.push(((is_new, position, is_virtual, is_foreign, age), index));
                }
            }
        }
        options.sort_unstable();
        options.into_iter().map(|(_, index)| index).collect()
    }

    /// Returns the offers of other packages that provide `name` and can be installed with `new`.
    fn compatible(&self, name: &str, new: &Build) -> impl Iterator<Item = (usize, &'a Offer)> {
        lookup(&self.providers, name)
            .iter()
            .copied()
            .filter(move |(_, Offer { build, .. })| {
                build.id != new.id
                    && !build.conflicts_with(new)
                    && !build.needs_other_version_of(new)
                    && !new.needs_other_version_of(build)
            })
    }
}

/// Returns the requirements of each offer. The offers of a package must be ordered from the oldest
/// to the newest version.
pub(super) fn requirements(installed: &Installed<'_>, offers: &[Offer]) -> Vec<Requirements> {
    let mut providers: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for (index, offer) in offers.iter().enumerate() {
        for name in offer.build.names() {
            providers.entry(name).or_default().push((index, offer));
        }
    }

    let catalog = Catalog {
        installed,
        providers,
    };
    let needs: Vec<_> = offers.iter().map(|o| catalog.needs(&o.build)).collect();
    let causes = root_causes(offers, &needs);

    let first_option = |need: &Need| {
        need.options
            .iter()
            .copied()
            .find(|o| !causes.contains_key(o))
    };

    let results = offers
        .iter()
        .zip(&needs)
        .enumerate()
        .map(|(index, (offer, needs))| match causes.get(&index) {
            None => Ok(needs.iter().filter_map(first_option).collect()),
            Some(cause) => Err(offer.block.clone().unwrap_or_else(|| Block {
                cause: BlockCause::KeptBack,
                message: format!("{} is kept back, because {cause}", offer.build.id),
            })),
        });
    results.collect()
}

/// Returns the indexes of the offers that cannot be installed, each with the first cause in its
/// chain of dependencies.
fn root_causes(offers: &[Offer], needs: &[Vec<Need>]) -> BTreeMap<usize, String> {
    let mut causes: BTreeMap<_, _> = offers
        .iter()
        .map(|offer| offer.block.as_ref())
        .enumerate()
        .filter_map(|(index, block)| Some((index, block?.message.clone())))
        .collect();

    loop {
        let known = causes.len();
        for (index, (offer, needs)) in offers.iter().zip(needs).enumerate() {
            let is_unmet = |need: &&Need| need.options.iter().all(|o| causes.contains_key(o));
            if let Some(need) = needs.iter().find(is_unmet) {
                let inherited = need.options.first().and_then(|o| causes.get(o)).cloned();
                causes.entry(index).or_insert_with(|| {
                    inherited.unwrap_or_else(|| {
                        format!(
                            "{}; review the change with `apt-get install {}` on the host",
                            need.problem, offer.build
                        )
                    })
                });
            }
        }

        if causes.len() == known {
            return causes;
        }
    }
}
