//! Decides what follows from the updates that a node already has: a ban of one of their versions, or probes
//! that have not run with them yet.

use crate::input::software;
use jiff::{SignedDuration, Timestamp};
use updates_api::api::{
    Ban, Change, Probe, RecordState, Rollbacks, Symptom, Version, WatchSubject,
};
use updates_api::{PackageId, TransactionId};

use crate::input::{NodeInput, PlanInput};

/// The delay before each attempt to run a skipped probe. After that, only the next update runs the probe.
const CHECK_DELAYS: [SignedDuration; 3] = [
    SignedDuration::from_mins(10),
    SignedDuration::from_hours(2),
    SignedDuration::from_hours(24),
];

/// An update of a node with a version that an experiment has banned.
#[derive(Debug, Clone)]
pub(crate) struct Recall<'a> {
    pub(crate) package: &'a PackageId,
    pub(crate) update: &'a TransactionId,
    /// True if the node shows the symptom of the ban, and must roll back. A watch finds a failing probe.
    pub(crate) has_symptom: bool,
    /// True if the version has failed after a boot, and the node has yet to pass such a boot.
    pub(crate) prevents_reboot: bool,
    pub(crate) drains: bool,
}

impl Recall<'_> {
    /// Returns the reason why the node does not roll back automatically.
    pub(crate) fn obstacle(&self, node: &NodeInput<'_>, input: &PlanInput<'_>) -> Option<String> {
        let is_possible = node.rollback_record(self.update).is_some_and(|record| {
            record.state == RecordState::Available && record.packages.contains(self.package)
        });

        if node.rollback_policy(input.spec) == Rollbacks::Manual {
            return Some("spec.host.rollback is manual".into());
        }
        (!is_possible).then(|| "the host cannot roll it back automatically".into())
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

            let prevents_reboot = match ban.symptom {
                Symptom::Installation | Symptom::Node => false,
                Symptom::Boot => !update.has_good_boot,
                Symptom::Startup => !update.has_compared_boot,
                Symptom::Late | Symptom::Workload => {
                    update.owes_boot
                        || ban.after_boot && !node.software().has_booted_with(update.period)
                }
            };
            recalls.push(Recall {
                package,
                update: &update.period.transaction,
                has_symptom: ban.workload.is_some() && has_failing_workload && !update.owes_boot,
                prevents_reboot,
                // An eviction could move the failing workload to another node with the same version.
                drains: software::needs_drain(update.period),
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
        && recalls.iter().any(|recall| recall.prevents_reboot)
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
        .map_or_default(|update| update.unchecked);
    // Without another node, this probe is not even attempted.
    if probes.contains(&Probe::Pods) && !probes.contains(&Probe::Inbound) {
        probes.push(Probe::Inbound);
    }
    probes
}

/// Returns true if the probes of [`unchecked_probes`] may be able to run now, or if the watch after a boot needs
/// its baseline.
pub(crate) fn is_check_due(
    node: &NodeInput<'_>,
    recalls: &[Recall<'_>],
    input: &PlanInput<'_>,
    now: Timestamp,
) -> bool {
    // A running watch must first count the outage, and an experiment keeps its own watch.
    let is_watch_ready = node.watch().is_none_or(|watch| {
        let boot = node.status().and_then(|status| status.boot_id.as_ref());
        watch.subject == WatchSubject::Update && !watch.has_failed && watch.boot_id.as_ref() == boot
    });
    if node.software().first_boot().is_some() && is_watch_ready {
        return true;
    }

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
