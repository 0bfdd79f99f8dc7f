//! The executor of what `updates::planner` decides: the planner is given what is seen, and each
//! step that it answers is done.
//!
//! Nothing is remembered that a restart must not lose. Looks at pods, and drains that are under
//! way, are begun anew.

mod alerts;
mod api_writes;
mod ban;
mod drain_check;
mod etcd;
mod events;
mod hook_jobs;
mod http_client;
mod maintenance_conditions;
mod mark_changes;
mod notify;
mod notify_url;
mod plan_jobs;
mod slot_leases;
mod stall_detector;
mod wait_reason;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use engine::{Error, Result};
use futures::{FutureExt as _, StreamExt as _};
use jiff::{SignedDuration, Timestamp};
use k3s::{DrainRules, DrainSession, OperationWatch};
use k8s_openapi::api::coordination::v1::Lease;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use tokio::task::JoinSet;
use updates::api::{
    DownloadRequest, DrainSettings, GroupStandings, NodeUpdateSpec, NotifySettings, Phase, Reason,
    UpdateBackoff, UpdateFailure, UpdateManagerSpec, UpdateTransaction,
};
use updates::planner::{
    AlertState, CrashAttribution, DrainObservation, EtcdState, FailedStage, JobObservation,
    NextStep, PlanAction, PlanInput, UpdatePlan, plan_updates,
};
use updates::upgrade_plan::{DuePlan, ObservedPlan, PlanRelease, PlanRun, due_plan, node_label};
use updates::{NodeRequest, TransactionId, UpdateItem, names, node_status};

pub(super) use self::etcd::etcd_state;
pub(super) use self::events::UpdateEvent;
#[cfg(test)]
pub(super) use self::http_client::tests as http_tests;
pub(super) use self::http_client::{error_causes, http_client};
pub(super) use self::maintenance_conditions::MaintenanceConditions;
pub(super) use self::slot_leases::LABEL;
pub(super) use self::wait_reason::explain_wait;
use updates::UpdateSlot;

use self::api_writes::WriteResult;
use self::maintenance_conditions::{knows_conditions, write_conditions};
use self::mark_changes::MarkChanges;
use self::stall_detector::StallDetector;
use super::observed::{NodeView, ObservedCluster};
use super::plan_watch::ReleasedPlan;
use crate::CORDONED_FOR;
use crate::client::ClusterClients;

pub use self::drain_check::drain_rules;
pub use self::slot_leases::updating_nodes;

/// Time for which what was found out about others holds.
const CACHE_TTL: Duration = Duration::from_secs(5);
/// The cache lifetime of an etcd state that is unknown or has an unhealthy member. The next
/// server's update waits for that state to change.
const UNHEALTHY_ETCD_TTL: Duration = Duration::from_secs(1);
/// So long a controller that ends waits for its notifications. The kubelet gives it 10 s in all.
const LAST: Duration = Duration::from_secs(4);
/// Nodes at once.
const NODES: usize = 8;
/// Time after which a Plan is tried again on a node that did not get its label.
const UNMARKED: SignedDuration = SignedDuration::from_hours(4);
/// Number of leases that are taken in a pass; what is under way does not wait for more.
const STARTS: usize = 16;

/// Carries out the planner's decisions against the API.
pub(super) struct Executor {
    clients: ClusterClients,
    drain_observations: BTreeMap<String, DrainObservation>,
    job_observations: BTreeMap<String, JobObservation>,
    /// The transaction and the phase to which the observations of each node belong.
    observed_phases: BTreeMap<String, (TransactionId, Phase)>,
    quiet: StallDetector,
    drains: BTreeMap<String, (TransactionId, DrainSession)>,
    /// The cached state of etcd, with its expiry.
    etcd: Option<(Instant, EtcdState)>,
    alerts: Option<(Instant, AlertState)>,
    operations: OperationWatch,
    /// Notifications that are on their way.
    pending_notifications: JoinSet<()>,
}

/// Decisions for all nodes.
#[derive(Debug)]
pub(super) struct NodeDecisions {
    /// Next step for each node.
    pub(super) nodes: BTreeMap<String, NextStep>,
    /// Stages that keep those after them from starting.
    pub(super) failed: Vec<FailedStage>,
    /// Standings of groups and clusters from now on.
    pub(super) standings: GroupStandings,
    unlock: Vec<u32>,
    attribution: Option<CrashAttribution>,
    /// Nodes that get the taint of those that wait for their drain (true), or lose it.
    taints: Vec<(String, bool)>,
    /// Nodes whose conditions are others now.
    conditions: Vec<(String, MaintenanceConditions)>,
    /// Bans after crashes that were made before this time have run out.
    expired_bans: Option<Timestamp>,
}

