//! Decides after each maintenance window which fixes are late, and which waits were required.
//!
//! A security fix must arrive within 9 days with a weekly window, and within 3 days with a nightly
//! window: a day for the check, a day for the stage delay, and the time until the window.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use jiff::Timestamp;

use super::reported_status;
use crate::updates::calendar::{CHECK_INTERVAL, DAY, HOUR, WEEK};
use crate::updates::cluster::{Kind, Pod};
use crate::updates::judge::{Invariant, Window};
use crate::updates::model::{Host, Model, manager, script_name};
use crate::updates::truth::Build;
use crate::{HostId, NAMES, State};

/// The time before a window from which a fix is due in that window.
pub(super) const LEAD_TIME: Duration = CHECK_INTERVAL.saturating_add(DAY);
/// The time for which a node that has gone down may count against `maxUnavailable`.
const OUTAGE_GRACE_PERIOD: Duration = HOUR;
/// The time for which a `Broken` node may count against `maxUnavailable`.
const BROKEN_GRACE_PERIOD: Duration = DAY;
/// The time without a required wait that suffices for a rollout, even with a slow application.
const ROLLOUT_DURATION: Duration = Duration::from_secs(150 * 60);
/// The time after a window in which the last update ends, and the summary is sent.
const SUMMARY_DELAY: Duration = HOUR.saturating_mul(2);

/// Returns true if the administrator has left the installations on a host to its own updater.
pub(super) fn has_own_updater(state: &State, id: HostId) -> bool {
    let spec = &manager(state)["spec"];
    spec["host"]["installer"] == "host"
        || spec["pilotNodes"].as_array().is_some_and(|nodes| {
            !nodes.is_empty() && nodes.iter().all(|node| node.as_str() != Some(NAMES[id]))
        })
}

impl Model {
    /// Records the required waits while a window is open.
    pub(super) fn track_window(&mut self, state: &State) {
        let now = state.now;
        if !self.windows.is_open(now) {
            return;
        }
        let opened = self.windows.last_opening(now);

        let ids = || self.hosts.keys().copied();
        let stopped: Vec<_> = ids()
            .filter(|id| has_own_updater(state, *id) || self.must_wait(*id, now))
            .collect();
        let undrainable: Vec<_> = ids()
            .filter(|id| self.has_protected_pod(*id) || self.waits_for_storage(now, *id))
            .collect();
        let mut withheld = self.withheld_builds(now);
        withheld.extend(self.builds_held_for_a_person(state));

        // A search may take the window in which its fault first shows, and must pause after a long outage.
        let mut has_search =
            !self.exhausted_apps().is_empty() && !self.undecided_builds().is_empty();
        for host in self.hosts.values() {
            for build in &host.harmed_by {
                if self.judge.harmful_builds.contains(build) || !self.builds[*build].is_reversible()
                {
                    has_search |= self.judge.searched.insert(*build);
                }
            }
        }

        let window = self.judge.window.get_or_insert_with(|| Window {
            opened,
            has_search: false,
            closes: opened + self.windows.duration,
            stopped: BTreeMap::new(),
            undrainable: BTreeSet::new(),
            withheld: BTreeSet::new(),
        });
        for id in stopped {
            window.stopped.entry(id).or_default().push(now);
        }
        window.undrainable.extend(undrainable);
        window.withheld.extend(withheld);
        window.has_search |= has_search;
    }

    /// Returns the builds that no other node may try yet, because a host with its own problem has been
    /// `Broken` for less than 7 days after their installation.
    fn withheld_builds(&self, now: Timestamp) -> Vec<usize> {
        let holds = |host: &Host| {
            host.has_own_problem()
                && host
                    .broken_since
                    .is_some_and(|since| now + ROLLOUT_DURATION < since + WEEK)
        };
        self.judge
            .attempted
            .iter()
            .filter(|(id, _)| holds(&self.hosts[id]))
            .flat_map(|(_, builds)| builds.clone())
            .collect()
    }

