//! Tests updated nodes with the applications of the cluster.
//!
//! A pod reaches an updated node through the drain of another node, or through a move after the uncordon.
//! If the pod fails there, it first returns to its old node. The failure counts unless the pod fails there too.

use std::cmp::Reverse;
use std::collections::HashSet;

use jiff::SignedDuration;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use updates_api::api::{
    Change, DrainMode, Layer, Period, PeriodResult, PodMove, Reason, TestedWorkload,
    UpdateTransaction, Work, WorkloadName,
};
use updates_api::{
    Arrival, ArrivalState, FailedChecks, Fault, MoveObservation, MoveRequest, NodeCordon,
};

use super::route::Route;
use super::{ActiveUpdate, store};
use crate::diagnosis::Case;
use crate::due::filter::canary_wait::{canary_versions, first_in_order};
use crate::due::undo;
use crate::input::software;

use crate::input::{NodeInput, versions};
use crate::plan::{NextStep, PlanAction};

/// The time by which starting pods can extend a step. Each pod has its own timeout, which its author chooses.
const MAX_EXTENSION: SignedDuration = SignedDuration::from_hours(2);

impl<'i> ActiveUpdate<'i, '_> {
    /// Returns true if another node runs a version that this node lacks.
    pub(super) fn tests_other_nodes(&self) -> bool {
        let t = self.transaction;
        let lacking = self.node.software().lacking();
        matches!(t.work, Work::Install | Work::Reboot)
            && t.request.is_none()
            && self
                .ctx
                .input
                .other_nodes(self.node)
                .any(|other| other.software().newest_with(&lacking).is_some())
    }

    /// Returns true if the pods should leave before the installation, because a reboot will follow. Any
    /// package can break the node before that reboot, and the pods then have no node to return to.
    pub(super) fn moves_pods_first(&self) -> bool {
        let t = self.transaction;
        let own = versions::of_transaction(t).collect();
        let elsewhere: Vec<_> = self
            .ctx
            .input
            .other_nodes(self.node)
            .filter_map(|other| other.software().newest_with(&own))
            .take(2)
            .collect();
        let has_rebooted_others = !elsewhere.is_empty()
            && t.reboot != updates_api::api::Reboots::Never
            && elsewhere.iter().all(|Layer { period, .. }| {
                let packages: HashSet<_> = t.packages.iter().collect();
                period.booted && period.packages().all(|package| packages.contains(package))
            });

        (t.will_drain() || has_rebooted_others)
            && !self.is_reboot_blocked()
            && self.node.blocked_drain().is_none()
            && self.tests_other_nodes()
    }

    /// Returns the node with this name and its update, if this node lacks that update.
    fn updated_node(&self, name: &str) -> Option<(&'i NodeInput<'i>, Layer<'i>)> {
        let node = *self
            .ctx
            .nodes
            .get(name)
            .filter(|node| node.name() != self.node.name())?;
        Some((
            node,
            node.software()
                .newest_with(&self.node.software().lacking())?,
        ))
    }

    /// Returns the step of a `Movable` drain while a replacement starts or has failed on an updated node.
    pub(super) fn await_arrivals(&self) -> Option<NextStep> {
        let observation = self.drain_observation()?;
        let arrivals: Vec<_> = observation
            .arrivals
            .iter()
            .filter(|arrival| {
                arrival.node.as_ref().is_none_or(|name| {
                    self.updated_node(name).is_some_and(|(node, _)| {
                        !unsuited_workloads(node).contains(&&arrival.workload)
                    })
                })
            })
            .collect();

        let returns = failed_pods(&arrivals);
        if let Some(PodMove {
            from,
            failure: Some(failure),
            ..
        }) = returns.first()
        {
            let t = self.failed(
                Reason::Deferred,
                &format!("an evicted pod failed on the updated node {from}: {failure}"),
            );
            return Some(self.skip_to_end(with_returns(t, returns)));
        }

        let mut hosts = arrivals
            .iter()
            .filter_map(|arrival| self.ctx.nodes.get(arrival.node.as_deref()?));
        if let Some(lost) = hosts.clone().find(|node| !node.ready) {
            return Some(self.abort_update(
                Reason::Deferred,
                &format!(
                    "the updated node {} is not ready after it has received the evicted pods",
                    lost.name()
                ),
            ));
        }

        // The pods that have arrived on a failing node are ready, but may not serve. No PDB shows that.
        if let Some(failing) = hosts.find(|node| crate::watch::failing_since(node).is_some())
            && !self.is_overdue_by(MAX_EXTENSION)
        {
            let message = format!("the failing checks of node {}", failing.name());
            return Some(self.report_wait(&message, self.keep_waiting()));
        }

        let wait = arrivals
            .iter()
            .find_map(|arrival| match (&arrival.state, &arrival.node) {
                (ArrivalState::Starting(_), None) if observation.left > 0 => None,
                (ArrivalState::Starting(message), _) => Some(message.clone()),
                (ArrivalState::Ready(at), Some(name)) => {
                    let node = self.ctx.nodes.get(name.as_str())?;
                    let watch = node
                        .watch()
                        .filter(|watch| watch.baseline.is_some() && *at > watch.since.0)?;
                    let is_sampled = node.transaction().is_none()
                        && undo::open_failure(node, self.ctx.rules).is_none();
                    let lacks_result = watch.failing_since.is_some()
                        || node.sample.is_none_or(|sample| sample.started_at < *at)
                        || matches!(
                            crate::watch::next_step(node, self.ctx),
                            Some(crate::plan::WatchStep::Store { .. })
                        );
                    (is_sampled && lacks_result)
                        .then(|| format!("the checks of node {name} with its new pods"))
                }
                _ => None,
            })?;

        Some(if self.is_overdue_by(MAX_EXTENSION) {
            self.abort_update(Reason::DrainFailed, &wait)
        } else {
            self.report_wait(&wait, NextStep::Act(PlanAction::Evict))
        })
    }

    /// Returns the failure whose workload must run on this node again.
    fn repeated_failure(&self) -> Option<(&Period, &TestedWorkload)> {
        let t = self.transaction;
        let period = match self.tried_case() {
            _ if t.has_rollback() => t.periods.first()?,
            Some(case) if case.is_open() && t.failure.is_none() => &case.failure.period,
            _ => return None,
        };
        Some((period, period.workload.as_deref()?))
    }

    fn move_request(&self) -> Option<MoveRequest> {
        let (t, ctx) = (self.transaction, self.ctx);
        if let Some((period, workload)) = self.repeated_failure() {
            // Outside a window, the rollback of an unfit node leaves the pods of other nodes alone.
            let is_closed = matches!(
                ctx.rules.node_scope(self.node).group.gate,
                updates_api::WindowGate::Closed(_)
            );
            let is_protection =
                is_closed && t.has_rollback() && period.result == PeriodResult::FailedInService;
            return (!is_protection).then(|| MoveRequest::Workload(workload.clone()));
        }
        if self.node.cordon != NodeCordon::No {
            return None;
        }

        let evicted = &self.node.spec()?.disrupted.workloads;
        let mut stranded: Vec<_> = ctx
            .input
            .other_nodes(self.node)
            .flat_map(unsuited_workloads)
            .collect();
        stranded.retain(|owner| {
            evicted
                .iter()
                .any(|entry| entry.owner == **owner && entry.transaction == t.id)
        });
        if !stranded.is_empty() {
            return Some(MoveRequest::Stranded(
                stranded.into_iter().cloned().collect(),
            ));
        }

        if let Some(workload) = self.load_of_failure() {
            return Some(MoveRequest::Workload(workload));
        }

        let is_requested = ctx.rules.is_requested(self.node) || t.request.is_some();
        let versions = canary_versions(self.node, t, ctx.input);
        if versions.is_empty()
            || is_requested
            || ctx.spec.health_checks.watch_time.get().is_zero()
            || !ctx.spec.drain.prefer_no_schedule_taint
        {
            return None;
        }
        let later = ctx.input.other_nodes(self.node).filter(|other| {
            other.transaction().is_none() && !other.software().lacking().is_disjoint(&versions)
        });
        Some(MoveRequest::Replicas(
            first_in_order(later, ctx.input, ctx.rules)?
                .name()
                .to_owned(),
        ))
    }

    /// Returns an application that the node has run when its checks failed, if those checks have passed only
    /// after a drain. The fault can need load.
    fn load_of_failure(&self) -> Option<TestedWorkload> {
        let t = self.transaction;
        let [period] = t.periods.as_slice() else {
            return None;
        };

        // Such an update drains its node only after a failure.
        let is_unexplained = t.remaining_pods.is_some()
            && t.failure.is_none()
            && !software::needs_drain(period)
            && (t.work == Work::Install || self.tried_case().is_some_and(Case::is_open));
        if !is_unexplained {
            return None;
        }

        TestedWorkload::best_load(&t.baseline.as_ref()?.workloads)
    }

    /// Returns the step that chooses the pods for a node that has passed its checks after the uncordon.
    pub(super) fn choose_moves(&self) -> Option<NextStep> {
        if self.transaction.moves.is_some() {
            return None;
        }
        let request = self.move_request()?;

        // A pod with its own volume must not be moved a second time after the reboot.
        if matches!(&request, MoveRequest::Workload(workload) if workload.has_exclusive_volume)
            && self.may_reboot_for_rollback()
        {
            return Some(self.follow(self.transaction.clone(), Route::reboot(DrainMode::Rollback)));
        }

        let choose = NextStep::Act(PlanAction::ChooseMoves(request.clone()));

        Some(match self.node.moves {
            Some(MoveObservation::Chosen(moves)) => {
                let (mut t, mut moves) = (self.transaction.clone(), moves.clone());
                if matches!(request, MoveRequest::Replicas(_)) {
                    let unsuited = unsuited_workloads(self.node);
                    moves.retain(|pod_move| !unsuited.contains(&&pod_move.workload.owner));
                }
                if let ([period], false) = (
                    t.periods.as_mut_slice(),
                    matches!(request, MoveRequest::Stranded(_)),
                ) {
                    period.workload = best_witness(moves.iter())
                        .map(|pod_move| Box::new(pod_move.tested_workload()));
                }
                store(UpdateTransaction {
                    moves: Some(moves),
                    ..t
                })
            }
            Some(MoveObservation::Postponed(cause)) if self.is_past_deadline() => {
                self.without_test(cause)
            }
            Some(MoveObservation::Postponed(cause)) => self.report_wait(cause, choose),
            _ if self.is_past_deadline() => self.without_test("cannot choose a pod"),
            _ => choose,
        })
    }

    pub(super) fn follow_moves(&self) -> Option<NextStep> {
        let moves = self.transaction.moves.as_deref()?;
        let is_return = moves.first()?.failure.is_some();
        let proceed = NextStep::Act(PlanAction::MovePods);
        if self.is_overdue_by(MAX_EXTENSION) {
            return Some(self.without_test("the moved pods did not start in time"));
        }
        let Some(MoveObservation::Arrivals(arrivals)) = self.node.moves else {
            return Some(proceed);
        };

        let unsuited = unsuited_workloads(self.node);
        let is_local = |arrival: &&Arrival| arrival.node.as_deref() == Some(self.node.name());
        let tests: Vec<_> = arrivals
            .iter()
            .filter(|arrival| {
                !is_return && is_local(arrival) && !unsuited.contains(&&arrival.workload)
            })
            .collect();
        let returns = failed_pods(&tests);
        match returns.first() {
            Some(pod_move) if pod_move.from == pod_move.to => {
                return Some(self.fail_with(pod_move));
            }
            Some(_) => return Some(store(with_returns(self.transaction.clone(), returns))),
            None => {}
        }

        let is_experiment = !tests.is_empty()
            && self
                .repeated_failure()
                .is_some_and(|(period, _)| period.result == PeriodResult::ApplicationFailed);
        let mut obstacle = None;
        for arrival in arrivals {
            match &arrival.state {
                ArrivalState::Starting(message)
                    if is_return || arrival.node.is_none() || is_local(&arrival) =>
                {
                    return Some(self.report_wait(message, proceed));
                }
                // In a drain, the pod can have failed after it was ready. A rollback gets the same time as a trial.
                ArrivalState::Ready(at)
                    if is_experiment && self.ctx.now.duration_since(*at) < super::RESTART_TIME =>
                {
                    return Some(self.report_wait(
                        &format!("{}: checking that the pod stays ready", arrival.workload),
                        proceed,
                    ));
                }
                ArrivalState::Stayed(message) | ArrivalState::Untested(message) => {
                    obstacle = Some(message.as_str());
                }
                _ => {}
            }
        }

        Some(if is_return {
            self.after_return(moves, arrivals)
        } else if tests
            .iter()
            .any(|arrival| matches!(arrival.state, ArrivalState::Ready(_)))
        {
            store(self.after_moves())
        } else {
            self.without_test(obstacle.unwrap_or("the moved pod did not start on this node"))
        })
    }

    fn after_return(&self, moves: &[PodMove], arrivals: &[Arrival]) -> NextStep {
        // A pod that cannot leave the updated node counts like a pod that can only run there.
        let counts = |pod_move: &&PodMove| {
            let mut returned = arrivals
                .iter()
                .filter(|arrival| arrival.workload == pod_move.workload.owner);
            // An extra pod can fail only because the old pod still runs.
            if pod_move.is_extra {
                return returned.any(|arrival| self.is_ready_without_update(arrival, pod_move));
            }

            self.transaction.has_rollback()
                || returned.any(|arrival| match arrival.state {
                    ArrivalState::Ready(_) => arrival.node.as_ref() != Some(&pod_move.from),
                    ArrivalState::Failed(_) => arrival.node.as_ref().is_some_and(|node| {
                        *node == pod_move.from || self.updated_node(node).is_some()
                    }),
                    ArrivalState::Stayed(_) => true,
                    ArrivalState::Starting(_) | ArrivalState::Untested(_) => false,
                })
        };

        match best_witness(moves.iter().filter(counts)) {
            Some(witness) if witness.from == self.node.name() => self.fail_with(witness),
            // The experiment needs its workload, whose old pod is now evicted first.
            None if self.repeated_failure().is_some() && has_failed_extra_pod(moves, arrivals) => {
                if self.time_in_phase() >= MAX_EXTENSION {
                    return self.without_test("an extra pod does not become ready on any node");
                }
                store(UpdateTransaction {
                    moves: None,
                    ..self.after_moves()
                })
            }
            witness => witness
                .and_then(|witness| self.report_failure(witness))
                .unwrap_or_else(|| store(self.after_moves())),
        }
    }

    /// Returns true if a pod is ready on a node that lacks the update with which `failed` has failed.
    fn is_ready_without_update(&self, arrival: &Arrival, failed: &PodMove) -> bool {
        let (ArrivalState::Ready(_), Some(node)) = (&arrival.state, &arrival.node) else {
            return false;
        };
        *node != failed.from
            && (failed.from == self.node.name() || self.updated_node(node).is_none())
    }

    /// Adds the failure of `witness` to the evidence of the updated node. Returns `None` if that is done.
    fn report_failure(&self, witness: &PodMove) -> Option<NextStep> {
        let (node, activation) = self.updated_node(&witness.from)?;
        let id = &self.transaction.id;
        if node
            .evidence()
            .iter()
            .any(|period| period.transaction == *id)
            || undo::open_failure(node, self.ctx.rules).is_some()
        {
            return None;
        }

        Some(NextStep::Act(PlanAction::RecordPeriod(Box::new(Period {
            versions: activation.versions.into_iter().cloned().collect(),
            booted: node.software().has_booted_with(activation.period),
            boot_id: node.evidence().last()?.boot_id.clone(),
            result: PeriodResult::ApplicationFailed,
            workload: Some(Box::new(witness.tested_workload())),
            failure: Some(self.health_failure(&FailedChecks::named(
                &witness.workload.owner,
                witness.failure.as_ref()?,
            ))),
            ..Period::new(node.name(), id, Change::LateFailure, self.ctx.now)
        }))))
    }

    /// Fails the current period, because `witness` does not run on this node.
    fn fail_with(&self, witness: &PodMove) -> NextStep {
        let mut t = self.after_moves();
        if self.may_reboot_for_rollback() {
            return self.follow(t, Route::reboot(DrainMode::Rollback));
        }

        if let [period] = t.periods.as_mut_slice() {
            period.workload = Some(Box::new(witness.tested_workload()));
        }
        ActiveUpdate::new(self.node, &t, self.ctx).on_failure(
            Fault::Application,
            &FailedChecks::named(
                &witness.workload.owner,
                witness.failure.as_deref().unwrap_or_default(),
            ),
        )
    }

    /// Continues after no moved pod has run on this node. An experiment without its workload decides nothing.
    fn without_test(&self, cause: &str) -> NextStep {
        let t = self.after_moves();
        let Some((_, workload)) = self
            .repeated_failure()
            .filter(|(period, _)| period.result != PeriodResult::FailedInService)
        else {
            return store(t);
        };
        if t.has_rollback() {
            return self.next_step(self.with_result(t, PeriodResult::Incomplete));
        }

        let mut t = self.failed(
            Reason::HealthCheckFailed,
            &format!("the trial did not run {}: {cause}", workload.owner),
        );
        t.moves = Some(Vec::new());
        if let Some(period) = t.periods.first_mut() {
            period.workload = Some(Box::new(workload.clone()));
        }
        self.roll_back(t.clone(), Change::Rollback)
            .unwrap_or_else(|| self.next_step(self.refuse_rollback(t)))
    }

    /// Returns the transaction without moves. The checks with the new pods get the full timeout.
    fn after_moves(&self) -> UpdateTransaction {
        let t = self.transaction;
        let timeout = self
            .time_in_phase()
            .saturating_add(self.ctx.spec.timeouts.workloads.get());
        UpdateTransaction {
            moves: Some(Vec::new()),
            deadline: t.since.0.checked_add(timeout).ok().map(Time),
            ..t.clone()
        }
    }
}