impl NodeDecisions {
    fn from_plan(decision: UpdatePlan<'_>, cluster: &ObservedCluster, now: Timestamp) -> Self {
        let UpdatePlan {
            nodes,
            unlock,
            attribution,
            failed,
            standings,
            awaiting_drain,
        } = decision;
        let conditions = |(name, node): (&String, &Arc<NodeView>)| {
            let phase = cluster.phase_of(name);
            let pending = awaiting_drain.contains(name.as_str());
            let wanted = MaintenanceConditions::of(phase, node.cordon, pending);
            (wanted != node.maintenance && knows_conditions(&node.version))
                .then(|| (name.clone(), wanted))
        };
        let conditions = cluster.nodes.iter().filter_map(conditions).collect();
        let taint = |(name, node): (&String, &Arc<NodeView>)| {
            let pending = awaiting_drain.contains(name.as_str());
            (pending != node.awaits_drain && !is_undrained(cluster, name))
                .then(|| (name.clone(), pending))
        };
        Self {
            nodes: nodes
                .into_iter()
                .map(|(name, next)| (name.to_owned(), next))
                .collect(),
            failed,
            standings,
            unlock,
            attribution,
            conditions,
            taints: cluster.nodes.iter().filter_map(taint).collect(),
            expired_bans: cluster.manager.as_ref().and_then(|manager| {
                let until = ban::ban_expiry(manager.spec.as_ref().ok()?.crash_bans, now)?;
                (manager.oldest_ban? < until).then_some(until)
            }),
        }
    }

    /// True if there is nothing to be done.
    pub(super) fn is_idle(&self) -> bool {
        self.unlock.is_empty()
            && self.attribution.is_none()
            && self.taints.is_empty()
            && self.conditions.is_empty()
            && self.expired_bans.is_none()
            && !self
                .nodes
                .values()
                .any(|next| matches!(next, NextStep::Act(_)))
    }

    /// Returns true if the planner would repeat one of these decisions while a watch lags. Bans are
    /// written without a check of the state on which the planner decided. A finished upgrade Plan
    /// is due again until the watch of the Nodes reports the Plan's label.
    pub(super) fn needs_watch_sync(&self, cluster: &ObservedCluster) -> bool {
        self.attribution.is_some()
            || self.nodes.iter().any(|(name, next)| {
                matches!(next, NextStep::Act(PlanAction::Finish { .. }))
                    && transaction_of(cluster, name).is_some_and(|t| t.plan.is_some())
            })
    }
}

/// Result of carrying out decisions.
#[derive(Debug, Default)]
pub(super) struct ExecutionResult {
    pub(super) happenings: Vec<UpdateEvent>,
    /// True if the attribution of a crash was written: the `UpdateManager` is another one now than
    /// the one that was decided on.
    pub(super) learnt: bool,
    /// Items that were banned, in words.
    pub(super) banned: Option<String>,
    /// Items whose bans have run out.
    pub(super) unbanned: Vec<UpdateItem>,
    /// True if a check of pods or a drain has a result that the planner has not seen yet.
    pub(super) has_pod_result: bool,
    /// The first failure.
    pub(super) failed: Option<Error>,
}

