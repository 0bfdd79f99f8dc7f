//! Executes the decisions of the planner. The executor passes the observed state to the
//! planner and runs each step that the planner returns.
//!
//! The executor keeps no state that must survive a restart. After a restart, pod checks and drains
//! in progress start again.

mod alerts;
pub(super) mod announcements;
mod api_writes;
mod blockers;
mod decisions;
mod early_probes;
mod etcd;
mod events;
mod health_checks;
mod metadata_changes;
mod moves;
mod notifier;
mod notify;
mod phase_entry;
mod planning;
mod recoveries;
mod stall_detector;
mod transition;
mod watches;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures::{FutureExt as _, Stream, StreamExt as _};
use jiff::Timestamp;
use k8s_openapi::api::coordination::v1::Lease;
use kubernetes::OperationWatch;
use system::{Error, Result};
use tokio::time::Instant;
use updates_api::api::{Phase, Step, UpdateManagerSpec, UpdateTransaction};
use updates_api::{DrainObservation, TransactionId, UpdateSlot};
use updates_health::drain_check::NodeDrain;
use updates_planner::{AlertState, EtcdState, JobObservation, NextStep, PlanAction};
use updates_runtime::ClusterClients;

use self::api_writes::WriteResult;
use self::early_probes::EarlyProbes;
use self::health_checks::HealthChecks;
use self::notifier::Notifier;
use self::stall_detector::StallDetector;
use self::transition::{NodeTransition, TransitionResult};
use super::maintenance_conditions::write_conditions;
use super::observed::ObservedCluster;

pub(super) use self::blockers::jobs::JobChecks;
pub(super) use self::decisions::NodeDecisions;
pub(super) use self::etcd::etcd_state;
pub(super) use self::events::{UpdateEvent, suspect_found, versions_banned};
pub use self::notify::{DeliveryFailure, HttpSender, WebhookSender};
pub(super) use self::recoveries::Recoveries;

/// The maximum number of nodes for which the controller executes update steps, or writes taints and
/// conditions, concurrently.
const MAX_CONCURRENT_NODES: usize = 8;
/// The timeout for the check of the pods on a node. By default, the API server waits 10 s for each
/// admission webhook.
const POD_CHECK_TIMEOUT: Duration = Duration::from_secs(35);
/// The maximum number of update slots acquired per pass, so that updates in progress are not
/// delayed.
const MAX_STARTS_PER_PASS: usize = 16;

/// The part of the controller that runs the planner and executes the planner's decisions against
/// the Kubernetes API.
pub(super) struct Executor {
    clients: ClusterClients,
    drain_observations: BTreeMap<String, DrainObservation>,
    job_observations: BTreeMap<String, JobObservation>,
    /// The transaction ID, the phase and the start of the phase to which the cached observations
    /// belong, by node name.
    observed_phases: BTreeMap<String, (TransactionId, Step, Timestamp)>,
    health: HealthChecks,
    early_probes: EarlyProbes,
    moves: moves::Moves,
    watches: watches::Watches,
    stalls: StallDetector,
    drains: BTreeMap<String, (TransactionId, NodeDrain)>,
    /// The expiry time and the cached health of the etcd members. `None` if no result is cached.
    etcd: Option<(Instant, EtcdState)>,
    alerts: Option<(Instant, AlertState)>,
    operations: OperationWatch,
    /// The time of the last search for abandoned pods, or of the start.
    restored_at: Instant,
    pub(super) recoveries: Recoveries,
    pub(super) blockers: blockers::BlockerChecks,
    pub(super) jobs: JobChecks,
    pub(super) notifier: Notifier,
}

/// The result of executing the planner's decisions in one reconcile pass.
#[derive(Debug, Default)]
pub(super) struct ExecutionResult {
    pub(super) update_events: Vec<UpdateEvent>,
    /// True if a check of pods, a drain or a health check has a result that is new to the planner.
    pub(super) has_new_result: bool,
    /// The first error from executing the planner's decisions in this pass. `None` if no error
    /// occurred.
    pub(super) failed: Option<Error>,
}

impl ExecutionResult {
    /// Returns the value of a successful result, or `None` for an error. Stores the first error and
    /// logs later errors, so that a failure on one node does not stop the other nodes.
    fn keep_failure<T>(&mut self, result: Result<T>) -> Option<T> {
        match result {
            Ok(value) => Some(value),
            Err(e) => {
                if self.failed.is_some() {
                    tracing::warn!("{}", e.chain());
                } else {
                    self.failed = Some(e);
                }
                None
            }
        }
    }
}

