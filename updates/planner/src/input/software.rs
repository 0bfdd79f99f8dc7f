//! The one view of a node's software: what the node has installed, runs, and has yet to boot.
//!
//! Every answer is a selection from the same [`layers`], checked against the last report of the node.

use std::collections::{BTreeSet, HashSet};

use jiff::Timestamp;
use updates_api::api::{
    Change, Disruption, Drain, Layer, Period, RecordState, Rollbacks, Tristate, UpdateManagerSpec,
    UpdateTransaction, Version, Work, describe_versions, installed_updates, layers,
};
use updates_api::time_format::TIME_FORMAT;
use updates_api::{PackageId, TransactionId};

use super::{NodeInput, PlanInput, versions};

#[derive(Clone, Copy)]
pub(crate) struct Software<'a, 'n> {
    pub(super) node: &'n NodeInput<'a>,
}

/// Returns true if `period` has put software into service. A Plan or a command cannot be tested or undone.
fn activates(period: &Period) -> bool {
    (period.change.installs() || period.change == Change::Reboot)
        && period.result.has_passed()
        && period.versions.iter().any(is_software)
}

/// Returns true if the versions of `period` take effect only with a drain.
pub(crate) fn needs_drain(period: &Period) -> bool {
    Disruption::of_installed(period.packages(), period.booted).drain() == Drain::Yes
}

/// Describes an update, as in `openssl=3.5.4 on 2027-01-10 01:02 UTC`.
pub(crate) fn describe(update: &Layer<'_>, spec: &UpdateManagerSpec) -> String {
    let versions = update.versions.iter().copied().cloned().collect();
    let time = spec.format_time(update.period.since.0, TIME_FORMAT);
    format!("{} on {time}", describe_versions(&versions))
}

fn is_software(version: &Version) -> bool {
    matches!(
        version,
        Version::Package(_) | Version::Kernel(_) | Version::Patch(_)
    )
}

