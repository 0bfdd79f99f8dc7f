//! Executes the planned action for one node.

mod hook_jobs;
mod phases;
mod plan_jobs;

use jiff::Timestamp;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use kubernetes::DrainFailure;
use system::{Clock, Error, Result};
use updates_api::api::{
    DownloadRequest, DrainMode, DrainSettings, NodeUpdateSpec, Period, UpdateBackoff,
    UpdateFailure, UpdateManagerSpec, UpdateTransaction,
};
use updates_api::names::UPDATE_CORDON_REASON;
use updates_api::upgrade_plan::PlanRun;
use updates_api::{
    Disrupted, DisruptedResources, DrainObservation, NodeCordon, NodeRequest, PodBlocker,
    TransactionId,
};
use updates_health::drain_check;
use updates_health::drain_check::NodeDrain;
use updates_health::recovery::{EarlierDrains, RecoveryCheck};
use updates_planner::{JobObservation, PlanAction};

use super::api_writes::WriteResult;
use super::events::UpdateEvent;
use super::{api_writes, events, within_pod_check_timeout};
use crate::controller::observed::ObservedCluster;

/// A planned action for one node, with the state that is needed to execute the action.
pub(super) struct NodeTransition<'a> {
    pub(super) node: api_writes::DecidedNode<'a>,
    pub(super) action: &'a PlanAction,
    pub(super) spec: &'a UpdateManagerSpec,
    pub(super) cluster: &'a ObservedCluster,
    /// The request that is currently in the node's request annotation, if any. This request may be
    /// newer than the request in the transaction.
    pub(super) request: Option<&'a NodeRequest>,
    /// The cause of the outage if the node's drain fails now.
    pub(super) outage: Option<DrainFailure>,
    /// A client without a short timeout, for requests that wait for admission webhooks.
    pub(super) patient_client: &'a kube::Client,
    pub(super) clock: &'a Clock,
    pub(super) now: Timestamp,
}

/// The result of executing the planned action for one node.
pub(super) struct TransitionResult {
    pub(super) node: String,
    pub(super) result: Result<Option<UpdateEvent>>,
    pub(super) observation: Option<DrainObservation>,
    pub(super) job: Option<JobObservation>,
    pub(super) drain: Option<(TransactionId, NodeDrain)>,
}