/// Converts a Lease to the update slot that the controller caches. Returns `None` if the Lease is
/// not an update slot.
pub(super) fn slot_of(lease: &Lease) -> Option<UpdateSlot> {
    UpdateSlot::of(lease)
}

/// Returns the update slots from the watch cache, sorted by slot number.
pub(super) fn seen_slots(slots: &BTreeMap<String, Arc<Option<UpdateSlot>>>) -> Vec<UpdateSlot> {
    let mut slots: Vec<_> = slots
        .values()
        .filter_map(|slot| slot.as_ref().clone())
        .collect();
    slots.sort();
    slots
}

async fn within_pod_check_timeout<T>(
    check: impl Future<Output = kube::Result<T>>,
) -> kube::Result<T> {
    tokio::time::timeout(POD_CHECK_TIMEOUT, check)
        .await
        .unwrap_or_else(|_| {
            Err(kube::Error::Service(
                "timed out; check the admission webhooks".into(),
            ))
        })
}

/// Runs the work of several nodes concurrently, and yields each result when it is ready. Calls `beat` after each node.
fn run_on_nodes<F: Future>(
    work: impl IntoIterator<Item = F>,
    beat: impl Fn(),
) -> impl Stream<Item = F::Output> + Unpin {
    let work: Vec<_> = work.into_iter().collect();
    futures::stream::iter(work)
        .buffer_unordered(MAX_CONCURRENT_NODES)
        .inspect(move |_| beat())
}

fn spec_of(cluster: &ObservedCluster) -> Option<&UpdateManagerSpec> {
    cluster.manager.as_ref()?.spec.as_ref().ok()
}

/// Returns the number of the update slot that must be acquired before an action, if any.
fn required_slot(action: &PlanAction) -> Option<u32> {
    match action {
        PlanAction::Start { slot, .. } | PlanAction::ReacquireSlot { slot } => Some(*slot),
        _ => None,
    }
}

pub(super) fn transaction_of<'c>(
    cluster: &'c ObservedCluster,
    name: &str,
) -> Option<&'c UpdateTransaction> {
    cluster.updates.get(name)?.spec.transaction.as_ref()
}

/// Returns the ready nodes whose update agent has not reported the end of a reboot, each with its
/// transaction.
pub(super) fn ready_rebooting_nodes(cluster: &ObservedCluster) -> Vec<(&str, &UpdateTransaction)> {
    cluster
        .nodes
        .iter()
        .filter(|(_, node)| node.ready)
        .filter_map(|(name, _)| Some((name.as_str(), transaction_of(cluster, name)?)))
        .filter(|(_, transaction)| transaction.phase() == Phase::Rebooting)
        .collect()
}

impl Executor {
    pub(super) fn new(clients: &ClusterClients, sender: Arc<dyn WebhookSender>) -> Self {
        Self {
            clients: clients.clone(),
            drain_observations: BTreeMap::new(),
            job_observations: BTreeMap::new(),
            observed_phases: BTreeMap::new(),
            health: HealthChecks::default(),
            early_probes: EarlyProbes::default(),
            moves: moves::Moves::default(),
            watches: watches::Watches::default(),
            stalls: StallDetector::default(),
            drains: BTreeMap::new(),
            etcd: None,
            alerts: None,
            operations: OperationWatch::default(),
            restored_at: Instant::now(),
            recoveries: Recoveries::default(),
            blockers: blockers::BlockerChecks::default(),
            jobs: JobChecks::default(),
            notifier: Notifier::new(clients.request_client.clone(), sender),
        }
    }

