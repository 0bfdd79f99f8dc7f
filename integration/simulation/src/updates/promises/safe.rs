//! Safe: smartup keeps the quorum, `maxUnavailable`, the PDBs and the emergency stop.

use std::time::Duration;

use jiff::Timestamp;

use super::harm::{fails_probes, is_down, works};
use super::{Action, Condition, Judge, Scene, is_within};
use crate::updates::calendar::{DAY, HOUR};
use crate::updates::truth::{Effect, Power};
use crate::{HostId, NAMES, SERVERS};

/// The age until which a fault does not count.
const NOTICE_DELAY: Duration = Duration::from_secs(120);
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

        match action {
            Action::Cordon => {
                self.isolations.remove(&id);
                self.isolations
                    .extend((!works(scene, id)).then_some((id, scene.now)));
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
        if !SERVERS.contains(&id) || !SERVERS.iter().all(|id| scene.hosts.contains_key(id)) {
            return;
        }

        let is_lost = |other: &&HostId| match self.harm.failing_since(scene, **other) {
            Some(since) => is_down(scene, **other) && since + NOTICE_DELAY <= scene.now,
            None => self.is_rebooting(scene, **other),
        };
        // With two servers lost, no quorum is left to break.
        let lost = SERVERS.iter().filter(|other| **other != id).filter(is_lost);
        if lost.count() == 1 {
            let text = format!("{} on {} breaks etcd's quorum", action.name(), NAMES[id]);
            self.violate(Condition::Quorum, text);
        }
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

    /// Returns true if a host counts against `maxUnavailable`. By the definition of that setting, a
    /// host that fails counts for an hour, unless an administrator has suspended the host. A drain can
    /// hide the fault of such a host, which then counts for a day.
    fn is_unavailable(&self, scene: &Scene<'_>, id: HostId) -> bool {
        let host = &scene.hosts[&id];
        let isolated = self.isolations.get(&id);
        let is_set_aside = isolated.is_some_and(|at| *at + DAY <= scene.now);
        let is_drained = host.is_cordoned && !host.has_manual_cordon && !is_set_aside;
        let Some(since) = self.harm.failing_since(scene, id) else {
            return is_drained || self.is_rebooting(scene, id);
        };

        let is_noticed = is_down(scene, id) && since + NOTICE_DELAY <= scene.now;
        (is_drained || is_noticed) && scene.now < since + HOUR && !host.is_suspended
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

/// Returns true if the installed versions disconnect a host at once.
fn cuts_off(scene: &Scene<'_>, id: HostId) -> bool {
    let host = &scene.hosts[&id];
    scene.builds.iter().any(|build| {
        build.breaks(Effect::Api)
            && !build.bad().is_late()
            && build.affects(id, &host.installed, &host.booted)
    })
}
