//! The only replay of a node's periods: what the node has installed, has booted and has passed.

use std::collections::{BTreeSet, HashSet};

use super::period::{Change, MAX_NODE_PERIODS, MIN_KEPT_UPDATES, Period, PeriodResult};
use crate::PackageId;
use crate::api::baseline::Probe;
use crate::api::version::Version;

/// Maximum number of versions in the older evidence of one node. A point release has up to 500.
const MAX_NODE_VERSIONS: usize = 2048;

/// An installation or a reboot, with what has happened to its versions since.
#[derive(Debug)]
#[expect(clippy::struct_excessive_bools, reason = "the fields are independent")]
pub struct Layer<'a> {
    pub period: &'a Period,
    /// The versions that no later rollback has removed.
    pub versions: Vec<&'a Version>,
    /// True if a part of the versions takes effect only with the next boot.
    pub owes_boot: bool,
    /// True if the host has booted with the versions, and has passed its node checks in that boot.
    pub has_good_boot: bool,
    /// True if the controller has requested such a boot. Only then has the node been compared with its
    /// state before the boot.
    pub has_compared_boot: bool,
    /// True if all probes have passed since the change.
    pub is_verified: bool,
    /// The probes that have not run since the change.
    pub unchecked: Vec<Probe>,
}

impl<'a> Layer<'a> {
    /// Returns the operating system's packages among the `versions`.
    pub fn packages(&self) -> impl Iterator<Item = &'a PackageId> {
        self.versions
            .iter()
            .filter_map(|version| version.os_package())
    }

    pub fn includes_any(&self, versions: &BTreeSet<Version>) -> bool {
        self.versions
            .iter()
            .any(|version| versions.contains(version))
    }

    /// Returns true if no rollback has removed a package.
    pub(crate) fn is_complete(&self) -> bool {
        self.packages().count() == self.period.packages().count()
    }

    /// Returns true if the change has installed packages that remain.
    pub fn is_installed_update(&self) -> bool {
        self.period.change.installs() && self.packages().next().is_some()
    }
}

/// Returns the layers of one node, newest first. The `periods` start with the oldest.
pub fn layers<'a>(
    periods: impl DoubleEndedIterator<Item = &'a Period>,
) -> impl Iterator<Item = Layer<'a>> {
    let mut removed = HashSet::new();
    let (mut has_passed, mut is_verified) = (false, false);
    let (mut has_booted, mut has_good_boot, mut has_compared_boot) = (false, false, false);
    let mut unchecked = Probe::ALL.to_vec();

    periods.rev().filter_map(move |period| {
        if period.result.has_passed() && period.change != Change::UnplannedBoot {
            has_passed = true;
            is_verified |= period.skipped.is_empty() && period.result != PeriodResult::Incomplete;
            unchecked.retain(|probe| period.skipped.contains(probe));
        }
        has_booted |= period.has_boot() && !period.owes_boot;
        has_good_boot |= has_passed && period.has_boot();
        has_compared_boot |= period.booted
            && period.result.has_passed()
            && !matches!(period.change, Change::UnplannedBoot | Change::Check);

        if period.change.rolls_back() {
            removed.extend(&period.versions);
        }
        let installs = period.change.installs() && period.result != PeriodResult::ChangeRefused;
        (installs || period.change == Change::Reboot).then(|| Layer {
            period,
            versions: period
                .versions
                .iter()
                .filter(|v| !removed.contains(v))
                .collect(),
            owes_boot: period.owes_boot && !has_booted,
            has_good_boot,
            has_compared_boot,
            is_verified,
            unchecked: period
                .skipped
                .iter()
                .copied()
                .filter(|p| unchecked.contains(p))
                .collect(),
        })
    })
}

/// Returns the layers whose packages remain installed after the `periods` of one node, newest first.
pub fn installed_updates<'a>(
    periods: impl DoubleEndedIterator<Item = &'a Period>,
) -> Vec<Layer<'a>> {
    layers(periods).filter(Layer::is_installed_update).collect()
}

/// Removes the periods of one node that precede both its last good boot and its last five updates. At the
/// size limit, also removes the oldest of the other periods.
pub(crate) fn limit_size(periods: &mut Vec<Period>) {
    // The watch covers the updates of a day.
    let is_recent = |period: &Period| {
        periods
            .last()
            .is_some_and(|last| last.since.0.duration_since(period.since.0).as_hours() < 24)
    };
    let updates = installed_updates(periods.iter());
    let obsolete = updates
        .iter()
        .skip(MIN_KEPT_UPDATES)
        .find(|update| update.has_good_boot && !is_recent(update.period));
    if let Some(last) = obsolete.and_then(|update| {
        periods
            .iter()
            .rposition(|p| p.transaction == update.period.transaction)
    }) {
        periods.drain(..=last);
    }

    let mut versions = 0;
    let newest = periods
        .iter()
        .rev()
        .take(MAX_NODE_PERIODS)
        .take_while(|period| {
            let has_room = versions < MAX_NODE_VERSIONS;
            versions += period.versions.len();
            has_room
        });

    let surplus = periods.len() - newest.count();
    periods.drain(..surplus);
}
