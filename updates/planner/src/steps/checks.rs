//! The steps that decide whether a node is fit to serve: `Verifying`, `Confirming` and `Recovering`.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use updates_api::api::{
    Change, DrainMode, FollowUp, Outcome, PeriodResult, Phase, Reason, RollbackOutcome, Step,
    TrialBootState, UpdateFailure, UpdateTransaction,
};
use updates_api::{FailedChecks, Fault, HealthResult, NodeCordon};

use super::route::{RETURN_TO_SERVICE, Route};
use super::timing::{HISTORY_TIMEOUT, settle_time};
use super::{ActiveUpdate, CHECK_HEALTH, RESTART_TIME, route, store, wait_until};
use crate::input::JobState;
use crate::plan::{NextStep, PlanAction};
use crate::watch::PERSON_DELAY;

impl ActiveUpdate<'_, '_> {
    pub(super) fn on_verifying(&self) -> NextStep {
        let problem = self.host_problem();
        let is_lasting = self.is_past_deadline() || self.quiet_time() >= RESTART_TIME;

        match (self.node.health, problem) {
            (Some(HealthResult::Passed), None) => self.after_verification(),
            // A workload is no reason to keep a node out of service.
            (Some(HealthResult::Failed(Fault::DaemonSet, _)), None)
                if self.transaction.is_broken() =>
            {
                self.after_verification()
            }
            (Some(HealthResult::Failed(Fault::DaemonSet, _)), Some(problem)) if is_lasting => {
                self.on_fault(Fault::Driver, &FailedChecks::unnamed(problem))
            }
            (Some(HealthResult::Failed(fault, checks)), _) => self.on_fault(*fault, checks),
            (None, _) => CHECK_HEALTH,
            // `healthCheckCommand` has no baseline, and may wait for a slow start like a driver.
            (_, Some(problem)) if is_lasting && self.node.ready => {
                self.on_fault(Fault::Driver, &FailedChecks::unnamed(problem))
            }
            (_, Some(problem)) if is_lasting => {
                self.on_fault(Fault::Component, &FailedChecks::unnamed(problem))
            }
            (Some(HealthResult::Passed), Some(problem)) => {
                self.report_wait(&problem, self.keep_waiting())
            }
            _ if self.is_past_deadline() => self
                .on_missing_result()
                .unwrap_or_else(|| self.await_repair(self.transaction.clone(), Route::default())),
            _ => self.continue_checks(),
        }
    }

    /// Rolls the update back, if possible, because a check that ran before the update cannot run at its
    /// deadline. Such a failure never bans a version. The last node that can run pods serves instead. Its
    /// result proves no version, and its watch repeats the checks.
    fn on_missing_result(&self) -> Option<NextStep> {
        let HealthResult::Unknown(checks) = self.node.health? else {
            return None;
        };
        if self.transaction.has_rollback() {
            return None;
        }
        if self.ctx.input.has_other_schedulable_node(self.node) {
            let failed = self.with_failure(self.health_failure(checks));
            return self.roll_back(failed, Change::Rollback);
        }

        let mut t = self.with_result(self.transaction.clone(), PeriodResult::Incomplete);
        if t.step == Step::Verifying {
            t.next = RETURN_TO_SERVICE.to_vec();
        }
        Some(self.next_step(t))
    }

