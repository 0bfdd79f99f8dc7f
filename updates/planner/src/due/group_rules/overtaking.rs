//! The conditions under which a node installs an overdue build ahead of an earlier group. Without
//! this exception, a repository that replaces every build between the maintenance windows of two
//! groups would starve the later group.

use std::collections::{HashMap, HashSet};

use updates_api::PackageId;
use updates_api::api::GroupUpdates;

/// Name and architecture of a package.
type Package<'a> = (&'a str, Option<&'a str>);

pub(crate) fn newest_tested(updates: &[GroupUpdates]) -> HashMap<Package<'_>, &PackageId> {
    let mut newest = HashMap::new();
    for build in updates
        .iter()
        .filter(|u| u.since.is_some() && !u.untested)
        .flat_map(|updates| &updates.packages)
    {
        let known = newest.entry(build.package()).or_insert(build);
        if build.cmp_version(known).is_gt() {
            *known = build;
        }
    }
    newest
}

/// The relation of an earlier group to the builds that the group has not installed.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Precedence {
    /// The group needs no approval, and waits for its maintenance window.
    WindowClosed,
    /// The group can install the builds now, or needs an approval.
    Local,
    /// An upstream cluster may have banned or stopped the builds.
    Upstream,
}

/// The progress of one earlier group or upstream cluster, by package.
pub(super) struct Progress<'a> {
    tested: HashMap<Package<'a>, &'a PackageId>,
    lacked: HashSet<Package<'a>>,
    /// Builds that an overdue update may include without waiting for this group.
    pub(super) released: HashSet<&'a PackageId>,
}

impl<'a> Progress<'a> {
    /// `is_done` returns true for the updates for which only the soak time remains.
    pub(super) fn new(
        updates: &'a [GroupUpdates],
        precedence: Precedence,
        is_done: impl Fn(&GroupUpdates) -> bool,
    ) -> Self {
        let tested = newest_tested(updates);
        let lacked: HashSet<_> = updates
            .iter()
            .filter(|updates| updates.since.is_none())
            .flat_map(|updates| updates.packages.iter().map(PackageId::package))
            .collect();

        let mut released = HashSet::new();
        for updates in updates {
            for build in &updates.packages {
                let package = build.package();
                let may_pass = match precedence {
                    Precedence::WindowClosed => true,
                    Precedence::Local => {
                        !lacked.contains(&package) && !tested.contains_key(&package)
                    }
                    Precedence::Upstream => false,
                };
                if may_pass || is_done(updates) {
                    released.insert(build);
                }
            }
        }

        Self {
            tested,
            lacked,
            released,
        }
    }

    /// Returns true if the group has tested a sound build that is newer than `installed`, or has no
    /// use for the package.
    pub(super) fn is_ahead_of(
        &self,
        installed: &PackageId,
        is_sound: impl Fn(&PackageId) -> bool,
    ) -> bool {
        match self.tested.get(&installed.package()) {
            Some(tested) => tested.cmp_version(installed).is_gt() && is_sound(tested),
            None => !self.lacked.contains(&installed.package()),
        }
    }
}
