//! Compares the pods of a workload on the observed node with their baseline. A pod on another node
//! is no evidence for or against the node.

use std::collections::BTreeMap;
use std::time::Duration;

use updates_api::Fault;
use updates_api::api::{WorkloadBaseline, WorkloadName};

use super::problem::Problem;
use super::snapshot::{MIN_READY, Placement, PodState, Workload};

/// Time for which a pod must stay ready after a container has restarted during the comparison.
const MIN_READY_AFTER_RESTART: Duration = Duration::from_secs(60);
/// Number of restarts during a comparison from which a pod fails, even while the pod is ready.
const MAX_RESTARTS: u32 = 2;
/// Time to wait for a replacement that has no node yet, and may therefore return to this node.
const REPLACEMENT_TIMEOUT: Duration = Duration::from_secs(60);

/// The readiness of pods during a comparison. Times count from its start.
#[derive(Debug, Clone)]
pub(super) struct PodHistory {
    /// The records by pod UID.
    pods: BTreeMap<String, PodRecord>,
    /// The limit on every watch of a healthy pod.
    max_watch: Duration,
    /// A time before the last reboot of the node. `None` if the disruption had no reboot.
    pub(super) rebooted_after: Option<jiff::Timestamp>,
}

#[derive(Debug, Clone, Copy)]
struct PodRecord {
    restarts: i32,
    observed_restarts: u32,
    ready_since: Option<Duration>,
    last_ready: Option<Duration>,
}

impl PodHistory {
    pub(super) fn new(max_watch: Duration) -> Self {
        Self {
            pods: BTreeMap::new(),
            max_watch,
            rebooted_after: None,
        }
    }

    /// Adds an observation, and forgets the pods that no longer exist.
    pub(super) fn observe(&mut self, workloads: &[Workload], elapsed: Duration) {
        let record = |pod: &PodState| {
            let before = self.pods.get(&pod.uid);
            let is_restart = before.is_some_and(|b| b.restarts != pod.restarts);
            let since = if is_restart {
                None
            } else {
                before.and_then(|b| b.ready_since)
            };
            let ready_at = pod.unready.is_none().then_some(elapsed);
            let record = PodRecord {
                restarts: pod.restarts,
                observed_restarts: before.map_or(0, |b| b.observed_restarts)
                    + u32::from(is_restart),
                ready_since: ready_at.map(|now| since.unwrap_or(now)),
                last_ready: ready_at.or(before.and_then(|b| b.last_ready)),
            };
            (pod.uid.clone(), record)
        };

        self.pods = workloads
            .iter()
            .flat_map(Workload::local_pods)
            .map(record)
            .collect();
    }

    /// Returns the time from the start of the comparison for which `pod` must be observed.
    fn watch_time(&self, pod: &PodState, before: &WorkloadBaseline) -> Duration {
        // The readiness of a pod that kept running can predate the update. So can a status that the kubelet
        // has not replaced since the reboot.
        let has_restarted = self
            .rebooted_after
            .zip(pod.running_since)
            .is_some_and(|(reboot, start)| start > reboot);
        let seconds = if is_replacement(pod, before) {
            0
        } else if has_restarted {
            pod.readiness_seconds
        } else {
            pod.detection_seconds
        };
        MIN_READY
            .max(Duration::from_secs(seconds.into()))
            .min(self.max_watch)
    }

    /// Returns true if `pod` has been observed for long enough to count as recovered.
    fn is_proven(&self, pod: &PodState, before: &WorkloadBaseline, elapsed: Duration) -> bool {
        let Some(record) = self.pods.get(&pod.uid) else {
            return false;
        };

        let watch = self.watch_time(pod, before);
        if before.flapping {
            return record.last_ready.is_some_and(|at| at >= watch);
        }

        let min_ready = match record.observed_restarts {
            0 => MIN_READY,
            _ => MIN_READY_AFTER_RESTART,
        };
        let ready_for = record.ready_since.map(|at| elapsed.saturating_sub(at));
        elapsed >= watch && ready_for.is_some_and(|time| time >= min_ready.min(self.max_watch))
    }

    fn keeps_restarting(&self, pod: &PodState) -> bool {
        let record = self.pods.get(&pod.uid);
        record.is_some_and(|record| record.observed_restarts >= MAX_RESTARTS)
    }

    /// Checks that the pods of a workload on the node are ready, and stay ready.
    pub(super) fn check_local_pods(
        &self,
        before: &WorkloadBaseline,
        now: &Workload,
        elapsed: Duration,
    ) -> Option<Problem> {
        if is_redeployed(before, now) {
            return None;
        }

        let watched = now
            .local_pods()
            .filter(|p| before.pods.contains(&p.name) || is_replacement(p, before));
        let (proven, unproven): (Vec<_>, Vec<_>) =
            watched.partition(|pod| self.is_proven(pod, before, elapsed));
        if (proven.is_empty() || !unproven.is_empty())
            && let Some(finding) = check_ready(before, now)
        {
            return Some(finding);
        }

        let mut ready = unproven.into_iter().filter(|pod| pod.unready.is_none());
        match ready.next() {
            Some(pod) if self.keeps_restarting(pod) && !before.flapping => {
                Some(failure(now, format!("pod {} keeps restarting", pod.name)))
            }
            Some(pod) => {
                let seconds = self.watch_time(pod, before).as_secs();
                let message = format!("checking that the pods stay ready for at least {seconds} s");
                Some(Problem::waiting(&now.name, message))
            }
            None => (elapsed < REPLACEMENT_TIMEOUT.min(self.max_watch) && may_return(before, now))
                .then(|| Problem::waiting(&now.name, "a pod has not been replaced yet")),
        }
    }

