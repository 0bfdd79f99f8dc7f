//! What the administrator reads and does. Each function makes the same writes as its command.

use std::collections::{BTreeMap, BTreeSet};

use kubernetes_fake_api::{ApiRequest, apply_merge_patch};
use serde_json::{Value, json};
use updates_api::api::{DiagnosisStatus, FixRollout, FixRollouts, Overview};
use updates_api::edit::{ManagerEdit, apply_edits};
use updates_api::names::{
    CHECK_ANNOTATION, FIX_ANNOTATION, RELEASE_ANNOTATION, RUN_ANNOTATION, SUSPEND_LABEL,
};

use super::api::write_custom_resource;
use super::calendar::Windows;
use super::cluster::{Behavior, Software};
use super::model::{Model, manager, manager_path, node_update};
use super::promises::{Status, blocks_drains};
use super::script::Command;
use super::truth::{Effect, script_name};
use crate::{HostId, NAMES, SERVERS, SPARE, State};

/// The commands of `smartup updates` that a person does not run. The first three give up a fix or a node, and
/// the next two are needless with the default settings. The others only read.
const SKIPPED_VERBS: [&str; 9] = [
    "ban", "rollback", "suspend", "approve", "resume", "status", "report", "history", "plan",
];

impl Model {
    /// Returns the output of `smartup updates status`, or `None` if the command fails.
    pub(super) fn read_status(&self, state: &State) -> Option<Status> {
        state.api_server(0)?;
        let stored = manager(state)["status"]["overview"].clone();
        let stored: Overview = serde_json::from_value::<Option<_>>(stored).unwrap()?;

        let has_controller = self.workloads.pods_with(Software::Controller).any(|pod| {
            let is_connected = |id| self.workloads.nodes[&id].is_connected;
            !self.lacks_controller && pod.is_running() && pod.host().is_some_and(is_connected)
        });
        let overview = if has_controller {
            stored
        } else {
            Overview::without_controller(Some(stored), state.now.into())
        };

        let findings = |needs_action| {
            let selected = overview
                .findings
                .iter()
                .filter(|f| f.needs_action == needs_action);
            selected
                .map(|f| format!("{} {}", f.describe_cause(), f.remedy))
                .collect()
        };
        Some(Status {
            verdict: overview.verdict.clone(),
            alarms: findings(true),
            notes: findings(false),
        })
    }

    /// Returns the commands that the status prints, with their text. Omits the commands that only read,
    /// and those that accept a risk.
    pub(super) fn printed_commands(&self, state: &State) -> Vec<(String, Command)> {
        let status = self.read_status(state);
        let findings = status.iter().flat_map(|s| s.alarms.iter().chain(&s.notes));
        let quoted: BTreeSet<_> = findings
            .flat_map(|text| text.split('`').skip(1).step_by(2))
            .collect();

        quoted
            .into_iter()
            .filter_map(|text| Some((text.to_owned(), self.parse_command(text)?)))
            .collect()
    }

    /// Panics for an unknown command, so that no new remedy is ignored.
    fn parse_command(&self, text: &str) -> Option<Command> {
        let host = |name: &str| self.hosts.keys().copied().find(|id| NAMES[*id] == name);

        match text.split(' ').collect::<Vec<_>>().as_slice() {
            ["smartup", "updates", "resume", name] => host(name).map(Command::Resume),
            ["smartup", "updates", "run", name] => host(name).map(Command::UpdateNow),
            ["smartup", "updates", "check"] => Some(Command::Check),
            ["kubectl", "uncordon", name] => host(name).map(Command::Uncordon),
            ["smartup", "updates", "unban", version] => {
                let name = script_name(version);
                let is_risky = self.bans.contains(&name) && !self.lacks_correction(&name);
                (!is_risky).then(|| Command::Release((*version).to_owned()))
            }

            ["smartup", "updates", verb, ..] if SKIPPED_VERBS.contains(verb) => None,
            // These give up a node, upgrade Kubernetes, or only read.
            ["smartup", "remove" | "reboot" | "doctor" | "upgrade", ..]
            | ["smartup", "updates", "run", _, "--package", _]
            | ["kubectl", "get" | "-n", ..] => None,
            ["smartup" | "kubectl", ..] => panic!("no model handles the printed command `{text}`"),
            _ => None,
        }
    }

