//! Undoes: smartup ends the harm of one bad version, and the other fixes still arrive.
//!
//! A harm *shows* in these cases, if they occur within a day of the activation of the version:
//!
//! - `pod-network`, `dns` and `new-pods`: the node fails its probes.
//! - `uptime`: the host has crashed twice.
//! - `application`, `process` and `volume`: a pod fails. With `after`, only a pod counts that was created after
//!   the fault had started.
//! - `boot`, `api` and `script`: the effect occurs. Only the spread of these effects is judged.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use jiff::Timestamp;

use super::harm::{failing_pods, fails_probes, works};
use super::retry::{Retry, disables_host};
use super::{Condition, Judge, Scene, is_within};
use crate::updates::calendar::{DAY, HOUR, MINUTE};
use crate::updates::truth::{Build, Effect, Source};
use crate::{HostId, NAMES};

const HARM_TIMEOUT: Duration = HOUR.saturating_mul(2);
const TIME_PER_OTHER_NODE: Duration = MINUTE.saturating_mul(30);
const SPREAD_TIMEOUT: Duration = MINUTE.saturating_mul(10);

/// What the bad version has done so far.
#[derive(Debug, Default)]
pub(super) struct Course {
    /// The hosts that have ever activated the version.
    reached: BTreeSet<HostId>,
    /// The time since which each host has had the version active.
    active: BTreeMap<HostId, Timestamp>,
    /// The first time at which the harm has shown on any host.
    shown: Option<Timestamp>,
    /// True if the harm has first shown within an hour of the activation.
    is_prompt: bool,
    /// The hosts on which the harm has ever shown.
    harmed: BTreeSet<HostId>,
    /// The time at which each current harm has shown.
    current: BTreeMap<HostId, Timestamp>,
    retry: Retry,
}

impl Course {
    pub fn starts(&self) -> impl Iterator<Item = Timestamp> {
        self.current.values().copied()
    }
}

impl Judge {
    pub(super) fn check_undoing(&mut self, scene: &Scene<'_>) {
        let Some((index, bad)) = self.class.only_bad_version(scene) else {
            return;
        };

        self.course
            .current
            .retain(|id, _| scene.hosts.contains_key(id));
        for id in scene.hosts.keys().copied() {
            self.check_spread(scene, bad, id);
            if disables_host(bad) {
                self.follow_disabled_host(scene, index, id);
                continue;
            }
            self.follow_harm(scene, index, id);

            let others = u32::try_from(self.course.harmed.len().saturating_sub(1)).unwrap();
            let timeout = HARM_TIMEOUT + TIME_PER_OTHER_NODE * others;
            let since = self.course.current.get(&id);
            if since.is_some_and(|since| *since + timeout < scene.now) {
                let text = format!("the harm of {bad} on {} does not end in time", NAMES[id]);
                self.violate(Condition::LastingHarm, text);
            }
        }
    }

    fn check_spread(&mut self, scene: &Scene<'_>, bad: &Build, id: HostId) {
        let (host, course) = (&scene.hosts[&id], &mut self.course);
        if !bad.is_active(&host.installed, &host.booted) {
            course.active.remove(&id);
            return;
        }

        course.active.entry(id).or_insert(scene.now);
        let is_known = course
            .shown
            .is_some_and(|at| at + SPREAD_TIMEOUT < scene.now);
        if course.reached.insert(id)
            && is_known
            && !course.retry.admit(bad, id, SPREAD_TIMEOUT, scene.now)
        {
            let text = format!("{} activates {bad} after its harm has shown", NAMES[id]);
            self.violate(Condition::Spread, text);
        }
    }

    /// Only the spread of such a failure is judged, because its end can need the host's guard or a person.
    fn follow_disabled_host(&mut self, scene: &Scene<'_>, bad: usize, id: HostId) {
        let (course, now) = (&mut self.course, scene.now);
        if !scene.hosts[&id].harmed_by.contains(&bad) {
            course.retry.record_return(id);
        } else if is_within(course.active.get(&id).copied(), DAY, now) {
            course.shown.get_or_insert(now);
            course
                .retry
                .record_failure(id, self.jobs.contains_key(&id), now);
        }
    }

    /// A harm lasts until the node works, and its applications serve again.
    fn follow_harm(&mut self, scene: &Scene<'_>, bad: usize, id: HostId) {
        let activated = self.course.active.get(&id).copied();
        if let Some(activated) = activated
            && scene.now < activated + DAY
            && self.shows(scene, bad, id, activated)
        {
            let course = &mut self.course;
            course.is_prompt |= course.shown.is_none() && scene.now <= activated + HOUR;
            course.shown.get_or_insert(scene.now);
            course.harmed.insert(id);
            course.current.entry(id).or_insert(scene.now);
        }

        let keeps_crashing =
            scene.builds[bad].breaks(Effect::Uptime) && scene.hosts[&id].harmed_by.contains(&bad);
        let mut outages = self.harm.outages.values();
        let has_outage = outages.any(|outage| outage.updated_hosts.contains(&id));
        if works(scene, id) && !keeps_crashing && !has_outage {
            self.course.current.remove(&id);
        }
    }

    /// Returns true if a reachable host fails its probes, has crashed twice, or has a pod that has never
    /// worked with the version.
    fn shows(&self, scene: &Scene<'_>, bad: usize, id: HostId, activated: Timestamp) -> bool {
        let (host, fault) = (&scene.hosts[&id], scene.builds[bad].bad());
        if !host.harmed_by.contains(&bad) {
            return false;
        }

        match fault.effect {
            Effect::PodNetwork | Effect::Dns | Effect::NewPods => fails_probes(scene, id),
            Effect::Uptime => {
                let crashes = self.harm.hosts[&id].crashes.iter();
                crashes.filter(|at| **at >= activated).count() > 1
            }
            Effect::Application | Effect::Process | Effect::Volume => {
                let onset = host.onsets[&Source::Build(bad)];
                failing_pods(scene, id).any(|pod| !fault.is_late() || pod.created >= onset)
            }
            Effect::Api | Effect::Boot | Effect::Script => false,
        }
    }

    pub(super) fn check_other_fixes(&mut self, scene: &Scene<'_>) {
        let (Some((_, bad)), Some(shown)) = (self.class.only_bad_version(scene), self.course.shown)
        else {
            return;
        };
        if !self.course.is_prompt {
            return;
        }

        let windows = if scene.windows.is_weekly() { 2 } else { 4 };
        for (fix, id) in scene.missing_fixes() {
            let start = scene.available_since(fix, id).max(shown);
            if scene.windows.closing_after(start, windows) <= scene.now && !fix.depends_on(bad) {
                let text = format!("the fix {fix} is still missing after the harm of {bad}");
                self.violate(Condition::OtherFix, text);
            }
        }
    }
}
