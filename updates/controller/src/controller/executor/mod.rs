//! Executes the decisions of the planner. The executor passes the observed state to the
//! planner and runs each step that the planner returns.
//!
//! The executor keeps no state that must survive a restart. After a restart, pod checks and drains
//! in progress start again.

mod alerts;
pub(super) mod announcements;
mod api_writes;
mod blockers;
mod etcd;
mod events;
mod health_checks;
mod hook_jobs;
mod metadata_changes;
mod moves;
mod notifier;
mod notify;
mod notify_url;
mod phase_entry;
mod plan_jobs;
mod recoveries;
mod stall_detector;
mod watches;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures::{FutureExt as _, StreamExt as _};
use jiff::{SignedDuration, Timestamp};
use k3s::{DrainFailure, OperationWatch};
use k8s_openapi::api::coordination::v1::Lease;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use system::{Clock, Error, Result};
use tokio::time::Instant;
use updates_api::PodBlocker;
use updates_api::api::{
    DownloadRequest, DrainSettings, NodeUpdateSpec, Period, Phase, Reason, RolloutStatuses,
    UpdateBackoff, UpdateFailure, UpdateManagerSpec, UpdateTransaction,
};
use updates_api::api::{DrainMode, Step, Watch};
use updates_api::names::UPDATE_CORDON_REASON;
use updates_api::upgrade_plan::{
    DuePlan, ObservedPlan, PlanRelease, PlanRun, due_plan, node_label,
};
use updates_api::{DrainObservation, FailedDrain, NodeRequest, TransactionId, UpdateSlot, names};
use updates_health::drain_check::{self, NodeDrain};
use updates_health::recovery::{EarlierDrains, RecoveryCheck};
use updates_planner::WatchStep;
use updates_planner::{
    AlertState, EtcdState, JobObservation, NextStep, OperationState, PlanAction, PlanInput,
    UpdatePlan, assess_nodes, node_status, plan_updates,
};
use updates_runtime::ClusterClients;

use self::api_writes::WriteResult;
pub(super) use self::etcd::etcd_state;
pub(super) use self::events::{UpdateEvent, suspect_found, versions_banned};
use self::health_checks::HealthChecks;
use self::metadata_changes::MetadataChanges;
use self::notifier::{Notifier, WebhookStatus};
pub use self::notify::{DeliveryFailure, HttpSender, NotifyRequest, WebhookSender};
pub(super) use self::recoveries::Recoveries;
use self::stall_detector::StallDetector;
use super::maintenance_conditions::{MaintenanceConditions, supports_conditions, write_conditions};
use super::observed::{NodeView, ObservedCluster};

/// The cache lifetime of a healthy etcd state and of the alert state.
const CACHE_TTL: Duration = Duration::from_secs(5);
/// The cache lifetime of an etcd state that is unknown or has an unhealthy member. The next
/// server's update waits for that state to change.
const UNHEALTHY_ETCD_TTL: Duration = Duration::from_secs(1);
/// The maximum number of nodes for which the controller executes update steps, or writes taints and
/// conditions, concurrently.
const MAX_CONCURRENT_NODES: usize = 8;
/// The delay before an upgrade Plan is retried on a node whose Plan label could not be set.
const LABEL_RETRY_DELAY: SignedDuration = SignedDuration::from_hours(4);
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
    moves: moves::Moves,
    watches: watches::Watches,
    stalls: StallDetector,
    drains: BTreeMap<String, (TransactionId, NodeDrain)>,
    /// The expiry time and the cached health of the etcd members. `None` if no result is cached.
    etcd: Option<(Instant, EtcdState)>,
    alerts: Option<(Instant, AlertState)>,
    operations: OperationWatch,
    pub(super) recoveries: Recoveries,
    pub(super) blockers: blockers::BlockerChecks,
    pub(super) notifier: Notifier,
}

#[derive(Debug)]
pub(super) struct NodeDecisions {
    /// The next step for each node, by node name.
    pub(super) nodes: BTreeMap<String, NextStep>,
    pub(super) standings: RolloutStatuses,
    /// The patch status of each node, by node name.
    pub(super) assessments: BTreeMap<String, node_status::NodeAssessment>,
    pub(super) webhook: WebhookStatus,
    /// The message that names the unavailable nodes, if there are any.
    pub(super) outages: Option<String>,
    /// The notices about k3s releases and the end of support. The reconcile pass adds the notices.
    pub(super) notices: Vec<updates_api::Notice>,
    is_calm: bool,
    unlock: Vec<u32>,
    watches: BTreeMap<String, WatchStep>,
    /// The nodes on which the pending-drain taint must be added (true) or removed (false).
    taints: Vec<(String, bool)>,
    /// The nodes whose maintenance conditions must change, with the new conditions.
    conditions: Vec<(String, MaintenanceConditions)>,
}

