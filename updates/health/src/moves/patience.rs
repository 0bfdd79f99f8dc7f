//! Decides when the replacement of an evicted pod has failed. This module does no I/O.
//!
//! All times are those of the observation, so neither the clock of a node nor an outage of the controller
//! shortens the time that a pod gets.

use std::collections::{BTreeMap, BTreeSet};

use jiff::{SignedDuration, Timestamp};
use updates_api::api::WorkloadBaseline;

use crate::compare::{PodState, StartStage, is_share_manager};

/// The time after which a pod fails whose containers cannot be created, or keep crashing.
const EARLY_TIMEOUT: SignedDuration = SignedDuration::from_mins(2);
/// The time in which a replacement must be created, and in which it must be scheduled.
pub(super) const SCHEDULING_TIMEOUT: SignedDuration = SignedDuration::from_secs(30);
/// The time that a pod gets after another pod has become ready, which the first pod may have needed. The
/// kubelet delays a restart for up to 5 minutes.
const DEPENDENCY_DELAY: SignedDuration = SignedDuration::from_mins(6);
/// The time from which the start of a pod can explain the failures of other pods.
const SLOW_START: SignedDuration = SignedDuration::from_secs(45);

/// What a pod can be waiting for while the kubelet has not created its sandbox.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Preparation {
    /// Only a mount or the sandbox, which take seconds.
    Quick,
    /// Also the attachment of a volume, a change of the owner of its files, or an image.
    Slow,
    /// A volume is still attached to the old node.
    Detaching,
}