    /// Returns the step of a node that has passed the checks before the uncordon.
    fn after_verification(&self) -> NextStep {
        if self.transaction.is_broken()
            && self.keeps_breaking()
            && self.node.cordon == NodeCordon::Ours
        {
            let message = format!(
                "the node failed again after its last uncordon; repair the node, and run `kubectl uncordon {}`",
                self.node.name()
            );
            return self.report_wait(&message, self.keep_waiting());
        }

        // A fault can be intermittent, so the checks do not replace the reboot of a rollback.
        if self.awaits_postponed_reboot() {
            return self.keep_waiting();
        }

        // An administrator may have repaired the node, so only a trial can clear the versions.
        if self.result() == PeriodResult::Unsteady && !self.has_harmed() {
            let message = "a check failed for minutes, and then passed without a rollback";
            let failed = self.failed(Reason::HealthCheckFailed, message);
            if failed.failure != self.transaction.failure {
                return self
                    .roll_back(failed.clone(), Change::Rollback)
                    .unwrap_or_else(|| self.restart_step(self.refuse_rollback(failed)));
            }
        }

        // A trial that has passed without a boot must also pass with a boot.
        if self.transaction.failure.is_none()
            && self.transaction.has_step(Phase::Rebooting)
            && !self.transaction.is_broken()
        {
            return self.next_step(self.transaction.clone());
        }

        if let Some(wait) = self.await_onset() {
            return wait;
        }

        let mut t = self.with_result(self.transaction.clone(), PeriodResult::NodePassed);
        t.next = RETURN_TO_SERVICE.to_vec();
        if self.may_precede_trial(&t) {
            let follow_up = Some(FollowUp::Trial);
            t.next.insert(1, Step::Finalizing { follow_up });
        }
        self.next_step(t)
    }

    pub(super) fn on_confirming(&self) -> NextStep {
        let t = self.transaction.clone();
        match self.trial_boot_state() {
            Some(TrialBootState::Disarmed) => self.next_step(t),
            Some(TrialBootState::Running) if self.is_past_deadline() => {
                self.await_repair(t, Route::default())
            }
            Some(TrialBootState::Running) => self.keep_waiting(),
            _ => self.follow(t, Route::default()),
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
            if self.ctx.spec.host.post_update_command.is_some()
                && self.agent_outcome() != Outcome::Done
            {
                return self.keep_waiting();
            }
        }

        if let Some(step) = self.follow_moves() {
            return step;
        }

        let is_changed = t.host_modified() || t.rebooted();
        if !is_changed && t.baseline.is_none() {
            return self.next_step(t.clone());
        }

        if let Some(t) = self.with_time_to_start() {
            return store(t);
        }

        // An alert is no evidence against the update, but the next node is a canary again.
        let alert = if t.failure.is_none()
            && self
                .tried_case()
                .is_none_or(|case| case.failure.period.workload.is_none())
        {
            self.ctx.alert_hold()
        } else {
            None
        };
        match (self.node.health, alert) {
            (None, _) => CHECK_HEALTH,
            (Some(HealthResult::Failed(Fault::DaemonSet, _)), _)
                if self.result().is_workload_failure() =>
            {
                self.next_step(t.clone())
            }
            (Some(HealthResult::Failed(fault, checks)), _) if is_changed => {
                self.on_fault(*fault, checks)
            }
            // The fault is on another node, whose rollback needs this update slot.
            (Some(HealthResult::Failed(Fault::Network, _)), _) => self.next_step(t.clone()),
            (Some(HealthResult::Passed), None) => match t.since.0.checked_add(settle_time(t)) {
                Ok(until) if self.ctx.now < until => self.report_wait(
                    "the end of the delay of the upgrade Plan",
                    wait_until(until),
                ),
                _ => self
                    .choose_moves()
                    .or_else(|| self.await_onset())
                    .unwrap_or_else(|| {
                        self.next_step(self.with_result(t.clone(), PeriodResult::Passed))
                    }),
            },
            _ if self.is_past_deadline() => self.on_missing_result().unwrap_or_else(|| {
                self.next_step(self.with_result(t.clone(), PeriodResult::Incomplete))
            }),
            (Some(HealthResult::Passed), Some((_, alert))) => {
                self.report_wait(&alert, self.keep_waiting())
            }
            _ => self.continue_checks(),
        }
    }

