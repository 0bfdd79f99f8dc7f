//! Compares a workload with its baseline.

use std::collections::BTreeMap;
use std::time::Duration;

use updates_api::Fault;
use updates_api::api::WorkloadBaseline;

use super::finding::Finding;
use super::snapshot::{Placement, PodState, Workload};

/// Time for which a pod must stay ready. A container without a readiness probe is ready until it
/// exits. The kubelet's first restart backoff is also 10 s.
const MIN_READY: Duration = Duration::from_secs(10);
/// Time for which a pod must stay ready after a container has restarted during the comparison.
const MIN_READY_AFTER_RESTART: Duration = Duration::from_secs(60);
/// Time that a custom owner has to replace a pod. Afterwards, the owner counts as scaled down.
const REPLACEMENT_TIMEOUT: Duration = Duration::from_secs(60);
/// Time for which a stateful workload delays the next node if it lacks pods for a reason other than
/// the update, such as a redeployment. The value equals the default of `timeouts.workloads`.
const STATEFUL_TIMEOUT: Duration = Duration::from_secs(600);

/// The readiness of pods during a comparison, by pod UID. Times count from its start.
#[derive(Debug, Clone, Default)]
pub(super) struct PodHistory(BTreeMap<String, PodRecord>);

#[derive(Debug, Clone, Copy)]
struct PodRecord {
    restarts: i32,
    has_restarted: bool,
    ready_since: Option<Duration>,
    last_ready: Option<Duration>,
}

impl PodHistory {
    /// Adds an observation, and forgets the pods that no longer exist.
    pub(super) fn observe(&mut self, workloads: &[Workload], elapsed: Duration) {
        let record = |pod: &PodState| {
            let before = self.0.get(&pod.uid);
            let is_restart = before.is_some_and(|b| b.restarts != pod.restarts);
            let since = before.filter(|_| !is_restart).and_then(|b| b.ready_since);
            let ready_at = pod.unready.is_none().then_some(elapsed);
            let record = PodRecord {
                restarts: pod.restarts,
                has_restarted: is_restart || before.is_some_and(|b| b.has_restarted),
                ready_since: ready_at.map(|now| since.unwrap_or(now)),
                last_ready: ready_at.or(before.and_then(|b| b.last_ready)),
            };
            (pod.uid.clone(), record)
        };

        self.0 = workloads.iter().flat_map(|w| &w.pods).map(record).collect();
    }

    /// Returns true if `pod` has been observed for long enough to count as recovered.
    fn is_proven(&self, pod: &PodState, before: &WorkloadBaseline, elapsed: Duration) -> bool {
        let Some(record) = self.0.get(&pod.uid) else {
            return false;
        };

        // The readiness of a pod that stayed on the node can predate the update.
        let watch = if is_replacement(pod, before) {
            MIN_READY
        } else {
            MIN_READY.max(Duration::from_secs(pod.detection_seconds.into()))
        };
        if before.flapping {
            return record.last_ready.is_some_and(|at| at >= watch);
        }

        let min_ready = if record.has_restarted {
            MIN_READY_AFTER_RESTART
        } else {
            MIN_READY
        };
        let ready_for = record.ready_since.map(|at| elapsed.saturating_sub(at));
        elapsed >= watch && ready_for.is_some_and(|time| time >= min_ready)
    }

    /// Checks that a workload has its ready pods back, and that those pods stay ready.
    pub(super) fn check_recovered(
        &self,
        before: &WorkloadBaseline,
        now: &Workload,
        elapsed: Duration,
    ) -> Option<Finding> {
        if shortfall(before, now, |pod| self.is_proven(pod, before, elapsed)).is_some() {
            let watching = Finding::waiting(&now.name, "checking that the pods stay ready");
            return Some(check_ready(before, now).unwrap_or(watching));
        }

        // The next drain can cost a database its quorum, regardless of why a member is missing.
        let ready = now.pods.iter().filter(|pod| pod.unready.is_none()).count();
        let desired = now.spec.as_ref().map_or(usize::MAX, |spec| spec.replicas);
        let expected = before.replicas.saturating_sub(before.unready).min(desired);
        if before.stateful
            && !now.name.is_daemon_set()
            && ready < expected
            && elapsed < STATEFUL_TIMEOUT
        {
            return Some(Finding::waiting(
                &now.name,
                format!("{ready} of {expected} pods are ready"),
            ));
        }

        let lacks_pods = now.spec.is_none() && now.replicas() < before.replicas;
        (lacks_pods && elapsed < REPLACEMENT_TIMEOUT)
            .then(|| Finding::waiting(&now.name, "a pod has not been replaced yet"))
    }
}