impl<'a> Software<'a, '_> {
    fn layers(self) -> impl Iterator<Item = Layer<'a>> + use<'a> {
        layers(self.node.evidence().iter())
    }

    /// Returns the updates whose packages the node still has, newest first. A newer version replaces a
    /// package, and a listed version is not installed.
    pub(crate) fn installed(self) -> Vec<Layer<'a>> {
        let mut updates: Vec<_> = self.layers().filter(Layer::is_installed_update).collect();

        // The period of a later boot repeats these packages, but only their own update can be rolled back.
        let mut deferred = HashSet::new();
        for update in updates.iter_mut().rev() {
            update
                .versions
                .retain(|version| !deferred.contains(version));
            if update.period.owes_boot {
                deferred.extend(update.versions.iter().copied());
            }
        }

        let listed: HashSet<_> = self
            .node
            .listed_packages()
            .iter()
            .map(|build| &build.name)
            .collect();
        let installing = self.node.transaction().filter(|t| t.host_modified());
        let mut newer: HashSet<_> = installing
            .into_iter()
            .flat_map(|t| &t.packages)
            .map(PackageId::package)
            .collect();
        for update in &mut updates {
            update.versions.retain(|version| {
                let package = version.os_package();
                package
                    .is_some_and(|build| !listed.contains(build) && newer.insert(build.package()))
            });
        }
        updates
    }

    /// Returns the installations and reboots that have passed their checks, newest first. Each has the
    /// versions that the node still runs, and at least one.
    pub(crate) fn active(self) -> Vec<Layer<'a>> {
        let running = self.node.status().map(|status| &status.kernel);
        let (mut replaced, mut has_kernel) = (HashSet::new(), false);

        let mut layers: Vec<_> = self
            .layers()
            .filter(|layer| activates(layer.period))
            .collect();
        layers.retain_mut(|layer| {
            let runs_other_kernel = has_kernel || layer.period.owes_boot;
            layer.versions.retain(|version| match version {
                _ if version.is_kernel() && runs_other_kernel => false,
                Version::Package(package) => replaced.insert(package.package()),
                Version::Kernel(release) => running == Some(release),
                _ => is_software(version),
            });
            has_kernel |= layer.versions.iter().any(|version| version.is_kernel());
            !layer.versions.is_empty()
        });
        layers
    }

    /// Returns the versions that earlier updates have installed, and whose required reboot has not happened.
    pub(crate) fn unbooted(self) -> BTreeSet<&'a Version> {
        let is_current = self.node.status().is_some_and(|status| {
            status.reboot.needed == Tristate::No && status.boot_id.as_ref() == self.known_boot()
        });
        let owes_nothing = self.node.evidence().iter().all(|period| !period.owes_boot);
        let mut versions = BTreeSet::<&Version>::new();
        if owes_nothing || is_current && self.node.transaction().is_none() {
            return versions;
        }

        // The reboot starts only the latest kernel, and only the latest version of each package.
        let mut replaced = HashSet::new();
        for mut layer in self.layers() {
            layer.versions.retain(|version| match version.os_package() {
                Some(build) if layer.period.change.installs() && !build.is_kernel() => {
                    replaced.insert(build.package())
                }
                _ => true,
            });
            if !layer.owes_boot {
                continue;
            }

            let has_release = versions.iter().any(|v| matches!(v, Version::Kernel(_)));
            let has_kernel = versions
                .iter()
                .filter_map(|v| v.os_package())
                .any(PackageId::is_kernel);
            versions.extend(layer.versions.into_iter().filter(|version| match version {
                Version::Kernel(_) => !has_release,
                _ => !(has_kernel && version.is_kernel()),
            }));
        }
        versions
    }

    /// Returns the versions that the node lacks, is installing or has not booted.
    pub(crate) fn lacking(self) -> BTreeSet<Version> {
        versions::outstanding(self.node)
            .chain(versions::pending_kernel(self.node).map(Version::of_kernel))
            .collect()
    }

    /// Returns the installations and reboots that have passed their checks, even if the node no longer has
    /// their versions.
    pub(crate) fn passed(self) -> impl Iterator<Item = &'a Period> + use<'a> {
        self.node
            .evidence()
            .iter()
            .filter(|period| activates(period))
    }

    pub(crate) fn last_installation(self) -> Option<&'a Period> {
        self.node
            .evidence()
            .iter()
            .rfind(|period| period.change.installs())
    }

    /// Returns the boot ID of the host at its last recorded change.
    pub(crate) fn known_boot(self) -> Option<&'a updates_api::BootId> {
        self.node.evidence().last()?.boot_id.as_ref()
    }

    /// Returns the kernel packages that a rollback has stopped together with the release `kernel`.
    pub(crate) fn stopped_with(self, kernel: &Version) -> Vec<&'a Version> {
        let mut rollbacks = self
            .node
            .evidence()
            .iter()
            .filter(|p| p.change.rolls_back());
        let rollback = rollbacks.rfind(|period| period.versions.contains(kernel));
        let versions = rollback.into_iter().flat_map(|period| &period.versions);
        versions.filter(|version| version.is_kernel()).collect()
    }

    pub(crate) fn runs_any(self, versions: &BTreeSet<Version>) -> bool {
        self.active()
            .iter()
            .any(|layer| layer.includes_any(versions))
    }

    /// Returns the newest active layer that has one of the `versions`, and that needed no further boot.
    pub(crate) fn newest_with(self, versions: &BTreeSet<Version>) -> Option<Layer<'a>> {
        let mut layers = self.active().into_iter();
        layers.find(|layer| !layer.period.owes_boot && layer.includes_any(versions))
    }

    /// Returns true if the host has booted in or after `period`.
    pub(crate) fn has_booted_with(self, period: &Period) -> bool {
        let mut periods = self.node.evidence().iter();
        periods.any(|later| later.has_boot() && later.since >= period.since)
    }

    /// Returns the last period if that is an unplanned boot, and the first boot since an update.
    pub(crate) fn first_boot(self) -> Option<&'a Period> {
        let boot = self.node.evidence().last()?;
        (boot.change == Change::UnplannedBoot && self.first_before(boot).is_some()).then_some(boot)
    }

    /// Returns the oldest update that the node still runs, and that had no boot before `boot`.
    pub(crate) fn first_before(self, boot: &Period) -> Option<&'a Period> {
        let mut earlier = self.node.evidence().iter().filter(|p| p.since < boot.since);
        let previous = earlier.rfind(|period| period.has_boot());

        let mut periods = self.active().into_iter().map(|layer| layer.period);
        periods.rfind(|period| {
            period.since < boot.since && previous.is_none_or(|last| last.since < period.since)
        })
    }

    /// Returns true if the last rollback has not cured the node checks, and no update has passed since.
    pub(crate) fn fails_without_update(self) -> bool {
        let periods = self.node.evidence().iter().rev();
        let mut periods = periods.take_while(|period| !activates(period));
        let last = periods.find(|p| p.change == Change::Relapse || p.change.rolls_back());
        last.is_some_and(|last| last.result.has_failed() && !last.result.is_workload_failure())
    }

    /// Returns the periods whose versions go into service at the end of `t`, newest first. The trials of a
    /// search share one drain and one baseline.
    pub(crate) fn activated_by(self, t: &'a UpdateTransaction) -> Vec<&'a Period> {
        let own = t
            .periods
            .first()
            .filter(|period| t.periods.len() == 1 && activates(period));
        let trials = self
            .active()
            .into_iter()
            .map(|layer| layer.period)
            .filter(|period| {
                let baseline = t.baseline.as_ref();
                t.work == Work::Trial
                    && baseline.is_some_and(|baseline| baseline.at <= period.since)
            });
        own.into_iter().chain(trials).collect()
    }

    /// Returns the start of the outage and the last update, if the node has gone down during the watch of
    /// that update.
    pub(crate) fn before_outage(self, spec: &UpdateManagerSpec) -> Option<(Timestamp, Layer<'a>)> {
        if self.node.ready || self.node.transaction().is_some() {
            return None;
        }

        let since = self.node.unready_since?;
        let update = self.active().into_iter().next()?;
        let was_watched = self.node.watch().is_some()
            || since.duration_since(update.period.since.0) < spec.health_checks.watch_time.get();
        was_watched.then_some((since, update))
    }

    /// Returns the updates with one of the `versions` that the node can roll back automatically, newest first.
    pub(crate) fn reversible_updates(
        self,
        versions: &BTreeSet<Version>,
        input: &PlanInput<'_>,
    ) -> Vec<TransactionId> {
        if self.node.rollback_policy(input.spec) == Rollbacks::Manual {
            return Vec::new();
        }

        self.installed()
            .iter()
            .filter(|update| self.is_reversible(update) && update.includes_any(versions))
            .map(|update| update.period.transaction.clone())
            .collect()
    }

    fn is_reversible(self, update: &Layer<'_>) -> bool {
        let record = self.node.rollback_record(&update.period.transaction);
        record.is_some_and(|record| record.state == RecordState::Available)
    }

    /// Returns the packages of earlier updates that had their first boot together with `versions`, and that
    /// the node can roll back.
    pub(crate) fn first_booted_with(self, versions: &BTreeSet<Version>) -> BTreeSet<Version> {
        let evidence = self.node.evidence();
        let Some(boot) = evidence.iter().rposition(|period| {
            activates(period) && period.booted && !period.versions.is_disjoint(versions)
        }) else {
            return BTreeSet::new();
        };

        installed_updates(evidence.iter().take(boot))
            .iter()
            .filter(|update| !update.has_good_boot && self.is_reversible(update))
            .flat_map(Layer::packages)
            .map(|package| Version::Package(package.clone()))
            .collect()
    }
}
