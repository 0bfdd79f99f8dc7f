//! The six invariants. The checks use the hosts and the pods, and read smartup's status only to find
//! out what smartup has reported.

mod concurrency;
mod daemons;
mod fixes;

use std::collections::BTreeMap;
use std::time::Duration;

use jiff::Timestamp;
use serde_json::Value;

use super::cluster::{Behavior, Kind, Software};
use super::judge::{Debt, Invariant, Violation};
use super::model::{Model, Power, manager};
use super::truth::{Effect, Versions};
use crate::{HostId, NAMES, State};

/// The time without a controller that justifies a rollback: almost the default `timeouts.verify`.
const LASTING_OUTAGE: Duration = Duration::from_secs(19 * 60);
/// The installations of a bad build that suffice for a search among hundreds of packages.
const MAX_SEARCH_INSTALLATIONS: usize = 12;

impl Model {
    fn violate(&mut self, now: Timestamp, invariant: Invariant, text: String) {
        let line = format!("violates {invariant}: {text}");
        if self.judge.violations.insert(Violation { invariant, text }) {
            self.timeline.note(now, "!!", line);
        }
    }

    /// Checks the state after each tick.
    pub(super) fn judge_tick(&mut self, now: Timestamp) {
        let workloads = &self.workloads;
        self.judge
            .debts
            .retain(|app, debt| workloads.ready_pods(*app) < debt.ready);

        if !self.lacks_controller {
            self.judge.last_controller = now;
        }
        let is_abandoned = self.judge.last_controller + LASTING_OUTAGE <= now;

        for (id, host) in &self.hosts {
            // Without a controller, nothing can show that an updated node works.
            let phase = host.phase.as_deref().unwrap_or_default();
            if is_abandoned && !["Confirming", "Recovering", "Finalizing"].contains(&phase) {
                self.judge.troubled.insert(*id);
            }
            if host.is_out() {
                self.judge.last_out.insert(*id, now);
            }

            if host.phase.is_none() {
                self.judge.troubled.remove(id);
            } else if host.is_out() || !host.harmed_by.is_empty() || now < self.judge.faults_until {
                self.judge.troubled.insert(*id);
            }
        }

        for (build, hosts) in self.visible_harm() {
            if hosts.len() > 1 {
                let text = format!("{} harms two nodes at once", self.builds[build]);
                self.violate(now, Invariant::HarmIsContained, text);
            }
        }
        self.track_window(now);
    }

    /// Returns the hosts that each reversible build harms in a way that a check can see.
    fn visible_harm(&self) -> BTreeMap<usize, Vec<HostId>> {
        let has_victim = |host: HostId| {
            let mut local = self
                .workloads
                .pods
                .iter()
                .filter(|pod| pod.host() == Some(host));
            local.any(|pod| {
                pod.app()
                    .is_some_and(|app| self.workloads.apps[app].has(Behavior::UsesHost))
            })
        };

        let mut harm: BTreeMap<_, Vec<_>> = BTreeMap::new();
        let running = self
            .hosts
            .iter()
            .filter(|(_, host)| host.power != Power::Off);
        for (id, host) in running {
            for index in &host.harmed_by {
                let build = &self.builds[*index];
                if build.is_reversible()
                    && (build.effect != Some(Effect::Application) || has_victim(*id))
                {
                    harm.entry(*index).or_default().push(*id);
                }
            }
        }
        harm
    }

    pub(super) fn judge_ban(&mut self, now: Timestamp, ban: &str) {
        self.judge.slow_search = Timestamp::default();

        let mut bad = self.builds.iter().filter(|build| build.effect.is_some());
        if !bad.any(|build| build.to_string() == ban) {
            self.violate(
                now,
                Invariant::NoFalseBlame,
                format!("the good version {ban} is banned"),
            );
        }
    }

    /// Records an installation on a host that had the versions `before`.
    pub(super) fn judge_installation(&mut self, now: Timestamp, id: HostId, before: &Versions) {
        let installed = &self.hosts[&id].installed;
        let has_bad_build = self.builds.iter().any(|build| {
            build.effect.is_some()
                && build.installations < MAX_SEARCH_INSTALLATIONS
                && installed[&build.name] == build.version
                && before[&build.name] != build.version
        });

        if let Some(window) = &mut self.judge.window {
            window.has_installation = true;
            window.has_search |= has_bad_build;
        }
        if has_bad_build {
            self.judge.troubled.insert(id);

            let mut apps = self.workloads.apps.iter();
            if self.hosts.len() == 1
                || apps.any(|app| app.pinned == Some(id) && app.has(Behavior::UsesHost))
            {
                self.judge.slow_search = now;
            }
        }
    }

