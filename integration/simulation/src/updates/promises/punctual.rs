//! Punctual: without a fault, the fixes arrive on time, and nothing else is noticed.

use jiff::Timestamp;
use jiff::civil::DateTime;
use jiff::tz::TimeZone;

use super::{Action, Condition, Judge, Scene, needs_action};
use crate::updates::calendar::{DAY, HOUR};
use crate::{HostId, NAMES};

/// A date in a verdict, which comes true if a host gets one of the missing fixes within an hour.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct StatedDate {
    date: Timestamp,
    /// The package and the host of each missing fix, with its installed and its booted version.
    missing: Vec<(String, HostId, [u32; 2])>,
}

impl Judge {
    /// Checks the verdict of the status or of a notification.
    pub fn on_verdict(&mut self, scene: &Scene<'_>, verdict: &str) {
        if !self.class.is_ordinary() {
            return;
        }
        if needs_action(verdict) {
            self.violate(Condition::Alarm, "a person is called".into());
        }

        for date in dates_in(verdict) {
            let missing = scene
                .missing_fixes()
                .map(|(fix, id)| (fix.name.clone(), id, versions(scene, &fix.name, id)));
            let stated = StatedDate {
                date,
                missing: missing.collect(),
            };
            if !self.dates.contains(&stated) {
                self.dates.push(stated);
            }
        }
    }

    pub(super) fn check_arrival(&mut self, scene: &Scene<'_>) {
        if !self.class.is_ordinary() {
            return;
        }

        let days = if scene.windows.is_weekly() { 9 } else { 3 };
        for (fix, id) in scene.missing_fixes() {
            if scene.available_since(fix, id) + days * DAY + scene.windows.duration < scene.now {
                let text = format!("{} lacks the fix {fix} after {days} days", NAMES[id]);
                self.violate(Condition::LateFix, text);
            }
        }

        let passed = self
            .dates
            .extract_if(.., |stated| stated.date + HOUR <= scene.now);
        for StatedDate { date, missing } in passed.collect::<Vec<_>>() {
            let has_advanced = missing.iter().any(|(name, id, before)| {
                !scene.hosts.contains_key(id) || versions(scene, name, *id) != *before
            });
            let mut new_hosts = scene
                .hosts
                .keys()
                .filter(|id| missing.iter().all(|(_, known, _)| known != *id));
            let has_started_on_new_host = new_hosts.any(|id| {
                scene.hosts[id].task_started >= date
                    && missing
                        .iter()
                        .any(|(name, ..)| versions(scene, name, *id) != [1, 1])
            });
            if !has_advanced && !has_started_on_new_host {
                let text = format!("no fix arrives on {}", date.strftime("%a %d %b %H:%M"));
                self.violate(Condition::Date, text);
            }
        }
    }

    pub(super) fn check_routine(&mut self, scene: &Scene<'_>, id: HostId, action: Action) {
        if !self.class.is_ordinary() {
            return;
        }

        for (index, pod) in scene.workloads.pods.iter().enumerate() {
            let is_ended = action == Action::Eviction(index)
                || action == Action::Reboot && pod.host() == Some(id);
            if is_ended && let Some(job) = pod.active_job() {
                let text = format!("{} kills the Job {}", NAMES[id], job.name);
                self.violate(Condition::KilledJob, text);
            }
        }

        let is_requested = self.jobs.get(&id).is_some_and(|job| job.is_requested);
        let opening = scene.windows.last_opening(scene.now);
        match action {
            Action::Rollback => {
                self.violate(Condition::Rollback, format!("{} rolls back", NAMES[id]));
            }
            Action::Reboot
                if !is_requested && self.reboot_windows.insert(id, opening) == Some(opening) =>
            {
                let text = format!("{} reboots twice in one window", NAMES[id]);
                self.violate(Condition::SecondReboot, text);
            }
            Action::Reboot
                if self.security_request.is_some()
                    && !scene.windows.is_open(scene.now)
                    && !self.security_reboots.insert(id) =>
            {
                let text = format!("{} reboots twice for all security fixes", NAMES[id]);
                self.violate(Condition::SecondReboot, text);
            }
            _ => {}
        }
    }

    pub(super) fn check_service(&mut self, scene: &Scene<'_>) {
        if !self.class.is_ordinary() {
            return;
        }

        let has_second_node = |since| {
            scene
                .hosts
                .values()
                .filter(|host| host.joined < since)
                .count()
                > 1
        };
        let outages = self.harm.outages.iter();
        let down = outages
            .filter(|(_, outage)| has_second_node(outage.since))
            .map(|(app, _)| &scene.workloads.apps[*app]);
        for app in down
            .filter(|app| app.is_stateless_service())
            .collect::<Vec<_>>()
        {
            let text = format!("{} serves no request", app.name);
            self.violate(Condition::Outage, text);
        }
    }
}

fn versions(scene: &Scene<'_>, package: &str, id: HostId) -> [u32; 2] {
    let host = &scene.hosts[&id];
    [host.installed[package], host.booted[package]]
}

/// Returns the times in a text such as `will be installed starting on Sunday 2027-01-24 at 01:00 UTC.`.
///
/// Panics for a time in another format, so that a new wording cannot turn off the promise.
fn dates_in(verdict: &str) -> Vec<Timestamp> {
    let words: Vec<_> = verdict.split(' ').collect();
    let dates: Vec<_> = words
        .windows(3)
        .filter_map(|words| DateTime::strptime("%Y-%m-%d at %H:%M", words.join(" ")).ok())
        .map(|time| TimeZone::UTC.to_timestamp(time).unwrap())
        .collect();

    let zones = verdict.matches(" UTC").count();
    assert_eq!(dates.len(), zones, "unknown date in the verdict: {verdict}");
    dates
}
