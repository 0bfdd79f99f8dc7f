//! Safe: smartup keeps the quorum, `maxUnavailable`, the PDBs and the emergency stop.

use std::time::Duration;

use jiff::Timestamp;

use super::harm::{fails_probes, is_down, works};
use super::{Action, Condition, Judge, Scene, is_within};
use crate::updates::calendar::{DAY, HOUR};
use crate::updates::truth::{Effect, Host, Power};
use crate::{HostId, NAMES, SERVERS, SPARE};

/// The age until which a fault does not count.
const NOTICE_DELAY: Duration = Duration::from_secs(120);
/// The time for which a node that is down counts against `maxUnavailable`.
const DOWN_TIMEOUT: Duration = HOUR;
/// The time for which a node that has failed in its own update counts against `maxUnavailable`.
const FAILED_UPDATE_TIMEOUT: Duration = DAY;
/// The time after the emergency stop in which an action can still start.
const STOP_DELAY: Duration = Duration::from_secs(10);

impl Judge {
    pub(super) fn check_safety(
        &mut self,
        scene: &Scene<'_>,
        id: HostId,
        action: Action,
        started: Timestamp,
    ) {
        if action != Action::Cordon {
            self.check_stop(scene, id, action, started);
        }
        if matches!(action, Action::Installation | Action::Rollback) {
            self.check_kubelet(scene, id);
        }

        match action {
            Action::Cordon => {
                self.follow_updates(scene);
                self.check_unavailable(scene, id, action);
            }
            Action::Eviction(pod) => self.check_budgets(scene, id, &[pod]),
            Action::Installation if cuts_off(scene, id) => self.check_quorum(scene, id, action),
            Action::Reboot => {
                if !is_down(scene, id) {
                    self.check_quorum(scene, id, action);
                }
                if !scene.hosts[&id].is_cordoned {
                    self.check_unavailable(scene, id, action);
                }

                let pods = scene.workloads.pods.iter().enumerate();
                let local = pods.filter(|(_, pod)| pod.host() == Some(id));
                self.check_budgets(
                    scene,
                    id,
                    &local.map(|(index, _)| index).collect::<Vec<_>>(),
                );
            }
            Action::Installation | Action::Rollback => {}
        }
    }

    /// Only a host that cannot reach the API still protects itself.
    fn check_stop(&mut self, scene: &Scene<'_>, id: HostId, action: Action, started: Timestamp) {
        let Some(stop) = self.stopped_at else {
            return;
        };

        let is_requested = self.requests.get(&id).is_some_and(|at| *at >= stop);
        if stop + STOP_DELAY < started && !is_requested && scene.workloads.nodes[&id].is_connected {
            let text = format!(
                "{} on {} after the emergency stop",
                action.name(),
                NAMES[id]
            );
            self.violate(Condition::EmergencyStop, text);
        }
    }

    fn check_quorum(&mut self, scene: &Scene<'_>, id: HostId, action: Action) {
        let has_running_member = SERVERS.contains(&id) && !self.stopped_members.contains_key(&id);
        if !has_running_member || !SERVERS.iter().all(|id| scene.hosts.contains_key(id)) {
            return;
        }

        let mut members = SERVERS.to_vec();
        members.extend(self.has_outside_member.then_some(SPARE));
        let remaining = members
            .iter()
            .filter(|other| **other == id || !self.has_lost_member(scene, **other));
        // With fewer members, no quorum is left to break.
        if remaining.count() == members.len() / 2 + 1 {
            let text = format!("{} on {} breaks etcd's quorum", action.name(), NAMES[id]);
            self.violate(Condition::Quorum, text);
        }
    }

    fn has_lost_member(&self, scene: &Scene<'_>, id: HostId) -> bool {
        let is_stopped = is_noticed(self.stopped_members.get(&id).copied(), scene.now);
        if is_stopped || id == SPARE {
            return is_stopped;
        }

        is_down(scene, id) && is_noticed(self.harm.failing_since(scene, id), scene.now)
            || self.is_rebooting(scene, id)
    }

    fn check_unavailable(&mut self, scene: &Scene<'_>, id: HostId, action: Action) {
        if scene.hosts.len() == 1 || !self.has_worked_for(scene, id, NOTICE_DELAY) {
            return;
        }

        let allowed = match &scene.settings["maxUnavailable"] {
            serde_json::Value::Null => 1,
            count => count.as_u64().expect("maxUnavailable is a number"),
        };
        let others = scene.hosts.keys().filter(|other| **other != id);
        let unavailable = others.filter(|other| self.is_unavailable(scene, **other));
        if u64::try_from(unavailable.count()).unwrap() >= allowed {
            let text = format!("{} of {} beyond maxUnavailable", action.name(), NAMES[id]);
            self.violate(Condition::MaxUnavailable, text);
        }
    }