/// Checks that a workload has its ready pods back at this moment.
pub(super) fn check_ready(before: &WorkloadBaseline, now: &Workload) -> Option<Finding> {
    let detail = shortfall(before, now, |pod| pod.unready.is_none())?;

    // By default, a StatefulSet creates no pod while an earlier pod is not ready.
    let is_recreated = |name: &String| now.pods.iter().any(|pod| pod.name == *name);
    let is_broken_peer = |pod: &PodState| pod.unready.is_some() && !before.pods.contains(&pod.name);
    if now.name.kind == "StatefulSet"
        && !before.pods.iter().all(is_recreated)
        && let Some(peer) = now.pods.iter().find(|pod| is_broken_peer(pod))
    {
        let detail = format!("{detail} while pod {} is not ready", peer.name);
        return Some(Finding::unknown(&now.name, detail));
    }

    let fault = if now.name.is_daemon_set() {
        Fault::Component
    } else {
        Fault::Application
    };
    Some(Finding::failed(fault, &now.name, detail))
}

/// Returns true if the replacement of an evicted pod has no node.
pub(super) fn has_unscheduled_pod(before: &WorkloadBaseline, now: &Workload) -> bool {
    let mut pods = now.pods.iter();
    pods.any(|pod| pod.placement == Placement::Unscheduled && is_replacement(pod, before))
}

/// Returns true if the workload is the cluster DNS and has a ready pod. k3s spreads these pods
/// evenly, so the replica of a cordoned node can stay Pending although DNS works.
pub(super) fn is_serving_dns(workload: &Workload) -> bool {
    let name = &workload.name;
    (name.kind == "Deployment" && name.namespace == "kube-system" && name.name == "coredns")
        && workload.pods.iter().any(|pod| pod.unready.is_none())
}

fn is_replacement(pod: &PodState, before: &WorkloadBaseline) -> bool {
    pod.created > before.newest_pod.0
}

/// Describes the pods that a workload has lost, or returns `None` if enough pods satisfy `counts`.
///
/// Pods that already ran on other nodes are ignored, so that neither their failure nor their
/// recovery is attributed to this node.
fn shortfall(
    before: &WorkloadBaseline,
    now: &Workload,
    counts: impl Fn(&PodState) -> bool,
) -> Option<String> {
    // The baseline proves nothing about another pod template.
    if now.spec.as_ref().map(|spec| &spec.revision) != before.revision.as_ref() {
        return None;
    }

    let describe = |pod: &PodState| {
        let reason = pod.unready.as_deref().unwrap_or("starting");
        format!("pod {} is not ready ({reason})", pod.name)
    };

    // A pod that stayed or kept its name, as in a StatefulSet, has no substitute.
    let mut same_name = now.pods.iter().filter(|p| before.pods.contains(&p.name));
    if let Some(pod) = same_name.find(|pod| !counts(pod)) {
        return Some(describe(pod));
    }

    let (unrelated, affected): (Vec<_>, Vec<_>) = now
        .pods
        .iter()
        .partition(|pod| pod.placement == Placement::Remote && !is_replacement(pod, before));
    let mut possible = now.replicas().saturating_sub(unrelated.len());
    if now.replicas() < before.replicas {
        // A scale-down can keep the pods that were already broken.
        possible = possible.saturating_sub(before.unready);
    }

    let required = before.pods.len().min(possible);
    let recovered = affected.iter().filter(|pod| counts(pod)).count();
    if recovered >= required {
        return None;
    }

    Some(match affected.into_iter().find(|pod| !counts(pod)) {
        Some(pod) => describe(pod),
        None => format!(
            "no replacement was created for {}",
            config::pluralize(required - recovered, "pod")
        ),
    })
}