    /// Returns true if the repair is over, and the repository still has no successor of `name=version`.
    /// Only then does a person lift a ban, without knowing whether the version is bad.
    fn lacks_correction(&self, banned: &str) -> bool {
        let (name, _) = banned.split_once('=').unwrap();
        let newest = self.builds.iter().rfind(|build| build.name == name);
        self.is_repaired && newest.is_some_and(|build| build.to_string() == banned)
    }

    /// Applies a merge patch to the spec of the `UpdateManager`.
    pub(super) fn change_settings(&mut self, state: &mut State, patch: &Value) {
        if let Some(setting) = patch.get("maintenanceWindows") {
            self.windows = Windows::of_setting(setting).unwrap();
        }
        apply_merge_patch(&mut self.settings, patch);
        patch_manager(state, json!({ "spec": patch }));
    }

    /// Does what `smartup updates suspend --abort` does. The judge reads the stop from the settings.
    pub(super) fn stop_updates(&mut self, state: &mut State) {
        apply_merge_patch(&mut self.settings, &stop_settings());
        edit_manager(state, ManagerEdit::SuspendAndAbort);
    }

    /// Does what `smartup updates resume` does.
    pub(super) fn resume_updates(&mut self, state: &mut State) {
        let settings = json!({ "suspend": null, "suspension": null });
        apply_merge_patch(&mut self.settings, &settings);
        edit_manager(state, ManagerEdit::Resume);
    }

    /// Approves every update and every reboot that is pending.
    pub(super) fn approve(&mut self, state: &mut State) {
        let (mut packages, mut reboots) = (BTreeSet::new(), BTreeSet::new());
        for id in self.hosts.keys() {
            let report = &node_update(state, *id)["status"];
            let available = report["packages"]["available"]
                .as_array()
                .into_iter()
                .flatten();
            packages.extend(available.filter_map(|build| build["name"].as_str()));
            reboots.extend(report["bootId"].as_str());
        }

        let patch = json!({ "approved": { "packages": packages, "reboots": reboots } });
        self.change_settings(state, &patch);
    }

    /// Sets or removes the label that suspends the updates of a node.
    pub(super) fn suspend(&mut self, state: &mut State, id: HostId, is_suspended: bool) {
        self.hosts.get_mut(&id).unwrap().is_suspended = is_suspended;
        let labels = json!({ SUSPEND_LABEL: is_suspended.then_some("") });
        patch_node(state, id, &json!({ "metadata": { "labels": labels } }));
    }

    pub(super) fn cordon(&mut self, state: &mut State, id: HostId, is_cordoned: bool) {
        self.hosts.get_mut(&id).unwrap().has_manual_cordon = is_cordoned;
        patch_node(
            state,
            id,
            &json!({ "spec": { "unschedulable": is_cordoned } }),
        );
        self.observe_cordon(state, id);
    }

    /// Does what only a person at the console can do: makes the versions harmless that keep a host from
    /// booting or from reaching the API, and starts the hosts. All other bad versions stay bad.
    pub(super) fn revive_hosts(&mut self, state: &mut State) {
        for build in &mut self.builds {
            build.is_cured = build.breaks(Effect::Boot) || build.breaks(Effect::Api);
        }
        for id in self.hosts.keys().copied().collect::<Vec<_>>() {
            self.restore_power(state, id);
        }
        self.apply_effects(state);
    }

    /// Ends the faults of the hosts, etcd, the applications and the controller, and restores the default settings.
    pub(super) fn end_faults(&mut self, state: &mut State) {
        (self.is_repaired, self.lacks_controller) = (true, false);
        for host in self.hosts.values_mut() {
            (host.own_fault, host.is_partitioned) = (None, false);
            host.shutdown_time = std::time::Duration::ZERO;
        }
        self.mirror_down_until = self.mirror_down_until.min(state.now);
        for id in SERVERS.into_iter().chain([SPARE]) {
            state.start_member(id);
        }
        self.revive_hosts(state);

        for index in 0..self.workloads.apps.len() {
            self.workloads.repair(index);

            let app = &mut self.workloads.apps[index];
            app.behaviors.remove(&Behavior::NeedsPerson);
            if blocks_drains(app, self.hosts.len())
                && let Some((path, _)) = app.budget(0, 0)
            {
                (app.max_unavailable, app.min_available) = (None, None);
                state.cluster_mut().objects.remove(&path);
            }
        }

        let fields = self.settings.as_object().into_iter().flatten();
        let defaults: serde_json::Map<_, _> = fields
            .filter(|(field, _)| *field != "maintenanceWindows")
            .map(|(field, _)| (field.clone(), Value::Null))
            .collect();
        if !defaults.is_empty() {
            self.change_settings(state, &defaults.into());
        }
        self.resume_updates(state);
    }
}

