//! The steps that move the VIP and the pods away from a node.

use jiff::SignedDuration;
use updates_api::api::{DrainMode, Outcome, Reason, Step, UpdateTransaction};
use updates_api::{Fault, HealthResult, NodeCordon, PodBlocker, ResourceState};

use super::{ActiveUpdate, CHECK_HEALTH, RESTART_TIME, truncate_message, wait_until};
use crate::input::{JobState, NodeInput};
use crate::plan::{NextStep, PlanAction};

/// Time that the network checks have after the drain of a rollback has timed out.
const OVERRIDE_CHECK_TIME: SignedDuration = SignedDuration::from_mins(5);

impl ActiveUpdate<'_, '_> {
    /// Returns true if the node holds the VIP, and another server can take over.
    pub(super) fn must_release_vip(&self) -> bool {
        self.node.server
            && self.status.is_some_and(|s| s.has_vip)
            && self.ctx.has_other_api_server(self.node)
    }

    pub(super) fn on_releasing_vip(&self) -> NextStep {
        match self.agent_outcome() {
            _ if self.status.is_some_and(|s| !s.has_vip) => {
                self.next_step(self.transaction.clone())
            }
            Outcome::Failed | Outcome::Crashed => self.abort_update(
                Reason::Deferred,
                &self.agent_message("cannot move the VIP to another server"),
            ),
            _ if self.is_past_deadline() => self.abort_update(
                Reason::Deferred,
                &self.agent_message("timed out moving the VIP to another server"),
            ),
            _ => self.keep_waiting(),
        }
    }

    pub(super) fn on_preparing_drain(&self) -> NextStep {
        if self.ctx.spec.host.pre_drain_command.is_none() {
            return self.on_pre_drain_job();
        }
        match self.agent_outcome() {
            Outcome::Done => self.on_pre_drain_job(),
            Outcome::Failed | Outcome::Crashed => self.abort_update(
                Reason::Deferred,
                &self.agent_message("cannot run the pre-drain command"),
            ),
            Outcome::Running if self.is_past_deadline() => self.abort_update(
                Reason::Deferred,
                &self.agent_message("the pre-drain command timed out"),
            ),
            Outcome::Running => self.keep_waiting(),
        }
    }

    /// Returns the next step for the pre-drain Job, and starts the drain once the Job has succeeded
    /// or if no Job is configured. The Job runs after the pre-drain command, so the Job can rely on
    /// the command.
    fn on_pre_drain_job(&self) -> NextStep {
        let job = self.ctx.spec.hooks.pre_drain_job.as_ref();
        if job.is_none() {
            return self.next_step(self.transaction.clone());
        }

        match self.job_state() {
            JobState::Done => self.next_step(self.transaction.clone()),
            JobState::Failed(message) => self.abort_update(Reason::Deferred, message),
            JobState::Running if self.is_past_deadline() => {
                self.abort_update(Reason::Deferred, "the pre-drain Job timed out")
            }
            JobState::Running => self.run_job(job),
        }
    }

    pub(super) fn on_draining(&self, mode: DrainMode) -> NextStep {
        let t = self.transaction;
        let cordons =
            mode != DrainMode::NoEviction || t.plan.as_ref().is_some_and(|run| run.cordon);

        match mode {
            DrainMode::Planned => self.on_planned_drain(),
            DrainMode::Movable => self.on_movable_drain(),
            _ if cordons && self.node.cordon == NodeCordon::No => NextStep::Act(PlanAction::Cordon),
            DrainMode::NoEviction => self.next_step(t.clone()),
            DrainMode::Isolation => match self.evict() {
                None => self.after_drain(None),
                Some(step) if self.node.ready && !self.is_past_deadline() => step,
                Some(_) => self.after_drain(Some(&self.drain_obstacle().1)),
            },
            DrainMode::Rollback => self.on_rollback_drain(),
        }
    }

    fn on_movable_drain(&self) -> NextStep {
        let t = self.transaction;
        if t.host_modified()
            && let Some(refusal) = self.refuse_reboot()
        {
            return refusal;
        }

        if self.node.cordon != NodeCordon::Ours && self.drain_pause(t).is_some() {
            return self.next_step(t.clone());
        }

        // The next drain reports the obstacle, which must not prevent an installation before that drain.
        let force_reboot = self.ctx.spec.drain.force_reboot;
        let has_obstacle = self
            .status
            .is_some_and(|status| status.reboot_inhibitor.is_some())
            || self.drain_observation().is_some_and(|pods| {
                pods.blockers
                    .iter()
                    .any(|blocker| force_reboot || blocker.prevents_start(false))
            });
        if self.node.cordon == NodeCordon::No && has_obstacle {
            return self.next_step(t.clone());
        }

        match self.await_arrivals() {
            Some(step) if self.node.cordon != NodeCordon::No && self.is_locked() => step,
            _ => self.on_planned_drain(),
        }
    }

    fn keeps_pinned_pods(&self) -> bool {
        self.transaction.step.drain_mode() == Some(DrainMode::Movable)
    }

