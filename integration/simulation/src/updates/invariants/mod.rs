//! The invariants. The checks use the hosts and the pods, and read smartup's status only to find
//! out what smartup has reported.

mod addons;
mod concurrency;
mod fixes;
mod harm;
mod limits;
mod verdict;

use std::collections::BTreeSet;
use std::time::Duration;

use jiff::Timestamp;
use serde_json::Value;

pub(super) use self::verdict::NOTICE_DELAY;
use super::cluster::{Behavior, Kind, Software};
use super::judge::{Debt, Invariant, Violation};
use super::model::{Model, Power, manager};
use super::truth::{Build, Versions};
use crate::{HostId, NAMES, State};

/// The time without a controller that justifies a rollback: almost the default `timeouts.verify`.
const LASTING_OUTAGE: Duration = Duration::from_secs(19 * 60);

impl Model {
    pub(super) fn violate(
        &mut self,
        now: Timestamp,
        invariant: Invariant,
        class: &'static str,
        text: String,
    ) {
        let line = format!("violates {invariant}: {text}");
        if self.judge.violations.insert(Violation {
            invariant,
            class,
            text,
        }) {
            self.timeline.note(now, "!!", line);
        }
    }

    pub(super) fn judge_tick(&mut self, state: &State) {
        let now = state.now;
        let workloads = &self.workloads;
        self.judge
            .debts
            .retain(|app, debt| workloads.ready_pods(*app) < debt.ready);

        self.judge_recalls(now);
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

            if host.phase.is_some() {
                self.judge.last_update.insert(*id, now);
            }

            if host.phase.is_none() {
                self.judge.troubled.remove(id);
                if self.judge.second_crash.get(id) < self.judge.last_update.get(id) {
                    self.judge.second_crash.remove(id);
                }
            } else if self.is_faulty(*id) || now < self.judge.faults_until {
                self.judge.troubled.insert(*id);
            }
        }

        self.track_harm(now);
        self.track_surprises(now);
        self.track_storage(now);
        self.track_outages(now);