    /// Checks a rollback on a host that had the versions `before`.
    pub(super) fn judge_rollback(&mut self, now: Timestamp, id: HostId, before: &Versions) {
        if self.has_lost_daemon(id) {
            return self.record_suspects(id, before);
        }

        // An application that fails on the updated node is a reason for an experiment.
        let has_failing_pod = self.workloads.pods.iter().any(|pod| {
            let app = pod.app().map(|app| &self.workloads.apps[app]);
            let is_tied = app.is_some_and(|app| {
                let has_returned = app.has(Behavior::ToleratesAll) && pod.host() == Some(id);
                (app.pinned == Some(id) || has_returned) && !app.has(Behavior::LeaderOnly)
            });
            is_tied && !pod.is_ready()
        });

        if !self.judge.troubled.contains(&id) && !has_failing_pod {
            let text = format!("{} is rolled back, although the node works", NAMES[id]);
            self.violate(now, Invariant::NoFalseBlame, text);
        }
    }

    /// Checks an eviction or a reboot that stops a pod.
    pub(super) fn judge_pod_loss(&mut self, now: Timestamp, pod: usize) {
        let pod = &self.workloads.pods[pod];
        let (Some(index), Some(host), true) = (pod.app(), pod.host(), pod.is_ready()) else {
            return;
        };
        let (app, ready) = (
            &self.workloads.apps[index],
            self.workloads.ready_pods(index),
        );
        let is_healthy = self.hosts[&host].harmed_by.is_empty() && !self.hosts[&host].is_out();
        if app.software != Software::Application || app.kind == Kind::DaemonSet || !is_healthy {
            return;
        }

        let debt = *self
            .judge
            .debts
            .entry(index)
            .or_insert(Debt { host, ready });

        // smartup cannot detect a power cut while the Node is still `Ready`.
        let unnoticed = self.workloads.pods_of(index).filter(|pod| {
            let is_off = |host| {
                self.hosts[&host].power == Power::Off
                    && self.workloads.nodes[&host].unready_since.is_none()
            };
            pod.seems_ready() && !pod.is_ready() && pod.host().is_some_and(is_off)
        });
        let ready = ready + unnoticed.count();

        let text = if app
            .required_pods()
            .is_some_and(|required| ready <= required)
        {
            format!("stopping {} breaks its PDB", pod.name)
        } else if debt.host != host && ready < debt.ready {
            format!(
                "{} is stopped before the pod from {} is back",
                pod.name, NAMES[debt.host]
            )
        } else {
            return;
        };
        self.violate(now, Invariant::DisruptionIsSafe, text);
    }

    /// Checks a reboot that smartup or the timer of a trial has started.
    pub(super) fn judge_reboot(&mut self, state: &mut State, id: HostId) {
        let had_quorum = state.cluster().members.len() > 1 && state.has_quorum(0);
        let k3s = state.hosts[id].k3s.take();
        let keeps_quorum = state.has_quorum(0);
        state.hosts[id].k3s = k3s;

        if had_quorum && !keeps_quorum {
            let text = format!("the reboot of {} breaks etcd's quorum", NAMES[id]);
            self.violate(state.now, Invariant::DisruptionIsSafe, text);
        }

        for pod in 0..self.workloads.pods.len() {
            if self.workloads.pods[pod].host() == Some(id) {
                self.judge_pod_loss(state.now, pod);
                self.workloads.pods[pod].stop_container(state.now);
            }
        }
    }

    /// Checks the state at a time when nothing has happened for a while.
    pub(super) fn judge_rest(&mut self, state: &State) {
        if self.can_report(state) {
            for id in self.hosts.keys().copied().collect::<Vec<_>>() {
                let is_withheld = self.workloads.nodes[&id].is_cordoned || state.is_on_trial(id);
                let status = reported_status(state, id);
                let has_cause = match status["status"].as_str() {
                    Some("Blocked") => status["reason"].is_string(),
                    Some("Unknown") => {
                        self.hosts[&id].is_out() || !self.hosts[&id].harmed_by.is_empty()
                    }
                    _ => false,
                };
                if is_withheld && !has_cause {
                    let text = format!(
                        "{} stays cordoned or on trial without a reported cause",
                        NAMES[id]
                    );
                    self.violate(state.now, Invariant::NoNodeIsForgotten, text);
                }
            }
        }
        self.judge_window(state);
    }

    /// Checks the state at the end of a run.
    pub(super) fn judge_end(&mut self, now: Timestamp) {
        for (build, hosts) in self.visible_harm() {
            for id in hosts {
                let text = format!("{} still harms {}", self.builds[build], NAMES[id]);
                self.violate(now, Invariant::HarmIsContained, text);
            }
        }
    }

    /// Returns true if a controller can write the status.
    fn can_report(&self, state: &State) -> bool {
        !self.lacks_controller && state.api_server(0).is_some()
    }
}

/// Returns the state of a node's packages in the status of the `UpdateManager`, or null.
fn reported_status(state: &State, host: HostId) -> &Value {
    let mut nodes = manager(state)["status"]["nodes"]
        .as_array()
        .into_iter()
        .flatten();
    let node = nodes.find(|node| node["id"] == NAMES[host]);
    node.map_or(&Value::Null, |node| &node["rpmPackages"])
}
