//! The state of a run apart from the hosts' files and the API, and the observation of smartup's actions.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use jiff::Timestamp;
use serde_json::Value;
use tokio::sync::Notify;

use super::calendar::{TICK_INTERVAL, Windows};
use super::cluster::{Container, Owner, Workloads};
use super::cost::Ledger;
use super::promises::{Action, Judge, Scene, needs_action};

use super::timeline::Timeline;
use super::truth::{Build, Host, KERNEL, Power, Versions, script_name};
use super::upstream::SharedStatus;
use crate::{HostId, NAMES, State, World};

const RESOURCES: &str = "/apis/maintenance.virtuozzo.io/v1/namespaces/vz-maintenance-operator";

pub(super) fn manager_path() -> String {
    format!("{RESOURCES}/updatemanagers/default")
}

pub(super) fn manager(state: &State) -> &Value {
    state.cluster().objects.get(&manager_path()).unwrap()
}

pub(super) fn node_update_path(host: HostId) -> String {
    format!("{RESOURCES}/nodeupdates/{}", NAMES[host])
}

/// Returns the `NodeUpdate` of a host, or null.
pub(super) fn node_update(state: &State, host: HostId) -> &Value {
    let objects = &state.cluster().objects;
    objects.get(&node_update_path(host)).unwrap_or(&Value::Null)
}

#[derive(Clone)]
pub(super) struct Shared {
    pub world: World,
    pub model: Arc<Mutex<Model>>,
    /// Wakes the watches after a change of the API or of the network.
    pub changed: Arc<Notify>,
}

impl Shared {
    /// Locks both states, always in the same order.
    pub fn lock(&self) -> (MutexGuard<'_, Model>, MutexGuard<'_, State>) {
        let model = self.model.lock().unwrap_or_else(PoisonError::into_inner);
        (model, self.world.state())
    }
}

/// What the `NodeUpdate` of a host shows. The timeline and the clock use these values, but not the judge.
#[derive(Debug, Default)]
pub(super) struct Shown {
    /// The ID of the transaction.
    job: Option<String>,
    phase: Option<String>,
    /// The reason for a postponed fallback.
    fallback_postponed: Option<String>,
}

#[derive(Debug, Default)]
pub(super) struct Model {
    pub hosts: BTreeMap<HostId, Host>,
    pub workloads: Workloads,
    /// The builds after the first version, oldest first.
    pub builds: Vec<Build>,
    pub timeline: Timeline,
    pub shown: BTreeMap<HostId, Shown>,
    pub judge: Judge,
    pub ledger: Ledger,
    /// True while the script keeps all controllers from running.
    pub lacks_controller: bool,
    pub upstream_status: SharedStatus,
    pub windows: Windows,
    pub forbids_rebuilds: bool,
    /// The end of the last outage of the repository.
    pub mirror_down_until: Timestamp,
    /// True after the command `recover`.
    pub is_repaired: bool,
    /// The last time at which a watch has created a probe pod.
    pub last_sample: Timestamp,
    /// The banned builds, in the form `name=version`.
    pub bans: BTreeSet<String>,
    /// The spec of the `UpdateManager`, as the script has written it.
    pub settings: Value,
}