        let opened = self.windows.last_opening(now);
        if self
            .judge
            .window
            .as_ref()
            .is_some_and(|window| window.opened < opened)
        {
            self.judge_window(state);
        }
        self.track_window(state);
    }

    /// Returns true for a bad build, and for each half of a bad pair.
    fn is_culprit(&self, build: &Build) -> bool {
        let id = (build.name.clone(), build.version);
        build.is_bad()
            || self
                .builds
                .iter()
                .any(|other| other.is_bad() && other.bad().partner.as_ref() == Some(&id))
    }

    /// Returns the builds that have failed or were rolled back, and that are neither banned nor on
    /// all hosts.
    fn undecided_builds(&self) -> BTreeSet<usize> {
        self.judge
            .rolled_back
            .iter()
            .map(|(build, _)| build)
            .chain(&self.judge.harmful_builds)
            .copied()
            .filter(|index| {
                let build = &self.builds[*index];
                let is_pending = self.hosts.values().any(|host| {
                    !host.has(build)
                        || host.phase.is_some() && host.installed[&build.name] == build.version
                });
                is_pending && !self.bans.contains(&build.to_string())
            })
            .collect()
    }

    /// Returns the builds that are in `newer`, and whose package has an earlier version in `older`.
    fn added_builds(&self, older: &Versions, newer: &Versions) -> Vec<usize> {
        (0..self.builds.len())
            .filter(|index| {
                let Build { name, version, .. } = &self.builds[*index];
                newer[name] == *version && older[name] < *version
            })
            .collect()
    }

    pub(super) fn judge_ban(&mut self, now: Timestamp, ban: &str) {
        if !self
            .builds
            .iter()
            .any(|build| build.to_string() == ban && self.is_culprit(build))
        {
            let text = format!("the good version {ban} is banned");
            self.violate(now, Invariant::NoFalseBlame, "ban", text);
        }
    }

    pub(super) fn judge_installation(&mut self, now: Timestamp, id: HostId, before: &Versions) {
        let builds = self.added_builds(before, &self.hosts[&id].installed);
        self.limit_installation(now, id, &builds);
        self.judge.attempted.entry(id).or_default().extend(&builds);

        if builds.iter().any(|build| self.builds[*build].is_bad()) {
            self.judge.troubled.insert(id);
        }
    }

    fn record_witnesses(&mut self, id: HostId) {
        let ready = self
            .workloads
            .app_pods_on(id)
            .filter(|(_, pod)| pod.is_ready());
        self.judge
            .witnesses
            .insert(id, ready.filter_map(|(_, pod)| pod.app()).collect());
    }

    fn record_rollback(&mut self, id: HostId, removed: &[usize]) {
        let is_ordered = self.hosts[&id].phase.as_deref() == Some("RollingBack");
        let has_failing_daemon = self
            .workloads
            .app_pods_on(id)
            .any(|(app, pod)| app.kind == Kind::DaemonSet && app.has_defect() && !pod.is_ready());

        for &build in removed {
            self.judge.rolled_back.insert((build, id));
            if !is_ordered {
                *self.judge.guard_rollbacks.entry(build).or_default() += 1;
            } else if has_failing_daemon {
                self.judge.daemon_rollbacks.insert((build, id));
            }
        }
    }

    /// Checks that each finished rollback that only a ban has justified has removed the banned build.
    fn judge_recalls(&mut self, now: Timestamp) {
        for (id, index) in self.judge.recalls.clone() {
            let (host, build) = (&self.hosts[&id], &self.builds[index]);
            if host.phase.is_some() {
                continue;
            }

            self.judge.recalls.remove(&id);
            if host.installed[&build.name] == build.version && !self.judge.troubled.contains(&id) {
                let text = format!("{} is rolled back, but keeps {build}", NAMES[id]);
                self.violate(now, Invariant::NoFalseBlame, "rollback", text);
            }
        }
    }

    pub(super) fn judge_rollback(&mut self, now: Timestamp, id: HostId, before: &Versions) {
        self.limit_rollback(now, id);
        let removed = self.added_builds(&self.hosts[&id].installed, before);

        self.record_rollback(id, &removed);

        // A ban from an experiment reaches a node that has the version, and has not booted with it.
        let recalled = self.builds.iter().position(|build| {
            before[&build.name] == build.version
                && self.hosts[&id].booted[&build.name] != build.version
                && self.bans.contains(&build.to_string())
                && !self.is_acknowledged(build)
        });
        self.judge.recalls.extend(recalled.map(|build| (id, build)));
        if self.judge.recalls.contains_key(&id) {
            return;
        }

        // Only a rollback can show that a workload also fails without the update. One job suffices.
        let witnesses = self.judge.witnesses.get(&id).cloned().unwrap_or_default();
        let has_lost_witness = self.workloads.app_pods_on(id).any(|(app, pod)| {
            app.has_defect()
                && !pod.is_ready()
                && pod.app().is_some_and(|app| witnesses.contains(&app))
        });

        // An application that fails on the updated node is a reason for an experiment.
        let has_failing_pod = self.workloads.pods.iter().any(|pod| {
            let app = pod.app().map(|app| &self.workloads.apps[app]);
            let is_tied = app.is_some_and(|app| {
                let has_returned = app.has(Behavior::ToleratesAll) && pod.host() == Some(id);
                let has_no_other_node = self.hosts.len() == 1 && app.has_defect();
                (app.pinned == Some(id) || has_returned || has_no_other_node)
                    && !app.has(Behavior::LeaderOnly)
            });
            is_tied && !pod.is_ready()
        });

        if !self.is_unfit(id) && !has_failing_pod && !has_lost_witness {
            let text = format!("{} is rolled back, although the node works", NAMES[id]);
            self.violate(now, Invariant::NoFalseBlame, "rollback", text);
        }
    }

    /// Checks the eviction or the deletion of a pod.
    pub(super) fn judge_eviction(&mut self, now: Timestamp, pod: usize) {
        let evicted = &self.workloads.pods[pod];
        if let (Some(host), Some(app)) = (evicted.host(), evicted.app()) {
            self.limit_eviction(now, host, app);
        }
        self.judge_pod_loss(now, pod, true);
    }

    /// Checks an eviction or a reboot that stops a pod.
    fn judge_pod_loss(&mut self, now: Timestamp, pod: usize, must_keep_budget: bool) {
        self.judge_replica_loss(now, pod);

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

        // The extra pod of a surge does not have to return.
        let debt = *self.judge.debts.entry(index).or_insert(Debt {
            host,
            ready: ready.min(app.replicas),
        });

        // smartup cannot detect a power cut while the Node is still `Ready`.
        let unnoticed = self.workloads.pods_of(index).filter(|pod| {
            let is_off = |host| {
                self.hosts[&host].power == Power::Off
                    && self.workloads.nodes[&host].unready_since.is_none()
            };
            pod.seems_ready() && !pod.is_ready() && pod.host().is_some_and(is_off)
        });
        let ready = ready + unnoticed.count();

        // The members of a store leave even the same node one at a time, if another node can take them.
        let is_movable_store = app.kind == Kind::StatefulSet
            && app.pinned.is_none()
            && app.required_pods().is_none()
            && self.hosts.len() > 1;
        let (class, text) = if must_keep_budget
            && app
                .required_pods()
                .is_some_and(|required| ready <= required)
        {
            ("PDB", format!("stopping {} breaks its PDB", pod.name))
        } else if ready < debt.ready && (debt.host != host || is_movable_store) {
            let class = if debt.host == host {
                "second member"
            } else {
                "second node"
            };
            (
                class,
                format!(
                    "{} is stopped before the pod from {} is back",
                    pod.name, NAMES[debt.host]
                ),
            )
        } else {
            return;
        };
        self.violate(now, Invariant::DisruptionIsSafe, class, text);
    }

    /// Checks a reboot that smartup or the timer of a trial has started.
    pub(super) fn judge_reboot(&mut self, state: &mut State, id: HostId) {
        self.limit_reboot(state.now, id);

        let had_quorum = state.cluster().members.len() > 1 && state.has_quorum(0);
        let k3s = state.hosts[id].k3s.take();
        let keeps_quorum = state.has_quorum(0);
        state.hosts[id].k3s = k3s;

        if had_quorum && !keeps_quorum {
            let text = format!("the reboot of {} breaks etcd's quorum", NAMES[id]);
            self.violate(state.now, Invariant::DisruptionIsSafe, "quorum", text);
        }

        // No PDB can be satisfied while the only node of a cluster reboots.
        let must_keep_budget = self.hosts.len() > 1;
        for pod in 0..self.workloads.pods.len() {
            if self.workloads.pods[pod].host() == Some(id) {
                self.judge_pod_loss(state.now, pod, must_keep_budget);
                self.workloads.pods[pod].stop_container(state.now);
            }
        }
    }

    /// Checks the state at a time when nothing has happened for a while.
    pub(super) fn judge_rest(&mut self, state: &State) {
        if self.can_report(state) {
            for id in self.hosts.keys().copied().collect::<Vec<_>>() {
                let is_withheld =
                    self.workloads.nodes[&id].is_cordoned || state.is_in_trial_boot(id);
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
                    self.violate(state.now, Invariant::NoNodeIsForgotten, "cordon", text);
                }
            }
        }
        self.judge_window(state);
        self.judge_status(state);
    }

    /// Checks that no pod is left without its `ReplicaSet` at the end of a run.
    pub(super) fn judge_orphans(&mut self, now: Timestamp) {
        let pods = self.workloads.pods.iter();
        let violations: Vec<_> = pods
            .filter(|pod| pod.shown.is_orphan && !pod.is_deleted())
            .map(|pod| format!("{} is left without its ReplicaSet", pod.name))
            .collect();
        for text in violations {
            self.violate(now, Invariant::NoNodeIsForgotten, "orphan", text);
        }
    }

    /// Returns true if a controller can write the status.
    fn can_report(&self, state: &State) -> bool {
        !self.lacks_controller && state.api_server(0).is_some()
    }
}

/// Returns the state of a node's packages in the status of the `UpdateManager`, or null.
fn reported_status(state: &State, host: HostId) -> &Value {
    let node = manager(state)["status"]["nodes"]
        .as_array()
        .into_iter()
        .flatten()
        .find(|node| node["id"] == NAMES[host]);
    node.map_or(&Value::Null, |node| &node["rpmPackages"])
}