    /// Returns the transaction with a later deadline if a pod is still starting after half of the timeout. A slow
    /// start is neither a failure nor a pass, and the pod needs time to become ready afterwards.
    fn with_time_to_start(&self) -> Option<UpdateTransaction> {
        let (t, timeout) = (self.transaction, self.ctx.spec.timeouts.workloads.get());
        let is_waiting = matches!(self.node.health, Some(HealthResult::Waiting(_)));
        if !is_waiting || !self.is_overdue_by(-timeout / 2) || self.time_in_phase() >= PERSON_DELAY
        {
            return None;
        }

        let deadline = t.deadline.as_ref()?.0.checked_add(timeout / 2).ok()?;
        Some(UpdateTransaction {
            deadline: Some(Time(deadline)),
            ..t.clone()
        })
    }

    /// Returns the next step for a check that keeps failing. The pods leave the node at once, and
    /// the update fails when the patience ends.
    fn on_fault(&self, fault: Fault, checks: &FailedChecks) -> NextStep {
        if let Some(t) = self.with_onset() {
            return match ActiveUpdate::new(self.node, &t, self.ctx).on_fault(fault, checks) {
                step @ NextStep::Act(PlanAction::SetTransaction(_)) => step,
                _ => store(t),
            };
        }

        let t = self.transaction;
        let is_late = self.is_past_deadline()
            || [self.patience(fault), self.trial_patience(fault)]
                .into_iter()
                .flatten()
                .any(|patience| self.time_in_phase() >= patience);

        if !t.is_broken() {
            // A reboot clears what the bad version left in the kernel, such as packet filters.
            if (is_late || t.step == Step::Verifying) && self.may_reboot_for_rollback() {
                return self.follow(t.clone(), Route::reboot(DrainMode::Rollback));
            }
            if is_late {
                return self.on_failure(fault, checks);
            }
            if self.result() == PeriodResult::Pending && self.is_unexplained(fault) {
                return store(self.with_result(t.clone(), PeriodResult::Unsteady));
            }
        }

        // After the uncordon, the check may be waiting for a pod that needs this node.
        // A `Broken` node is drained once, and an administrator can then uncordon the node.
        let was_drained = t.is_broken() && t.remaining_pods.is_some();
        if t.step == Step::Verifying && self.needs_isolation() && !was_drained {
            let next = [
                route::drain(DrainMode::Isolation),
                t.steps().cloned().collect(),
            ]
            .concat();
            return self.next_step(UpdateTransaction { next, ..t.clone() });
        }

        if t.step == Step::Verifying && self.must_release_vip() && self.may_retry_release() {
            let next = std::iter::once(Step::ReleasingVip)
                .chain(t.steps().cloned())
                .collect();
            return self.next_step(UpdateTransaction { next, ..t.clone() });
        }

        let failed = self.with_failure(self.health_failure(checks));
        if t.is_broken() && failed.failure != t.failure {
            return store(failed);
        }
        self.report_wait(&checks.message, CHECK_HEALTH)
    }

    /// Returns true if the checks may start again after a release of the VIP. The VIP can keep returning, so
    /// an update stops trying at the timeout of its checks, and a `Broken` node doubles its pauses.
    fn may_retry_release(&self) -> bool {
        let Some(period) = self.transaction.periods.last() else {
            return false;
        };
        let age = self.ctx.now.duration_since(period.since.0);

        if self.transaction.is_broken() {
            self.ctx.now.duration_since(self.transaction.since.0) >= age / 2
        } else {
            age < self.ctx.spec.timeouts.verify.get()
        }
    }

    /// Fails the update, and starts the rollback if one is possible.
    pub(super) fn on_failure(&self, fault: Fault, checks: &FailedChecks) -> NextStep {
        let result = match fault {
            // The checks that had failed have passed, and the application does not change that.
            Fault::Application
                if self.transaction.rollback_outcome() == Some(RollbackOutcome::Succeeded) =>
            {
                PeriodResult::Incomplete
            }
            Fault::Application => PeriodResult::ApplicationFailed,
            Fault::DaemonSet if self.transaction.has_rollback() => PeriodResult::DaemonSetFailed,
            _ if self.transaction.step == Step::Recovering => PeriodResult::FailedInService,
            _ => result_of(fault),
        };
        let mut t = self.with_failed_check(self.health_failure(checks), result);

        if !t.has_rollback() {
            // An unplanned boot can expose a fault too, so the rollback and the trials repeat it.
            if let Some(period) = t.periods.first_mut() {
                period.booted |= self.has_booted_since(Some(period));
            }
            if let Some(step) = self.roll_back(t.clone(), Change::Rollback) {
                return step;
            }
            t = self.refuse_rollback(t);
        }

        if let Some(step) = self.roll_back_further(&t) {
            return step;
        }

        // The node passes its probes, so the node keeps serving the other applications.
        if matches!(fault, Fault::Application | Fault::DaemonSet) {
            t.next.retain(|step| RETURN_TO_SERVICE.contains(step));
            return self.next_step(t);
        }
        self.isolate_for_repair(t)
    }

