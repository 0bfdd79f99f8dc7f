//! The versions that a node runs after its earlier updates, according to its evidence.

use std::collections::{BTreeSet, HashSet};

use jiff::Timestamp;
use updates_api::TransactionId;
use updates_api::api::{
    Change, InstalledUpdate, Period, PeriodResult, RecordState, Rollbacks, UpdateManagerSpec,
    UpdateTransaction, Version, Work, installed_updates,
};

use super::{NodeInput, PlanInput, versions};

/// An installation or a reboot that has passed its checks.
pub(crate) struct Activation<'a> {
    pub(crate) period: &'a Period,
    /// The versions that no later change has removed or replaced. Never empty.
    pub(crate) versions: Vec<&'a Version>,
}

impl Activation<'_> {
    /// Returns false if a part of the update takes effect only with the next boot.
    pub(crate) fn is_complete(&self) -> bool {
        self.period.result != PeriodResult::AwaitsReboot
    }

    pub(crate) fn includes_any(&self, versions: &BTreeSet<Version>) -> bool {
        self.versions
            .iter()
            .any(|version| versions.contains(version))
    }
}

/// Returns true if `period` has put software into service. A Plan or a command cannot be tested or undone.
pub(crate) fn activates(period: &Period) -> bool {
    (period.change.installs() || period.change == Change::Reboot)
        && period.result.has_passed()
        && period.versions.iter().any(is_software)
}

/// Returns true if the versions of `period` take effect only with a drain.
pub(crate) fn needs_drain(period: &Period) -> bool {
    period.booted
        || period
            .packages()
            .any(|package| updates_api::UpdateImpact::of_package(package.name()).is_some())
}

fn is_software(version: &Version) -> bool {
    matches!(
        version,
        Version::Package(_) | Version::Kernel(_) | Version::Patch(_)
    )
}

/// Returns the activations of a node, newest first.
pub(crate) fn of_node<'a>(node: &NodeInput<'a>) -> Vec<Activation<'a>> {
    let mut activations = Vec::new();
    let (mut removed, mut replaced, mut has_kernel) = (HashSet::new(), HashSet::new(), false);

    for period in node.evidence().iter().rev() {
        if period.change.rolls_back() {
            removed.extend(&period.versions);
        }
        if !activates(period) {
            continue;
        }

        let versions: Vec<_> = period
            .versions
            .iter()
            .filter(|version| match version {
                _ if removed.contains(version)
                    || version.is_kernel()
                        && (has_kernel || period.result == PeriodResult::AwaitsReboot) =>
                {
                    false
                }
                Version::Package(package) => replaced.insert(package.package()),
                Version::Kernel(release) => node
                    .status()
                    .is_some_and(|status| status.kernel == *release),
                _ => is_software(version),
            })
            .collect();
        has_kernel |= versions.iter().any(|version| version.is_kernel());
        if !versions.is_empty() {
            activations.push(Activation { period, versions });
        }
    }
    activations
}

/// Returns the periods whose versions go into service at the end of `t`, newest first. The trials of a search share
/// one drain and one baseline.
pub(crate) fn of_transaction<'a>(
    node: &NodeInput<'a>,
    t: &'a UpdateTransaction,
) -> Vec<&'a Period> {
    let own = t
        .periods
        .first()
        .filter(|period| t.periods.len() == 1 && activates(period));
    let trials = of_node(node)
        .into_iter()
        .map(|activation| activation.period)
        .filter(|period| {
            t.work == Work::Trial
                && t.baseline
                    .as_ref()
                    .is_some_and(|baseline| baseline.at <= period.since)
        });
    own.into_iter().chain(trials).collect()
}

/// Returns the start of the outage and the last update, if `node` has gone down during the watch of that update.
pub(crate) fn before_outage<'a>(
    node: &NodeInput<'a>,
    spec: &UpdateManagerSpec,
) -> Option<(Timestamp, Activation<'a>)> {
    if node.ready || node.transaction().is_some() {
        return None;
    }

    let since = node.unready_since?;
    let update = of_node(node).into_iter().next()?;
    let was_watched = node.watch().is_some()
        || since.duration_since(update.period.since.0) < spec.health_checks.watch_time.get();
    was_watched.then_some((since, update))
}

pub(crate) fn runs_any(node: &NodeInput<'_>, versions: &BTreeSet<Version>) -> bool {
    of_node(node)
        .iter()
        .any(|activation| activation.includes_any(versions))
}

/// Returns the versions that `node` lacks, is installing or has not booted.
pub(crate) fn lacking(node: &NodeInput<'_>) -> BTreeSet<Version> {
    versions::outstanding(node)
        .chain(versions::pending_kernel(node).map(Version::of_kernel))
        .collect()
}

/// Returns the newest complete activation of `node` that has one of the `versions`.
pub(crate) fn newest_with<'a>(
    node: &NodeInput<'a>,
    versions: &BTreeSet<Version>,
) -> Option<Activation<'a>> {
    of_node(node)
        .into_iter()
        .find(|activation| activation.is_complete() && activation.includes_any(versions))
}

/// Returns true if the host has booted in or after `period`.
pub(crate) fn has_booted_with(node: &NodeInput<'_>, period: &Period) -> bool {
    node.evidence()
        .iter()
        .any(|later| later.has_boot() && later.since >= period.since)
}

/// Returns the updates with one of the `versions` that `node` can roll back automatically, newest first.
pub(crate) fn reversible_updates(
    node: &NodeInput<'_>,
    versions: &BTreeSet<Version>,
    input: &PlanInput<'_>,
) -> Vec<TransactionId> {
    if node.rollback_policy(input.spec) == Rollbacks::Manual {
        return Vec::new();
    }

    node.installed_updates()
        .iter()
        .filter(|update| {
            is_reversible(node, update)
                && update
                    .packages
                    .iter()
                    .any(|package| versions.contains(&Version::Package((*package).clone())))
        })
        .map(|update| update.period.transaction.clone())
        .collect()
}

fn is_reversible(node: &NodeInput<'_>, update: &InstalledUpdate<'_>) -> bool {
    node.rollback_record(&update.period.transaction)
        .is_some_and(|record| record.state == RecordState::Available)
}

/// Returns the packages of earlier updates that had their first boot together with `versions`, and that
/// `node` can roll back.
pub(crate) fn first_booted_with(
    node: &NodeInput<'_>,
    versions: &BTreeSet<Version>,
) -> BTreeSet<Version> {
    let evidence = node.evidence();
    let Some(boot) = evidence.iter().rposition(|period| {
        activates(period) && period.booted && !period.versions.is_disjoint(versions)
    }) else {
        return BTreeSet::new();
    };

    installed_updates(evidence.iter().take(boot))
        .into_iter()
        .filter(|update| !update.has_good_boot && is_reversible(node, update))
        .flat_map(|update| update.packages)
        .map(|package| Version::Package(package.clone()))
        .collect()
}