impl ExecutionResult {
    /// Keeps the first failure; one node's is no reason not to go on with the others.
    fn keep_failure<T>(&mut self, result: Result<T>) -> Option<T> {
        match result {
            Ok(done) => Some(done),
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

/// Of a lease what is kept in memory.
pub(super) fn slot_of(lease: &Lease) -> Option<UpdateSlot> {
    UpdateSlot::of(lease)
}

/// The slots that watches saw, by their numbers.
pub(super) fn seen_slots(slots: &BTreeMap<String, Arc<Option<UpdateSlot>>>) -> Vec<UpdateSlot> {
    let mut slots: Vec<_> = slots
        .values()
        .filter_map(|slot| slot.as_ref().clone())
        .collect();
    slots.sort();
    slots
}

/// Plan that is due on each node, where one is.
fn due_plans(cluster: &ObservedCluster, now: Timestamp) -> BTreeMap<&str, DuePlan> {
    if released_plans(cluster).next().is_none() {
        return BTreeMap::new();
    }
    let nodes = cluster.nodes.iter();
    nodes
        .filter_map(|(name, node)| Some((name.as_str(), due_plan_of(cluster, name, node, now)?)))
        .collect()
}

/// Plan that is due on this node, if one is.
fn due_plan_of(
    cluster: &ObservedCluster,
    name: &str,
    node: &NodeView,
    now: Timestamp,
) -> Option<DuePlan> {
    let update = cluster.updates.get(name);
    let backoffs = update.map_or(&[][..], |u| &u.spec.plan_backoffs);
    due_plan(released_plans(cluster), &node.labels, backoffs, now)
}

/// The Plans whose release is known, each with it.
fn released_plans(
    cluster: &ObservedCluster,
) -> impl Iterator<Item = (&ObservedPlan, &PlanRelease)> {
    let plans = cluster.plans.values();
    plans.filter_map(|(plan, release)| Some((plan.as_ref(), release.as_ref().ok()?)))
}

fn input_nodes<'c>(
    cluster: &'c ObservedCluster,
    executor: &'c Executor,
    plans: &'c BTreeMap<&str, DuePlan>,
    now: Timestamp,
) -> Vec<updates::planner::NodeInput<'c>> {
    let instant = Instant::now();
    let node = |(name, node): (&'c String, &'c Arc<NodeView>)| updates::planner::NodeInput {
        node: node_status::StatusInput {
            name,
            labels: &node.labels,
            update: cluster.node_update_of(name, &node.uid),
        },
        uid: &node.uid,
        ready: node.ready,
        server: node.server,
        cordon: node.cordon,
        run_requested: node.run_requested,
        look: executor.drain_observations.get(name),
        job: executor.job_observations.get(name),
        request: node.request.as_ref(),
        plan: plans.get(name.as_str()),
        quiet_since: executor.quiet.silent_since(name, instant, now),
    };
    cluster.nodes.iter().map(node).collect()
}

fn spec_of(cluster: &ObservedCluster) -> Option<&UpdateManagerSpec> {
    cluster.manager.as_ref()?.spec.as_ref().ok()
}

/// The slot whose lease comes first of all.
fn wanted_slot(action: &PlanAction) -> Option<u32> {
    match action {
        PlanAction::Start { slot, .. } | PlanAction::ReacquireSlot { slot } => Some(*slot),
        _ => None,
    }
}

fn transaction_of<'c>(cluster: &'c ObservedCluster, name: &str) -> Option<&'c UpdateTransaction> {
    cluster.updates.get(name)?.spec.transaction.as_ref()
}

/// True if an update of the node is under way, and its pods are still to leave: until then its
/// taint stays as it is.
fn is_undrained(cluster: &ObservedCluster, name: &str) -> bool {
    transaction_of(cluster, name).is_some_and(|t| {
        matches!(
            t.phase,
            Phase::Checking
                | Phase::Downloading
                | Phase::ReleasingVip
                | Phase::PreparingDrain
                | Phase::Draining
        )
    })
}

impl Executor {
    /// Nothing is known yet.
    pub(super) fn new(clients: &ClusterClients) -> Self {
        Self {
            clients: clients.clone(),
            drain_observations: BTreeMap::new(),
            job_observations: BTreeMap::new(),
            observed_phases: BTreeMap::new(),
            quiet: StallDetector::default(),
            drains: BTreeMap::new(),
            etcd: None,
            alerts: None,
            operations: OperationWatch::default(),
            pending_notifications: JoinSet::new(),
        }
    }