/// A new pod of a workload that has lost a pod to an eviction.
pub(super) struct Replacement<'a> {
    pub(super) pod: &'a PodState,
    pub(super) before: &'a WorkloadBaseline,
    pub(super) preparation: Preparation,
    /// True if the workload has no ready pod.
    pub(super) is_down: bool,
    /// True if the pod has a volume that only one node can mount.
    pub(super) has_exclusive_volume: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Progress {
    Starting,
    Ready(Timestamp),
    Failed,
    Untested,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Part {
    Scheduling,
    Detaching,
    Preparing,
    Pulling,
    Creating,
    /// The container after this number of init containers runs.
    Running(usize),
    /// That container waits for its restart, in a stable workload without a writable volume.
    Crashing(usize),
    Ready,
}

#[derive(Debug, Default)]
pub(super) struct StartTimes {
    /// The first observation of each part of each start, by pod UID.
    parts: BTreeMap<(String, Part), Timestamp>,
    /// The UIDs of the pods that have failed after they were ready.
    relapsed: BTreeSet<String>,
}

impl StartTimes {
    /// Adds an observation, and returns the progress of each pod. `timeout` is `timeouts.workloads`.
    pub(super) fn observe(
        &mut self,
        pods: &[Replacement<'_>],
        timeout: SignedDuration,
        now: Timestamp,
    ) -> Vec<Progress> {
        let own: Vec<_> = pods
            .iter()
            .map(|pod| self.own_progress(pod, timeout, now))
            .collect();
        let all = || pods.iter().zip(own.iter().copied());

        // An application also fails while its database starts, or waits for the uncordon of the old node.
        let services = |pod: &Replacement<'_>| {
            all()
                .filter(|(other, _)| pod.may_need(other))
                .collect::<Vec<_>>()
        };
        let may_lack_service = |pod| {
            services(pod).into_iter().any(|(other, (progress, _))| {
                progress == Progress::Untested && other.is_down && other.pod.node.is_none()
            })
        };
        let may_await_service = |pod| {
            services(pod)
                .into_iter()
                .any(|(other, (progress, time))| match progress {
                    Progress::Starting => other.pod.startup.stage != StartStage::Crashing,
                    Progress::Ready(at) => {
                        time >= SLOW_START && now.duration_since(at) < DEPENDENCY_DELAY
                    }
                    Progress::Failed | Progress::Untested => false,
                })
        };

        // A shared volume cannot be mounted until its NFS server has moved, and has ended its grace period.
        let may_await_server = |pod: &Replacement<'_>| {
            pod.pod.startup.has_writable_volume
                && !pod.has_exclusive_volume
                && all().any(|(other, (progress, _))| {
                    other.may_export_volume()
                        && match progress {
                            Progress::Starting => true,
                            Progress::Ready(at) => now.duration_since(at) < DEPENDENCY_DELAY,
                            Progress::Failed | Progress::Untested => false,
                        }
                })
        };

        // The pods of one drain return together, although their starts are a few seconds apart.
        let will_fail_soon = all().any(|(other, (progress, time))| {
            progress == Progress::Starting
                && other.part() != Part::Ready
                && (EARLY_TIMEOUT - SCHEDULING_TIMEOUT..EARLY_TIMEOUT).contains(&time)
        });

        all()
            .map(|(pod, (progress, _))| match (progress, pod.part()) {
                (Progress::Failed, _) if will_fail_soon => Progress::Starting,
                (Progress::Failed, Part::Running(_) | Part::Crashing(_))
                    if may_lack_service(pod) =>
                {
                    Progress::Untested
                }
                (Progress::Failed, Part::Running(_) | Part::Crashing(_))
                    if may_await_service(pod) =>
                {
                    Progress::Starting
                }
                (Progress::Failed, Part::Preparing) if may_await_server(pod) => Progress::Starting,
                _ => progress,
            })
            .collect()
    }

    /// Returns the progress regardless of other pods, and the duration of the current part or of the whole start.
    fn own_progress(
        &mut self,
        replacement: &Replacement<'_>,
        timeout: SignedDuration,
        now: Timestamp,
    ) -> (Progress, SignedDuration) {
        let Replacement {
            pod,
            before,
            preparation,
            ..
        } = replacement;
        // A pod that fails after it was ready gets its time once more.
        if !pod.works()
            && self.parts.remove(&(pod.uid.clone(), Part::Ready)).is_some()
            && self.relapsed.insert(pod.uid.clone())
        {
            self.parts.retain(|(uid, _), _| *uid != pod.uid);
        }

        let first_seen = *self
            .parts
            .entry((pod.uid.clone(), Part::Scheduling))
            .or_insert(now);
        let part = replacement.part();
        let time = now.duration_since(*self.parts.entry((pod.uid.clone(), part)).or_insert(now));

        if let Some(at) = self.parts.get(&(pod.uid.clone(), Part::Ready)) {
            return (Progress::Ready(*at), at.duration_since(first_seen));
        }

        let startup = &pod.startup;

        let own_time = SignedDuration::from_secs(
            startup
                .allowed_seconds
                .max(before.startup_seconds.saturating_mul(2))
                .into(),
        );
        let (limit, end) = match part {
            _ if startup.stage == StartStage::Unavailable && pod.node.is_none() => {
                (SignedDuration::ZERO, Progress::Untested)
            }
            _ if pod.works() => (timeout.max(own_time) + EARLY_TIMEOUT, Progress::Untested),
            Part::Scheduling => (SCHEDULING_TIMEOUT, Progress::Untested),
            Part::Detaching | Part::Pulling => (timeout, Progress::Untested),
            Part::Preparing if *preparation == Preparation::Slow => {
                (timeout.max(EARLY_TIMEOUT), Progress::Failed)
            }
            Part::Preparing | Part::Creating | Part::Crashing(_) => {
                (EARLY_TIMEOUT, Progress::Failed)
            }

            Part::Running(_) | Part::Ready => (timeout.max(own_time), Progress::Failed),
        };
        (
            if time < limit {
                Progress::Starting
            } else {
                end
            },
            time,
        )
    }
}

impl Replacement<'_> {
    /// Returns true if `other` can be a part of the same application, or a shared database.
    fn may_need(&self, other: &Replacement<'_>) -> bool {
        self.before.owner.namespace == other.before.owner.namespace
            || other.pod.startup.has_writable_volume
    }

    /// Returns true if the pod can be the server of a shared volume. Such a server has a volume of its own,
    /// or belongs to Longhorn.
    fn may_export_volume(&self) -> bool {
        is_share_manager(&self.before.owner) || self.has_exclusive_volume
    }

    fn part(&self) -> Part {
        match self.pod.startup.stage {
            _ if self.pod.works() && self.pod.is_settled => Part::Ready,
            StartStage::Scheduling | StartStage::Unavailable => Part::Scheduling,
            StartStage::Preparing if self.preparation == Preparation::Detaching => Part::Detaching,
            StartStage::Preparing => Part::Preparing,
            StartStage::Pulling => Part::Pulling,
            StartStage::CreationFailed => Part::Creating,
            StartStage::Crashing
                if !self.pod.startup.has_writable_volume && !self.before.flapping =>
            {
                Part::Crashing(self.pod.startup.finished_init_containers)
            }
            StartStage::Crashing | StartStage::Running => {
                Part::Running(self.pod.startup.finished_init_containers)
            }
        }
    }
}

#[cfg(test)]
mod tests;
