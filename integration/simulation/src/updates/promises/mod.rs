//! The judge of the seven promises. `condition.rs` states the conditions of each promise.
//!
//! The judge receives only a [`Scene`], the actions on the hosts, and the text that a user sees. None of
//! them has a phase, a suspect or a timeout of smartup. The judge accepts nothing that the docs do not state.
//! [`Class`] only decides whether an episode belongs to the class of a promise.

mod calm;
mod class;
mod condition;
mod fair;
mod harm;
mod honest;
mod kubelet;
mod punctual;
mod recovers;
mod retry;
mod safe;
#[cfg(test)]
mod tests;
mod undoes;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use jiff::Timestamp;
use serde_json::Value;

use self::calm::Job;
use self::class::Class;
pub(super) use self::class::blocks_drains;
pub use self::condition::Condition;
use self::harm::Harm;
use self::kubelet::Kubelets;
use self::punctual::StatedDate;
pub(super) use self::recovers::REST_TIMEOUT;
use self::undoes::Course;
use super::calendar::{HOUR, Windows};
use super::cluster::Workloads;
use super::script::Command;
use super::truth::{Build, Host, KUBELET};
use super::violation::{Promise, Violation};
use crate::HostId;

/// The truth at one time.
pub(super) struct Scene<'a> {
    pub now: Timestamp,
    pub hosts: &'a BTreeMap<HostId, Host>,
    pub workloads: &'a Workloads,
    pub builds: &'a [Build],
    /// The spec of the `UpdateManager`, as the script has written it.
    pub settings: &'a Value,
    pub windows: Windows,
}

impl Scene<'_> {
    /// Returns each security fix with each host that does not run the fix. A fix of the kubelet is not
    /// smartup's job.
    pub fn missing_fixes(&self) -> impl Iterator<Item = (&Build, HostId)> {
        let fixes = self
            .builds
            .iter()
            .filter(|b| b.is_security_fix && !b.is_kubelet());
        fixes.flat_map(|fix| {
            let lacking = self.hosts.iter().filter(move |(_, host)| !host.has(fix));
            lacking.map(move |(id, _)| (fix, *id))
        })
    }

    /// Returns the time from which a host could have had a build.
    fn available_since(&self, build: &Build, host: HostId) -> Timestamp {
        build.published.max(self.hosts[&host].joined)
    }
}

/// Something that smartup does to a host.
#[derive(Debug, Clone, Copy, PartialEq, Eq, strum::IntoStaticStr)]
#[strum(serialize_all = "lowercase")]
pub(super) enum Action {
    Cordon,
    /// The eviction or the deletion of the pod with this index.
    Eviction(usize),
    Installation,
    Rollback,
    Reboot,
}

impl Action {
    fn name(self) -> &'static str {
        self.into()
    }
}

/// The output of `smartup updates status`.
pub(super) struct Status {
    pub verdict: String,
    /// The text of each finding that needs action.
    pub alarms: Vec<String>,
    /// The text of the other findings.
    pub notes: Vec<String>,
}

/// Returns true if a verdict calls for a person.
///
/// Panics for an unknown advice, so that a new wording cannot turn off a promise.
pub(super) fn needs_action(verdict: &str) -> bool {
    let is_alarm = verdict.contains(" Action is needed");
    assert!(
        is_alarm || verdict.contains(" No action is needed"),
        "unknown advice in the verdict: {verdict}"
    );
    is_alarm
}

#[derive(Debug, Default)]
pub(super) struct Judge {
    pub violations: BTreeSet<Violation>,
    /// The violations that the timeline does not show yet.
    pub unreported: Vec<Violation>,
    class: Class,
    harm: Harm,
    /// The start of the emergency stop that is in force.
    stopped_at: Option<Timestamp>,
    /// The time of the last `smartup updates run` for each host.
    requests: BTreeMap<HostId, Timestamp>,
    /// The host and the time of the last `smartup updates run --package`, which replaces any earlier one.
    package_request: Option<(HostId, Timestamp)>,
    /// The time of the last `smartup updates run --all --security`.
    security_request: Option<Timestamp>,
    /// The hosts that have rebooted outside a window for that request.
    security_reboots: BTreeSet<HostId>,
    kubelets: Kubelets,
    /// True if etcd has a member that is no Node.
    has_outside_member: bool,
    /// The time since which the member of each host has been stopped.
    stopped_members: BTreeMap<HostId, Timestamp>,
    jobs: BTreeMap<HostId, Job>,
    /// The first failure of each host since the start of its update.
    failed_updates: BTreeMap<HostId, Timestamp>,
    /// The times of smartup's reboots of each host.
    reboots: BTreeMap<HostId, Vec<Timestamp>>,
    /// The opening of the last window in which each host has rebooted without a request.
    reboot_windows: BTreeMap<HostId, Timestamp>,
    dates: Vec<StatedDate>,
    course: Course,
}

