//! The state of a run apart from the hosts' files and the API, and the observation of smartup's actions.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use jiff::Timestamp;
use serde_json::Value;
use tokio::sync::Notify;

use super::calendar::Windows;
use super::cluster::{Container, Workloads};
use super::judge::Judge;
use super::timeline::Timeline;
use super::truth::{Build, Effect, Fault, KERNEL, Versions};
use super::upstream::SharedStatus;
use crate::{HostId, NAMES, State, World};

const RESOURCES: &str = "/apis/maintenance.virtuozzo.io/v1/namespaces/vz-maintenance-operator";

pub(super) fn manager_path() -> String {
    format!("{RESOURCES}/updatemanagers/default")
}

pub(super) fn manager(state: &State) -> &Value {
    state.cluster().objects.get(&manager_path()).unwrap()
}

/// Returns the `NodeUpdate` of a host, or null.
pub(super) fn node_update(state: &State, host: HostId) -> &Value {
    let path = format!("{RESOURCES}/nodeupdates/{}", NAMES[host]);
    state.cluster().objects.get(&path).unwrap_or(&Value::Null)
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

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum Power {
    #[default]
    On,
    /// The host stays off until the script turns it on.
    Off,
    /// The boot loader starts a kernel at this time.
    Booting(Timestamp),
    /// The boot has failed, and the host waits for a person.
    Hung,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Source {
    /// The build with this index.
    Build(usize),
    Host,
}

#[derive(Debug, Default)]
pub(super) struct Host {
    pub power: Power,
    pub is_partitioned: bool,
    /// The fault that no update has caused.
    pub own_fault: Option<Fault>,
    /// The effect of `own_fault`, while that fault acts.
    pub own_effect: Option<Effect>,
    /// The time from which each fault acts, if its other conditions keep holding.
    pub onsets: BTreeMap<Source, Timestamp>,
    /// The indexes of the bad builds that are installed, but have no effect on this host.
    pub immune_to: BTreeSet<usize>,
    pub is_suspended: bool,
    pub installed: Versions,
    /// The versions at the last boot, with the kernel that the boot loader started.
    pub booted: Versions,
    /// The indexes of the builds that harm the host now.
    pub harmed_by: BTreeSet<usize>,
    /// The phase of the node's update, as the `NodeUpdate` shows it.
    pub phase: Option<String>,
    /// The start of the phase `Broken`, while the node is in that phase.
    pub broken_since: Option<Timestamp>,
    is_cordoned: bool,
    /// The reason for a postponed fallback in the status of the `NodeUpdate`.
    fallback_postponed: Option<String>,
}

impl Host {
    pub fn with_versions(versions: Versions) -> Self {
        Self {
            booted: versions.clone(),
            installed: versions,
            ..Self::default()
        }
    }

    /// Returns true if the script has taken the host away, or if the host needs a person.
    pub fn is_out(&self) -> bool {
        let fails_checks = self
            .own_effect
            .is_some_and(|effect| !effect.needs_application());
        self.is_partitioned || fails_checks || matches!(self.power, Power::Off | Power::Hung)
    }

    pub fn has_own_problem(&self) -> bool {
        self.is_out() || self.own_effect.is_some()
    }

    /// Returns true if the host has `build` or a later version. A build that needs a reboot counts
    /// only after that reboot.
    pub fn has(&self, build: &Build) -> bool {
        let versions = if build.needs_reboot() {
            &self.booted
        } else {
            &self.installed
        };
        versions[&build.name] >= build.version
    }
}

#[derive(Debug, Default)]
pub(super) struct Model {
    pub hosts: BTreeMap<HostId, Host>,
    pub workloads: Workloads,
    /// The builds after the first version, oldest first.
    pub builds: Vec<Build>,
    pub timeline: Timeline,
    pub judge: Judge,
    /// True while the script keeps all controllers from running.
    pub lacks_controller: bool,
    pub upstream_status: SharedStatus,
    pub windows: Windows,
    pub forbids_rebuilds: bool,
    /// The last time at which a watch has created a probe pod.
    pub last_sample: Timestamp,
    /// The banned builds, in the form `name=version`.
    pub bans: BTreeSet<String>,
    /// The builds that the administrator has banned, and the packages that the administrator has excluded.
    acknowledged: BTreeSet<String>,
}

impl Model {
    /// Returns true if the next round of a sample can still start.
    pub fn is_sampling(&self, now: Timestamp) -> bool {
        let has_pod = self
            .workloads
            .pods
            .iter()
            .any(|pod| pod.app().is_none() && pod.created == self.last_sample);
        has_pod || now < self.last_sample + std::time::Duration::from_secs(30)
    }

    /// Records what a write to `path` has changed.
    pub fn observe_api(&mut self, state: &State, path: &str) {
        if path.contains("/updatemanagers/") {
            return self.observe_bans(state);
        }
        let path = path.trim_end_matches("/status");
        let name = path.rsplit('/').next().unwrap_or_default();
        let Some((&id, host)) = self.hosts.iter_mut().find(|(id, _)| NAMES[**id] == name) else {
            return;
        };

        let spec = &node_update(state, id)["spec"];
        let phase = match spec["transaction"]["mode"].as_str() {
            _ if !spec["brokenSince"].is_null() => Some("Broken"),
            Some("Isolation") => Some("Isolating"),
            _ => spec["transaction"]["phase"].as_str(),
        };
        if phase != host.phase.as_deref() {
            let before = std::mem::replace(&mut host.phase, phase.map(str::to_owned));
            host.broken_since = (phase == Some("Broken")).then_some(state.now);
            self.timeline.phase(state.now, id, phase.unwrap_or("end"));
            self.track_job(state.now, id, before.is_none());
            if before.is_none() {
                self.judge_start(state, id);
            } else if phase == Some("Checking") {
                self.judge.witnesses.remove(&id);
            }
        }

        let host = self.hosts.get_mut(&id).unwrap();
        let trial_boot = &node_update(state, id)["status"]["boot"]["trialBoot"];
        let postponed = trial_boot["fallbackPostponed"].as_str();
        if postponed != host.fallback_postponed.as_deref() {
            host.fallback_postponed = postponed.map(str::to_owned);
            if let Some(reason) = postponed {
                self.timeline.change(
                    state.now,
                    id,
                    format_args!("postpone the fallback: {reason}"),
                );
            }
        }

        let is_cordoned = state.node(name).unwrap()["spec"]["unschedulable"] == true;
        if is_cordoned != std::mem::replace(&mut host.is_cordoned, is_cordoned) {
            let text = if is_cordoned { "cordon" } else { "uncordon" };
            self.timeline.change(state.now, id, text);
        }
    }

    /// Sets the label that suspends the updates of a node.
    pub fn suspend(&mut self, state: &mut State, id: HostId) {
        self.hosts.get_mut(&id).unwrap().is_suspended = true;

        let path = format!("/api/v1/nodes/{}", state.hosts[id].name);
        state.cluster_mut().objects.change(&path, |node| {
            node["metadata"]["labels"][updates_api::names::SUSPEND_LABEL] = "".into();
        });
    }

    /// Records what the administrator's merge patch for the spec means for the invariants.
    pub fn observe_settings(&mut self, patch: &Value) {
        if let Some(setting) = patch.get("maintenanceWindows") {
            self.windows = Windows::of_setting(setting).unwrap();
        }

        for (field, has_versions) in [("bannedPackages", true), ("excludedPackages", false)] {
            let Some(list) = patch.get(field) else {
                continue;
            };
            self.acknowledged
                .retain(|name| name.contains('=') != has_versions);
            for name in list.as_array().into_iter().flatten() {
                self.acknowledged
                    .insert(script_name(name.as_str().unwrap()));
            }
        }
    }

    pub fn is_acknowledged(&self, build: &Build) -> bool {
        self.acknowledged.contains(&build.name) || self.acknowledged.contains(&build.to_string())
    }

    fn observe_bans(&mut self, state: &State) {
        let bans: BTreeSet<_> = manager(state)["status"]["canary"]["bans"]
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
            self.judge_ban(state.now, &ban);
        }
        self.bans = bans;
    }

    pub fn observe_eviction(&mut self, now: Timestamp, pod: usize) {
        let evicted = &self.workloads.pods[pod];
        if let Some(host) = evicted.host() {
            self.timeline
                .change(now, host, format_args!("evict {}", evicted.name));
        }
        self.judge_eviction(now, pod);
    }

    pub fn observe_notification(&mut self, state: &State, text: &str) {
        const CONTINUATION: &str = "\n                              ";
        self.timeline.note(
            state.now,
            "",
            format_args!("notify \"{}\"", text.replace('\n', CONTINUATION)),
        );

        self.judge_notification(state, text.lines().next().unwrap_or_default());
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

        if !newer.is_empty() {
            self.timeline
                .change(now, id, format_args!("install {}", newer.join(" ")));
            self.judge_installation(now, id, &before);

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
            self.judge_rollback(now, id, &before);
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

            words.extend(host.phase.clone());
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
        summary
    }
}

/// Returns the name that a script uses for a banned build. A kernel has two packages.
pub(super) fn script_name(ban: &str) -> String {
    match ban.split_once('=') {
        Some((name, version)) if name.starts_with("linux-image-") => format!("{KERNEL}={version}"),
        _ => ban.to_owned(),
    }
}