impl NodeDecisions {
    fn plan(
        input: &PlanInput<'_>,
        cluster: &ObservedCluster,
        webhook: WebhookStatus,
        now: Timestamp,
    ) -> Self {
        let decision = plan_updates(input, now);
        let names = input.nodes.iter().map(|node| node.node.name.to_owned());
        let assessments = names.zip(assess_nodes(input, &decision, now)).collect();

        let UpdatePlan {
            nodes,
            unlock,
            mut standings,
            outages,
            is_calm,
            awaiting_drain,
            avoided,
            watches,
            holds: _,
        } = decision;
        standings.exposures = updates_planner::track_exposures(input, now);

        let conditions = |(name, node): (&String, &Arc<NodeView>)| {
            // Between two trials, the node stays in maintenance.
            let phase = transaction_of(cluster, name)
                .filter(|t| !t.is_ending())
                .map(UpdateTransaction::phase);
            let pending = awaiting_drain.contains(name.as_str());
            let desired = MaintenanceConditions::of(phase, node.cordon, pending);
            (desired != node.maintenance && supports_conditions(&node.version))
                .then(|| (name.clone(), desired))
        };
        let conditions = cluster.nodes.iter().filter_map(conditions).collect();

        let taint = |(name, node): (&String, &Arc<NodeView>)| {
            let pending = avoided.contains(name.as_str());
            (pending != node.awaits_drain && !is_undrained(cluster, name))
                .then(|| (name.clone(), pending))
        };

        Self {
            nodes: nodes
                .into_iter()
                .map(|(name, next)| (name.to_owned(), next))
                .collect(),
            standings,
            assessments,
            webhook,
            outages,
            notices: Vec::new(),
            is_calm,
            watches: watches
                .into_iter()
                .map(|(name, step)| (name.to_owned(), step))
                .collect(),
            unlock,
            conditions,
            taints: cluster.nodes.iter().filter_map(taint).collect(),
        }
    }

    /// Returns the nodes whose health must be checked, each with its transaction.
    fn health_checks<'a>(
        &'a self,
        cluster: &'a ObservedCluster,
    ) -> Vec<(&'a str, &'a UpdateTransaction, Option<&'a Watch>)> {
        self.nodes
            .iter()
            .filter(|(_, next)| matches!(next, NextStep::Act(PlanAction::CheckHealth)))
            .filter_map(|(name, _)| {
                Some((
                    name.as_str(),
                    transaction_of(cluster, name)?,
                    watches::watch_of(cluster, name),
                ))
            })
            .collect()
    }

    /// Returns true if the planner's decisions require no action on any node or update slot.
    pub(super) fn is_idle(&self) -> bool {
        self.unlock.is_empty()
            && self.watches.is_empty()
            && self.taints.is_empty()
            && self.conditions.is_empty()
            && !self
                .nodes
                .values()
                .any(|next| matches!(next, NextStep::Act(_)))
    }

    /// Returns true if the planner would repeat one of these decisions while a watch lags. A finished
    /// upgrade Plan is due again until the watch of the Nodes reports the Plan's label.
    pub(super) fn needs_watch_sync(&self, cluster: &ObservedCluster) -> bool {
        self.nodes.iter().any(|(name, next)| {
            matches!(next, NextStep::Act(PlanAction::Finish { .. }))
                && transaction_of(cluster, name).is_some_and(|t| t.plan.is_some())
        })
    }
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

/// Returns the due upgrade Plan by node name, for all nodes that have a due Plan.
fn due_plans(cluster: &ObservedCluster, now: Timestamp) -> BTreeMap<&str, DuePlan> {
    if released_plans(cluster).next().is_none() {
        return BTreeMap::new();
    }
    cluster
        .nodes
        .iter()
        .filter_map(|(name, node)| Some((name.as_str(), due_plan_of(cluster, name, node, now)?)))
        .collect()
}

fn due_plan_of(
    cluster: &ObservedCluster,
    name: &str,
    node: &NodeView,
    now: Timestamp,
) -> Option<DuePlan> {
    let backoffs = cluster
        .updates
        .get(name)
        .map_or(&[][..], |u| &u.spec.plan_backoffs);
    due_plan(released_plans(cluster), &node.labels, backoffs, now)
}

/// Returns each upgrade Plan whose release is resolved, together with the release.
fn released_plans(
    cluster: &ObservedCluster,
) -> impl Iterator<Item = (&ObservedPlan, &PlanRelease)> {
    cluster
        .plans
        .values()
        .filter_map(|(plan, release)| Some((plan.as_ref(), release.as_ref().ok()?)))
}