    /// Decides. Prometheus and the API servers are asked only where something depends on it: an
    /// idle cluster is left in peace.
    pub(super) async fn decide_next(
        &mut self,
        cluster: &ObservedCluster,
        slots: &[UpdateSlot],
        now: Timestamp,
    ) -> NodeDecisions {
        self.forget_earlier_phases(cluster);
        self.drains.retain(|name, (id, _)| {
            transaction_of(cluster, name).is_some_and(|t| t.id == *id && t.phase == Phase::Draining)
        });
        self.quiet.observe_nodes(cluster, Instant::now());
        let spec = spec_of(cluster);
        let without = self.plan_nodes(
            cluster,
            slots,
            (&EtcdState::Elsewhere, None, &AlertState::Quiet),
            now,
        );
        let heeded = without
            .nodes
            .iter()
            .any(|(name, next)| starts_update(next) || heeds_alerts(cluster, name));
        let rules = spec
            .and_then(|s| s.blocking_alerts.as_ref())
            .filter(|_| heeded);
        let servers = without
            .nodes
            .iter()
            .any(|(name, next)| is_updating_server(cluster, name, next));
        if rules.is_none() && !servers {
            return without;
        }
        // what was found out holds for a moment; then it is asked for anew
        self.etcd = self
            .etcd
            .take()
            .filter(|(expiry, _)| servers && Instant::now() < *expiry);
        if servers && self.etcd.is_none() {
            let nodes = cluster
                .nodes
                .iter()
                .map(|(name, node)| (name.as_str(), node.as_ref()));
            let started = Instant::now();
            let state = etcd::etcd_state(&self.clients, nodes).await;
            self.etcd = Some((etcd_expiry(&state, started, Instant::now()), state));
        }
        // asked each time: it has to be later than the server's own slot
        let operation = if servers {
            self.current_operation().await
        } else {
            None
        };
        self.alerts = self
            .alerts
            .take()
            .filter(|(at, _)| rules.is_some() && at.elapsed() < CACHE_TTL);
        if let (Some(rules), None) = (rules, &self.alerts) {
            let authorities = spec.and_then(|s| s.ca_bundle.as_ref());
            self.alerts = Some((
                Instant::now(),
                alerts::firing_alerts(authorities, rules).await,
            ));
        }
        let etcd = self
            .etcd
            .as_ref()
            .map_or(&EtcdState::Elsewhere, |(_, etcd)| etcd);
        let alerts = self
            .alerts
            .as_ref()
            .map_or(&AlertState::Quiet, |(_, alerts)| alerts);
        self.plan_nodes(cluster, slots, (etcd, operation.as_deref(), alerts), now)
    }

    /// Discards the observations of each node whose update has left the observed phase. The planner
    /// compares timestamps, but the API stores the start of a phase in whole seconds, and several
    /// phases can start within one second. The Job of one phase would then count for the next.
    fn forget_earlier_phases(&mut self, cluster: &ObservedCluster) {
        let phases = cluster.updates.iter().filter_map(|(name, update)| {
            let transaction = update.spec.transaction.as_ref()?;
            Some((name.clone(), (transaction.id.clone(), transaction.phase)))
        });
        let before = std::mem::replace(&mut self.observed_phases, phases.collect());
        let current = &self.observed_phases;
        let is_unchanged =
            |name: &String| current.contains_key(name) && current.get(name) == before.get(name);
        self.drain_observations.retain(|name, _| is_unchanged(name));
        self.job_observations.retain(|name, _| is_unchanged(name));
    }

    /// The operation of smartup's that is under way on the cluster.
    async fn current_operation(&mut self) -> Option<String> {
        let found = self
            .operations
            .current_operation(&self.clients.asking)
            .await;
        found.unwrap_or_else(|e| {
            tracing::warn!(
                "cannot check whether a smartup operation is in progress: {}",
                k3s::describe_api_error(&e)
            );
            None
        })
    }

    fn plan_nodes(
        &self,
        cluster: &ObservedCluster,
        slots: &[UpdateSlot],
        (etcd, operation, alerts): (&EtcdState, Option<&str>, &AlertState),
        now: Timestamp,
    ) -> NodeDecisions {
        let unknown = GroupStandings::default();
        let status = cluster.manager.as_ref().map(|m| &m.status);
        let plans = due_plans(cluster, now);
        let nodes = input_nodes(cluster, self, &plans, now);
        let locks: Vec<_> = slots.iter().map(UpdateSlot::lock).collect();
        let input = PlanInput {
            spec: spec_of(cluster),
            holds: status.map_or(&[], |s| &s.crash_holds),
            standings: status.map_or(&unknown, |s| &s.standings),
            cluster_reports: &cluster.cluster_reports,
            nodes: &nodes,
            locks: &locks,
            etcd,
            operation,
            alerts,
        };
        NodeDecisions::from_plan(plan_updates(&input, now), cluster, now)
    }

