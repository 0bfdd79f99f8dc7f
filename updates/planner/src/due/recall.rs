//! Decides what follows from the updates that a node already has: a ban of one of their versions, or probes
//! that have not run with them yet.

use crate::input::software;
use jiff::{SignedDuration, Timestamp};
use updates_api::api::{
    Ban, Change, Period, Probe, RecordState, Rollbacks, Symptom, Version, WatchSubject,
};
use updates_api::{PackageId, RecoveryWait, TransactionId};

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

/// A workload with a pod that has failed to start after a drain.
pub(crate) struct FailingWorkload<'a> {
    /// The node on which the workload ran before that drain.
    drained: &'a str,
    drain: &'a TransactionId,
    wait: &'a RecoveryWait,
    /// The nodes on which a pod has failed.
    nodes: Vec<&'a NodeInput<'a>>,
}

impl<'a> FailingWorkload<'a> {
    pub(crate) fn all(input: &PlanInput<'a>) -> Vec<Self> {
        let mut all = Vec::new();
        for node in input.nodes {
            let Some(spec) = node.spec() else { continue };
            for entry in &spec.disrupted.workloads {
                let Some(wait) = entry.wait.as_ref().filter(|w| !w.failing.is_empty()) else {
                    continue;
                };
                all.push(Self {
                    drained: node.name(),
                    drain: &entry.transaction,
                    wait,
                    nodes: wait.failing.iter().filter_map(|n| input.node(n)).collect(),
                });
            }
        }
        all
    }

    /// Returns true if the workload fails on `node`, and has not worked there since `update` installed the
    /// versions of `ban`. A workload that also fails without those versions is no witness.
    fn is_symptom(&self, ban: &Ban, node: &NodeInput<'_>, update: &Period) -> bool {
        let lacks_versions =
            |other: &&NodeInput<'_>| !other.software().lacking().is_disjoint(&ban.versions);

        self.nodes.iter().any(|other| other.name() == node.name())
            && !self.has_worked_with(ban, node, update)
            && !self.nodes.iter().any(lacks_versions)
    }

    /// Returns true if another pod of the workload runs on `node`, or if the drain has evicted a working pod from
    /// that node while the versions were active.
    fn has_worked_with(&self, ban: &Ban, node: &NodeInput<'_>, update: &Period) -> bool {
        let precedes_drain = |period: &Period| {
            period.transaction != *self.drain && period.since < self.wait.deadline
        };
        let was_active = if ban.after_boot {
            node.evidence()
                .iter()
                .any(|boot| boot.has_boot() && boot.since >= update.since && precedes_drain(boot))
        } else {
            precedes_drain(update)
        };

        self.wait.nodes.iter().any(|name| name == node.name())
            || self.drained == node.name() && was_active
    }
}

/// Returns the banned versions that `node` still has, starting with the newest update.
pub(crate) fn recalls<'a>(
    node: &NodeInput<'a>,
    bans: &'a [Ban],
    failing: &[FailingWorkload<'_>],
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
                has_symptom: ban.workload.is_some()
                    && !update.owes_boot
                    && failing
                        .iter()
                        .any(|w| w.is_symptom(ban, node, update.period)),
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