    /// Executes the planner's decisions. Steps whose preconditions have changed are left for the
    /// next pass.
    ///
    /// Calls `beat` after each step, because thousands of steps can take minutes.
    pub(super) async fn execute_decisions(
        &mut self,
        cluster: &ObservedCluster,
        slots: &[UpdateSlot],
        decided: &NodeDecisions,
        now: Timestamp,
        beat: impl Fn(),
    ) -> ExecutionResult {
        let client = &self.clients.request_client.clone();
        let patient_client = &self.clients.watch_client.clone();
        let clock = &self.clients.clock.clone();
        let mut executed = ExecutionResult::default();

        let mut slots = slots.to_vec();
        for number in &decided.unlock {
            let released = executed.keep_failure(api_writes::release_slot(client, *number).await);
            // A large rollout releases a slot in most passes, which must not prevent new starts.
            if released == Some(WriteResult::Written) {
                slots.retain(|slot| slot.number != *number);
            }
            beat();
        }

        let taints = decided.taints.iter().filter_map(|(name, pending)| {
            let node = cluster.nodes.get(name)?;
            Some(
                updates_runtime::set_pending_taint(client, name, &node.uid, *pending).left_future(),
            )
        });
        let conditions = decided.conditions.iter().filter_map(|(name, desired)| {
            let node = cluster.nodes.get(name)?;
            let uid = node.uid.as_str();
            let before = node.maintenance;
            Some(write_conditions(client, (name, uid), before, *desired, now).right_future())
        });

        let mut written = run_on_nodes(taints.chain(conditions), &beat);
        while let Some(written) = written.next().await {
            executed.keep_failure(written);
        }

        let taken = self
            .take_slots(cluster, &slots, decided, now, &mut executed)
            .await;

        let empty = UpdateManagerSpec::default();
        let spec = spec_of(cluster).unwrap_or(&empty);
        let mut steps = Vec::new();
        for (name, next) in &decided.nodes {
            let (NextStep::Act(action), Some(node)) = (next, cluster.nodes.get(name)) else {
                continue;
            };
            let Some(update) = cluster.node_update_of(name, &node.uid) else {
                continue;
            };
            if required_slot(action).is_some() && !taken.contains(name.as_str()) {
                continue;
            }

            if matches!(action, PlanAction::Cordon) {
                // New pods may have been scheduled since the last pod check.
                self.drain_observations.remove(name);
            }

            let step = NodeTransition {
                node: api_writes::DecidedNode {
                    node: name,
                    uid: &node.uid,
                    spec: &update.spec,
                },
                action,
                spec,
                cluster,
                request: node.request.as_ref(),
                patient_client,
                outage: self
                    .drains
                    .get(name)
                    .and_then(|(_, d)| d.outage_cause().cloned()),
                clock,
                now,
            };
            // The scheduler must know the taints before a replacement exists.
            let moves_pods = matches!(action, PlanAction::ChooseMoves(_))
                || *action == PlanAction::MovePods && decided.taints.is_empty();
            if moves_pods && let Some(transaction) = &update.spec.transaction {
                let moved = self
                    .moves
                    .advance(
                        step.recovery_check(patient_client),
                        clock,
                        transaction,
                        action,
                        &step.earlier_drains(),
                    )
                    .await;
                executed.keep_failure(moved);
            }

            // The drain session must outlive other actions, such as a write of `waitingFor`.
            let evicts = matches!(action, PlanAction::Evict);
            steps.push((step, evicts.then(|| self.drains.remove(name)).flatten()));
        }

        let work = steps
            .into_iter()
            .map(|(step, drain)| step.execute(client, drain));
        let mut work = run_on_nodes(work, &beat);
        while let Some(TransitionResult {
            node,
            result,
            observation,
            job,
            drain,
        }) = work.next().await
        {
            let event = executed.keep_failure(result).flatten();
            executed.update_events.extend(event);

            if let Some(observation) = observation {
                let is_drained = observation.left == 0;
                let before = self.drain_observations.insert(node.clone(), observation);
                // A repeated result does not count, so that an ignored result causes no busy loop.
                executed.has_new_result |= match decided.nodes.get(&node) {
                    Some(NextStep::Act(PlanAction::ObservePods)) => before.is_none(),
                    _ => is_drained && before.is_none_or(|before| before.left > 0),
                };
            }

            self.job_observations
                .extend(job.map(|job| (node.clone(), job)));
            self.drains.extend(drain.map(|drain| (node, drain)));
        }

        // A DaemonSet waits up to 15 minutes before it replaces a failed pod, such as the update agent.
        // That delay doubles with each pod that a shutdown rejects, so a search soon reaches it.
        for (name, transaction) in ready_rebooting_nodes(cluster) {
            phase_entry::remove_leftovers(client, name, transaction).await;
            beat();
        }

        self.watches
            .advance(
                &self.clients,
                cluster,
                &decided.watches,
                &mut executed,
                &beat,
            )
            .await;

        executed.has_new_result |= self.check_health(cluster, spec, decided, &beat).await;
        executed
    }

    /// Continues the health checks, and then the early probes. Returns true if a check has a new result.
    async fn check_health(
        &mut self,
        cluster: &ObservedCluster,
        spec: &UpdateManagerSpec,
        decided: &NodeDecisions,
        beat: impl Fn(),
    ) -> bool {
        let (clients, early) = (&self.clients, &mut self.early_probes);
        let checked = decided.health_checks(cluster);
        let first_gate = |node: &str| early.take_gate(clients, node);
        let has_new_result = self.health.observe(first_gate, spec, checked, &beat).await;

        // A slow API must not delay the use of a result.
        if !has_new_result {
            let nodes = &decided.early_probes;
            early.advance(clients, spec, nodes, &beat).await;
        }
        has_new_result
    }

