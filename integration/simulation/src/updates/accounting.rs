//! Measures what the updates cost, and checks the expectations that a script states about that.

use jiff::{SignedDuration, Timestamp};

use super::cluster::{Kind, Pod, Software};
use super::cost::{Arrival, Cost};
use super::model::Model;
use super::truth::{Host, KERNEL};
use crate::{HostId, NAMES, State};

/// The evictions that a good update may cause, in percent of its baseline.
const MAX_EVICTIONS_PERCENT: usize = 120;

impl Model {
    /// Adds the time since the last tick to the outages.
    pub(super) fn track_outages(&mut self, now: Timestamp) {
        let down = (0..self.workloads.apps.len())
            .filter(|app| self.is_down_by_smartup(*app))
            .collect();
        let ledger = &mut self.ledger;
        let elapsed = now.duration_since(std::mem::replace(&mut ledger.last_tick, now));

        for app in std::mem::replace(&mut ledger.down, down) {
            let name = self.workloads.apps[app].name.clone();
            *ledger.cost.outages.entry(name).or_default() += elapsed.unsigned_abs();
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
            || pods().filter_map(Pod::host).chain(app.pinned).any(|id| {
                let host = self.hosts.get(&id);
                app.fails_anyway_on(id) || host.is_none_or(Host::has_own_problem)
            });

        has_clients && !has_own_problem && !pods().any(|pod| self.workloads.serves(pod))
    }

    /// Records the fixes that every node runs. A rollback makes a fix missing again.
    pub(super) fn track_arrivals(&mut self, now: Timestamp) {
        for (index, build) in self.builds.iter().enumerate() {
            if self.hosts.values().all(|host| host.has(build)) {
                self.ledger.arrived.entry(index).or_insert(now);
            } else {
                self.ledger.arrived.remove(&index);
            }
        }
    }

    pub(super) fn arrivals(&self) -> Vec<Arrival> {
        let builds = self.builds.iter().enumerate();
        builds
            .filter(|(_, build)| build.is_security_fix)
            .map(|(index, build)| Arrival {
                fix: build.to_string(),
                published: build.published,
                delay: self
                    .ledger
                    .arrived
                    .get(&index)
                    .map(|at| at.duration_since(build.published).unsigned_abs()),
            })
            .collect()
    }

    /// Checks that smartup has caused the workload `app` no outage so far.
    pub(super) fn expect_no_outage(&mut self, now: Timestamp, app: usize) {
        let name = &self.workloads.apps[app].name;
        if let Some(outage) = self.ledger.cost.outages.get(name) {
            let text = format!("{name} has been down for {}s", outage.as_secs());
            self.disappoint(now, "outage", text);
        }
    }

    /// Checks that every host serves, and runs every good build other than a kubelet.
    pub(super) fn expect_patched(&mut self, now: Timestamp) {
        let lagging = self.hosts.iter().filter(|(_, host)| {
            let mut good = self
                .builds
                .iter()
                .filter(|b| !b.is_bad() && !b.is_kubelet());
            host.is_cordoned || !host.harmed_by.is_empty() || !good.all(|build| host.has(build))
        });
        for name in lagging.map(|(id, _)| NAMES[*id]).collect::<Vec<_>>() {
            let text = format!("{name} does not serve with every good version");
            self.disappoint(now, "incomplete", text);
        }
    }

    /// Checks that a host has exactly this version of a package. A kernel must also run.
    pub(super) fn expect_version(&mut self, now: Timestamp, id: HostId, name: &str, version: u32) {
        let host = &self.hosts[&id];
        let found = if name == KERNEL {
            host.booted[name]
        } else {
            host.installed[name]
        };
        if found != version {
            let text = format!("{} has {name}={found} instead of {version}", NAMES[id]);
            self.disappoint(now, "version", text);
        }
    }

    /// Checks that an alarm, or else a note, of the status contains `text`.
    pub(super) fn expect_finding(&mut self, state: &State, needs_action: bool, text: &str) {
        let findings = match self.read_status(state) {
            Some(status) if needs_action => status.alarms,
            Some(status) => status.notes,
            None => Vec::new(),
        };
        if !findings.iter().any(|finding| finding.contains(text)) {
            let text = format!("`{text}` is in none of {findings:?}");
            self.disappoint(state.now, "finding", text);
        }
    }

    /// Compares the cost of the run so far with `baseline`.
    pub(super) fn expect_cost(&mut self, now: Timestamp, baseline: &Cost) {
        let cost = self.ledger.cost.clone();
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
        for (condition, excess) in excesses {
            let text = format!("the update is worse than its baseline: {excess}");
            self.disappoint(now, condition, text);
        }

        // An update that never finishes would cost nothing.
        self.expect_patched(now);
    }

    fn disappoint(&mut self, now: Timestamp, condition: &'static str, text: String) {
        self.judge(now, |judge, _| {
            judge.disappoint(condition, text);
        });
    }
}
