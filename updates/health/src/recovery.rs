//! Tracks the recovery of the workloads and resources that a drain has disrupted.
//!
//! A recovery only decides which pods a later drain may evict, like a `PodDisruptionBudget`.
//! [`crate::moves`] finds the evidence against an update.

#[cfg(test)]
mod tests;

use std::collections::BTreeSet;

use jiff::Timestamp;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use kube::Client;
use kubernetes::PodName;
use system::{Error, Result};
use updates_api::api::{
    DrainMode, NodeUpdateSpec, UpdateManagerSpec, UpdateTransaction, WorkloadBaseline, WorkloadName,
};
use updates_api::{
    Disrupted, DisruptedResources, DisruptedWorkload, FailedDrain, RecoveryWait, ResourceHealth,
    ResourceState, TransactionId,
};

use crate::compare::{FailedQuery, PodState, Workload};
use crate::queries;
use crate::resources::Resources;

/// Returns true if the drain of `transaction` moves pods away from a faulty node.
pub(crate) fn is_urgent(transaction: &UpdateTransaction) -> bool {
    matches!(
        transaction.step.drain_mode(),
        Some(DrainMode::Isolation | DrainMode::Rollback)
    )
}

/// The entries of all nodes that restrict one drain.
#[derive(Debug, Default)]
pub struct EarlierDrains<'a> {
    workloads: Vec<&'a DisruptedWorkload>,
    /// The entries of all drains, including this drain.
    pub(crate) recorded: Vec<&'a DisruptedWorkload>,
    /// The wait for resources with the earliest deadline.
    pub(crate) resources: Option<&'a RecoveryWait>,
    /// The state of the resources before the last drain of any node.
    measurement: Option<&'a DisruptedResources>,
    /// True if the drain moves pods away from a faulty node.
    pub(crate) is_urgent: bool,
    /// True if the drain belongs to a rollback. The update can be the reason why the API rejects pods.
    pub(crate) is_rollback: bool,
    failed: Vec<&'a FailedDrain>,
}

impl<'a> EarlierDrains<'a> {
    /// Collects the entries that restrict the drain of `transaction`, or a future drain. The entries
    /// of the transaction itself do not count. Resources do not keep pods on a faulty node.
    pub fn of(
        nodes: impl Iterator<Item = &'a NodeUpdateSpec> + Clone,
        transaction: Option<&UpdateTransaction>,
    ) -> Self {
        let is_earlier = |id: &TransactionId| transaction.is_none_or(|t| t.id != *id);
        let is_urgent = transaction.is_some_and(is_urgent);

        let is_rollback = transaction.is_some_and(|t| t.is_isolating() || t.has_rollback());
        let is_requested = transaction.is_some_and(|t| t.request.is_some());

        let failed = if is_rollback || is_requested {
            Vec::new()
        } else {
            nodes
                .clone()
                .filter_map(|node| node.disrupted.failed_drain.as_ref())
                .collect()
        };
        let workloads = nodes.clone().flat_map(|node| &node.disrupted.workloads);
        let resources = nodes.filter_map(|node| node.disrupted.resources.as_ref());
        Self {
            recorded: workloads.clone().collect(),
            workloads: workloads.filter(|w| is_earlier(&w.transaction)).collect(),
            measurement: resources.clone().max_by_key(|entry| entry.at.0),
            resources: resources
                .filter(|r| !is_urgent && is_earlier(&r.transaction))
                .filter_map(|r| r.wait.as_ref())
                .min_by_key(|wait| wait.deadline.0),
            is_urgent,
            is_rollback,
            failed,
        }
    }

    /// Drops the failed drains after which an administrator has requested an update.
    #[must_use]
    pub fn requested_at(mut self, request: Option<Timestamp>) -> Self {
        self.failed
            .retain(|failed| request.is_none_or(|at| at < failed.at.0));
        self
    }