    /// Returns the builds about which smartup has asked a person, and had to ask. A defective `DaemonSet`
    /// has made two nodes roll them back, the host guard has rolled them back twice, or a host has been lost
    /// with them and only the single server could try them again.
    fn builds_held_for_a_person(&self, state: &State) -> Vec<usize> {
        let judge = &self.judge;
        if judge.claims.alarm.is_none() {
            return Vec::new();
        }

        let reported: BTreeSet<_> = manager(state)["status"]["canary"]["suspects"]
            .as_array()
            .into_iter()
            .flatten()
            .filter(|suspect| suspect["trialNode"].is_null())
            .flat_map(|suspect| suspect["versions"].as_array().unwrap())
            .map(|version| script_name(version.as_str().unwrap()))
            .collect();

        let needs_person = |build: usize| {
            let has_lost_a_host = judge.attempted.iter().any(|(id, builds)| {
                builds.contains(&build)
                    && self.hosts[id].is_out()
                    && self.hosts[id].broken_since.is_some()
            });
            judge
                .daemon_rollbacks
                .iter()
                .filter(|(other, _)| *other == build)
                .count()
                > 1
                || judge.guard_rollbacks.get(&build) > Some(&1)
                || has_lost_a_host && self.hosts.len() == 2
        };
        (0..self.builds.len())
            .filter(|build| {
                reported.contains(&self.builds[*build].to_string()) && needs_person(*build)
            })
            .collect()
    }

    /// Returns true if no update of a host is safe or possible now.
    fn must_wait(&self, id: HostId, now: Timestamp) -> bool {
        // Only a node that really fails may hold up other nodes by being `Broken`.
        let is_lost = |host: &Host| {
            let fails = host.own_effect.is_some() || !host.harmed_by.is_empty();
            host.is_out() || fails && host.broken_since.is_some()
        };
        let out: Vec<_> = self
            .hosts
            .iter()
            .filter(|(_, host)| is_lost(host))
            .map(|(id, _)| *id)
            .collect();

        let is_recent = |other: &HostId| {
            let host = &self.hosts[other];
            let unready_since = self.workloads.nodes[other].unready_since;
            match (host.broken_since, unready_since) {
                (Some(since), _) => now < since + BROKEN_GRACE_PERIOD,
                (None, Some(since)) if host.phase.is_none() => {
                    !host.is_suspended && now < since + OUTAGE_GRACE_PERIOD
                }
                _ => true,
            }
        };
        let is_server = |host: &HostId| self.workloads.nodes[host].is_server;
        let servers = self.hosts.keys().filter(|host| is_server(host)).count();
        let has_server_out = out.iter().any(is_server);

        self.lacks_controller
            || self.hosts[&id].is_suspended
            || out.len() > 1
            || self.has_lost_pinned_applications()
            || out.iter().any(is_recent)
            || (has_server_out && (is_server(&id) || servers < 3))
    }

    /// Returns true if applications that can run only on their node cannot start on two nodes.
    fn has_lost_pinned_applications(&self) -> bool {
        let hosts: BTreeSet<_> = self
            .workloads
            .apps
            .iter()
            .filter(|app| app.lacks_config || app.own_effect.is_some())
            .filter_map(|app| app.pinned)
            .collect();
        hosts.len() > 1
    }

    /// Returns true if a host has a pod of a workload that must not lose another pod.
    fn has_protected_pod(&self, id: HostId) -> bool {
        self.workloads
            .pods
            .iter()
            .filter(|pod| pod.host() == Some(id))
            .filter_map(Pod::app)
            .any(|index| {
                let app = &self.workloads.apps[index];
                let ready = self.workloads.ready_pods(index);

                let is_weak = self.judge.debts.contains_key(&index)
                    || app
                        .required_pods()
                        .is_some_and(|required| ready <= required);
                // The wait for a pod that only has to start is part of every rollout.
                let cannot_recover = app.lacks_config
                    || app.own_effect.is_some()
                    || app.image_only_on.is_some()
                    || self
                        .workloads
                        .pods_of(index)
                        .any(|pod| pod.is_sealed && pod.is_running())
                    || self.hosts.values().any(Host::has_own_problem);
                let can_surge = app.can_surge() && self.hosts.len() > 1;
                (app.is_rejected && app.kind != Kind::DaemonSet)
                    || is_weak && (cannot_recover || (ready == app.replicas && !can_surge))
            })
    }