    fn on_planned_drain(&self) -> NextStep {
        if !self.is_locked() {
            return if self.is_past_deadline() {
                self.on_drain_timeout()
            } else {
                self.keep_waiting()
            };
        }

        if self.node.cordon != NodeCordon::Ours
            && let Some(message) = self.drain_pause(self.transaction)
        {
            return self.abort_update(Reason::DrainsPaused, &message);
        }

        // A download or an installation may have run since `Checking`, so the checks are repeated.
        if self.node.cordon != NodeCordon::Ours
            && let Some(step) = self.defer_for_inhibitor().or_else(|| self.check_pods())
        {
            return step;
        }

        if self.node.cordon != NodeCordon::Ours
            && let Some((reason, message)) = self.ctx.drain_hold(self.node)
        {
            return self.abort_update(reason, &message);
        }

        if self.node.cordon != NodeCordon::Ours
            && let Some(step) = self.await_resources()
        {
            return step;
        }

        if self.node.cordon == NodeCordon::No
            && let Some(step) = self.await_other_node()
        {
            return step;
        }
        if self.node.cordon == NodeCordon::No {
            return if self.is_past_deadline() {
                self.on_drain_timeout()
            } else {
                NextStep::Act(PlanAction::Cordon)
            };
        }

        // The pods that only this node can run must not wait for a drain that cannot finish.
        let force_reboot = self.ctx.spec.drain.force_reboot;
        let blockers = self
            .drain_observation()
            .into_iter()
            .flat_map(|o| &o.blockers);
        let permanent = blockers.filter(|b| matches!(b, PodBlocker::Unevictable(_)));
        if !force_reboot && let Some((reason, message)) = PodBlocker::summarize(permanent) {
            return self.abort_update(reason, &message);
        }

        match self.evict() {
            Some(_) if self.is_past_deadline() && !self.is_progressing() => self.on_drain_timeout(),
            Some(step) => self.check_during_drain().unwrap_or(step),
            None if self.keeps_pinned_pods() => self.after_drain(None),
            None => {
                let drained_at = self.drain_observation().map(|observation| observation.at);
                let until = drained_at
                    .and_then(|at| self.pending_until(at, self.ctx.spec.drain.reboot_delay));
                until.map_or_else(|| self.after_drain(None), wait_until)
            }
        }
    }

    /// Returns the step of a drain that must not start yet, because storage could lose a second replica.
    fn await_resources(&self) -> Option<NextStep> {
        let t = self.transaction;
        let cause = match self.drain_observation()?.resources.as_ref()? {
            ResourceState::Recovering(objects) => format!("the recovery of {objects}"),
            ResourceState::Recovered => match self.earlier_drain() {
                Some(node) => format!("the end of the update of node {}", node.name()),
                // The pods get the full timeout.
                None if t.waiting_for.is_some() => return Some(self.restart_step(t.clone())),
                None => return None,
            },
        };

        let message = format!("the drain waits for {cause}");
        Some(if self.is_past_deadline() {
            self.abort_update(Reason::Deferred, &message)
        } else {
            self.report_wait(&message, NextStep::Act(PlanAction::ObservePods))
        })
    }

    /// Returns the step of a drain that `maxUnavailable` allows, but that would leave the pods without any node.
    fn await_other_node(&self) -> Option<NextStep> {
        let earlier = self.earlier_drain()?;
        let mut others = self.ctx.input.other_nodes(self.node);
        if others.any(|other| other.name() != earlier.name() && other.is_schedulable()) {
            return None;
        }

        let message = format!("the drain waits for the update of node {}", earlier.name());
        Some(if self.is_past_deadline() {
            self.abort_update(Reason::Deferred, &message)
        } else {
            self.report_wait(&message, self.keep_waiting())
        })
    }

    /// Returns another node whose drain has started, or starts first. The resources show the effect of a
    /// drain only later.
    fn earlier_drain(&self) -> Option<&NodeInput<'_>> {
        let own_turn = (&self.transaction.started_at, self.node.name());

