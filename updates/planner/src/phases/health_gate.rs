//! The steps of an update that record the baseline, and that decide whether the node is fit to
//! serve.

use jiff::SignedDuration;
use updates_api::api::{
    CheckGroup, Outcome, Phase, Reason, RollbackOutcome, UpdateTransaction, Work,
};
use updates_api::{Fault, NodeCordon, UpdateImpact, Verdict};

use super::{
    ActiveUpdate, CHECK_HEALTH, HISTORY_TIMEOUT, RESTART_TIME, recovery, settle_time,
    truncate_message, wait_until,
};
use crate::canary::experiment;
use crate::input::JobState;
use crate::input::versions;
use crate::plan::{NextStep, PlanAction};

/// Time without a report from the update agent after which a ready node is checked. The update
/// agent reports progress once a minute, and a node that is down becomes not ready within 50 s.
const SILENT_AGENT_DELAY: SignedDuration = SignedDuration::from_secs(75);
/// Time in which the pod network must work after a boot. BGP routes can take minutes to converge.
const NETWORK_START_TIME: SignedDuration = SignedDuration::from_mins(5);

impl ActiveUpdate<'_, '_> {
    /// Returns the step that publishes `message` as `waitingFor` without restarting the phase.
    /// Returns `otherwise` if the message is already published.
    pub(super) fn report_wait(&self, message: &str, otherwise: NextStep) -> NextStep {
        let waiting_for = Some(truncate_message(message));
        if self.transaction.waiting_for == waiting_for {
            return otherwise;
        }

        NextStep::Act(PlanAction::SetTransaction(Box::new(UpdateTransaction {
            waiting_for,
            ..self.transaction.clone()
        })))
    }

    /// Returns the next step of an update that has no baseline yet.
    pub(super) fn record_baseline(&self, transaction: UpdateTransaction) -> NextStep {
        if let Some(baseline) = self.node.baseline {
            return self.begin_disruption(UpdateTransaction {
                baseline: Some(baseline.clone()),
                ..transaction
            });
        }

        match self.pending_checks() {
            Some(checks) if self.is_past_deadline() => self.abort_update(
                Reason::Deferred,
                &format!("cannot record what works before the update: {checks}"),
            ),
            _ => self.continue_checks(),
        }
    }

    /// Returns the next step while the update agent has not reported a new boot ID.
    pub(super) fn await_reboot(&self) -> NextStep {
        if !self.is_past_deadline() {
            return self.await_agent();
        }

        let message =
            self.with_failed_checks("timed out waiting for the host to return from the reboot");
        let mut t = self.failed(Reason::RebootFailed, &message);
        if t.phase == Phase::Rebooting {
            t.failed_checks = Some(CheckGroup::Node);
        }
        self.give_up(t, &message)
    }

    /// Returns the next step while the update agent has not reported the end of the phase.
    ///
    /// An update can break the pod or the network of the update agent. Only the checks can then
    /// name the cause. The silence restarts when the node becomes ready, so that no probe pod delays
    /// the start of the update agent after a boot.
    pub(super) fn await_agent(&self) -> NextStep {
        if !self.node.ready || self.quiet_time() < SILENT_AGENT_DELAY {
            return self.keep_waiting();
        }

        match self.node.health {
            // Only the guard can roll back without the update agent, but the pods can leave now.
            Some(Verdict::Failed(_, checks))
                if self.transaction.phase == Phase::Installing && self.needs_isolation() =>
            {
                self.isolate(self.failed(Reason::HealthCheckFailed, checks))
            }
            Some(Verdict::Failed(_, checks)) => self.report_wait(checks, CHECK_HEALTH),
            Some(Verdict::Passed) => self.keep_waiting(),
            _ => CHECK_HEALTH,
        }
    }

    /// Returns the step that checks a node whose drain takes long after an installation, or that ends the
    /// drain. The remaining pods must not wait without a network for `timeouts.drain`.
    pub(super) fn check_during_drain(&self) -> Option<NextStep> {
        match self.node.health {
            _ if !self.transaction.host_modified || self.time_in_phase() < RESTART_TIME => None,
            None => Some(CHECK_HEALTH),
            Some(Verdict::Failed(Fault::Network, checks)) => {
                Some(self.abort_update(Reason::DrainFailed, checks))
            }
            Some(_) => None,
        }
    }

    /// Appends the checks that fail on a ready node to `message`.
    pub(super) fn with_failed_checks(&self, message: &str) -> String {
        match self.node.health {
            Some(Verdict::Failed(_, checks)) if self.node.ready => format!("{message}; {checks}"),
            _ => message.to_owned(),
        }
    }