    /// Checks the last window after its summary, or before the next window opens.
    pub(super) fn judge_window(&mut self, state: &State) {
        let now = state.now;
        let Some(window) = self.judge.window.take_if(|window| {
            (window.closes + SUMMARY_DELAY).min(window.opened + self.windows.period) <= now
        }) else {
            return;
        };
        let due_since = window.opened - LEAD_TIME;

        for id in self.hosts.keys().copied().collect::<Vec<_>>() {
            let name = NAMES[id];
            let had_time = window.had_time(id, ROLLOUT_DURATION);
            if had_time && !self.hosts[&id].is_out() {
                self.judge_lasting_harm(now, id, window.opened);
            }

            let missing: Vec<_> = self
                .builds
                .iter()
                .filter(|build| {
                    build.is_security_fix
                        && !self.is_culprit(build)
                        && !self.is_acknowledged(build)
                        && build.published <= due_since
                        && !self.hosts[&id].has(build)
                })
                .collect();
            let is_held_up = !missing.is_empty();

            let is_healthy = self
                .judge
                .last_out
                .get(&id)
                .is_none_or(|at| *at < due_since);
            let late = missing.into_iter().filter(|build| {
                let must_wait = window.has_search
                    || window.opened < self.judge.faults_until
                    || !had_time
                    || window
                        .withheld
                        .iter()
                        .any(|held| self.builds[*held].name == build.name)
                    || (build.needs_drain() && window.undrainable.contains(&id));
                is_healthy && !must_wait && !self.needs_bad_build(build, due_since)
            });
            for build in late.map(Build::to_string).collect::<Vec<_>>() {
                self.violate(
                    now,
                    Invariant::FixesArrive,
                    self.class_of_wait(),
                    format!("{name} lacks the fix {build}"),
                );
            }

            if !is_held_up || !is_healthy || !self.can_report(state) {
                continue;
            }
            let status = reported_status(state, id)["status"].as_str();
            if status.is_none_or(|status| status == "UpToDate") {
                let text = format!("{name} lacks a fix, but is reported as up to date");
                self.violate(now, Invariant::DelaysAreReported, "status", text);
            }
            if self.judge.notified < window.opened {
                let text = "a fix has missed its window without a notification".into();
                self.violate(now, Invariant::DelaysAreReported, "notification", text);
            }
        }
    }

    fn class_of_wait(&self) -> &'static str {
        if self.hosts.values().any(|host| host.broken_since.is_some()) {
            "broken node"
        } else if !self.judge.harm.is_empty() {
            "lasting harm"
        } else if self.has_blocking_workload() {
            "workload"
        } else if self
            .undecided_builds()
            .iter()
            .any(|index| self.builds[*index].is_bad())
        {
            "search"
        } else {
            "other wait"
        }
    }

    /// Returns true if a fix depends on a bad build, or if a bad build may have replaced the fix.
    /// Considers each build that has been the newest of its package since `due_since`.
    fn needs_bad_build(&self, fix: &Build, due_since: Timestamp) -> bool {
        let is_newest_bad = |name: &str| {
            let builds = self.builds.iter().filter(|build| build.name == name);
            let (earlier, later): (Vec<_>, Vec<_>) =
                builds.partition(|build| build.published <= due_since);
            let mut newest = later.iter().chain(earlier.last());
            newest.any(|build| self.is_culprit(build))
        };
        is_newest_bad(&fix.name)
            || fix
                .needs
                .as_ref()
                .is_some_and(|(name, _)| is_newest_bad(name))
    }
}