impl Model {
    /// Shows the truth to the judge, and adds the new violations to the timeline.
    pub fn judge<T>(
        &mut self,
        now: Timestamp,
        check: impl FnOnce(&mut Judge, &Scene<'_>) -> T,
    ) -> T {
        let scene = Scene {
            now,
            hosts: &self.hosts,
            workloads: &self.workloads,
            builds: &self.builds,
            settings: &self.settings,
            windows: self.windows,
        };
        let result = check(&mut self.judge, &scene);

        for violation in self.judge.unreported.drain(..) {
            let line = format_args!("violates {}: {}", violation.promise, violation.text);
            self.timeline.note(now, "!!", line);
        }
        result
    }

    fn judge_action(&mut self, now: Timestamp, id: HostId, action: Action, started: Timestamp) {
        self.judge(now, |judge, scene| {
            judge.on_action(scene, id, action, started);
        });
    }

    /// Lets the judge read the status, as a user can at any time.
    pub fn judge_status(&mut self, state: &State) {
        let status = self.read_status(state);
        if let Some(status) = &status {
            self.ledger.observe_verdict(needs_action(&status.verdict));
        }

        self.track_arrivals(state.now);
        self.judge(state.now, |judge, scene| {
            judge.on_status(scene, status.as_ref());
        });
    }

    /// Returns the phase of a host's update, or `None` for an idle host.
    pub fn phase(&self, id: HostId) -> Option<&str> {
        self.shown.get(&id)?.phase.as_deref()
    }

    /// Returns true if the next round of a sample can still start.
    pub fn is_sampling(&self, now: Timestamp) -> bool {
        let has_pod = self
            .workloads
            .pods
            .iter()
            .any(|pod| matches!(pod.owner, Owner::Probe(_)) && pod.created == self.last_sample);
        has_pod || now < self.last_sample + std::time::Duration::from_secs(30)
    }

    /// Records what a write to `path` has changed.
    pub fn observe_api(&mut self, state: &State, path: &str) {
        if path.contains("/updatemanagers/") {
            return self.observe_bans(state);
        }
        let path = path.trim_end_matches("/status");
        let name = path.rsplit('/').next().unwrap_or_default();
        let Some(id) = self.hosts.keys().copied().find(|id| NAMES[*id] == name) else {
            return;
        };

        self.observe_update(state, id);
        self.observe_cordon(state, id);
    }

    fn observe_update(&mut self, state: &State, id: HostId) {
        let (update, now) = (node_update(state, id), state.now);
        let (spec, shown) = (&update["spec"], self.shown.entry(id).or_default());

        let phase = match spec["transaction"]["mode"].as_str() {
            _ if !spec["brokenSince"].is_null() => Some("Broken"),
            Some("Isolation") => Some("Isolating"),
            _ => spec["transaction"]["phase"].as_str(),
        };
        if phase != shown.phase.as_deref() {
            shown.phase = phase.map(str::to_owned);
            self.timeline.phase(now, id, phase.unwrap_or("end"));
        }

        let postponed = update["status"]["boot"]["trialBoot"]["fallbackPostponed"].as_str();
        if postponed != shown.fallback_postponed.as_deref() {
            shown.fallback_postponed = postponed.map(str::to_owned);
            if let Some(reason) = postponed {
                self.timeline
                    .change(now, id, format_args!("postpone the fallback: {reason}"));
            }
        }

        let job = spec["transaction"]["id"].as_str();
        if job != shown.job.as_deref() {
            shown.job = job.map(str::to_owned);
            self.judge(now, |judge, scene| judge.on_job(scene, id, job.is_some()));
        }
    }

    pub fn observe_cordon(&mut self, state: &State, id: HostId) {
        let host = self.hosts.get_mut(&id).unwrap();
        let node = state.node(NAMES[id]);
        let is_cordoned = node.is_some_and(|node| node["spec"]["unschedulable"] == true);
        if is_cordoned == std::mem::replace(&mut host.is_cordoned, is_cordoned) {
            return;
        }

        let is_own = is_cordoned && !host.has_manual_cordon;
        let text = if is_cordoned { "cordon" } else { "uncordon" };
        self.timeline.change(state.now, id, text);
        if is_own {
            self.judge_action(state.now, id, Action::Cordon, state.now);
        }
    }

    /// Records a reboot that smartup or the timer of a trial boot has requested during the last tick.
    pub fn observe_reboot(&mut self, now: Timestamp, id: HostId) {
        self.ledger.cost.reboots += 1;
        self.judge_action(now, id, Action::Reboot, now - TICK_INTERVAL);
    }

    fn observe_bans(&mut self, state: &State) {
        let bans: BTreeSet<_> = manager(state)["status"]["diagnosis"]["bans"]
            .as_array()
            .into_iter()
            .flatten()
            .map(|ban| &ban["versions"])
            .chain([&manager(state)["spec"]["bannedPackages"]])
            .filter_map(Value::as_array)
            .flatten()
            .map(|ban| script_name(ban.as_str().unwrap()))
            .collect();

        for ban in self.bans.difference(&bans) {
            self.timeline
                .note(state.now, "", format_args!("unban {ban}"));
        }
        for ban in &bans - &self.bans {
            self.timeline.note(state.now, "", format_args!("ban {ban}"));
            self.ledger.has_banned = true;
        }

        if bans != self.bans {
            self.judge(state.now, |judge, scene| judge.on_bans(scene, &bans));
        }
        self.bans = bans;
    }

    pub fn observe_eviction(&mut self, now: Timestamp, pod: usize) {
        let evicted = &self.workloads.pods[pod];
        if let Some(host) = evicted.host() {
            self.timeline
                .change(now, host, format_args!("evict {}", evicted.name));
        }
        self.count_eviction(now, pod);
    }

    /// Records the eviction or the deletion of a pod, unless that is a probe pod.
    pub fn count_eviction(&mut self, now: Timestamp, pod: usize) {
        let evicted = &self.workloads.pods[pod];
        if let Some(host) = evicted.host()
            && !matches!(evicted.owner, Owner::Probe(_))
        {
            self.ledger.cost.evictions += 1;
            self.judge_action(now, host, Action::Eviction(pod), now);
        }
    }

    pub fn observe_notification(&mut self, state: &State, text: &str) {
        const CONTINUATION: &str = "\n                              ";
        self.timeline.note(
            state.now,
            "",
            format_args!("notify \"{}\"", text.replace('\n', CONTINUATION)),
        );

        let verdict = text.lines().next().unwrap_or_default();
        self.ledger.observe_verdict(needs_action(verdict));
        self.judge(state.now, |judge, scene| judge.on_verdict(scene, verdict));
    }

    pub fn observe_packages(&mut self, now: Timestamp, id: HostId, installed: &Versions) {
        let before = std::mem::replace(
            &mut self.hosts.get_mut(&id).unwrap().installed,
            installed.clone(),
        );
        let list = |is_included: fn(&u32, &u32) -> bool| {
            installed
                .iter()
                .filter(|(name, version)| is_included(version, &before[*name]))
                .map(|(name, version)| format!("{name}={version}"))
                .collect::<Vec<_>>()
        };
        let (newer, older) = (list(u32::gt), list(u32::lt));
        let started = self.hosts[&id].task_started;

        if !newer.is_empty() {
            self.timeline
                .change(now, id, format_args!("install {}", newer.join(" ")));
            self.judge_action(now, id, Action::Installation, started);

            for (index, build) in self
                .builds
                .iter_mut()
                .enumerate()
                .filter(|(_, build)| newer.contains(&build.to_string()))
            {
                build.installations += 1;
                let immune_to = &mut self.hosts.get_mut(&id).unwrap().immune_to;
                if build.harmless_installation == Some(build.installations) {
                    immune_to.insert(index);
                } else {
                    immune_to.remove(&index);
                }
            }
        }
        if !older.is_empty() {
            self.timeline
                .change(now, id, format_args!("roll back to {}", older.join(" ")));
            self.judge_action(now, id, Action::Rollback, started);
            self.ledger.has_rolled_back = true;
        }
    }

    /// Returns the final versions and the state of each host, and the pods that fail.
    pub fn summary(&self) -> String {
        let describe = |(id, host): (&HostId, &Host)| {
            let mut versions = host.installed.clone();
            versions.insert(KERNEL.into(), host.booted[KERNEL]);
            let mut words: Vec<_> = versions
                .iter()
                .map(|(name, version)| format!("{name}={version}"))
                .collect();

            words.extend(self.phase(*id).map(str::to_owned));
            words.extend(host.is_cordoned.then(|| "cordoned".into()));
            words.extend(host.is_out().then(|| "down".into()));
            format!("{}  {}\n", NAMES[*id], words.join(" "))
        };
        let mut summary: String = self.hosts.iter().map(describe).collect();

        for pod in &self.workloads.pods {
            if pod.is_ready() || !pod.app().is_some_and(|app| self.workloads.is_degraded(app)) {
                continue;
            }

            let state = match (pod.host(), &pod.container) {
                (None, _) => "Pending".to_owned(),
                (Some(id), _) if self.hosts[&id].power != Power::On => continue,
                (Some(id), Container::Waiting(_, reason)) => format!("{reason} on {}", NAMES[id]),
                (Some(id), _) => format!("not ready on {}", NAMES[id]),
            };
            writeln!(summary, "pod {}: {state}", pod.name).unwrap();
        }

        let orphans = self.workloads.pods.iter().filter(|pod| pod.shown.is_orphan);
        for pod in orphans.filter(|pod| !pod.is_deleted()) {
            writeln!(summary, "pod {}: without its ReplicaSet", pod.name).unwrap();
        }
        summary
    }
}