    /// Returns the next step before the uncordon, in `Verifying`, `RollbackVerifying` and `Broken`.
    pub(super) fn verify_node(&self) -> NextStep {
        let problem = self.host_problem();
        let is_lasting = self.is_past_deadline() || self.quiet_time() >= RESTART_TIME;

        match (self.node.health, problem) {
            (Some(Verdict::Passed), None) => self.after_verification(),
            (Some(Verdict::Failed(fault, checks)), _) => self.on_fault(*fault, checks),
            (None, _) => CHECK_HEALTH,
            // `healthCheckCommand` has no baseline, and may wait for a slow start like a driver.
            (_, Some(problem)) if is_lasting && self.node.ready => {
                self.on_fault(Fault::Driver, &problem)
            }
            (_, Some(problem)) if is_lasting => self.on_fault(Fault::Component, &problem),
            (Some(Verdict::Passed), Some(problem)) => {
                self.report_wait(&problem, self.keep_waiting())
            }
            // The node needs attention, but the update has not failed.
            _ if self.is_past_deadline() => self.move_to(self.transaction.clone(), Phase::Broken),
            _ => self.continue_checks(),
        }
    }

    /// Returns the next step from the uncordon until the applications on the node have recovered.
    pub(super) fn on_recovering(&self) -> NextStep {
        let t = self.transaction;
        if self.node.cordon == NodeCordon::Ours {
            return NextStep::Act(PlanAction::Uncordon);
        }

        // The post-update hooks come first, because they revert the pre-drain hooks.
        if self.time_in_phase() < HISTORY_TIMEOUT {
            let job = self.ctx.spec.hooks.post_update_job.as_ref();
            if job.is_some() && *self.job_state() == JobState::Running {
                return self.run_job(job);
            }
            let has_command = self.ctx.spec.host.post_update_command.is_some();
            if has_command && self.agent_outcome() != Outcome::Done {
                return self.keep_waiting();
            }
        }

        // An alert is no evidence against the update, but the next node is a canary again.
        let alert = self.ctx.alert_hold().filter(|_| t.failure.is_none());
        let is_ignored = |fault: Fault| {
            let is_unchanged = !t.host_modified && !t.rebooted;
            is_unchanged || fault == Fault::Application && t.is_reinstallation()
        };

        match (self.node.health, alert) {
            (None, _) => CHECK_HEALTH,
            (Some(Verdict::Failed(fault, checks)), _) if !is_ignored(*fault) => {
                self.on_fault(*fault, checks)
            }
            (Some(Verdict::Passed), None) => {
                match t.since.0.checked_add(settle_time(t, self.ctx)) {
                    Ok(until) if self.ctx.now < until => {
                        self.report_wait("the end of healthChecks.settleTime", wait_until(until))
                    }
                    _ => self.move_to(recovery::concluded(t.clone()), Phase::Finalizing),
                }
            }
            _ if self.is_past_deadline() => {
                let t = UpdateTransaction {
                    unproven: true,
                    ..t.clone()
                };
                self.move_to(
                    recovery::concluded(recovery::without_evidence(t)),
                    Phase::Finalizing,
                )
            }
            (Some(Verdict::Passed), Some((_, alert))) => {
                self.report_wait(&alert, self.keep_waiting())
            }
            _ => self.continue_checks(),
        }
    }

    /// Returns the next step for a check that keeps failing. The pods leave the node at once, and
    /// the update fails when the patience ends.
    fn on_fault(&self, fault: Fault, checks: &str) -> NextStep {
        let t = self.transaction;
        let is_late = match self.patience(fault) {
            Some(patience) => self.is_past_deadline() || self.time_in_phase() >= patience,
            None => self.is_past_deadline(),
        };

        // A reboot clears what the bad version left in the kernel, such as packet filters.
        let is_drained = t.phase == Phase::RollbackVerifying;
        if (is_late || is_drained) && t.phase != Phase::Broken && self.may_reboot_for_rollback() {
            return self.prepare_rollback_reboot(t.clone());
        }
        if is_late && t.phase != Phase::Broken {
            return self.on_failure(fault, checks);
        }

        // If the check passes later, an administrator may have repaired the node.
        if !t.unproven && self.is_unexplained(fault) {
            return NextStep::Act(PlanAction::SetTransaction(Box::new(UpdateTransaction {
                unproven: true,
                ..t.clone()
            })));
        }

        // After the uncordon, the check may be waiting for a pod that needs this node.
        if t.phase != Phase::Recovering && self.needs_isolation() {
            return self.isolate(t.clone());
        }
        let failed = self.failed(Reason::HealthCheckFailed, checks);
        if t.phase == Phase::Broken && failed.failure != t.failure {
            return self.move_to(failed, Phase::Broken);
        }
        self.report_wait(checks, CHECK_HEALTH)
    }