/// Returns the settings that have the effect of the emergency stop.
pub(super) fn stop_settings() -> Value {
    json!({ "suspend": true, "suspension": { "abort": true } })
}

/// Does what `smartup updates run HOST` does.
pub(super) fn request_update(state: &mut State, id: HostId) {
    let annotations = json!({ RUN_ANNOTATION: state.now });
    patch_node(
        state,
        id,
        &json!({ "metadata": { "annotations": annotations } }),
    );
}

/// Does what `smartup updates run HOST --package NAME` does after its preview.
pub(super) fn request_package(state: &mut State, id: HostId, package: &str) {
    let request = json!({ "at": state.now, "packages": [package], "install": true });
    request_fix(state, json!({ "nodes": [NAMES[id]], "request": request }));
}

/// Does what `smartup updates run --all --security` does after its preview.
pub(super) fn request_security(state: &mut State, evicts_jobs: bool) {
    let request =
        json!({ "at": state.now, "security": true, "evictJobs": evicts_jobs, "install": true });
    request_fix(state, json!({ "request": request }));
}

/// An earlier command of the same kind has ended, and has withdrawn its request. One of the other kind still runs.
fn request_fix(state: &mut State, rollout: Value) {
    let rollout: FixRollout = serde_json::from_value(rollout).unwrap();
    let stored = manager(state)["metadata"]["annotations"].clone();
    let stored: Option<BTreeMap<String, String>> = serde_json::from_value(stored).unwrap();

    let mut rollouts = FixRollouts::read(&stored.unwrap_or_default(), FIX_ANNOTATION);
    rollouts
        .0
        .retain(|earlier| earlier.request.security != rollout.request.security);
    rollouts.0.push(rollout);

    let annotations = json!({ FIX_ANNOTATION: rollouts.to_annotation() });
    patch_manager(state, json!({ "metadata": { "annotations": annotations } }));
}

/// Does what `smartup updates check` does.
pub(super) fn request_check(state: &mut State) {
    let annotations = json!({ CHECK_ANNOTATION: state.now });
    patch_manager(state, json!({ "metadata": { "annotations": annotations } }));
}

/// Does what `smartup updates unban` does for one version, or else for all bans and suspects.
pub(super) fn unban(state: &mut State, only: Option<&str>) {
    let stored = manager(state)["status"]["diagnosis"].clone();
    let stored: Option<DiagnosisStatus> = serde_json::from_value(stored).unwrap();
    let stored = stored.unwrap_or_default();

    let banned = stored.bans.iter().flat_map(|ban| &ban.versions);
    let suspect = stored.suspects.iter().flat_map(|suspect| &suspect.versions);
    let versions = banned
        .chain(suspect)
        .filter(|version| only.is_none_or(|only| version.to_string() == only))
        .cloned()
        .collect();

    let previous = manager(state)["metadata"]["annotations"][RELEASE_ANNOTATION].as_str();
    let value = stored.release_annotation(&versions, previous.unwrap_or_default());
    let annotations = json!({ RELEASE_ANNOTATION: value });
    patch_manager(state, json!({ "metadata": { "annotations": annotations } }));
}

fn patch_node(state: &mut State, id: HostId, change: &Value) {
    let path = format!("/api/v1/nodes/{}", NAMES[id]);
    let objects = &mut state.cluster_mut().objects;
    objects.change(&path, |node| apply_merge_patch(node, change));
}

fn edit_manager(state: &mut State, edit: ManagerEdit) {
    let edited = apply_edits(manager(state), &[edit], state.now).unwrap();
    if let Some(patch) = edited.patch {
        patch_manager(state, patch);
    }
}

fn patch_manager(state: &mut State, body: Value) {
    write_manager(state, "PATCH", manager_path(), body);
}

pub(super) fn write_manager(state: &mut State, method: &str, path: String, body: Value) {
    let request = ApiRequest {
        method: method.into(),
        path,
        query: String::new(),
        body,
    };
    let now = state.now;
    write_custom_resource(&mut state.cluster_mut().objects, &request, now);
}