    /// Returns the highest number of ready pods that a drain has recorded for `workload`.
    pub(crate) fn recorded_pods(&self, workload: &Workload) -> Option<usize> {
        self.recorded
            .iter()
            .filter(|w| w.owner == workload.name && w.revision.as_ref() == workload.revision())
            .map(|entry| entry.ready)
            .max()
    }

    /// Returns the cause of the last drain of `node`, if that drain must not be repeated yet.
    pub(crate) fn recent_failure(
        &self,
        node: &str,
        now: Timestamp,
    ) -> Option<kubernetes::DrainFailure> {
        let failed = self
            .failed
            .iter()
            .find(|failed| failed.node == node && failed.is_recent(now))?;
        Some(kubernetes::DrainFailure {
            rejected: failed.rejected.clone(),
            terminating: failed.terminating.clone(),
        })
    }
}

/// A pod that must not be evicted, because its workload has not recovered.
pub(crate) struct ProtectedPod {
    pub(crate) name: PodName,
    pub(crate) message: String,
    pub(crate) is_overdue: bool,
}

/// The entries that no longer restrict a drain. The drain's own evictions must not revive them.
pub(crate) type Released = BTreeSet<(String, WorkloadName)>;

/// Observes recoveries at one point in time.
#[derive(Clone, Copy)]
pub struct RecoveryCheck<'a> {
    pub client: &'a Client,
    pub node: &'a str,
    /// The settings, which provide the exclusions, the health checks and the timeout.
    pub spec: &'a UpdateManagerSpec,
    pub now: Timestamp,
}

/// The reason why a workload has not recovered.
struct Shortfall<'w> {
    message: String,
    /// The pods that must not be evicted, or `None` if the pods are unknown.
    protected: Option<Vec<&'w PodState>>,
    /// The nodes on which a pod has failed to start.
    failing: BTreeSet<String>,
}

type Observed = (Vec<Workload>, Vec<FailedQuery>);

/// Returns the number of working pods, including the local pods that have failed since the baseline.
///
/// A pod that has failed on another node does not count. A leader on a dead node still appears ready
/// next to its successor, and the workload would never have that many ready pods again.
fn pods_to_recover(workload: &Workload, before: Option<&WorkloadBaseline>) -> usize {
    let working = workload.working_pods();
    let Some(before) = before else {
        return working;
    };

    let local = workload.local_pods().filter(|pod| pod.works()).count();
    let missing = before.replicas.saturating_sub(before.unready + working);
    working + before.pods.len().saturating_sub(local).min(missing)
}

