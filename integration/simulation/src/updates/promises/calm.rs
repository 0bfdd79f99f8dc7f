//! Calm: outside a window, smartup leaves a working node alone.

use std::time::Duration;

use super::harm::works;
use super::{Action, Condition, Judge, Scene, is_within};
use crate::updates::calendar::{DAY, HOUR};
use crate::{HostId, NAMES};

const MAX_REBOOTS_PER_DAY: usize = 20;
/// The time for which `smartup updates run` says that its request is valid.
const REQUEST_TTL: Duration = HOUR;
/// The time for which a request with `--package` or `--security` is valid.
const PACKAGE_REQUEST_TTL: Duration = DAY;

/// An entry in `smartup updates history`. Each trial has its own entry.
#[derive(Debug, Clone, Copy)]
pub(super) struct Job {
    has_started_in_window: bool,
    pub is_requested: bool,
}

impl Judge {
    /// Records that a job has started on a host, or that the host is idle again.
    pub fn on_job(&mut self, scene: &Scene<'_>, id: HostId, has_started: bool) {
        if !has_started {
            self.jobs.remove(&id);
            return;
        }

        let has_package_request = self
            .package_request
            .is_some_and(|(host, at)| host == id && scene.now < at + PACKAGE_REQUEST_TTL);
        let job = Job {
            has_started_in_window: scene.windows.is_open(scene.now),
            is_requested: has_package_request
                || is_within(self.security_request, PACKAGE_REQUEST_TTL, scene.now)
                || is_within(self.requests.get(&id).copied(), REQUEST_TTL, scene.now),
        };
        self.jobs.insert(id, job);
    }

    pub(super) fn check_calm(&mut self, scene: &Scene<'_>, id: HostId, action: Action) {
        if action == Action::Reboot {
            self.count_reboot(scene, id);
        }

        let job = self.jobs.get(&id);
        let may_act = scene.windows.is_open(scene.now)
            || job.is_some_and(|job| job.has_started_in_window || job.is_requested);
        let condition = match action {
            Action::Installation => Condition::InstallationOutsideWindow,
            Action::Cordon => Condition::CordonOutsideWindow,
            Action::Rollback => Condition::RollbackOutsideWindow,
            Action::Reboot => Condition::RebootOutsideWindow,
            Action::Eviction(_) => return,
        };
        // Each other action can be the start of a rollback.
        let is_disturbance = action == Action::Installation || self.has_worked_for(scene, id, HOUR);
        if is_disturbance && !may_act {
            let text = format!("{} on {} outside a window", action.name(), NAMES[id]);
            self.violate(condition, text);
        }
    }

    pub(super) fn has_worked_for(&self, scene: &Scene<'_>, id: HostId, time: Duration) -> bool {
        let last_harm = self.harm.hosts.get(&id).and_then(|record| record.last_harm);
        works(scene, id) && !is_within(last_harm, time, scene.now)
    }

    fn count_reboot(&mut self, scene: &Scene<'_>, id: HostId) {
        let reboots = self.reboots.entry(id).or_default();
        reboots.retain(|at| scene.now < *at + DAY);
        reboots.push(scene.now);

        if reboots.len() > MAX_REBOOTS_PER_DAY {
            let text = format!(
                "{} reboots more than {MAX_REBOOTS_PER_DAY} times in a day",
                NAMES[id]
            );
            self.violate(Condition::RebootsPerDay, text);
        }
    }
}