    /// Does what was decided. What has changed since is left for the next time.
    ///
    /// `beat` is called after each step: thousands of them may take minutes.
    pub(super) async fn execute_decisions(
        &mut self,
        cluster: &ObservedCluster,
        slots: &[UpdateSlot],
        decided: &NodeDecisions,
        now: Timestamp,
        beat: impl Fn(),
    ) -> ExecutionResult {
        let client = &self.clients.asking.clone();
        let mut acted = ExecutionResult::default();
        if let Some(learnt) = &decided.attribution
            && acted
                .keep_failure(ban::write_bans(client, learnt, now).await)
                .is_some()
        {
            acted.learnt = true;
            acted.banned = events::describe_bans(learnt);
            return acted;
        }
        if let Some(until) = decided.expired_bans {
            let over = ban::remove_expired_bans(client, until).await;
            acted.unbanned = acted.keep_failure(over).unwrap_or_default();
        }
        // where it could not be written, nothing starts, and what is under way on other nodes goes
        // on
        for number in &decided.unlock {
            acted.keep_failure(api_writes::release_slot(client, *number).await);
            beat();
        }
        let taints = decided.taints.iter().filter_map(|(name, pending)| {
            let node = cluster.nodes.get(name)?;
            Some(crate::set_pending_taint(client, name, &node.uid, *pending).left_future())
        });
        let conditions = decided.conditions.iter().filter_map(|(name, wanted)| {
            let node = cluster.nodes.get(name)?;
            let (uid, before) = (node.uid.as_str(), node.maintenance);
            Some(write_conditions(client, (name, uid), before, *wanted, now).right_future())
        });
        let mut written = futures::stream::iter(taints.chain(conditions)).buffer_unordered(NODES);
        while let Some(written) = written.next().await {
            beat();
            acted.keep_failure(written);
        }
        let taken = self
            .take_slots(cluster, slots, decided, now, &mut acted)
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
            if wanted_slot(action).is_some() && !taken.contains(name.as_str()) {
                continue;
            }
            if matches!(action, PlanAction::Cordon) {
                // pods may have come since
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
                plans: &cluster.plans,
                request: node.request.as_ref(),
                now,
            };
            steps.push((step, self.drains.remove(name)));
        }
        let work = steps
            .into_iter()
            .map(|(step, drain)| step.carry_out(client, drain));
        let mut work = futures::stream::iter(work).buffer_unordered(NODES);
        while let Some(TransitionResult {
            node,
            result,
            look,
            job,
            drain,
        }) = work.next().await
        {
            beat();
            let happening = acted.keep_failure(result).flatten();
            acted.happenings.extend(happening);
            if let Some(look) = look {
                let is_drained = look.left == 0;
                let before = self.drain_observations.insert(node.clone(), look);
                // A repeated result does not count, so that an ignored result causes no busy loop.
                acted.has_pod_result |= match decided.nodes.get(&node) {
                    Some(NextStep::Act(PlanAction::ObservePods)) => before.is_none(),
                    _ => is_drained && before.is_none_or(|before| before.left > 0),
                };
            }
            self.job_observations
                .extend(job.map(|job| (node.clone(), job)));
            self.drains.extend(drain.map(|drain| (node, drain)));
        }
        acted
    }

    /// Takes the leases that are to be taken, the lowest first, as long as all are as they were
    /// when that was decided: two controllers get in each other's way at the first of them. Answers
    /// the nodes that have theirs.
    async fn take_slots<'d>(
        &self,
        cluster: &ObservedCluster,
        seen: &[UpdateSlot],
        decided: &'d NodeDecisions,
        now: Timestamp,
        acted: &mut ExecutionResult,
    ) -> BTreeSet<&'d str> {
        let mut wanted: Vec<_> = decided
            .nodes
            .iter()
            .filter_map(|(name, next)| Some((slot_to_take(cluster, name, next)?, name.as_str())))
            .collect();
        wanted.sort_unstable();
        let mut taken = BTreeSet::new();
        let client = &self.clients.asking;
        if wanted.is_empty()
            || acted.keep_failure(api_writes::are_as_seen(client, seen).await) != Some(true)
        {
            return taken;
        }
        for (slot, name) in wanted.iter().take(STARTS) {
            if acted.keep_failure(api_writes::take_slot(client, slot, now).await)
                != Some(WriteResult::Written)
            {
                break;
            }
            taken.insert(*name);
        }
        taken
    }

    /// Notifies somebody, in the background.
    pub(super) fn notify_event(&mut self, cluster: &ObservedCluster, happening: &UpdateEvent) {
        let spec = spec_of(cluster);
        let notify: Option<&NotifySettings> = spec.and_then(|s| s.notify.as_ref());
        let UpdateEvent {
            node,
            transaction,
            note,
            tells,
            ..
        } = happening.clone();
        while self.pending_notifications.try_join_next().is_some() {}
        if let (Some(what), Some(notify)) = (tells, notify) {
            let told = notify::NotifiedUpdate {
                what,
                node,
                message: note,
                transaction,
            };
            self.pending_notifications
                .spawn(notify::notify_in_background(
                    self.clients.asking.clone(),
                    spec.and_then(|s| s.ca_bundle.clone()),
                    notify.clone(),
                    told,
                ));
        }
    }

    /// Lets notifications that are on their way arrive, for a while: this process ends.
    pub(super) async fn finish_notifications(mut self) {
        let all = async { while self.pending_notifications.join_next().await.is_some() {} };
        if tokio::time::timeout(LAST, all).await.is_err() {
            tracing::warn!(
                "shutting down with undelivered notifications: {}",
                self.pending_notifications.len()
            );
        }
    }
}

