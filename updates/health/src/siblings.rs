//! Keeps the drains in progress from taking too many pods of one workload.
//!
//! The last ready pod of a workload, and each member of a `StatefulSet` without a
//! `PodDisruptionBudget`, stays while a sibling moves to another node.

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};

use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::core::v1::{Node, Pod};
use kube::{Api, ResourceExt as _};
use kubernetes::{EvictionGate, PodName};
use updates_api::api::WorkloadName;
use updates_api::{NodeCordon, names};

use crate::compare::{Placement, PodState, Workload, workload_of};
use crate::recovery::{EarlierDrains, RecoveryCheck};

/// The time for a move to show: for another drain to record and evict a pod, or for a replacement
/// to get a node.
const MOVE_TIMEOUT: SignedDuration = SignedDuration::from_secs(30);

/// The observations of one drain. After a restart, the records in `spec.disrupted` replace them.
#[derive(Default)]
pub(crate) struct SiblingWaits {
    /// The number of working pods before the first eviction.
    ready: BTreeMap<WorkloadName, usize>,
    /// The UIDs of the serving pods, and the time of their last change.
    serving: BTreeMap<WorkloadName, (BTreeSet<String>, Timestamp)>,
    /// The pods that have waited for an eviction of this drain.
    pub(crate) queued: BTreeSet<PodName>,
    /// The time at which each `queued` pod was first allowed to leave.
    pub(crate) left_at: BTreeMap<PodName, Timestamp>,
}

impl SiblingWaits {
    /// Records an observation, and returns the time for which the same pods have been serving.
    fn observe(&mut self, workload: &Workload, now: Timestamp) -> SignedDuration {
        let name = &workload.name;
        let ready = workload.working_pods();
        self.ready.entry(name.clone()).or_insert(ready);

        let uids = serving_pods(workload).map(|pod| pod.uid.clone()).collect();
        let since = match self.serving.get(name) {
            Some((known, since)) if *known == uids => *since,
            _ => now,
        };
        self.serving.insert(name.clone(), (uids, since));
        now.duration_since(since)
    }
}

/// Applies the rule to one round of a drain.
pub(crate) struct SiblingGate<'a> {
    pub(crate) check: RecoveryCheck<'a>,
    pub(crate) earlier: &'a EarlierDrains<'a>,
    pub(crate) waits: &'a mut SiblingWaits,
}

impl EvictionGate for SiblingGate<'_> {
    async fn postponed(
        &mut self,
        batch: &[&Pod],
        pinned: &BTreeSet<PodName>,
    ) -> BTreeMap<PodName, String> {
        let mut ready: BTreeMap<WorkloadName, Vec<&Pod>> = BTreeMap::new();
        for pod in batch {
            if let Some(owner) = workload_of(pod)
                && owner.namespace != names::NAMESPACE
                && kubernetes::pod_reports_ready(pod)
            {
                ready.entry(owner).or_default().push(pod);
            }
        }
        let (found, failed) = self.check.query(ready.keys()).await;

        let mut postponed = BTreeMap::new();
        for (owner, pods) in ready {
            let workload = found.iter().find(|workload| workload.name == owner);
            let failure = failed.iter().find(|query| query.name == owner);

            let mut leaving = Vec::new();
            for pod in pods {
                let cause = match workload {
                    Some(workload) => self
                        .cause_to_wait(pod, workload, &leaving)
                        .await
                        .unwrap_or_else(|error| Some(kubernetes::describe_api_error(&error))),
                    None => failure.map(|query| query.message.clone()),
                };

                let name = PodName::of_pod(pod);
                if let Some(cause) = cause {
                    if !leaving.is_empty() {
                        self.waits.queued.insert(name.clone());
                    }
                    let message = format!("eviction of {name} waits for {owner}: {cause}");
                    postponed.insert(name, message);
                } else if !pinned.contains(&name) {
                    if self.waits.queued.contains(&name) {
                        self.waits
                            .left_at
                            .entry(name.clone())
                            .or_insert(self.check.now);
                    }
                    leaving.push(name.name);
                }
            }
        }
        postponed
    }
}