fn input_nodes<'c>(
    cluster: &'c ObservedCluster,
    executor: &'c Executor,
    plans: &'c BTreeMap<&str, DuePlan>,
    now: Timestamp,
) -> Vec<updates_planner::NodeInput<'c>> {
    let instant = Instant::now();
    let node = |(name, node): (&'c String, &'c Arc<NodeView>)| updates_planner::NodeInput {
        node: node_status::StatusInput {
            name,
            labels: &node.labels,
            update: cluster.node_update_of(name, &node.uid),
        },
        uid: &node.uid,
        ready: node.ready,
        unready_since: node.unready_since,
        other_maintenance: node.other_maintenance.as_ref(),
        server: node.server,
        cordon: node.cordon,
        run_requested: node.run_requested,
        drain_observation: executor.drain_observations.get(name),
        baseline: executor.health.baseline(name),
        health: executor.health.verdict(name),
        has_outage: executor.health.has_outage(name),
        moves: executor.moves.observation(name),
        sample: executor.watches.latest(name),
        job: executor.job_observations.get(name),
        request: node.request.as_ref(),
        plan: plans.get(name.as_str()),
        quiet_since: executor.stalls.silent_since(name, instant, now),
        watched_since: executor.stalls.watched_since(name, instant, now),
    };
    cluster.nodes.iter().map(node).collect()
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

fn transaction_of<'c>(cluster: &'c ObservedCluster, name: &str) -> Option<&'c UpdateTransaction> {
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

/// Returns true if a node's update is in `Draining` or an earlier phase. The node's pending-drain
/// taint stays unchanged during these phases.
fn is_undrained(cluster: &ObservedCluster, name: &str) -> bool {
    transaction_of(cluster, name).is_some_and(|t| {
        matches!(
            t.phase(),
            Phase::Checking
                | Phase::Downloading
                | Phase::ReleasingVip
                | Phase::PreparingDrain
                | Phase::Draining
        ) || (t.phase() == Phase::Installing && t.remaining_pods.is_none())
    })
}

impl Executor {
    pub(super) fn new(clients: &ClusterClients, sender: Arc<dyn WebhookSender>) -> Self {
        Self {
            clients: clients.clone(),
            drain_observations: BTreeMap::new(),
            job_observations: BTreeMap::new(),
            observed_phases: BTreeMap::new(),
            health: HealthChecks::default(),
            moves: moves::Moves::default(),
            watches: watches::Watches::default(),
            stalls: StallDetector::default(),
            drains: BTreeMap::new(),
            etcd: None,
            alerts: None,
            operations: OperationWatch::default(),
            recoveries: Recoveries::default(),
            blockers: blockers::BlockerChecks::default(),
            notifier: Notifier::new(clients.request_client.clone(), sender),
        }
    }

    /// Decides the next step of every node. Queries Prometheus and the API servers only if a
    /// decision depends on the result, so an idle cluster causes no queries.
    pub(super) async fn decide_next(
        &mut self,
        cluster: &ObservedCluster,
        slots: &[UpdateSlot],
        now: Timestamp,
    ) -> NodeDecisions {
        self.forget_earlier_phases(cluster);
        self.drains.retain(|name, (id, drain)| {
            transaction_of(cluster, name).is_some_and(|t| {
                t.id == *id
                    && t.step.evicts()
                    && drain.is_only_movable() == (t.step.drain_mode() == Some(DrainMode::Movable))
            })
        });
        self.stalls.observe_nodes(cluster, Instant::now());

        let spec = spec_of(cluster);
        let preliminary = self.plan_nodes(
            cluster,
            slots,
            (
                &EtcdState::External,
                &OperationState::Idle,
                &AlertState::Quiet,
            ),
            now,
        );

        let needs_alerts = preliminary
            .nodes
            .iter()
            .any(|(name, next)| starts_update(next) || depends_on_alerts(cluster, name));
        let rules = if needs_alerts {
            spec.and_then(|s| s.alerts.blocking.as_ref())
        } else {
            None
        };
        let updates_server = preliminary
            .nodes
            .iter()
            .any(|(name, next)| is_updating_server(cluster, name, next));

        if rules.is_none() && !updates_server {
            return preliminary;
        }

        // Reuse the cached results until the results expire.
        self.etcd = self
            .etcd
            .take()
            .filter(|(expiry, _)| updates_server && Instant::now() < *expiry);
        if updates_server && self.etcd.is_none() {
            let nodes = cluster
                .nodes
                .iter()
                .map(|(name, node)| (name.as_str(), node.as_ref()));
            let started = Instant::now();
            let state = etcd::etcd_state(&self.clients, nodes).await;
            self.etcd = Some((etcd_expiry(&state, started, Instant::now()), state));
        }

        // Never cache this query. The result must be newer than the server's update slot.
        let operation = if updates_server {
            self.operation_state().await
        } else {
            OperationState::Idle
        };

        self.alerts = self
            .alerts
            .take()
            .filter(|(at, _)| rules.is_some() && at.elapsed() < CACHE_TTL);
        if let (Some(rules), None) = (rules, &self.alerts) {
            let ca_bundle = spec.and_then(|s| s.ca_bundle.as_ref());
            self.alerts = Some((
                Instant::now(),
                alerts::firing_alerts(ca_bundle, rules).await,
            ));
        }

        let etcd = self
            .etcd
            .as_ref()
            .map_or(&EtcdState::External, |(_, etcd)| etcd);
        let alerts = self
            .alerts
            .as_ref()
            .map_or(&AlertState::Quiet, |(_, alerts)| alerts);
        self.plan_nodes(cluster, slots, (etcd, &operation, alerts), now)
    }