    /// Checks that a workload has as many ready pods as before, on any node.
    pub(super) fn check_all_pods(
        &self,
        before: &WorkloadBaseline,
        now: &Workload,
        elapsed: Duration,
    ) -> Option<Problem> {
        let detail = now.shortfall(before.ready())?;

        // The baseline proves nothing about another pod template, and a custom owner can have scaled
        // down. The next disruption can still cost a database its quorum.
        let has_scaled = now.spec.is_none() && now.shortfall(now.pods.len()).is_none();
        if is_redeployed(before, now) || has_scaled {
            return (elapsed < self.max_watch).then(|| Problem::waiting(&now.name, detail));
        }
        Some(Problem::unknown(&now.name, detail))
    }
}

/// Checks that the pods of a workload on the node are ready at this moment. An unready pod counts
/// only if both the workload and the node have more unready pods than before. A standby is
/// therefore no failure, wherever it runs.
pub(super) fn check_ready(before: &WorkloadBaseline, now: &Workload) -> Option<Problem> {
    let ready = now.pods.iter().filter(|pod| pod.unready.is_none()).count();
    if is_redeployed(before, now) || ready + before.unready >= now.replicas() {
        return None;
    }
    if now.name.is_daemon_set() && now.pods.is_empty() {
        return Some(failure(now, "the node has no pod".into()));
    }

    let unready: Vec<_> = now.local_pods().filter(|p| p.unready.is_some()).collect();
    if unready.len() <= before.local_unready {
        return None;
    }

    let rank = |pod: &&PodState| {
        (
            !pod.is_starting,
            before.pods.contains(&pod.name),
            pod.created,
        )
    };
    let pod = unready.into_iter().max_by_key(rank)?;
    Some(if pod.is_starting {
        Problem::waiting(&now.name, pod.describe())
    } else {
        failure(now, pod.describe())
    })
}

fn failure(workload: &Workload, detail: String) -> Problem {
    let fault = if workload.name.is_daemon_set() {
        Fault::DaemonSet
    } else {
        Fault::Application
    };
    Problem::failed(fault, &workload.name, detail)
}

/// Returns true if a workload lacks a pod that does not exist yet, or has no node yet.
fn may_return(before: &WorkloadBaseline, now: &Workload) -> bool {
    let desired = now.spec.as_ref().map_or(usize::MAX, |spec| spec.replicas);
    now.working_pods() < before.ready().min(desired)
        && (now.pods.len() < before.replicas.min(desired) || has_unscheduled_pod(before, now))
}

/// Returns true if the replacement of an evicted pod has no node.
pub(super) fn has_unscheduled_pod(before: &WorkloadBaseline, now: &Workload) -> bool {
    now.pods
        .iter()
        .any(|pod| pod.placement == Placement::Unscheduled && is_replacement(pod, before))
}

/// Returns true if a workload other than a `DaemonSet` has no ready pod.
pub(super) fn is_down(workload: &Workload) -> bool {
    !workload.name.is_daemon_set()
        && workload.replicas() > 0
        && workload.pods.iter().all(|pod| pod.unready.is_some())
}

/// Returns the `local` pods that have been failing for longer than `timeout`. A pod that runs and has never been
/// ready can be a standby, and fails only if its workload has no ready pod.
pub(crate) fn failing_pods(
    mut local: Vec<(WorkloadName, PodState)>,
    workloads: &[Workload],
    timeout: jiff::SignedDuration,
    now: jiff::Timestamp,
) -> Vec<(WorkloadName, PodState)> {
    local.retain_mut(|(owner, pod)| {
        let has_no_leader = workloads.iter().any(|w| w.name == *owner && is_down(w));
        if has_no_leader && !pod.is_starting {
            pod.startup.failing_since.get_or_insert(pod.created);
        }

        let since = pod.startup.failing_since;
        since.is_some_and(|since| now.duration_since(since) > timeout)
    });
    local
}

/// Returns the workloads that have neither a ready nor a starting pod. A pod that has worked must have been failing
/// for `timeout`, as in [`failing_pods`]. The replacement of a pod continues the outage.
pub(crate) fn outages(
    workloads: &[Workload],
    timeout: jiff::SignedDuration,
    now: jiff::Timestamp,
) -> Vec<WorkloadName> {
    let is_recent = |at: jiff::Timestamp| now.duration_since(at) <= timeout;
    let is_excused = |pod: &PodState| {
        let has_just_failed = pod.startup.failing_since.is_some_and(is_recent);
        pod.is_starting || has_just_failed && !is_recent(pod.created)
    };

    workloads
        .iter()
        .filter(|workload| is_down(workload) && !workload.pods.iter().any(is_excused))
        .map(|workload| workload.name.clone())
        .collect()
}

/// Returns true if the pods of a workload have left the node, and no pod is ready yet.
pub(super) fn is_down_after_eviction(before: &WorkloadBaseline, now: &Workload) -> bool {
    is_down(now) && now.local_pods().all(|pod| is_replacement(pod, before))
}

/// Returns true if the workload is the cluster DNS and has a ready pod. k3s spreads these pods
/// evenly, so the replica of a cordoned node can stay Pending although DNS works.
pub(super) fn is_serving_dns(workload: &Workload) -> bool {
    let name = &workload.name;
    (name.kind == "Deployment" && name.namespace == "kube-system" && name.name == "coredns")
        && workload.pods.iter().any(|pod| pod.unready.is_none())
}

fn is_redeployed(before: &WorkloadBaseline, now: &Workload) -> bool {
    now.revision() != before.revision.as_ref()
}

fn is_replacement(pod: &PodState, before: &WorkloadBaseline) -> bool {
    pod.created > before.newest_pod.0
}
