//! Executes the planned action for one node.

mod hook_jobs;
mod phases;
mod plan_jobs;

use jiff::Timestamp;
use k3s::DrainFailure;
use system::{Clock, Error, Result};
use updates_api::api::{
    DownloadRequest, DrainSettings, NodeUpdateSpec, Period, UpdateBackoff, UpdateFailure,
    UpdateManagerSpec, UpdateTransaction,
};
use updates_api::names::UPDATE_CORDON_REASON;
use updates_api::upgrade_plan::PlanRun;
use updates_api::{DrainObservation, NodeRequest, PodBlocker, TransactionId};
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
                k3s::describe_api_error(&e)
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

    pub(super) async fn execute(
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
                let drains = transaction
                    .as_ref()
                    .is_some_and(UpdateTransaction::will_drain);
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
}