impl NodeTransition<'_> {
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
    pub(super) fn earlier_drains(&self) -> EarlierDrains<'_> {
        let nodes = self.cluster.updates.values().map(|update| &update.spec);
        let node = self.cluster.nodes.get(self.node.node);
        EarlierDrains::of(nodes, self.node.spec.transaction.as_ref())
            .requested_at(node.and_then(|node| node.run_requested))
    }

    pub(super) fn recovery_check<'c>(&'c self, client: &'c kube::Client) -> RecoveryCheck<'c> {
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
                kubernetes::describe_api_error(&e)
            ))
        })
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

    /// Returns the transaction if its drain must wait for the resources, and must then measure them.
    fn unmeasured_drain(&self) -> Option<&UpdateTransaction> {
        let t = self.node.spec.transaction.as_ref()?;
        let is_planned = matches!(
            t.step.drain_mode(),
            Some(DrainMode::Planned | DrainMode::Movable)
        );
        let is_needed = is_planned
            && !self.drain_settings().disable_eviction
            && !self.node.spec.disrupted.has_measurement_of(&t.id);
        is_needed.then_some(t)
    }

    fn is_cordoned_by_others(&self) -> bool {
        let node = self.cluster.nodes.get(self.node.node);
        node.is_some_and(|node| node.cordon == NodeCordon::Theirs)
    }

    async fn observe_pods(&self) -> Result<DrainObservation> {
        let (client, node) = (self.patient_client, self.node.node);
        let transaction = self.node.spec.transaction.as_ref();
        let drains = transaction.is_some_and(UpdateTransaction::will_drain);
        let settings = drains.then(|| self.drain_settings());
        let earlier = self.earlier_drains();

        let check = async {
            let mut found =
                drain_check::observe_pods(client, node, self.spec, settings, &earlier, self.clock)
                    .await?;
            if self.unmeasured_drain().is_some() {
                found.resources = self.recovery_check(client).resource_state(&earlier).await;
            }
            Ok(found)
        };
        within_pod_check_timeout(Box::pin(check))
            .await
            .map_err(|e| {
                let cause = kubernetes::describe_api_error(&e);
                Error::failed(format!("cannot check the pods on node {node}: {cause}"))
            })
    }

    /// Returns `spec.disrupted` with the measurement that precedes a drain. Fails if the resources have
    /// become less healthy since the planner's decision.
    async fn with_measurement(&self, client: &kube::Client) -> Result<Disrupted> {
        let mut disrupted = self.node.spec.disrupted.clone();
        let Some(transaction) = self.unmeasured_drain() else {
            return Ok(disrupted);
        };

        let measured = self
            .recovery_check(client)
            .measure(&self.earlier_drains())
            .await;
        let health = measured.map_err(|cause| {
            Error::failed(format!("cannot drain node {} yet: {cause}", self.node.node))
        })?;

        if !health.is_empty() {
            disrupted.resources = Some(DisruptedResources {
                transaction: transaction.id.clone(),
                at: Time(self.clock.now()),
                health,
                faults: None,
                wait: None,
            });
        }
        Ok(disrupted)
    }

    async fn store_disrupted(&self, client: &kube::Client, disrupted: Disrupted) -> Result<bool> {
        let after = NodeUpdateSpec {
            disrupted,
            ..self.node.spec.clone()
        };
        self.store(client, &after).await
    }

    /// Returns false if the `NodeUpdate` has changed since the planner's decision.
    async fn store(&self, client: &kube::Client, after: &NodeUpdateSpec) -> Result<bool> {
        Ok(after == self.node.spec
            || api_writes::write_spec(client, self.node, after).await? == WriteResult::Written)
    }

    /// The UID keeps a recreated node with the same name from being changed.
    async fn cordon(&self, client: &kube::Client) -> Result<()> {
        let disrupted = self.with_measurement(client).await?;
        if self.store_disrupted(client, disrupted).await? {
            let (node, uid) = (self.node.node, Some(self.node.uid));
            kubernetes::cordon_node(client, node, uid, UPDATE_CORDON_REASON).await?;
        }
        Ok(())
    }

    async fn uncordon(&self, client: &kube::Client) -> Result<()> {
        let (node, uid) = (self.node.node, Some(self.node.uid));
        let transaction = self.node.spec.transaction.as_ref();
        let moves = transaction.and_then(|t| t.moves.as_deref());

        if moves.is_some_and(|moves| moves.iter().any(|m| m.is_extra)) {
            kubernetes::uncordon_during_surge(client, node, uid, UPDATE_CORDON_REASON).await?;
        } else {
            kubernetes::uncordon_for(client, node, uid, UPDATE_CORDON_REASON).await?;
        }
        Ok(())
    }

    pub(super) async fn execute(
        self,
        client: &kube::Client,
        drain: Option<(TransactionId, NodeDrain)>,
    ) -> TransitionResult {
        let node = self.node.node.to_owned();

        let mut observation = None;
        let mut job = None;
        let mut drain_session = None;

        let result = match (self.action, &self.node.spec.transaction) {
            (PlanAction::ObservePods, _) => self.observe_pods().await.map(|found| {
                observation = Some(found);
                None
            }),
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
                        kubernetes::describe_api_error(&e)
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
            (PlanAction::Cordon, _) => self.cordon(client).await.map(|()| None),
            (PlanAction::Uncordon, _) => self.uncordon(client).await.map(|()| None),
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
            let before = if self.is_cordoned_by_others() {
                self.with_measurement(client).await?
            } else {
                self.node.spec.disrupted.clone()
            };
            let check = self.recovery_check(client);
            let disrupted = check.record(&before, transaction).await?;
            if !self.store_disrupted(client, disrupted).await? {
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
                    kubernetes::describe_api_error(&e)
                ))
            })?;
            NodeDrain::new(client, self.node.node, &rules)
        };

        // Such a request can also arrive during the wait.
        let request = self.node.spec.fix.as_ref();
        if request.is_some_and(|request| request.evict_jobs) {
            session.end_wait_for_jobs();
        }

        let at = self.clock.now();
        let round = session
            .advance(self.recovery_check(client), &self.earlier_drains())
            .await;

        let event = round.as_ref().ok().and_then(|round| {
            events::jobs_evicted(self.node.node, &round.evicted_jobs)
                .or_else(|| events::surge_skipped(self.node.node, &round.not_replaced))
        });
        let mut observation = DrainObservation {
            progressed_at: session.progressed_at(),
            ..drain_check::observation_after(round, at)
        };
        match session
            .arrivals(
                self.recovery_check(client),
                transaction,
                observation.left == 0,
            )
            .await
        {
            Ok(arrivals) => observation.arrivals = arrivals,
            Err(error) => {
                let message = format!(
                    "cannot check the evicted pods: {}",
                    kubernetes::describe_api_error(&error)
                );
                observation.blockers.push(PodBlocker::Transient(message));
                observation.left += 1;
            }
        }

        // The drain must not end before its record is stored.
        match Box::pin(self.store_record(client, &mut session, transaction)).await {
            Ok(true) => {}
            Ok(false) => observation.left += 1,
            Err(error) => {
                observation
                    .blockers
                    .push(PodBlocker::Transient(error.chain()));
                observation.left += 1;
            }
        }
        Ok(Some((observation, session, event)))
    }

    async fn store_record(
        &self,
        client: &kube::Client,
        session: &mut NodeDrain,
        transaction: &UpdateTransaction,
    ) -> Result<bool> {
        let recorded = session.record(client, transaction).await.map_err(|e| {
            let cause = kubernetes::describe_api_error(&e);
            Error::failed(format!(
                "cannot check which workloads are interrupted: {cause}"
            ))
        })?;
        let after = NodeUpdateSpec {
            transaction: Some(recorded),
            ..self.node.spec.clone()
        };
        self.store(client, &after).await
    }
}
