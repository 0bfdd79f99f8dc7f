//! Decides what follows from the updates that a node already has: a rollback of a version that an
//! experiment has banned since, or probes that have not run yet.

use crate::input::software;
use jiff::{SignedDuration, Timestamp};
use updates_api::api::{Ban, Change, Probe, RecordState, Rollbacks, Symptom, Version};
use updates_api::{PackageId, TransactionId};

use crate::input::{NodeInput, PlanInput};

/// The delay before each attempt to run a skipped probe. After that, only the next update runs the probe.
const CHECK_DELAYS: [SignedDuration; 3] = [
    SignedDuration::from_mins(10),
    SignedDuration::from_hours(2),
    SignedDuration::from_hours(24),
];

/// When a node must roll back a banned version.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Urgency {
    /// The node has passed under the conditions of the failure, and keeps the version.
    Never,
    InWindow,
    /// A workload shows the fault on the node.
    Now,
}

/// An update of a node with a version that an experiment has banned.
#[derive(Debug, Clone)]
pub(crate) struct Recall<'a> {
    pub(crate) ban: &'a Ban,
    pub(crate) package: &'a PackageId,
    pub(crate) update: &'a TransactionId,
    pub(crate) urgency: Urgency,
    pub(crate) drains: bool,
}

impl Recall<'_> {
    /// Returns true if the next boot of the node is expected to fail.
    pub(crate) fn prevents_reboot(&self) -> bool {
        matches!(self.ban.symptom, Symptom::Boot | Symptom::Startup)
            && self.urgency != Urgency::Never
    }

    /// Returns the reason why the node does not roll back automatically.
    pub(crate) fn obstacle(&self, node: &NodeInput<'_>, input: &PlanInput<'_>) -> Option<String> {
        let is_possible = node.rollback_record(self.update).is_some_and(|record| {
            record.state == RecordState::Available && record.packages.contains(self.package)
        });

        match &self.ban.failed_rollback {
            Some(failed) => Some(format!("the rollback has failed on node {failed}")),
            None if node.rollback_policy(input.spec) == Rollbacks::Manual => {
                Some("spec.host.rollback is manual".into())
            }
            None if !is_possible => Some("the host cannot roll it back automatically".into()),
            None => None,
        }
    }
}

/// Returns the banned versions that `node` still has, starting with the newest update.
pub(crate) fn recalls<'a>(
    node: &NodeInput<'a>,
    bans: &'a [Ban],
    has_failing_workload: bool,
) -> Vec<Recall<'a>> {
    let mut recalls = Vec::new();

    for ban in bans {
        if node
            .evidence()
            .iter()
            .all(|period| period.versions.is_disjoint(&ban.versions))
        {
            continue;
        }

        // A host does not boot a banned kernel, so only a kernel that runs is a concern.
        let mut has_newer_kernel = false;
        for update in node.software().installed() {
            let runs_kernel = !has_newer_kernel && node.software().runs_any(&ban.versions);
            has_newer_kernel |= update.has_good_boot && update.packages().any(PackageId::is_kernel);
            let Some(package) = update.packages().find(|package| {
                ban.versions
                    .contains(&Version::Package((**package).clone()))
                    && (runs_kernel || !package.is_kernel())
            }) else {
                continue;
            };

            let has_booted = node.software().has_booted_with(update.period);
            let awaits_reboot = node
                .software()
                .unbooted()
                .iter()
                .any(|version| ban.versions.contains(version));
            let urgency = match ban.symptom {
                Symptom::Installation => Urgency::Never,
                Symptom::Boot | Symptom::Startup if !has_booted => Urgency::InWindow,
                _ if has_failing_workload => Urgency::Now,
                // No other node is known to have had the same time and load.
                Symptom::Late => Urgency::InWindow,
                Symptom::Workload if awaits_reboot => Urgency::InWindow,
                Symptom::Node | Symptom::Boot if !update.is_verified => Urgency::InWindow,
                Symptom::Boot if !update.has_good_boot => Urgency::InWindow,
                Symptom::Startup if !update.has_compared_boot => Urgency::InWindow,
                _ => Urgency::Never,
            };
            // An eviction could move the failing workload to another node with the same version.
            let drains = urgency != Urgency::Now || software::needs_drain(update.period);
            recalls.push(Recall {
                ban,
                package,
                update: &update.period.transaction,
                urgency,
                drains,
            });
        }
    }

    recalls
}

pub(crate) fn unchecked_probes(node: &NodeInput<'_>, recalls: &[Recall<'_>]) -> Vec<Probe> {
    let last = node
        .evidence()
        .iter()
        .rfind(|period| period.change != Change::Check);
    if last.is_some_and(|period| period.change == Change::UnplannedBoot)
        && recalls.iter().any(Recall::prevents_reboot)
    {
        return Probe::ALL.to_vec();
    }
    if node
        .evidence()
        .iter()
        .all(|period| period.skipped.is_empty())
    {
        return Vec::new();
    }

    let mut probes = node
        .software()
        .installed()
        .into_iter()
        .next()
        .map(|update| update.unchecked)
        .unwrap_or_default();
    // Without another node, this probe is not even attempted.
    if probes.contains(&Probe::Pods) && !probes.contains(&Probe::Inbound) {
        probes.push(Probe::Inbound);
    }
    probes
}

/// Returns true if the probes of [`unchecked_probes`] may be able to run now.
pub(crate) fn is_check_due(
    node: &NodeInput<'_>,
    recalls: &[Recall<'_>],
    input: &PlanInput<'_>,
    now: Timestamp,
) -> bool {
    let attempts = node
        .evidence()
        .iter()
        .rev()
        .take_while(|period| period.change == Change::Check)
        .count();
    let (Some(last), Some(delay)) = (node.evidence().last(), CHECK_DELAYS.get(attempts)) else {
        return false;
    };

    (last.change == Change::UnplannedBoot || now.duration_since(last.since.0) >= *delay)
        && !unchecked_probes(node, recalls).is_empty()
        && (input.nodes.len() == 1
            || input
                .nodes
                .iter()
                .any(|other| other.ready && other.name() != node.name()))
}