    /// Discards the observations of each node whose update has left the observed phase. The planner
    /// compares timestamps, but the API stores the start of a phase in whole seconds, and several
    /// phases can start within one second. The Job of one phase would then count for the next.
    fn forget_earlier_phases(&mut self, cluster: &ObservedCluster) {
        let phases = cluster.updates.iter().filter_map(|(name, update)| {
            let transaction = update.spec.transaction.as_ref()?;
            Some((
                name.clone(),
                (
                    transaction.id.clone(),
                    transaction.step.clone(),
                    transaction.since.0,
                ),
            ))
        });
        let before = std::mem::replace(&mut self.observed_phases, phases.collect());
        let current = &self.observed_phases;
        let is_unchanged =
            |name: &String| current.contains_key(name) && current.get(name) == before.get(name);
        self.drain_observations.retain(|name, _| is_unchanged(name));
        self.job_observations.retain(|name, _| is_unchanged(name));
        self.moves.retain(|name| {
            if is_unchanged(name) {
                transaction_of(cluster, name)
            } else {
                None
            }
        });
        self.watches.retain(cluster);

        // The checks start again after pods have moved.
        let is_moving = |name: &str| {
            transaction_of(cluster, name).is_some_and(|t| {
                t.step == Step::Recovering
                    && t.moves.as_ref().is_some_and(|moves| !moves.is_empty())
            })
        };
        self.health
            .retain(|name| is_unchanged(name) && !is_moving(name));
    }

    /// Queries whether a smartup operation is in progress on the cluster.
    async fn operation_state(&mut self) -> OperationState {
        let client = &self.clients.request_client;
        match self.operations.current_operation(client).await {
            Ok(None) => OperationState::Idle,
            Ok(Some(holder)) => OperationState::InProgress(holder),
            Err(error) => {
                let error = k3s::describe_api_error(&error);
                tracing::warn!("cannot check whether a smartup operation is in progress: {error}");
                OperationState::Unknown(error)
            }
        }
    }