    /// Removes the annotations that `kubectl uncordon` has left. Errors are only logged.
    pub(super) async fn clear_stale_cordons(&self, cluster: &ObservedCluster) {
        let client = &self.clients.request_client;
        for (name, node) in &cluster.nodes {
            if node.has_stale_cordon
                && let Err(e) = kubernetes::clear_stale_cordon(client, name).await
            {
                tracing::warn!("{}", e.chain());
            }
        }
    }

    /// Removes the extra pods that a killed command or another controller has left, if that is due. Errors
    /// are only logged.
    pub(super) async fn restore_abandoned_pods(&mut self, now: Timestamp) {
        if self.restored_at.elapsed() < kubernetes::ABANDONED_POD_INTERVAL {
            return;
        }

        self.restored_at = Instant::now();
        if let Err(e) = kubernetes::restore_abandoned_pods(&self.clients.request_client, now).await
        {
            tracing::warn!("{}", e.chain());
        }
    }

    /// Checks the recoveries of `nodes`, and adds the results to `executed`. An invalid spec lacks
    /// the health checks, so the recoveries then stay unchanged.
    pub(super) async fn check_recoveries(
        &self,
        cluster: &ObservedCluster,
        nodes: Vec<&str>,
        executed: &mut ExecutionResult,
    ) {
        let checks = nodes.into_iter().filter_map(|node| {
            Some(recoveries::check(
                &self.clients.request_client,
                cluster,
                api_writes::DecidedNode::of(cluster, node)?,
                spec_of(cluster)?,
                self.clients.clock.now(),
            ))
        });

        let mut results = run_on_nodes(checks, || {});
        while let Some(result) = results.next().await {
            let event = executed.keep_failure(result).flatten();
            executed.update_events.extend(event);
        }
    }

    /// Looks for the obstacles to the pending drains of `draining`. Then checks whether the Jobs for
    /// which the nodes `with_jobs` wait have ended.
    pub(super) async fn check_blockers(
        &self,
        cluster: &ObservedCluster,
        draining: Vec<&str>,
        with_jobs: Vec<&str>,
        executed: &mut ExecutionResult,
    ) {
        let drains = draining
            .into_iter()
            .map(|node| blockers::check(&self.clients, cluster, node));
        let mut results = futures::future::join_all(drains).await;

        let jobs = with_jobs
            .into_iter()
            .map(|node| blockers::jobs::follow(&self.clients, cluster, node));
        results.extend(futures::future::join_all(jobs).await);
        for result in results {
            executed.keep_failure(result);
        }
    }

    /// Acquires the required update slots in ascending order, provided that no slot has changed
    /// since the planner's decision. The order ensures that two controllers conflict on the first
    /// slot. Returns the nodes that acquired a slot.
    async fn take_slots<'d>(
        &self,
        cluster: &ObservedCluster,
        seen: &[UpdateSlot],
        decided: &'d NodeDecisions,
        now: Timestamp,
        executed: &mut ExecutionResult,
    ) -> BTreeSet<&'d str> {
        let mut required: Vec<_> = decided
            .nodes
            .iter()
            .filter_map(|(name, next)| Some((slot_to_take(cluster, name, next)?, name.as_str())))
            .collect();
        required.sort_unstable();

        let mut taken = BTreeSet::new();
        let client = &self.clients.request_client;
        if required.is_empty()
            || executed.keep_failure(api_writes::are_slots_unchanged(client, seen).await)
                != Some(true)
        {
            return taken;
        }

        for (slot, name) in required.iter().take(MAX_STARTS_PER_PASS) {
            // The next pass gives the slot of a node with a running Job to another node.
            if decided.job_checks.contains(*name) {
                let may_start = Box::pin(blockers::jobs::may_start(&self.clients, cluster, name));
                if executed.keep_failure(may_start.await) != Some(true) {
                    break;
                }
            }

            if executed.keep_failure(api_writes::take_slot(client, slot, now).await)
                != Some(WriteResult::Written)
            {
                break;
            }
            taken.insert(*name);
        }

        taken
    }
}

/// Returns the update slot that a node's next step must acquire, if any.
fn slot_to_take(cluster: &ObservedCluster, name: &str, next: &NextStep) -> Option<UpdateSlot> {
    let (NextStep::Act(action), Some(node)) = (next, cluster.nodes.get(name)) else {
        return None;
    };
    cluster.node_update_of(name, &node.uid)?;
    Some(UpdateSlot {
        number: required_slot(action)?,
        node: name.to_owned(),
        uid: node.uid.clone(),
    })
}

#[cfg(test)]
mod tests;
