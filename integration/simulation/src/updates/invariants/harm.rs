//! Checks that the harm of a bad version stays on one node, and ends.

use std::collections::BTreeSet;
use std::time::Duration;

use jiff::Timestamp;

use crate::updates::calendar::{DAY, HOUR};
use crate::updates::judge::Invariant;
use crate::updates::model::{Model, Power, Source};
use crate::updates::truth::{Build, Effect};
use crate::{HostId, NAMES};

/// The time after an update in which smartup must undo a fault.
const WATCH_DURATION: Duration = DAY;

impl Model {
    /// Records the start and the end of each harm, and checks its spread.
    pub(super) fn track_harm(&mut self, now: Timestamp) {
        let mut current = BTreeSet::new();
        for (id, host) in &self.hosts {
            for index in &host.harmed_by {
                let build = &self.builds[*index];
                if host.power != Power::Off && build.is_reversible() && self.is_visible(*index, *id)
                {
                    current.insert((*index, *id));
                }
            }
        }

        self.judge.harm.retain(|key, _| current.contains(key));
        for &(index, id) in &current {
            let since = *self.judge.harm.entry((index, id)).or_insert(now);
            self.judge.harmful_builds.insert(index);

            let is_watched = self
                .judge
                .last_update
                .iter()
                .any(|(host, at)| *at == now || (*host == id && now < *at + WATCH_DURATION));
            if since == now && is_watched {
                self.judge.watched_harm.insert((index, id));
            }
        }

        for (index, id) in &current & &self.judge.watched_harm {
            let has_spread = current.iter().any(|key| key.0 == index && key.1 != id);
            if has_spread && self.shows_on_the_canary(&self.builds[index]) {
                self.report_harm(now, index, "harms two nodes at once");
            }
        }
    }

    /// Records an unplanned boot. The first such boot starts the watch again. The second makes the
    /// versions suspect, unless a host without them has rebooted too.
    pub(in crate::updates) fn record_crash(&mut self, now: Timestamp, id: HostId) {
        self.record_news(now, Duration::ZERO);

        let judge = &mut self.judge;
        judge.last_crash.insert(id, now);
        let is_recent = |at: &Timestamp| now < *at + WATCH_DURATION;
        let Some(first) = judge.first_crash.get(&id).copied().filter(is_recent) else {
            if judge.last_update.get(&id).is_some_and(is_recent) {
                judge.first_crash.insert(id, now);
            }
            return;
        };

        let has_common_cause = judge.last_crash.iter().any(|(other, at)| {
            first <= *at && self.hosts[other].installed != self.hosts[&id].installed
        });
        if !has_common_cause {
            judge.second_crash.insert(id, now);
        }
    }

    pub(super) fn is_faulty(&self, id: HostId) -> bool {
        let host = &self.hosts[&id];
        host.has_own_problem() || !host.harmed_by.is_empty()
    }

    /// Returns true if the job of a host has a cause to roll back.
    pub(super) fn is_unfit(&self, id: HostId) -> bool {
        self.judge.troubled.contains(&id)
            || self.hosts[&id].phase.is_some()
                && (self.is_faulty(id) || self.judge.second_crash.contains_key(&id))
    }

    /// Returns false for a late fault that can start after the other nodes have stopped waiting for the
    /// canary. Those nodes wait only before a drain: for the next nightly window, or else for an hour.
    fn shows_on_the_canary(&self, build: &Build) -> bool {
        let fault = build.bad();
        let wait = match self.windows.period {
            DAY => DAY.saturating_sub(self.windows.duration).max(HOUR),
            _ => HOUR,
        };
        // A single crash is no evidence.
        let occurrences = if fault.effect == Effect::Uptime { 2 } else { 1 };

        !fault.is_late() || (build.needs_drain() && fault.delay * occurrences < wait)
    }

    /// Returns true if a node check or an application on the host shows the active fault of a build.
    fn is_visible(&self, index: usize, id: HostId) -> bool {
        let fault = self.builds[index].bad();
        if !fault.effect.needs_application() {
            // A single node has no traffic to other nodes.
            return fault.effect != Effect::PodNetwork || self.hosts.len() > 1;
        }

        let onset = self.hosts[&id].onsets[&Source::Build(index)];
        self.workloads.app_pods_on(id).any(|(app, pod)| {
            let has_mounted = fault.effect == Effect::Volume && pod.is_running();
            // An application that has run well on the updated node is no evidence if it fails hours later.
            let has_run_well = fault.delay >= HOUR && pod.created + HOUR <= onset;
            app.is_prone_to(fault.effect)
                && !app.fails_anyway_on(id)
                && !has_mounted
                && !has_run_well
        })
    }

    /// Returns the build, the host and the start of each harm that smartup must undo.
    fn harm_to_undo(&self) -> Vec<((usize, HostId), Timestamp)> {
        let mut harm = Vec::from_iter(self.judge.harm.clone());
        harm.retain(|(key, _)| {
            self.judge.watched_harm.contains(key)
                && !self.builds[key.0].lacks_predecessor
                && !self.hosts[&key.1].is_suspended
        });
        harm
    }

    /// Checks that no harm on a host has outlasted a whole window in which smartup could act.
    pub(super) fn judge_lasting_harm(&mut self, now: Timestamp, id: HostId, opened: Timestamp) {
        for ((index, host), since) in self.harm_to_undo() {
            if host == id && since < opened {
                let text = format!("harms {} for a whole window", NAMES[id]);
                self.report_harm(now, index, &text);
            }
        }
    }

    /// Checks the state at the end of a run. The rollback of a late fault may wait for a window.
    pub(in crate::updates) fn judge_end(&mut self, now: Timestamp) {
        for ((index, id), since) in self.harm_to_undo() {
            if !self.builds[index].bad().is_late() || since < self.windows.last_opening(now) {
                self.report_harm(now, index, &format!("still harms {}", NAMES[id]));
            }
        }
    }

    fn report_harm(&mut self, now: Timestamp, index: usize, predicate: &str) {
        let build = &self.builds[index];
        let (class, text) = (build.bad().class(), format!("{build} {predicate}"));
        self.violate(now, Invariant::HarmIsContained, class, text);
    }
}