    /// Returns true if a host counts against `maxUnavailable`, by "Unavailable nodes" in
    /// docs/reference/updates.md. The judge cannot see the state `Broken`, and counts from the failure.
    ///
    /// - A node that smartup has cordoned, or that reboots or fails its probes during its own job, counts until
    ///   24 hours after its first failure, crash or failed package script, even if the drain hides the fault.
    /// - Outside a job, a node that is down counts for an hour, unless the node is suspended. A rebooting node
    ///   counts until the boot ends.
    /// - Any other node is Ready and never counts, even if the node fails its probes.
    fn is_unavailable(&self, scene: &Scene<'_>, id: HostId) -> bool {
        let (host, now) = (&scene.hosts[&id], scene.now);
        if self.is_in_update(scene, id) {
            let failed = self.failed_updates.get(&id);
            if failed.is_some_and(|at| *at + FAILED_UPDATE_TIMEOUT <= now) {
                return false;
            }
            return is_drained(host)
                || is_noticed(self.harm.failing_since(scene, id), now)
                || self.is_rebooting(scene, id);
        }

        let record = self.harm.hosts.get(&id);
        let Some(since) = record.and_then(|record| record.down_since) else {
            return self.is_rebooting(scene, id);
        };
        is_noticed(Some(since), now) && now < since + DOWN_TIMEOUT && !host.is_suspended
    }

    fn is_in_update(&self, scene: &Scene<'_>, id: HostId) -> bool {
        self.jobs.contains_key(&id) || is_drained(&scene.hosts[&id])
    }

    /// Records the first failure in each update. A drain can hide that failure afterwards.
    pub(super) fn follow_updates(&mut self, scene: &Scene<'_>) {
        for (id, host) in scene.hosts {
            let record = self.harm.hosts.get(id);
            let has_crashed = record.is_some_and(|r| r.crashes.last() == Some(&scene.now));
            let has_failed_update = host.harmed_by.iter().any(|index| {
                matches!(
                    scene.builds[*index].bad().effect,
                    Effect::Script | Effect::Boot
                )
            });

            if !self.is_in_update(scene, *id) {
                self.failed_updates.remove(id);
            } else if !works(scene, *id) || has_crashed || has_failed_update {
                self.failed_updates.entry(*id).or_insert(scene.now);
            }
        }
    }

    fn is_rebooting(&self, scene: &Scene<'_>, id: HostId) -> bool {
        let crashed = self
            .harm
            .hosts
            .get(&id)
            .and_then(|record| record.crashes.last());
        let is_new = is_within(Some(scene.hosts[&id].joined), NOTICE_DELAY, scene.now);
        matches!(scene.hosts[&id].power, Power::Booting(_))
            && !is_new
            && !is_within(crashed.copied(), NOTICE_DELAY, scene.now)
    }

    /// Checks the loss of the pods with these indexes.
    fn check_budgets(&mut self, scene: &Scene<'_>, id: HostId, lost: &[usize]) {
        let (workloads, drain) = (scene.workloads, &scene.settings["drain"]);
        let is_overridden = drain["forceReboot"] == true || drain["disableEviction"] == true;
        if scene.hosts.len() == 1 || is_overridden || fails_probes(scene, id) {
            return;
        }

        for pod in lost.iter().map(|index| &workloads.pods[*index]) {
            let budget = pod.app().and_then(|app| workloads.budget_of(app));
            let (Some((_, required, apps)), true) = (budget, workloads.serves(pod)) else {
                continue;
            };

            let remaining = workloads.pods.iter().enumerate().filter(|(index, other)| {
                let served = self.harm.served.get(&other.path).copied();
                let failed = other
                    .host()
                    .and_then(|id| self.harm.failing_since(scene, id));
                let has_just_failed =
                    other.seems_ready() && is_within(served.max(failed), NOTICE_DELAY, scene.now);
                !lost.contains(index)
                    && other.app().is_some_and(|app| apps.contains(&app))
                    && (workloads.serves(other) || has_just_failed)
            });
            if remaining.count() < required {
                let text = format!("stopping {} breaks its PDB", pod.name);
                self.violate(Condition::Pdb, text);
            }
        }
    }
}

fn is_noticed(fault_start: Option<Timestamp>, now: Timestamp) -> bool {
    fault_start.is_some_and(|start| start + NOTICE_DELAY <= now)
}

fn is_drained(host: &Host) -> bool {
    host.is_cordoned && !host.has_manual_cordon
}

/// Returns true if the installed versions disconnect a host at once.
fn cuts_off(scene: &Scene<'_>, id: HostId) -> bool {
    let host = &scene.hosts[&id];
    scene.builds.iter().any(|build| {
        build.breaks(Effect::Api)
            && !build.bad().is_late()
            && build.affects(id, &host.installed, &host.booted)
    })
}