impl RecoveryCheck<'_> {
    /// Returns `before` with the entries for the drain of `transaction`. Store the result before the
    /// first eviction. An earlier entry remains until its recovery.
    ///
    /// # Errors
    /// Fails if the API is unavailable.
    pub async fn record(
        self,
        before: &Disrupted,
        transaction: &UpdateTransaction,
    ) -> Result<Disrupted> {
        let context = format!("cannot query the workloads on {}", self.node);
        let local = self
            .local_pods()
            .await
            .map_err(|e| kubernetes::api_failure(&context, &e))?;

        // An installation before the drain can have broken a pod already.
        let baseline = |owner: &WorkloadName| {
            transaction
                .baseline
                .iter()
                .flat_map(|b| &b.workloads)
                .find(|before| before.owner == *owner)
        };
        let owners = local
            .iter()
            .filter(|(owner, pod)| (pod.works() || baseline(owner).is_some()) && owner.can_move());
        let (found, failed) = self.query(owners.map(|(owner, _)| owner)).await;
        if let Some(query) = failed.iter().find(|query| query.is_transient) {
            return Err(Error::failed(format!("{}: {}", query.name, query.message)));
        }

        let mut after = self.refresh(before, Some(&transaction.id)).await;
        for workload in found {
            let revision = workload.revision().cloned();
            if !after
                .workloads
                .iter()
                .any(|w| w.owner == workload.name && w.revision == revision)
            {
                let before = baseline(&workload.name).filter(|b| b.revision == revision);
                after.workloads.push(DisruptedWorkload {
                    transaction: transaction.id.clone(),
                    revision,
                    ready: pods_to_recover(&workload, before),
                    owner: workload.name,
                    wait: None,
                });
            }
        }
        after.workloads.truncate(Disrupted::MAX_WORKLOADS);
        after.failed_drain = None;
        Ok(after)
    }

    /// Returns whether the resources allow a drain, or `None` if the cluster has none.
    pub async fn resource_state(self, earlier: &EarlierDrains<'_>) -> Option<ResourceState> {
        let found = Resources::query(self.client, self.spec).await;
        if found.is_empty() {
            return None;
        }

        Some(match found.recovered_since(earlier.measurement) {
            Ok(_) => ResourceState::Recovered,
            Err(message) => ResourceState::Recovering(message),
        })
    }

    /// Returns the current health of the resources. Store the result just before a drain.
    ///
    /// # Errors
    /// Returns a description of the resources for which the drain must wait.
    pub async fn measure(self, earlier: &EarlierDrains<'_>) -> Result<ResourceHealth, String> {
        Resources::query(self.client, self.spec)
            .await
            .recovered_since(earlier.measurement)
    }

    /// Returns `before` with the waits that the end of `transaction` leaves for later drains.
    pub async fn finish(
        self,
        before: &Disrupted,
        transaction: &UpdateTransaction,
        earlier: &EarlierDrains<'_>,
    ) -> Disrupted {
        let mut after = self.refresh(before, None).await;
        let has_measured = before.has_measurement_of(&transaction.id);
        if after.resource_wait().is_some() || !has_measured && transaction.failure.is_none() {
            return after;
        }

        // The drain of an unfit node takes no measurement, and neither does a drain whose wait has timed out.
        if let Err(message) = self.measure(earlier).await {
            let last = earlier.measurement;
            after.resources = Some(DisruptedResources {
                transaction: transaction.id.clone(),
                at: last.map_or(Time(self.now), |last| last.at.clone()),
                health: last.map_or_default(|last| last.health.clone()),
                faults: last.and_then(|last| last.faults.clone()),
                wait: Some(self.continued(None, &message)),
            });
        }
        after
    }

    /// Returns `before` without the entries that have recovered, and with a current wait for the
    /// others. The entries of the update `active` stay unchanged. A failed query is no recovery.
    pub async fn refresh(self, before: &Disrupted, active: Option<&TransactionId>) -> Disrupted {
        let is_active = |id: &TransactionId| Some(id) == active;
        let ended = before
            .workloads
            .iter()
            .filter(|entry| !is_active(&entry.transaction));
        let observed = self.query(ended.map(|entry| &entry.owner)).await;

        let mut after = before.clone();
        after.workloads.retain_mut(|entry| {
            if is_active(&entry.transaction) {
                return true;
            }
            let Some(shortfall) = self.shortfall(entry, &observed) else {
                return false;
            };

            let mut wait = self.continued(entry.wait.take(), &shortfall.message);
            if let Some(pods) = shortfall.protected {
                let nodes: BTreeSet<_> = pods.iter().filter_map(|pod| pod.node.clone()).collect();
                wait.nodes = nodes.into_iter().take(RecoveryWait::MAX_NODES).collect();
            }
            wait.failing = shortfall
                .failing
                .into_iter()
                .take(RecoveryWait::MAX_NODES)
                .collect();
            entry.wait = Some(wait);
            true
        });

        if let Some(entry) = &mut after.resources
            && let Some(wait) = entry.wait.take()
        {
            let found = Resources::query(self.client, self.spec).await;
            let message = found.recovered_since(Some(entry)).err();
            entry.wait = message.map(|message| self.continued(Some(wait), &message));
        }
        after
    }

    /// Returns the pods on the node that must not be evicted now. Adds the entries that protect no
    /// pod to `released`, and skips those entries.
    pub(crate) async fn protected_pods(
        self,
        earlier: &EarlierDrains<'_>,
        released: &mut Released,
    ) -> kube::Result<Vec<ProtectedPod>> {
        let key = |entry: &DisruptedWorkload| (entry.transaction.to_string(), entry.owner.clone());
        let mut entries = earlier.workloads.clone();
        entries.retain(|entry| !released.contains(&key(entry)));
        if entries.is_empty() {
            return Ok(Vec::new());
        }

        let local = self.local_pods().await?;
        let owners = local
            .iter()
            .map(|(owner, _)| owner)
            .filter(|owner| entries.iter().any(|entry| entry.owner == **owner));
        let observed = self.query(owners).await;

        let mut protected = Vec::new();
        for entry in entries {
            let Some(shortfall) = self.shortfall(entry, &observed) else {
                released.insert(key(entry));
                continue;
            };

            let pods = local.iter().filter(|(owner, pod)| {
                let known = shortfall.protected.as_ref();
                *owner == entry.owner
                    && known.is_none_or(|pods| pods.iter().any(|p| p.uid == pod.uid))
            });
            protected.extend(pods.map(|(owner, pod)| {
                let name = PodName {
                    namespace: owner.namespace.clone(),
                    name: pod.name.clone(),
                };
                ProtectedPod {
                    message: format!(
                        "eviction of {name} waits for the recovery of {}",
                        shortfall.message
                    ),
                    name,
                    is_overdue: self.is_overdue(entry),
                }
            }));
        }
        Ok(protected)
    }

    pub(crate) async fn local_pods(self) -> kube::Result<queries::LocalPods> {
        queries::local_pods(
            self.client,
            self.node,
            &self.spec.health_checks.excluded,
            self.now,
        )
        .await
    }

    /// Queries `owners`. An excluded workload is absent, like a deleted workload.
    pub(crate) async fn query(self, owners: impl Iterator<Item = &WorkloadName>) -> Observed {
        let owners =
            owners.filter(|owner| !queries::is_excluded(owner, &self.spec.health_checks.excluded));
        let owners = owners.cloned().collect();
        queries::workloads(self.client, self.node, owners, &[], self.now).await
    }

    fn is_overdue(self, entry: &DisruptedWorkload) -> bool {
        entry.wait.as_ref().is_some_and(|w| w.is_overdue(self.now))
    }

    /// Returns `None` if the workload has recovered, or was redeployed or deleted.
    fn shortfall<'w>(
        self,
        entry: &DisruptedWorkload,
        (found, failed): &'w Observed,
    ) -> Option<Shortfall<'w>> {
        if let Some(query) = failed.iter().find(|query| query.name == entry.owner) {
            return Some(Shortfall {
                message: format!("{}: {}", entry.owner, query.message),
                protected: None,
                failing: BTreeSet::new(),
            });
        }

        let workload = found
            .iter()
            .find(|w| w.name == entry.owner && w.revision() == entry.revision.as_ref())?;
        let is_overdue = self.is_overdue(entry);

        // A custom owner that has created no replacement in time has scaled down.
        let required = match workload.spec {
            None if is_overdue => entry.ready.min(workload.pods.len()),
            _ => entry.ready,
        };
        let detail = workload.shortfall(required)?;

        // An eviction cannot harm a pod that has failed to start.
        let (pods, failed): (Vec<_>, Vec<_>) = workload
            .pods
            .iter()
            .partition(|pod| !is_overdue || pod.unready.is_none() || pod.is_starting);
        Some(Shortfall {
            message: format!("{}: {detail}", entry.owner),
            protected: Some(pods),
            failing: failed.iter().filter_map(|pod| pod.node.clone()).collect(),
        })
    }

    fn continued(self, wait: Option<RecoveryWait>, message: &str) -> RecoveryWait {
        let deadline = self.now.saturating_add(self.spec.timeouts.workloads.get());
        let wait = wait.unwrap_or(RecoveryWait {
            deadline: Time(deadline.unwrap_or(Timestamp::MAX)),
            message: String::new(),
            nodes: Vec::new(),
            failing: Vec::new(),
            announced: false,
        });
        RecoveryWait {
            message: message
                .chars()
                .take(RecoveryWait::MAX_MESSAGE_CHARS)
                .collect(),
            ..wait
        }
    }
}
