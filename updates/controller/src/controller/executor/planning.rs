//! Collects the input of the planner, and runs the planner.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use jiff::Timestamp;
use tokio::time::Instant;
use updates_api::UpdateSlot;
use updates_api::api::{DrainMode, Phase, Step};
use updates_api::upgrade_plan::{DuePlan, ObservedPlan, PlanRelease, due_plan};
use updates_planner::{AlertState, EtcdState, NextStep, OperationState, PlanInput, node_status};

use super::decisions::NodeDecisions;
use super::{Executor, alerts, etcd, spec_of, transaction_of};
use crate::controller::observed::{NodeView, ObservedCluster};

/// The cache lifetime of a healthy etcd state and of the alert state.
pub(super) const CACHE_TTL: Duration = Duration::from_secs(5);
/// The cache lifetime of an etcd state that is unknown or has an unhealthy member. The next
/// server's update waits for that state to change.
pub(super) const UNHEALTHY_ETCD_TTL: Duration = Duration::from_secs(1);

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
        server: cluster.is_server(name),
        cordon: node.cordon,
        run_requested: node.run_requested,
        drain_observation: executor.drain_observations.get(name),
        baseline: executor.health.baseline(name),
        health: executor.health.result(name),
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

impl Executor {
    /// Decides the next step of every node. Queries Prometheus and the API servers only if a
    /// decision depends on the result, so an idle cluster causes no queries.
    pub(in crate::controller) async fn decide_next(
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

        let is_sampled = |node: &str| preliminary.watches.contains_key(node);
        self.early_probes.end_obsolete(is_sampled).await;

        let needs_alerts = preliminary
            .nodes
            .iter()
            .any(|(name, next)| next.is_start() || depends_on_alerts(cluster, name));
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
                alerts::firing_alerts(&self.clients.request_client, ca_bundle, rules).await,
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

    /// Restarts the timeouts of all updates, after a time in which no update could advance.
    pub(in crate::controller) fn restart_timeouts(&mut self) {
        self.stalls = super::stall_detector::StallDetector::default();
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
                let error = kubernetes::describe_api_error(&error);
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
        let mut rollout_statuses = status.map_or_default(|s| s.rollout_statuses.clone());
        if let Some(annotation) = cluster
            .manager
            .as_ref()
            .and_then(|m| m.release_requested.as_ref())
        {
            rollout_statuses.diagnosis.apply_release(annotation);
        }

        let plans = due_plans(cluster, now);
        let nodes = input_nodes(cluster, self, &plans, now);
        let locks: Vec<_> = slots.iter().map(UpdateSlot::lock).collect();
        let drain_pause = cluster.drain_pause(now);
        let input = PlanInput {
            spec: spec_of(cluster),
            is_stopped: cluster.is_stopped(),
            rollout_statuses: &rollout_statuses,
            cluster_reports: &cluster.cluster_reports,
            nodes: &nodes,
            locks: &locks,
            etcd,
            operation,
            alerts,
            drain_pause: drain_pause.as_ref(),
        };
        NodeDecisions::plan(&input, cluster, self.notifier.status(), now)
    }
}

/// Returns the expiry of an etcd state from a query that ran from `started` until `finished`. An
/// unreachable member delays the query, so the short lifetime counts from the end of the query.
pub(super) fn etcd_expiry(state: &EtcdState, started: Instant, finished: Instant) -> Instant {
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
    cluster.is_server(name)
        && (next.is_start() || transaction_of(cluster, name).is_some_and(|t| !t.is_ending()))
}
