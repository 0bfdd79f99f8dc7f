//! Derives from the commands of a script which promises apply. "Safe", "Calm", "Honest" and "Recovers"
//! always do. The other promises apply until a command takes the episode out of their class.
//!
//! A *fault* is a bad version, or a command that breaks a host, an etcd member, an application or the controller.
//! Other faults are a manual cordon, an application that needs a person, a PDB that no drain can satisfy, a
//! volume with one replica, a rebuild of an hour or more, a long shutdown, a long outage of the mirror, a failed
//! preparation of a rollback, and a request with `--evict-jobs`.

use std::time::Duration;

use serde_json::Value;

use super::Scene;
use super::retry::disables_host;
use crate::updates::calendar::{HOUR, MINUTE, Windows};
use crate::updates::cluster::{App, Behavior, Provider, Storage};
use crate::updates::script::Command;
use crate::updates::truth::Build;

/// The longest shutdown that is no fault. systemd forces the reboot after this time.
const MAX_SHUTDOWN_TIME: Duration = MINUTE.saturating_mul(30);
/// The longest outage of the repository that is no fault. The next check still precedes the alarm.
const MAX_MIRROR_OUTAGE: Duration = HOUR.saturating_mul(4);

/// The settings with which an administrator delays or withholds fixes.
const DELAYING_SETTINGS: [&str; 12] = [
    "/stageDelays",
    "/securityDelays",
    "/groups",
    "/rollout/upstreamClusters",
    "/blackouts",
    "/approval",
    "/suspend",
    "/suspension",
    "/pilotNodes",
    "/host/installer",
    "/bannedPackages",
    "/excludedPackages",
];

#[derive(Debug, Default)]
#[expect(clippy::struct_excessive_bools, reason = "the fields are independent")]
pub(super) struct Class {
    has_host_fault: bool,
    /// True after a fault other than a bad version.
    has_other_fault: bool,
    bad_versions: usize,
    /// True after a setting other than the usual windows, and after a person has overruled smartup.
    has_custom_settings: bool,
    /// True after a delay, an approval or a suspension.
    has_delay: bool,
}

impl Class {
    pub fn observe(&mut self, scene: &Scene<'_>, command: &Command) {
        match command {
            Command::Publish(build) => self.bad_versions += usize::from(build.is_bad()),
            Command::BreakHost(..) => (self.has_host_fault, self.has_other_fault) = (true, true),
            Command::LoseImage(_)
            | Command::LoseConfig(_)
            | Command::RejectPods(_)
            | Command::BreakApp(..)
            | Command::FailOldBuilds
            | Command::UpdateSecurity(true)
            | Command::Cordon(_)
            | Command::PowerOff(_)
            | Command::Partition(_)
            | Command::StopMember(_)
            | Command::RestartController
            | Command::StopController
            | Command::Faults(_) => self.has_other_fault = true,
            Command::SlowShutdown(_, time) => self.has_other_fault |= *time > MAX_SHUTDOWN_TIME,
            Command::BreakMirror(time) => self.has_other_fault |= *time > MAX_MIRROR_OUTAGE,
            Command::Deploy(app) => {
                self.has_other_fault |=
                    app.has(Behavior::NeedsPerson) || blocks_drains(app, scene.hosts.len());
            }
            // No wait lets a Job finish that lasts into the last hour of a window, or for three hours.
            Command::StartJob(job) => {
                self.has_other_fault |= job.duration + HOUR >= scene.windows.duration.min(4 * HOUR);
            }
            Command::AddStorage(storage, _) => self.has_other_fault |= blocks_nodes(storage),
            Command::Set(patch) => {
                let is_usual = scene.windows.duration == Windows::default().duration;
                let mut fields = patch.as_object().into_iter().flat_map(|patch| patch.keys());
                self.has_custom_settings |=
                    !is_usual || fields.any(|field| field != "maintenanceWindows");
                self.has_delay |= delays_fixes(patch);
            }
            Command::Suspend(_) | Command::EmergencyStop => {
                (self.has_custom_settings, self.has_delay) = (true, true);
            }
            Command::Unban | Command::Attend | Command::Recover(_) => {
                self.has_custom_settings = true;
            }
            _ => {}
        }
    }

    /// Returns true in the class of "Punctual".
    pub fn is_ordinary(&self) -> bool {
        !self.has_fault() && !self.has_delay
    }

    pub fn has_fault(&self) -> bool {
        self.has_other_fault || self.bad_versions > 0
    }

    /// Returns true in the class of "Fair".
    pub fn has_sound_hosts(&self) -> bool {
        !self.has_host_fault
    }

    /// Returns the bad version with its index in the class of "Undoes". A version that disables its host
    /// need not be reversible, because only its spread is judged.
    pub fn only_bad_version<'a>(&self, scene: &Scene<'a>) -> Option<(usize, &'a Build)> {
        if self.has_other_fault || self.has_custom_settings || self.bad_versions != 1 {
            return None;
        }

        let mut builds = scene.builds.iter().enumerate();
        builds.find(|(_, build)| disables_host(build) || build.is_bad() && build.is_reversible())
    }
}

fn delays_fixes(patch: &Value) -> bool {
    let is_set = |pointer: &&str| patch.pointer(pointer).is_some_and(|value| !value.is_null());
    DELAYING_SETTINGS.iter().any(is_set) || patch["reboot"] == "never"
}

/// Returns true if no tool could drain every node without breaking the PDB of `app`. Such a PDB is a
/// fault of its application.
pub(in crate::updates) fn blocks_drains(app: &App, nodes: usize) -> bool {
    let Some(required) = app.required_pods() else {
        return false;
    };
    if app.has(Behavior::DrainCleaner) {
        return false;
    }

    let can_move = nodes > 1 && app.pinned.is_none();
    let has_spare_pod = app.usual_pods(nodes) > required || app.can_surge();
    required > 0 && !(can_move && has_spare_pod)
}

/// Returns true for a volume with one replica, and for a rebuild that leaves a window no time for the
/// other nodes.
fn blocks_nodes(storage: &Storage) -> bool {
    storage.rebuild >= HOUR || storage.provider != Provider::Rook && storage.replicas.len() == 1
}