    fn plan_nodes(
        &self,
        cluster: &ObservedCluster,
        slots: &[UpdateSlot],
        (etcd, operation, alerts): (&EtcdState, &OperationState, &AlertState),
        now: Timestamp,
    ) -> NodeDecisions {
        let status = cluster.manager.as_ref().map(|m| &m.status);
        let mut standings = status.map(|s| s.standings.clone()).unwrap_or_default();
        if let Some(annotation) = cluster
            .manager
            .as_ref()
            .and_then(|m| m.release_requested.as_ref())
        {
            standings.canary.apply_release(annotation);
        }

        let plans = due_plans(cluster, now);
        let nodes = input_nodes(cluster, self, &plans, now);
        let locks: Vec<_> = slots.iter().map(UpdateSlot::lock).collect();
        let input = PlanInput {
            spec: spec_of(cluster),
            standings: &standings,
            cluster_reports: &cluster.cluster_reports,
            nodes: &nodes,
            locks: &locks,
            etcd,
            operation,
            alerts,
        };
        NodeDecisions::plan(&input, cluster, self.notifier.status(), now)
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

        let mut written =
            futures::stream::iter(taints.chain(conditions)).buffer_unordered(MAX_CONCURRENT_NODES);
        while let Some(written) = written.next().await {
            beat();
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
        let mut work = futures::stream::iter(work).buffer_unordered(MAX_CONCURRENT_NODES);
        while let Some(TransitionResult {
            node,
            result,
            observation,
            job,
            drain,
        }) = work.next().await
        {
            beat();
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

        let checked = decided.health_checks(cluster);
        executed.has_new_result |= self
            .health
            .observe(&self.clients, spec, checked, &beat)
            .await;
        executed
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
                api_writes::DecidedNode::of(cluster, node)?,
                spec_of(cluster)?,
                self.clients.clock.now(),
            ))
        });

        let checks: Vec<_> = checks.collect();
        let mut results = futures::stream::iter(checks).buffer_unordered(MAX_CONCURRENT_NODES);
        while let Some(result) = results.next().await {
            let event = executed.keep_failure(result).flatten();
            executed.update_events.extend(event);
        }
    }

    /// Looks for the obstacles to the pending drains of `nodes`.
    pub(super) async fn check_blockers(
        &self,
        cluster: &ObservedCluster,
        nodes: Vec<&str>,
        executed: &mut ExecutionResult,
    ) {
        let checks = nodes
            .into_iter()
            .map(|node| blockers::check(&self.clients, cluster, node));
        for result in futures::future::join_all(checks).await {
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

/// Returns the expiry of an etcd state from a query that ran from `started` until `finished`. An
/// unreachable member delays the query, so the short lifetime counts from the end of the query.
fn etcd_expiry(state: &EtcdState, started: Instant, finished: Instant) -> Instant {
    let is_healthy = match state {
        EtcdState::Unknown => false,
        EtcdState::External => true,
        EtcdState::Voters(voters) => voters.iter().all(|voter| voter.healthy),
    };
    if is_healthy {
        started + CACHE_TTL
    } else {
        finished + UNHEALTHY_ETCD_TTL
    }
}

fn starts_update(next: &NextStep) -> bool {
    matches!(next, NextStep::Act(PlanAction::Start { .. }))
}

/// Returns true if a node's update depends on the alert state. Alerts are checked only before the
/// update changes the node and at the end of the update.
fn depends_on_alerts(cluster: &ObservedCluster, name: &str) -> bool {
    matches!(
        cluster.phase_of(name),
        Some(Phase::Checking | Phase::Downloading | Phase::Recovering)
    )
}

/// Returns true if a node is a server whose update is starting, or is in progress and has not
/// reached its last step.
fn is_updating_server(cluster: &ObservedCluster, name: &str, next: &NextStep) -> bool {
    cluster.nodes.get(name).is_some_and(|n| n.server)
        && (starts_update(next) || transaction_of(cluster, name).is_some_and(|t| !t.is_ending()))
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

/// A planned action for one node, with the state that is needed to execute the action.
struct NodeTransition<'a> {
    node: api_writes::DecidedNode<'a>,
    action: &'a PlanAction,
    spec: &'a UpdateManagerSpec,
    cluster: &'a ObservedCluster,
    /// The request that is currently in the node's request annotation, if any. This request may be
    /// newer than the request in the transaction.
    request: Option<&'a NodeRequest>,
    /// The cause of the outage if the node's drain fails now.
    outage: Option<DrainFailure>,
    /// A client without a short timeout, for requests that wait for admission webhooks.
    patient_client: &'a kube::Client,
    clock: &'a Clock,
    now: Timestamp,
}

/// The result of executing the planned action for one node.
struct TransitionResult {
    node: String,
    result: Result<Option<UpdateEvent>>,
    observation: Option<DrainObservation>,
    job: Option<JobObservation>,
    drain: Option<(TransactionId, NodeDrain)>,
}

impl NodeTransition<'_> {
    fn spec_with(&self, transaction: Option<UpdateTransaction>) -> NodeUpdateSpec {
        let mut spec = self.node.spec.clone();
        // A second trial continues the drain of the update that the trial replaces.
        if let (Some(before), Some(after)) = (&spec.transaction, &transaction) {
            spec.disrupted.transfer(&before.id, &after.id);
            spec.disrupted.add_moves(after);

            let has_failed = before.failure.is_none()
                && after
                    .failure
                    .iter()
                    .any(|failure| failure.reason.blocks_only_drains());
            if has_failed && let Some(outage) = self.outage.clone() {
                spec.disrupted.failed_drain = Some(FailedDrain {
                    node: self.node.node.to_owned(),
                    at: Time(self.now),
                    rejected: outage.rejected,
                    terminating: outage.terminating,
                });
            }
        }
        spec.set_transaction(transaction);
        spec
    }

    /// Returns the upgrade Plan that the node's update executes, if any.
    fn plan_run(&self) -> Option<&PlanRun> {
        self.node.spec.transaction.as_ref()?.plan.as_ref()
    }

    /// Returns the drain settings for the node. The settings of an upgrade Plan take precedence.
    fn drain_settings(&self) -> &DrainSettings {
        self.plan_run()
            .and_then(|run| run.drain.as_ref())
            .unwrap_or(&self.spec.drain)
    }

    /// Returns the entries of all nodes that restrict the drain of this node.
    fn earlier_drains(&self) -> EarlierDrains<'_> {
        let nodes = self.cluster.updates.values().map(|update| &update.spec);
        let node = self.cluster.nodes.get(self.node.node);
        EarlierDrains::of(nodes, self.node.spec.transaction.as_ref())
            .requested_at(node.and_then(|node| node.run_requested))
    }

    fn recovery_check<'c>(&'c self, client: &'c kube::Client) -> RecoveryCheck<'c> {
        RecoveryCheck {
            client,
            node: self.node.node,
            spec: self.spec,
            now: self.clock.now(),
        }
    }

    /// Creates the Job of the update's upgrade Plan if the Job does not exist, and returns the
    /// state of the Job.
    async fn run_plan_job(
        &self,
        client: &kube::Client,
        transaction: &UpdateTransaction,
    ) -> Result<Option<JobObservation>> {
        let Some(run) = &transaction.plan else {
            return Ok(None);
        };
        let node = self.node.node;
        let plan = self
            .cluster
            .plans
            .get(&run.name)
            .map(|(plan, _)| plan.as_ref());
        let seen =
            plan_jobs::run_plan_job(client, node, (transaction, run), plan, self.clock.now()).await;
        seen.map(Some).map_err(|e| {
            Error::failed(format!(
                "cannot check the Job of upgrade Plan {} for node {}: {}",
                run.name,
                node,
                k3s::describe_api_error(&e)
            ))
        })
    }

    /// Starts a node's update by applying `hooks.nodeMetadata.before` and writing the transaction
    /// to the `NodeUpdate`. The node already holds an update slot, so only one of two competing
    /// controllers gets this far.
    async fn start_update(
        &self,
        client: &kube::Client,
        transaction: &UpdateTransaction,
    ) -> Result<Option<UpdateEvent>> {
        let metadata =
            MetadataChanges::default().with_metadata(&self.spec.hooks.node_metadata.before);
        let refused = api_writes::patch_node_metadata(client, self.node, &metadata).await?;
        let after = NodeUpdateSpec {
            download: None,
            ..self.spec_with(Some(transaction.clone()))
        };
        let result = api_writes::write_spec(client, self.node, &after).await?;
        Ok((result == WriteResult::Written)
            .then(|| events::update_started(self.node.node, transaction).with_refusal(refused)))
    }

    async fn record_period(
        &self,
        client: &kube::Client,
        period: &Period,
    ) -> Result<Option<UpdateEvent>> {
        if let Some(node) = api_writes::DecidedNode::of(self.cluster, &period.node) {
            let mut after = node.spec.clone();
            after.add_evidence([period.clone()]);
            api_writes::write_spec(client, node, &after).await?;
        }
        Ok(None)
    }

    /// Writes a package download request for the update agent to the node's `NodeUpdate`. `None`
    /// withdraws the request.
    async fn set_download(
        &self,
        client: &kube::Client,
        request: Option<&DownloadRequest>,
    ) -> Result<Option<UpdateEvent>> {
        let after = NodeUpdateSpec {
            download: request.cloned(),
            ..self.node.spec.clone()
        };
        let result = api_writes::write_spec(client, self.node, &after).await?;
        if let (Some(request), WriteResult::Written) = (request, result) {
            tracing::info!(
                node = self.node.node,
                download = %request.id,
                packages = request.packages.len(),
                "requested a download"
            );
        }
        Ok(None)
    }

    /// Removes the request for a failed package download from the node's `NodeUpdate` and sets the
    /// backoff, in one write.
    async fn fail_download(
        &self,
        client: &kube::Client,
        failure: &UpdateFailure,
        retry: &UpdateBackoff,
    ) -> Result<Option<UpdateEvent>> {
        let before = self.node.spec;
        let after = NodeUpdateSpec {
            download: None,
            retry: Some(retry.clone()),
            ..before.clone()
        };
        let result = api_writes::write_spec(client, self.node, &after).await?;
        if result == WriteResult::Stale {
            return Ok(None);
        }
        Ok(events::download_failed(self.node.node, before, failure))
    }

    async fn execute(
        self,
        client: &kube::Client,
        drain: Option<(TransactionId, NodeDrain)>,
    ) -> TransitionResult {
        let node = self.node.node.to_owned();
        // Pass the UID, so that a recreated node with the same name is not changed.
        let uid = Some(self.node.uid);

        let mut observation = None;
        let mut job = None;
        let mut drain_session = None;

        let result = match (self.action, &self.node.spec.transaction) {
            (PlanAction::ObservePods, transaction) => {
                let drains = transaction.iter().any(UpdateTransaction::will_drain);
                let settings = drains.then(|| self.drain_settings());
                let earlier = self.earlier_drains();
                let check = drain_check::observe_pods(
                    self.patient_client,
                    &node,
                    self.spec,
                    settings,
                    &earlier,
                    self.clock,
                );
                match within_pod_check_timeout(check).await {
                    Ok(found) => {
                        observation = Some(found);
                        Ok(None)
                    }
                    Err(e) => Err(Error::failed(format!(
                        "cannot check the pods on node {node}: {}",
                        k3s::describe_api_error(&e)
                    ))),
                }
            }
            (PlanAction::Evict, Some(transaction)) => {
                match Box::pin(self.evict_pods(client, transaction, drain)).await {
                    Ok(None) => Ok(None),
                    Ok(Some((found, session, event))) => {
                        observation = Some(found);
                        drain_session = Some((transaction.id.clone(), session));
                        Ok(event)
                    }
                    Err(e) => Err(e),
                }
            }
            (PlanAction::RunJob(template), Some(transaction)) => {
                match hook_jobs::run_job(client, &node, transaction, template, self.clock.now())
                    .await
                {
                    Ok(found) => {
                        let event =
                            events::post_update_job_failed(&node, transaction, &found.state);
                        job = Some(found);
                        Ok(event)
                    }
                    Err(e) => Err(Error::failed(format!(
                        "cannot check the Job from CronJob {template} for node {node}: {}",
                        k3s::describe_api_error(&e)
                    ))),
                }
            }
            (PlanAction::RunPlanJob, Some(transaction)) => {
                self.run_plan_job(client, transaction).await.map(|found| {
                    job = found;
                    None
                })
            }
            (PlanAction::Start { transaction, .. }, _) => {
                self.start_update(client, transaction).await
            }
            (PlanAction::RecordPeriod(period), _) => self.record_period(client, period).await,
            (PlanAction::SetDownload(request), _) => {
                self.set_download(client, request.as_ref()).await
            }
            (PlanAction::FailDownload { failure, retry }, _) => {
                self.fail_download(client, failure, retry).await
            }
            (PlanAction::Cordon, _) => k3s::cordon_node(client, &node, uid, UPDATE_CORDON_REASON)
                .await
                .map(|_| None),
            (PlanAction::Uncordon, _) => {
                k3s::uncordon_for(client, &node, uid, UPDATE_CORDON_REASON)
                    .await
                    .map(|_| None)
            }
            (PlanAction::SetTransaction(after), Some(before)) => {
                self.change_phase(client, before, after).await
            }
            (PlanAction::Finish { retry, watch }, Some(transaction)) => {
                self.finish_update(client, transaction, retry.clone(), watch.clone())
                    .await
            }
            // Reacquiring a slot only creates the Lease, which `take_slots` has already done.
            // `HealthChecks` runs the health checks, and `Moves` the moves.
            (
                PlanAction::ReacquireSlot { .. }
                | PlanAction::CheckHealth
                | PlanAction::ChooseMoves(_)
                | PlanAction::MovePods,
                _,
            )
            | (
                PlanAction::Evict
                | PlanAction::RunJob(_)
                | PlanAction::RunPlanJob
                | PlanAction::SetTransaction(_)
                | PlanAction::Finish { .. },
                None,
            ) => Ok(None),
        };

        TransitionResult {
            node,
            result,
            observation,
            job,
            drain: drain_session,
        }
    }

    /// Runs one round of the node's drain. Reuses the drain session of the same transaction, if
    /// any. Returns `None` if the `NodeUpdate` has changed since the planner's decision.
    async fn evict_pods(
        &self,
        client: &kube::Client,
        transaction: &UpdateTransaction,
        drain: Option<(TransactionId, NodeDrain)>,
    ) -> Result<Option<(DrainObservation, NodeDrain, Option<UpdateEvent>)>> {
        let known = drain.filter(|(id, _)| *id == transaction.id);
        let mut session = if let Some((_, session)) = known {
            session
        } else {
            // The record must outlast this controller, so it precedes the first eviction.
            let before = &self.node.spec.disrupted;
            let after = NodeUpdateSpec {
                disrupted: self
                    .recovery_check(client)
                    .record(before, transaction)
                    .await?,
                ..self.node.spec.clone()
            };
            if after.disrupted != *before
                && api_writes::write_spec(client, self.node, &after).await? == WriteResult::Stale
            {
                return Ok(None);
            }

            // The controller that recorded the phase may have exited before applying
            // `hooks.nodeMetadata.during`.
            self.apply_metadata_during(client, transaction).await?;
            let settings = (self.spec, self.drain_settings());
            let rules = drain_check::session_rules(
                client,
                self.node.node,
                settings,
                transaction,
                self.clock,
            )
            .await
            .map_err(|e| {
                Error::failed(format!(
                    "cannot list the controller's pods: {}",
                    k3s::describe_api_error(&e)
                ))
            })?;
            NodeDrain::new(client, self.node.node, &rules)
        };

        let at = self.clock.now();
        let round = session
            .advance(self.recovery_check(client), &self.earlier_drains())
            .await;

        let event = round.as_ref().ok().and_then(|round| {
            events::jobs_evicted(self.node.node, &round.evicted_jobs)
                .or_else(|| events::surge_skipped(self.node.node, &round.not_replaced))
        });
        let mut observation = DrainObservation {
            sibling_left_at: session.sibling_left_at(),
            ..drain_check::observation_after(round, at)
        };
        match session
            .arrivals(
                self.recovery_check(client),
                transaction.baseline.as_ref(),
                observation.left == 0,
            )
            .await
        {
            Ok(arrivals) => observation.arrivals = arrivals,
            Err(error) => {
                let message = format!(
                    "cannot check the evicted pods: {}",
                    k3s::describe_api_error(&error)
                );
                observation.blockers.push(PodBlocker::Transient(message));
                observation.left += 1;
            }
        }
        Ok(Some((observation, session, event)))
    }

    async fn change_phase(
        &self,
        client: &kube::Client,
        before: &UpdateTransaction,
        after: &UpdateTransaction,
    ) -> Result<Option<UpdateEvent>> {
        let node = self.node.node;
        let mut after = after.clone();
        if after.phase() != before.phase() {
            phase_entry::enter(client, node, &mut after).await;
        }

        let is_draining = matches!(after.phase(), Phase::PreparingDrain | Phase::Draining);
        if is_draining && after.overwritten_metadata.is_empty() {
            let metadata = &self.spec.hooks.node_metadata.during;
            after.overwritten_metadata = metadata_changes::find_overwritten(client, node, metadata)
                .await
                .map_err(|e| {
                    Error::failed(format!(
                        "cannot read node {node}: {}",
                        k3s::describe_api_error(&e)
                    ))
                })?;
        }

        let mut refused = None;
        if after.phase() == Phase::Recovering || after.is_ending() {
            let before = MetadataChanges::restore(&std::mem::take(&mut after.overwritten_metadata));
            refused = api_writes::patch_node_metadata(client, self.node, &before).await?;
        }

        let write =
            api_writes::write_spec(client, self.node, &self.spec_with(Some(after.clone()))).await?;
        tracing::info!(
            node,
            transaction = %after.id,
            from = %before.phase(),
            to = %after.phase(),
            result = ?write,
            "changing update phase"
        );
        if write == WriteResult::Stale {
            return Ok(None);
        }

        if is_draining {
            refused = self.apply_metadata_during(client, &after).await?;
        }

        if after.id != before.id {
            return Ok(Some(events::update_started(node, &after)));
        }

        Ok(events::rollback_changed(node, before, &after)
            .or_else(|| events::update_failed(node, before, &after))
            .or_else(|| events::health_unknown(node, before, &after))
            .or_else(|| events::drain_incomplete(node, before, &after))
            .or_else(|| refused.map(|error| events::metadata_rejected(node, &error))))
    }

    /// Applies `hooks.nodeMetadata.during` to the node, limited to the keys whose previous values
    /// were recorded. Returns the API server's message if the change is rejected.
    async fn apply_metadata_during(
        &self,
        client: &kube::Client,
        transaction: &UpdateTransaction,
    ) -> Result<Option<String>> {
        let metadata = MetadataChanges::overwrite(
            &transaction.overwritten_metadata,
            &self.spec.hooks.node_metadata.during,
        );
        api_writes::patch_node_metadata(client, self.node, &metadata).await
    }

    async fn finish_update(
        &self,
        client: &kube::Client,
        transaction: &UpdateTransaction,
        retry: Option<UpdateBackoff>,
        watch: Option<Box<Watch>>,
    ) -> Result<Option<UpdateEvent>> {
        // A user may have uncordoned the node without removing the cordon annotation.
        k3s::uncordon_for(
            client,
            self.node.node,
            Some(self.node.uid),
            UPDATE_CORDON_REASON,
        )
        .await?;

        let completion = self.completion_metadata(transaction);
        let mut refused = api_writes::patch_node_metadata(client, self.node, &completion).await?;

        let mut retry = retry;
        if let (Some(_), Some(error)) = (&transaction.plan, &refused) {
            // Without the label, the upgrade Plan would be due again immediately.
            retry = retry.or_else(|| Some(self.label_failure_backoff(error)));
        }

        if transaction.failure.is_none() {
            let mut metadata =
                MetadataChanges::default().with_metadata(&self.spec.hooks.node_metadata.after);
            let labels = transaction
                .plan
                .iter()
                .flat_map(|run| &run.labels)
                .map(|(name, value)| (name.clone(), Some(value.clone())));
            metadata.labels.extend(labels);
            let rejected = api_writes::patch_node_metadata(client, self.node, &metadata).await?;
            refused = refused.or(rejected);
        }

        // The next node must see the waits when the update slot becomes free.
        let mut after = self.node.spec.after_update(retry);
        after.watch = watch;
        if spec_of(self.cluster).is_some() {
            after.disrupted = self
                .recovery_check(client)
                .refresh(&after.disrupted, None)
                .await;
        }
        let result = api_writes::write_spec(client, self.node, &after).await?;

        let event = if result == WriteResult::Written {
            events::update_succeeded(self.node.node, transaction, self.now)
        } else {
            None
        };
        Ok(event.map(|event| event.with_refusal(refused)))
    }

    /// Returns the label and annotation changes that mark the node's upgrade Plan or request as
    /// finished.
    fn completion_metadata(&self, transaction: &UpdateTransaction) -> MetadataChanges {
        let mut metadata = MetadataChanges::default();
        if transaction.failure.is_none()
            && let Some(run) = &transaction.plan
        {
            metadata
                .labels
                .insert(node_label(&run.name), Some(run.hash.clone()));
        }

        if self.request.is_some() && transaction.request.as_ref() == self.request {
            let removal = (names::REQUEST_ANNOTATION.to_owned(), None);
            metadata.annotations.extend([removal]);
        }
        metadata
    }

    /// Returns the backoff for an upgrade Plan whose node label the API server rejected.
    fn label_failure_backoff(&self, error: &str) -> UpdateBackoff {
        UpdateBackoff {
            failure: UpdateFailure {
                reason: Reason::CommandFailed,
                message: format!("cannot set the label of the upgrade Plan on the node: {error}"),
                at: Time(self.now),
            },
            not_before: Time(self.now + LABEL_RETRY_DELAY),
            failure_count: 1,
            due_digest: None,
        }
    }
}

#[cfg(test)]
mod tests;