/// Returns the workloads that have also failed on `node` after a rollback. They still test other nodes.
fn unsuited_workloads<'a>(node: &NodeInput<'a>) -> Vec<&'a WorkloadName> {
    node.evidence()
        .chunk_by(Period::is_continued_by)
        .filter_map(|attempt| match attempt {
            [first, .., last] if last.result == PeriodResult::ApplicationFailed => {
                Some(&first.workload.as_ref()?.owner)
            }
            _ => None,
        })
        .collect()
}

/// Returns true if an extra pod has returned, and has not become ready on any node.
fn has_failed_extra_pod(moves: &[PodMove], arrivals: &[Arrival]) -> bool {
    moves.iter().filter(|m| m.is_extra).any(|pod_move| {
        !arrivals.iter().any(|arrival| {
            arrival.workload == pod_move.workload.owner
                && matches!(arrival.state, ArrivalState::Ready(_))
        })
    })
}

fn failed_pods(arrivals: &[&Arrival]) -> Vec<PodMove> {
    arrivals
        .iter()
        .filter_map(|arrival| match &arrival.state {
            ArrivalState::Failed(pod_move) => Some(pod_move.as_ref().clone()),
            _ => None,
        })
        .collect()
}

/// Only the return decides on these workloads, so the other checks of the transaction omit them.
fn with_returns(mut t: UpdateTransaction, returns: Vec<PodMove>) -> UpdateTransaction {
    if let Some(baseline) = &mut t.baseline {
        baseline.workloads.retain(|before| {
            returns
                .iter()
                .all(|pod_move| pod_move.workload.owner != before.owner)
        });
    }
    UpdateTransaction {
        moves: Some(returns),
        ..t
    }
}

/// Prefers a stateless application with several replicas, which a trial does not take down.
fn best_witness<'m>(moves: impl Iterator<Item = &'m PodMove>) -> Option<&'m PodMove> {
    moves.min_by_key(|pod_move| {
        (
            pod_move.has_exclusive_volume,
            pod_move.workload.owner.namespace == "kube-system",
            Reverse(pod_move.workload.ready()),
        )
    })
}