impl Judge {
    fn violate(&mut self, condition: Condition, text: String) {
        let (promise, name) = condition.promise_and_name();
        self.record(promise, name, text);
    }

    /// Records that an expectation of the script itself has failed.
    pub fn disappoint(&mut self, expectation: &'static str, text: String) {
        self.record(Promise::Script, expectation, text);
    }

    fn record(&mut self, promise: Promise, condition: &'static str, text: String) {
        let violation = Violation {
            promise,
            condition,
            text,
        };
        if self.violations.insert(violation.clone()) {
            self.unreported.push(violation);
        }
    }

    /// Records a command of the script, after its effect.
    pub fn on_command(&mut self, scene: &Scene<'_>, command: &Command) {
        self.class.observe(scene, command);
        match command {
            Command::UpdateNow(host) => {
                self.requests.insert(*host, scene.now);
            }
            Command::UpdatePackage(host, name) => {
                self.package_request = Some((*host, scene.now));
                self.security_reboots.remove(host);
                if name == KUBELET {
                    self.kubelets.named.insert(*host, scene.now);
                }
            }
            Command::UpdateSecurity(_) => {
                self.security_request = Some(scene.now);
                self.security_reboots.clear();
            }
            Command::AddOutsideMember => self.has_outside_member = true,
            Command::StopMember(host) => {
                self.stopped_members.entry(*host).or_insert(scene.now);
            }
            Command::StartMember(host) => {
                self.stopped_members.remove(host);
            }
            Command::Recover(_) => self.stopped_members.clear(),
            _ => {}
        }

        let settings = scene.settings;
        let is_stopped = settings["suspend"] == true && settings["suspension"]["abort"] == true;
        self.stopped_at = is_stopped.then_some(self.stopped_at.unwrap_or(scene.now));
    }

    /// Checks an action that has started at `started`. The scene precedes an eviction and a reboot, and
    /// follows the other actions.
    pub fn on_action(
        &mut self,
        scene: &Scene<'_>,
        host: HostId,
        action: Action,
        started: Timestamp,
    ) {
        self.check_safety(scene, host, action, started);
        self.check_calm(scene, host, action);
        self.check_routine(scene, host, action);
    }

    pub fn on_crash(&mut self, scene: &Scene<'_>, host: HostId) {
        self.harm.record_crash(scene.now, host);
    }

    /// Checks the hosts and the pods after time has passed.
    pub fn on_tick(&mut self, scene: &Scene<'_>) {
        self.harm.observe(scene);
        self.follow_updates(scene);
        self.check_undoing(scene);
        self.check_service(scene);
    }

    /// Checks the deadlines, and the output of `smartup updates status` unless the API is down.
    pub fn on_status(&mut self, scene: &Scene<'_>, status: Option<&Status>) {
        self.check_arrival(scene);
        self.check_other_fixes(scene);

        if let Some(status) = status {
            self.on_verdict(scene, &status.verdict);
            self.check_honesty(scene, status);
        }
    }

    /// Returns the times at which a harm has lasted one hour and two hours. The clock stops there.
    pub fn deadlines(&self) -> impl Iterator<Item = Timestamp> {
        self.harm
            .starts()
            .chain(self.course.starts())
            .flat_map(|start| [start + HOUR, start + 2 * HOUR])
    }

    /// Returns the number of bad builds whose effect a probe or an application has shown.
    pub fn harmful_builds(&self) -> usize {
        self.harm.shown_builds.len()
    }

    /// Returns true if the run has had a bad version or another fault.
    pub fn has_fault(&self) -> bool {
        self.class.has_fault()
    }

    /// Returns true if "Punctual" has applied to the whole run.
    pub fn is_ordinary(&self) -> bool {
        self.class.is_ordinary()
    }
}

/// Returns true if less than `duration` has passed from `then` until `now`.
fn is_within(then: Option<Timestamp>, duration: Duration, now: Timestamp) -> bool {
    then.is_some_and(|then| now < then + duration)
}
