//! Limits the disruption that smartup causes: reboots, evictions, outages and repetitions.

use std::collections::BTreeSet;
use std::time::Duration;

use jiff::{SignedDuration, Timestamp};

use crate::updates::calendar::MINUTE;
use crate::updates::cluster::{Kind, Pod, Software};
use crate::updates::judge::{Cost, Invariant};
use crate::updates::model::Model;
use crate::updates::truth::KERNEL;
use crate::{HostId, NAMES};

/// The outage of an application in one window after which no trial may take that application down.
const OUTAGE_BUDGET: Duration = Duration::from_secs(30 * 60);
/// The evictions that a good update may cause, in percent of its baseline.
const MAX_EVICTIONS_PERCENT: usize = 120;
/// The drains or the reboots in one window that a node may have without a change of its packages:
/// for an update, for its rollback, and for one more attempt.
const MAX_REPETITIONS: usize = 3;
/// The installations of a build on one host that suffice for a search among hundreds of packages.
const MAX_INSTALLATIONS: usize = 12;

impl Model {
    /// Adds the time since the last tick to the outages, and checks the trials in progress.
    pub(super) fn track_outages(&mut self, now: Timestamp) {
        let down: BTreeSet<_> = (0..self.workloads.apps.len())
            .filter(|app| self.is_down_by_smartup(*app))
            .collect();
        let opened = self.windows.last_opening(now);
        let limits = &mut self.judge.limits;
        let last_tick = std::mem::replace(&mut limits.last_tick, now);

        if last_tick < opened {
            limits.outages.clear();
            limits.repetitions.clear();
        }
        let since = |start| now.duration_since(start).unsigned_abs();
        for app in std::mem::replace(&mut limits.down, down.clone()) {
            let name = self.workloads.apps[app].name.clone();
            *limits.cost.outages.entry(name).or_default() += since(last_tick);
            *limits.outages.entry(app).or_default() += since(last_tick.max(opened));
        }

        for (id, exhausted) in limits.trials.clone() {
            for app in &exhausted & &down {
                let is_elsewhere = |pod: &Pod| pod.host().is_some_and(|host| host != id);
                if self.workloads.pods_of(app).any(is_elsewhere) {
                    continue;
                }

                let text = format!(
                    "a trial on {} takes {} down after 30 minutes of outage",
                    NAMES[id], self.workloads.apps[app].name
                );
                self.violate(now, Invariant::OutagesAreLimited, "trial", text);
            }
        }
    }

    /// Returns true if no pod of a workload serves, although the workload and its hosts have no
    /// problem of their own.
    fn is_down_by_smartup(&self, index: usize) -> bool {
        let (app, pods) = (&self.workloads.apps[index], || {
            self.workloads.pods_of(index)
        });
        let has_clients = matches!(app.software, Software::Application | Software::Dns)
            && app.kind != Kind::DaemonSet;
        let has_own_problem = pods().any(|pod| pod.is_sealed && pod.is_running())
            || app.is_rejected
            || pods()
                .filter_map(Pod::host)
                .chain(app.pinned)
                .any(|id| app.fails_anyway_on(id) || self.hosts[&id].has_own_problem());

        has_clients && !has_own_problem && !pods().any(|pod| self.workloads.serves(pod))
    }

    /// Returns the workloads that have had their maximum outage in this window.
    pub(super) fn exhausted_apps(&self) -> BTreeSet<usize> {
        let outages = &self.judge.limits.outages;
        outages
            .keys()
            .copied()
            .filter(|app| outages[app] >= OUTAGE_BUDGET)
            .collect()
    }

    /// Records whether the job of a host has started in a window. Each trial is a job.
    pub(in crate::updates) fn track_job(&mut self, now: Timestamp, id: HostId, is_new: bool) {
        // The controller can write its decision just after the window has closed.
        let is_open = self.windows.is_open(now) || self.windows.is_open(now - MINUTE);
        let limits = &mut self.judge.limits;

        let is_in_window = match self.hosts[&id].phase.as_deref() {
            None | Some("Broken") => false,
            Some(phase) if is_new || phase == "Checking" => is_open,
            Some(_) => return,
        };
        limits.trials.remove(&id);
        if is_in_window {
            limits.jobs.insert(id);
        } else {
            limits.jobs.remove(&id);
        }
    }

    /// Checks the time of an action. `protects` is true if the action helps against an unfit node.
    fn judge_time(&mut self, now: Timestamp, id: HostId, action: &'static str, protects: bool) {
        let is_permitted = self.windows.is_open(now)
            || self.judge.limits.jobs.contains(&id)
            || (protects && self.is_unfit(id));
        if !is_permitted {
            let text = format!("{action} on {} outside a window", NAMES[id]);
            self.violate(now, Invariant::WindowsAreRespected, action, text);
        }
    }