    /// Returns true if a fault of untested versions has lasted longer than a start explains. If the
    /// next trial is equally slow, the host only needs the time.
    fn is_unexplained(&self, fault: Fault) -> bool {
        let t = self.transaction;
        t.phase == Phase::Verifying
            && !experiment::follows_inconclusive_attempt(t, self.ctx)
            && (fault == Fault::Network || !self.is_starting())
            && self.time_in_phase() >= RESTART_TIME
            && t.work == Work::Install
            && versions::of_transaction(t).any(|version| !self.ctx.canary.proven.contains(&version))
    }

    /// Returns true if the update restarts the host, or services on which the pods depend.
    fn is_starting(&self) -> bool {
        let t = self.transaction;
        let mut impacts = t
            .packages
            .iter()
            .filter_map(|p| UpdateImpact::of_package(p.name()));
        t.work != Work::Install
            || t.rebooted
            || self.has_new_boot_id()
            || impacts.any(|impact| impact != UpdateImpact::Kernel)
    }

    /// Returns the time from the start of the phase for which a fault is tolerated, or `None` for
    /// the timeout of the phase.
    fn patience(&self, fault: Fault) -> Option<SignedDuration> {
        let (t, is_starting) = (self.transaction, self.is_starting());
        match fault {
            Fault::Network if is_starting && t.phase != Phase::Recovering => {
                Some(NETWORK_START_TIME)
            }
            Fault::Network => Some(SignedDuration::ZERO),
            Fault::Component if !is_starting => Some(RESTART_TIME),
            Fault::Component | Fault::Driver | Fault::Application => None,
        }
    }

    /// Fails the update, and starts the rollback if one is possible.
    fn on_failure(&self, fault: Fault, checks: &str) -> NextStep {
        let mut t = self.failed(Reason::HealthCheckFailed, checks);
        if t.rollback.is_none() {
            t.failed_checks = Some(match t.phase {
                Phase::Recovering => CheckGroup::Workloads,
                _ => CheckGroup::Node,
            });
            // An unplanned boot can expose a fault too, so the rollback and the trials repeat it.
            t.rebooted |= self.has_new_boot_id();

            t = match self.plan_rollback(t) {
                // An eviction would cure the application, and prove nothing about the update.
                Ok(t) if fault == Fault::Application && !t.drain_first && !t.rebooted => {
                    return self.move_to(t, Phase::RollingBack);
                }
                Ok(t) => return self.begin_rollback(t),
                Err(t) => *t,
            };
        }

        // The node passes its own checks, so the node keeps serving the other applications.
        if fault == Fault::Application {
            if t.rollback_outcome() == Some(RollbackOutcome::Restored) {
                t = recovery::with_outcome(t, RollbackOutcome::Ineffective, Some(checks));
            }
            return self.move_to(t, Phase::Finalizing);
        }
        self.give_up(t, checks)
    }

    /// Returns the first step toward `Broken`.
    fn give_up(&self, mut t: UpdateTransaction, cause: &str) -> NextStep {
        if t.rollback_outcome() == Some(RollbackOutcome::Restored) {
            t = recovery::with_outcome(
                recovery::without_evidence(t),
                RollbackOutcome::Ineffective,
                Some(cause),
            );
        }

        if self.needs_isolation() && t.phase != Phase::Rebooting {
            self.isolate(t)
        } else {
            self.move_to(t, Phase::Broken)
        }
    }

    /// Returns the reason why the host has not passed the checks of its update agent.
    fn host_problem(&self) -> Option<String> {
        let t = self.transaction;
        // A healthy host that failed to reboot is unchanged, so the update can end.
        let reason = t.failure.as_ref().map(|failure| &failure.reason);
        let has_booted = !t.rebooted
            || self.has_new_boot_id()
            || reason == Some(&Reason::RebootFailed)
            || t.rollback_outcome() == Some(RollbackOutcome::Failed);

        if !self.node.ready {
            Some("the node is not ready".into())
        } else if self.agent_outcome() != Outcome::Done {
            Some(self.agent_message("the update agent has not verified the host"))
        } else {
            (!has_booted).then(|| "the host has not rebooted".into())
        }
    }

    fn pending_checks(&self) -> Option<&str> {
        match self.node.health? {
            Verdict::Passed => None,
            Verdict::Waiting(checks) | Verdict::Unknown(checks) | Verdict::Failed(_, checks) => {
                Some(checks)
            }
        }
    }

    fn continue_checks(&self) -> NextStep {
        let checks = self.pending_checks();
        checks.map_or(CHECK_HEALTH, |checks| {
            self.report_wait(checks, CHECK_HEALTH)
        })
    }
}