/// Returns the expiry of an etcd state from a query that ran from `started` until `finished`. An
/// unreachable member delays the query, so the short lifetime counts from the end of the query.
fn etcd_expiry(state: &EtcdState, started: Instant, finished: Instant) -> Instant {
    let is_healthy = match state {
        EtcdState::Unknown => false,
        EtcdState::Elsewhere => true,
        EtcdState::Voters(voters) => voters.iter().all(|voter| voter.healthy),
    };
    if is_healthy {
        started + CACHE_TTL
    } else {
        finished + UNHEALTHY_ETCD_TTL
    }
}

/// True if this step starts an update.
fn starts_update(next: &NextStep) -> bool {
    matches!(next, NextStep::Act(PlanAction::Start { .. }))
}

/// True if alerts count for a node's update. One under way is not stopped by them: they are asked
/// for where it has done nothing yet, and at its end.
fn heeds_alerts(cluster: &ObservedCluster, name: &str) -> bool {
    matches!(
        cluster.phase_of(name),
        Some(Phase::Checking | Phase::Downloading | Phase::Verifying | Phase::Broken)
    )
}

/// True if this node is a server whose update starts, or is under way and not being released.
fn is_updating_server(cluster: &ObservedCluster, name: &str, next: &NextStep) -> bool {
    cluster.nodes.get(name).is_some_and(|n| n.server)
        && (starts_update(next)
            || cluster
                .phase_of(name)
                .is_some_and(|phase| phase != Phase::Finalizing))
}

/// Slot that a node's next step has to take, if any.
fn slot_to_take(cluster: &ObservedCluster, name: &str, next: &NextStep) -> Option<UpdateSlot> {
    let (NextStep::Act(action), Some(node)) = (next, cluster.nodes.get(name)) else {
        return None;
    };
    cluster.node_update_of(name, &node.uid)?;
    Some(UpdateSlot {
        number: wanted_slot(action)?,
        node: name.to_owned(),
        uid: node.uid.clone(),
    })
}

/// A step of a node.
struct NodeTransition<'a> {
    node: api_writes::DecidedNode<'a>,
    action: &'a PlanAction,
    spec: &'a UpdateManagerSpec,
    plans: &'a BTreeMap<String, ReleasedPlan>,
    /// Request that the node has now: another one may have come since.
    request: Option<&'a NodeRequest>,
    now: Timestamp,
}

/// Result of a node's transition.
struct TransitionResult {
    node: String,
    result: Result<Option<UpdateEvent>>,
    look: Option<DrainObservation>,
    job: Option<JobObservation>,
    drain: Option<(TransactionId, DrainSession)>,
}