impl SiblingGate<'_> {
    /// Returns `None` if `pod` may leave in the same round as its movable siblings in `leaving`.
    async fn cause_to_wait(
        &mut self,
        pod: &Pod,
        workload: &Workload,
        leaving: &[String],
    ) -> kube::Result<Option<String>> {
        let (client, name) = (self.check.client, pod.name_any());
        let unchanged_for = self.waits.observe(workload, self.check.now);

        let is_single = workload.spec.as_ref().is_some_and(|s| s.replicas <= 1);
        if is_single || !workload.pods.iter().any(|p| p.name == name && p.works()) {
            return Ok(None);
        }

        // The pods of a Deployment share their claims, so no replacement can attach such a volume
        // until the last pod has left.
        let kind = workload.name.kind.as_str();
        if matches!(kind, "Deployment" | "ReplicaSet")
            && kubernetes::exclusive_claim(client, pod).await?.is_some()
        {
            return Ok(None);
        }
        let needs_all = kind == "StatefulSet" && !kubernetes::has_budget(client, pod).await?;

        let siblings: Vec<_> = serving_pods(workload)
            .filter(|sibling| sibling.name != name && !leaving.contains(&sibling.name))
            .collect();
        let mut drained_first = BTreeSet::new();
        for sibling in siblings {
            match &sibling.node {
                Some(node) if self.is_drained_first(node).await? => {
                    drained_first.insert(node);
                }
                _ if needs_all => {}
                _ => return Ok(None),
            }
        }

        if let Some(sibling) = leaving.first() {
            return Ok(Some(format!("pod {sibling} is evicted first")));
        }
        if let Some(shortfall) = workload.shortfall(self.expected_pods(workload)) {
            return Ok(Some(shortfall));
        }

        // The other drains can be blocked, so each of them has a limited time.
        let drains = i32::try_from(drained_first.len()).unwrap_or(i32::MAX);
        if let Some(node) = drained_first.first()
            && unchanged_for < MOVE_TIMEOUT.saturating_mul(drains)
        {
            return Ok(Some(format!("node {node} is drained first")));
        }
        if unchanged_for < MOVE_TIMEOUT && self.may_be_replacing(workload) {
            return Ok(Some("a pod is being replaced".into()));
        }
        Ok(None)
    }

    /// Returns true if `node` has a drain that takes precedence. Concurrent rounds cannot see each
    /// other's evictions, but they see the cordons, and the node names decide.
    async fn is_drained_first(&self, node: &str) -> kube::Result<bool> {
        if node >= self.check.node {
            return Ok(false);
        }

        let nodes = Api::<Node>::all(self.check.client.clone());
        Ok(nodes.get_opt(node).await?.is_some_and(|node| {
            let is_cordoned = node.spec.as_ref().and_then(|s| s.unschedulable) == Some(true);
            NodeCordon::of(is_cordoned, node.annotations().get(kubernetes::CORDON))
                == NodeCordon::Ours
        }))
    }

    /// Returns the number of ready pods before the drains, which excludes a standby.
    fn ready_before(&self, workload: &Workload) -> usize {
        let observed = self.waits.ready.get(&workload.name).copied();
        observed
            .max(self.earlier.recorded_pods(workload))
            .unwrap_or(0)
    }

    /// Returns the number of pods that can be ready again before the uncordon.
    fn expected_pods(&self, workload: &Workload) -> usize {
        let is_scheduled = |pod: &&PodState| pod.placement != Placement::Unscheduled;
        let scheduled = workload.pods.iter().filter(is_scheduled).count();

        // A custom owner may not replace a pod at all.
        if scheduled < workload.pods.len() || workload.spec.is_none() {
            self.ready_before(workload).min(scheduled)
        } else {
            self.ready_before(workload)
        }
    }

    /// Returns true if a pod is missing, or is new and not ready.
    fn may_be_replacing(&self, workload: &Workload) -> bool {
        let desired = match &workload.spec {
            Some(spec) => spec.replicas,
            None => self.ready_before(workload),
        };
        let is_new = |pod: &PodState| self.check.now.duration_since(pod.created) < MOVE_TIMEOUT;

        workload.pods.len() < desired || workload.pods.iter().any(|p| !p.works() && is_new(p))
    }
}

fn serving_pods(workload: &Workload) -> impl Iterator<Item = &PodState> {
    workload.pods.iter().filter(|p| p.works() && p.is_settled)
}