    fn result(&self) -> PeriodResult {
        self.transaction
            .periods
            .last()
            .map_or(PeriodResult::Pending, |period| period.result)
    }

    /// Returns `t` with a new result of its current period. A failure is final.
    pub(super) fn with_result(
        &self,
        mut t: UpdateTransaction,
        result: PeriodResult,
    ) -> UpdateTransaction {
        let is_final = self.result().has_failed()
            || matches!(
                self.result(),
                PeriodResult::ChangeFailed | PeriodResult::ChangeRefused
            );
        let needs_watch = matches!(result, PeriodResult::Passed | PeriodResult::Incomplete)
            && t.failure.is_none()
            && self
                .tried_case()
                .is_some_and(|case| case.is_open() && case.time_to_fail.is_some());

        if let Some(period) = t.periods.last_mut()
            && !is_final
        {
            if result == PeriodResult::NodePassed {
                // A failure that has ended by itself was only a slow start.
                period.seconds_until_failure = None;
                period.check_seconds = period
                    .change
                    .rolls_back()
                    .then(|| self.time_in_phase().as_secs());
            }

            // A skipped probe proves no version.
            let is_incomplete = result == PeriodResult::Passed
                && !period.change.rolls_back()
                && t.baseline
                    .as_ref()
                    .is_some_and(|baseline| !baseline.has_all_probes());
            period.result = if needs_watch {
                PeriodResult::Watched
            } else if is_incomplete {
                PeriodResult::Incomplete
            } else {
                result
            };
        }
        t
    }

    /// Returns the transaction with a failure that is also the result of its current period.
    pub(super) fn with_failed_check(
        &self,
        failure: UpdateFailure,
        result: PeriodResult,
    ) -> UpdateTransaction {
        let mut t = self.with_result(self.with_failure(failure.clone()), result);
        if let Some(period) = t.periods.last_mut()
            && period.change.rolls_back()
            && period.result == result
        {
            period.failure = Some(failure);
        }
        t
    }

    /// Returns the reason why the host has not passed the checks of its update agent.
    fn host_problem(&self) -> Option<String> {
        if !self.node.ready {
            return Some("the node is not ready".into());
        }
        (self.agent_outcome() != Outcome::Done)
            .then(|| self.agent_message("the update agent has not verified the host"))
    }

    pub(super) fn pending_checks(&self) -> Option<&str> {
        match self.node.health? {
            HealthResult::Passed => None,
            HealthResult::Waiting(message) => Some(message),
            HealthResult::Unknown(checks) | HealthResult::Failed(_, checks) => {
                Some(&checks.message)
            }
        }
    }

    pub(super) fn continue_checks(&self) -> NextStep {
        let checks = self.pending_checks();
        checks.map_or(CHECK_HEALTH, |checks| {
            self.report_wait(checks, CHECK_HEALTH)
        })
    }
}

pub(super) fn result_of(fault: Fault) -> PeriodResult {
    match fault {
        Fault::Network => PeriodResult::NetworkFailed,
        Fault::Driver => PeriodResult::DriverFailed,
        Fault::Probe | Fault::Component => PeriodResult::NodeFailed,
        Fault::DaemonSet => PeriodResult::DaemonSetFailed,
        Fault::Application => PeriodResult::ApplicationFailed,
    }
}