impl NodeTransition<'_> {
    /// The node's spec with another transaction.
    fn spec_with(&self, transaction: Option<UpdateTransaction>) -> NodeUpdateSpec {
        NodeUpdateSpec {
            transaction,
            ..self.node.spec.clone()
        }
    }

    /// Plan that the node's update carries out.
    fn plan_run(&self) -> Option<&PlanRun> {
        self.node.spec.transaction.as_ref()?.plan.as_ref()
    }

    /// Rules for taking pods off the node: a Plan has its own.
    fn drain_settings(&self) -> &DrainSettings {
        self.plan_run()
            .and_then(|run| run.drain.as_ref())
            .unwrap_or(&self.spec.drain)
    }

    /// Looks at the Job of the update's Plan, which is made where it is not there.
    async fn run_plan_job(
        &self,
        client: &kube::Client,
        transaction: &UpdateTransaction,
    ) -> Result<Option<JobObservation>> {
        let Some(run) = &transaction.plan else {
            return Ok(None);
        };
        let node = self.node.node;
        let plan = self.plans.get(&run.name).map(|(plan, _)| plan.as_ref());
        let seen = plan_jobs::run_plan_job(client, node, (transaction, run), plan).await;
        seen.map(Some).map_err(|e| {
            Error::failed(format!(
                "cannot check the Job of upgrade Plan {} for node {}: {}",
                run.name,
                node,
                k3s::describe_api_error(&e)
            ))
        })
    }

    /// Starts an update. It has its lease, so that of two controllers one starts.
    async fn start_update(
        &self,
        client: &kube::Client,
        transaction: &UpdateTransaction,
    ) -> Result<Option<UpdateEvent>> {
        let marks = MarkChanges::default().with_marks(&self.spec.node_metadata_before);
        let refused = api_writes::mark_node(client, self.node, &marks).await?;
        let after = NodeUpdateSpec {
            download: None,
            ..self.spec_with(Some(transaction.clone()))
        };
        let done = api_writes::write_spec(client, self.node, &after).await?;
        Ok((done == WriteResult::Written)
            .then(|| events::update_started(self.node.node, transaction).with_refusal(refused)))
    }

    /// Requests a download from the update agent. `None` withdraws the request.
    async fn set_download(
        &self,
        client: &kube::Client,
        request: Option<&DownloadRequest>,
    ) -> Result<Option<UpdateEvent>> {
        let after = NodeUpdateSpec {
            download: request.cloned(),
            ..self.node.spec.clone()
        };
        let done = api_writes::write_spec(client, self.node, &after).await?;
        if let (Some(request), WriteResult::Written) = (request, done) {
            tracing::info!(
                node = self.node.node,
                download = %request.id,
                packages = request.packages.len(),
                "requested a download"
            );
        }
        Ok(None)
    }

    /// Withdraws a failed download and sets the backoff, in one write.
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
        let done = api_writes::write_spec(client, self.node, &after).await?;
        if done == WriteResult::Stale {
            return Ok(None);
        }
        Ok(events::download_failed(self.node.node, before, failure))
    }

    async fn carry_out(
        self,
        client: &kube::Client,
        drain: Option<(TransactionId, DrainSession)>,
    ) -> TransitionResult {
        // a namesake is left alone
        let (node, uid) = (self.node.node.to_owned(), Some(self.node.uid));
        let (mut look, mut job, mut kept) = (None, None, None);
        let result = match (self.action, &self.node.spec.transaction) {
            (PlanAction::ObservePods, _) => {
                match drain_check::observe_pods(client, &node, self.spec, self.drain_settings())
                    .await
                {
                    Ok(found) => {
                        look = Some(found);
                        Ok(None)
                    }
                    Err(e) => Err(Error::failed(format!(
                        "cannot check the pods on node {node}: {}",
                        k3s::describe_api_error(&e)
                    ))),
                }
            }
            (PlanAction::Evict, Some(transaction)) => {
                match self.evict_pods(client, transaction, drain).await {
                    Ok((found, session)) => {
                        look = Some(found);
                        kept = Some((transaction.id.clone(), session));
                        Ok(None)
                    }
                    Err(e) => Err(e),
                }
            }
            (PlanAction::RunJob(template), Some(transaction)) => {
                match hook_jobs::run_job(client, &node, transaction, template).await {
                    Ok(found) => {
                        let event = events::release_job_failed(&node, transaction, &found.state);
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
            (PlanAction::SetDownload(request), _) => {
                self.set_download(client, request.as_ref()).await
            }
            (PlanAction::FailDownload { failure, retry }, _) => {
                self.fail_download(client, failure, retry).await
            }
            (PlanAction::Cordon, _) => k3s::cordon_node(client, &node, uid, CORDONED_FOR)
                .await
                .map(|_| None),
            (PlanAction::Uncordon, _) => k3s::uncordon_for(client, &node, uid, CORDONED_FOR)
                .await
                .map(|_| None),
            (PlanAction::SetTransaction(after), Some(before)) => {
                self.change_phase(client, before, after).await
            }
            (PlanAction::Finish { retry }, Some(transaction)) => {
                self.finish_update(client, transaction, retry.clone()).await
            }
            // the lease is all that a lock is
            (PlanAction::ReacquireSlot { .. }, _)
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
            look,
            job,
            drain: kept,
        }
    }

    /// One round of the node's drain, which goes on with the session that there is.
    async fn evict_pods(
        &self,
        client: &kube::Client,
        transaction: &UpdateTransaction,
        drain: Option<(TransactionId, DrainSession)>,
    ) -> Result<(DrainObservation, DrainSession)> {
        let known = drain.filter(|(id, _)| *id == transaction.id);
        let mut session = if let Some((_, session)) = known {
            session
        } else {
            // the controller that noted the phase may have died before it put them on
            self.put_marks_during(client, transaction).await?;
            let needed = drain_check::needed_controllers(client, self.node.node)
                .await
                .map_err(|e| {
                    Error::failed(format!(
                        "cannot list the controller's pods: {}",
                        k3s::describe_api_error(&e)
                    ))
                })?;
            let rules = DrainRules {
                needed,
                ..drain_rules(self.drain_settings())
            };
            DrainSession::new(client, self.node.node, &rules)
        };
        let at = Timestamp::now();
        let round = session.advance().await;
        Ok((drain_check::observation_after(round, at), session))
    }

    async fn change_phase(
        &self,
        client: &kube::Client,
        before: &UpdateTransaction,
        after: &UpdateTransaction,
    ) -> Result<Option<UpdateEvent>> {
        let (node, mut after) = (self.node.node, after.clone());
        let leaves = matches!(after.phase, Phase::PreparingDrain | Phase::Draining);
        if leaves && after.overwritten_metadata.is_empty() {
            let marks = &self.spec.node_metadata_during;
            after.overwritten_metadata = mark_changes::find_overwritten(client, node, marks)
                .await
                .map_err(|e| {
                    Error::failed(format!(
                        "cannot read node {node}: {}",
                        k3s::describe_api_error(&e)
                    ))
                })?;
        }
        let mut refused = None;
        if after.phase == Phase::Finalizing {
            let before = MarkChanges::restore(&std::mem::take(&mut after.overwritten_metadata));
            refused = api_writes::mark_node(client, self.node, &before).await?;
        }
        let done =
            api_writes::write_spec(client, self.node, &self.spec_with(Some(after.clone()))).await?;
        tracing::info!(
            node,
            transaction = %after.id,
            from = %before.phase,
            to = %after.phase,
            result = ?done,
            "changing update phase"
        );
        if done == WriteResult::Stale {
            return Ok(None);
        }
        if leaves {
            refused = self.put_marks_during(client, &after).await?;
        }
        Ok(events::update_failed(node, before, &after)
            .or_else(|| events::left_undrained(node, before, &after))
            .or_else(|| refused.map(|why| events::not_marked(node, &after, &why))))
    }

    /// Puts `nodeMetadataDuring` on the node, if it was noted what they take the place of.
    async fn put_marks_during(
        &self,
        client: &kube::Client,
        transaction: &UpdateTransaction,
    ) -> Result<Option<String>> {
        let marks = MarkChanges::overwrite(
            &transaction.overwritten_metadata,
            &self.spec.node_metadata_during,
        );
        api_writes::mark_node(client, self.node, &marks).await
    }

    async fn finish_update(
        &self,
        client: &kube::Client,
        transaction: &UpdateTransaction,
        retry: Option<UpdateBackoff>,
    ) -> Result<Option<UpdateEvent>> {
        // somebody may have taken the cordon off, and left the annotation
        k3s::uncordon_for(client, self.node.node, Some(self.node.uid), CORDONED_FOR).await?;
        let order = self.order_marks(transaction);
        let mut refused = api_writes::mark_node(client, self.node, &order).await?;
        let mut retry = retry;
        if let (Some(_), Some(why)) = (&transaction.plan, &refused) {
            // without its label it would be due again at once
            retry = retry.or_else(|| Some(self.unmarked_backoff(why)));
        }
        if transaction.failure.is_none() {
            let mut marks = MarkChanges::default().with_marks(&self.spec.node_metadata_after);
            let labels = transaction.plan.iter().flat_map(|run| &run.labels);
            let labels = labels.map(|(name, value)| (name.clone(), Some(value.clone())));
            marks.labels.extend(labels);
            let others = api_writes::mark_node(client, self.node, &marks).await?;
            refused = refused.or(others);
        }
        let after = self.node.spec.after_update(retry);
        let done = api_writes::write_spec(client, self.node, &after).await?;
        let over = if done == WriteResult::Written {
            events::update_over(self.node.node, transaction, self.now)
        } else {
            None
        };
        Ok(over.map(|over| over.with_refusal(refused)))
    }

    /// Changes of the node's marks that say that its Plan or request is over.
    fn order_marks(&self, transaction: &UpdateTransaction) -> MarkChanges {
        let mut marks = MarkChanges::default();
        if transaction.failure.is_none()
            && let Some(run) = &transaction.plan
        {
            marks
                .labels
                .insert(node_label(&run.name), Some(run.hash.clone()));
        }
        if transaction.request.is_some() && self.request == transaction.request.as_ref() {
            let done = (names::REQUEST_ANNOTATION.to_owned(), None);
            marks.annotations.extend([done]);
        }
        marks
    }

    /// Backoff of a Plan whose label the API refused.
    fn unmarked_backoff(&self, why: &str) -> UpdateBackoff {
        UpdateBackoff {
            failure: UpdateFailure {
                reason: Reason::PlanFailed,
                message: format!("cannot set the label of the upgrade Plan on the node: {why}"),
                at: Time(self.now),
            },
            not_before: Time(self.now + UNMARKED),
            failure_count: 1,
        }
    }
}

#[cfg(test)]
mod tests;