        self.ctx.input.other_nodes(self.node).find(|other| {
            let Some(t) = other.transaction().filter(|t| !t.is_broken()) else {
                return false;
            };
            let has_started = other.cordon == NodeCordon::Ours
                || other
                    .spec()
                    .is_some_and(|spec| spec.disrupted.has_measurement_of(&t.id));
            has_started || t.step.evicts() && (&t.started_at, other.name()) < own_turn
        })
    }

    /// Returns true if the pod that the drain has last waited for is within its own timeout.
    fn is_progressing(&self) -> bool {
        self.drain_observation()
            .and_then(|observation| observation.progressed_at)
            .is_some_and(|at| self.ctx.now.duration_since(at) < self.ctx.spec.timeouts.drain.get())
    }

    fn on_drain_timeout(&self) -> NextStep {
        let (reason, message) = self.drain_obstacle();
        if self.ctx.spec.drain.force_reboot && self.is_locked() {
            return self.after_drain(Some(&message));
        }
        self.abort_update(reason, &message)
    }

    /// Returns the step that checks a node whose drain takes long after an installation, or that ends the
    /// drain. The remaining pods must not wait without a network for `timeouts.drain`.
    fn check_during_drain(&self) -> Option<NextStep> {
        match self.node.health {
            _ if !self.transaction.host_modified() || self.time_in_phase() < RESTART_TIME => None,
            None => Some(CHECK_HEALTH),
            Some(HealthResult::Failed(Fault::Network, checks)) => {
                Some(self.abort_update(Reason::DrainFailed, &checks.message))
            }
            Some(_) => None,
        }
    }

    /// Returns the next step of the drain before the reboot of a rollback. The reboot overrides a
    /// PDB only after the timeout, and only for pods that serve no requests.
    fn on_rollback_drain(&self) -> NextStep {
        let mut remaining = None;

        if let Some(evict) = self.evict() {
            if !self.is_past_deadline() {
                return evict;
            }

            let (reason, message) = self.drain_obstacle();
            let is_unserved = !self.node.ready
                || self.drain_observation().is_some_and(|pods| pods.ready == 0)
                || matches!(
                    self.node.health,
                    Some(HealthResult::Failed(Fault::Network, _))
                );
            // The only node restarts its remaining pods in place.
            if !is_unserved && !self.ctx.spec.drain.force_reboot && self.ctx.nodes.len() > 1 {
                let has_result = !matches!(self.node.health, None | Some(HealthResult::Waiting(_)));
                return if has_result || self.is_overdue_by(OVERRIDE_CHECK_TIME) {
                    self.abandon_reboot(reason, &message)
                } else {
                    CHECK_HEALTH
                };
            }
            remaining = Some(message);
        }

        // The timer of a trial would reboot the host regardless of a blocker.
        if let Some(status) = self.status
            && !self.is_timer_running()
        {
            if let Some(blocker) = &status.reboot.blocked_by
                && !status.reboot.allows_rollback
            {
                return self.abandon_reboot(Reason::RebootBlocked, blocker);
            }
            if let Some(inhibitor) = &status.reboot_inhibitor {
                return self.abandon_reboot(Reason::Deferred, inhibitor);
            }
        }

        self.after_drain(remaining.as_deref())
    }

    /// Returns the step that evicts the pods of a cordoned node, or `None` if no pod is left.
    fn evict(&self) -> Option<NextStep> {
        let delay = self.ctx.spec.drain.drain_delay;
        let has_evicted = self
            .node
            .spec()
            .iter()
            .flat_map(|spec| &spec.disrupted.workloads)
            .any(|entry| entry.transaction == self.transaction.id);
        let continues_drain = has_evicted && self.transaction.remaining_pods.is_none();
        if !continues_drain && let Some(until) = self.pending_until(self.transaction.since.0, delay)
        {
            return Some(wait_until(until));
        }

        let evict = NextStep::Act(PlanAction::Evict);
        match self.drain_observation() {
            Some(observation) if observation.left == 0 => None,
            observation => Some(
                match observation.and_then(|o| PodBlocker::summarize(o.blockers.iter())) {
                    Some((_, message)) => self.report_wait(&message, evict),
                    None => evict,
                },
            ),
        }
    }

    fn drain_obstacle(&self) -> (Reason, String) {
        let blockers = self
            .drain_observation()
            .map_or_default(|observation| observation.blockers.as_slice());
        PodBlocker::summarize(blockers.iter())
            .unwrap_or((Reason::DrainFailed, "the drain timed out".into()))
    }

    /// Ends the drain. `remaining` describes the pods that are still on the node.
    fn after_drain(&self, remaining: Option<&str>) -> NextStep {
        if self.keeps_pinned_pods() {
            return self.next_step(self.transaction.clone());
        }

        self.next_step(UpdateTransaction {
            remaining_pods: Some(Vec::from_iter(remaining.map(truncate_message))),
            ..self.transaction.clone()
        })
    }

    /// Returns true if the node is schedulable, and its pods can run on another node.
    pub(super) fn needs_isolation(&self) -> bool {
        self.node.cordon == NodeCordon::No
            && !self.transaction.has_remaining_pods()
            && self.has_better_node()
    }

    /// Returns true if the pods of this failing node are expected to work on another node.
    pub(super) fn has_better_node(&self) -> bool {
        self.ctx.input.has_other_schedulable_node(self.node) && !self.may_be_fault_of_peer()
    }

    /// Returns the step of an isolation at an obstacle that would abort an update.
    pub(super) fn pass_obstacle(&self, reason: Reason, message: &str) -> NextStep {
        let mut t = self.transaction.clone();
        if t.step == Step::ReleasingVip {
            return self.next_step(t);
        }

        // The pre-drain hooks have not allowed the drain, which is the next step.
        t.next = t.next.into_iter().skip(1).collect();
        if t.next.first().is_some_and(Step::evicts) {
            return self.abandon_reboot(reason, message);
        }

        t.remaining_pods = Some(vec![truncate_message(message)]);
        self.next_step(t)
    }
}