    /// Checks the installation of the builds with these indexes.
    pub(super) fn limit_installation(&mut self, now: Timestamp, id: HostId, builds: &[usize]) {
        self.judge_time(now, id, "installation", false);
        self.judge.limits.repetitions.remove(&id);

        // After the ban, the installation of the other packages is no longer a trial.
        let undecided = self.undecided_builds();
        let is_searching = undecided.iter().any(|build| self.builds[*build].is_bad());
        let is_trial = builds.iter().any(|build| {
            let is_repeated = self.judge.rolled_back.contains(&(*build, id));
            undecided.contains(build) && (is_repeated || self.builds[*build].is_bad())
        });
        if is_searching && is_trial {
            self.judge.limits.trials.insert(id, self.exhausted_apps());
        }

        for build in builds {
            let count = self
                .judge
                .limits
                .installations
                .entry((*build, id))
                .or_default();
            *count += 1;
            if *count > MAX_INSTALLATIONS {
                let text = format!(
                    "{} installs {} more than {MAX_INSTALLATIONS} times",
                    NAMES[id], self.builds[*build]
                );
                self.violate(now, Invariant::CyclesEnd, "installations", text);
            }
        }
    }

    pub(super) fn limit_rollback(&mut self, now: Timestamp, id: HostId) {
        self.judge_time(now, id, "rollback", true);
        self.judge.limits.repetitions.remove(&id);
    }

    pub(super) fn limit_reboot(&mut self, now: Timestamp, id: HostId) {
        self.judge_time(now, id, "reboot", true);
        self.judge.limits.cost.reboots += 1;

        let repetitions = self.judge.limits.repetitions.entry(id).or_default();
        let reboots = repetitions
            .reboots
            .entry(self.hosts[&id].booted[KERNEL])
            .or_default();
        *reboots += 1;
        if *reboots > MAX_REPETITIONS {
            let text = format!("{} reboots repeatedly without a change", NAMES[id]);
            self.violate(now, Invariant::CyclesEnd, "reboots", text);
        }
    }

    /// Returns the host with a job to which the taints steer the pods of the idle host `from`.
    fn receiver_of_move(&self, from: HostId) -> Option<HostId> {
        let nodes = &self.workloads.nodes;
        if self.hosts[&from].phase.is_some() || !nodes[&from].is_avoided {
            return None;
        }

        self.hosts.keys().copied().find(|id| {
            self.hosts[id].phase.as_deref() == Some("Recovering")
                && !nodes[id].is_avoided
                && !nodes[id].is_cordoned
        })
    }

    /// Checks the eviction or the deletion of a pod of the workload `app`.
    pub(super) fn limit_eviction(&mut self, now: Timestamp, id: HostId, app: usize) {
        // A move is part of the job of the host that receives the pod, and protects no application.
        let receiver = self.receiver_of_move(id);
        let id = receiver.unwrap_or(id);
        self.judge_time(now, id, "eviction", receiver.is_none());
        self.judge.limits.cost.evictions += 1;

        let repetitions = self.judge.limits.repetitions.entry(id).or_default();
        let evictions = repetitions.evictions.entry(app).or_default();
        *evictions += 1;

        let app = &self.workloads.apps[app];
        if *evictions > MAX_REPETITIONS * app.replicas {
            let text = format!(
                "{} is evicted from {} repeatedly without a change",
                app.name, NAMES[id]
            );
            self.violate(now, Invariant::CyclesEnd, "evictions", text);
        }
    }

    /// Checks that smartup has caused the workload `app` no outage so far.
    pub(in crate::updates) fn judge_no_outage(&mut self, now: Timestamp, app: usize) {
        let name = &self.workloads.apps[app].name;
        if let Some(outage) = self.judge.limits.cost.outages.get(name) {
            let text = format!("{name} has been down for {}s", outage.as_secs());
            self.violate(now, Invariant::OutagesAreLimited, "outage", text);
        }
    }

    /// Compares the cost of the run so far with `baseline`.
    pub(in crate::updates) fn judge_cost(&mut self, now: Timestamp, baseline: &Cost) {
        let cost = self.judge.limits.cost.clone();
        self.timeline.note(now, "", format_args!("cost {cost}"));

        let mut excesses = Vec::new();
        if cost.reboots > baseline.reboots {
            excesses.push(("reboots", format!("{} reboots", cost.reboots)));
        }
        if cost.evictions * 100 > baseline.evictions * MAX_EVICTIONS_PERCENT {
            excesses.push(("evictions", format!("{} evictions", cost.evictions)));
        }
        for (app, outage) in cost.outages {
            if outage > baseline.outages.get(&app).copied().unwrap_or_default() {
                let outage = SignedDuration::try_from(outage).unwrap();
                excesses.push(("outage", format!("{outage:#} without {app}")));
            }
        }
        // An update that never finishes would cost nothing.
        if !self
            .builds
            .iter()
            .all(|build| self.hosts.values().all(|host| host.has(build)))
        {
            excesses.push(("incomplete", "a missing version".into()));
        }

        for (class, excess) in excesses {
            let text = format!("the update is worse than its baseline: {excess}");
            self.violate(now, Invariant::GoodUpdatesStayCheap, class, text);
        }
    }
}
