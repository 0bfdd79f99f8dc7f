//! The steps of an update that record the baseline and compare the node with the baseline.

use jiff::SignedDuration;
use updates_api::NodeCordon;
use updates_api::Verdict;
use updates_api::api::{Outcome, Phase, Reason, RollbackOutcome, UpdateTransaction};

use super::{ActiveUpdate, HISTORY_TIMEOUT, recovery, settle_time, truncate_message, wait_until};
use crate::input::{AlertState, JobState};
use crate::plan::{NextStep, PlanAction};

/// Time without a report from the update agent after which a ready node is checked. The update
/// agent reports progress once a minute, and a node that is down becomes not ready within 50 s.
const SILENT_AGENT_DELAY: SignedDuration = SignedDuration::from_secs(75);

const CHECK_HEALTH: NextStep = NextStep::Act(PlanAction::CheckHealth);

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
                Reason::PrecheckTimedOut,
                &format!("cannot record what works before the update: {checks}"),
            ),
            _ => self.continue_checks(),
        }
    }

    /// Returns the next step while the update agent has not reported a new boot ID.
    pub(super) fn await_reboot(&self) -> NextStep {
        if self.is_past_deadline() {
            let message =
                self.with_failed_checks("timed out waiting for the host to return from the reboot");
            let mut t = self.failed(Reason::RebootFailed, &message);

            if self.has_watched(self.ctx.spec.timeouts.reboot.get() / 2) {
                if t.rollback.is_some() {
                    t = recovery::with_outcome(t, RollbackOutcome::Ineffective, Some(&message));
                } else {
                    t.fault_observed = true;
                }
            }
            return self.move_to(t, Phase::Broken);
        }
        self.await_agent()
    }

    /// Returns the next step while the update agent has not reported the end of the phase.
    ///
    /// An update can break the pod or the network of the update agent. Only the checks can then
    /// name the cause. The silence restarts when the node becomes ready, so that no probe pod delays
    /// the start of the update agent after a boot.
    pub(super) fn await_agent(&self) -> NextStep {
        let since = self.node.quiet_since.unwrap_or(self.ctx.now);
        let silence = self.ctx.now.duration_since(since).min(self.time_in_phase());
        if !self.node.ready || silence < SILENT_AGENT_DELAY {
            return self.keep_waiting();
        }

        match self.node.health {
            Some(Verdict::Failed(_, checks)) => self.report_wait(checks, CHECK_HEALTH),
            Some(Verdict::Passed) => self.keep_waiting(),
            _ => CHECK_HEALTH,
        }
    }

    /// Appends the checks that fail on a ready node to `message`.
    pub(super) fn with_failed_checks(&self, message: &str) -> String {
        match self.node.health {
            Some(Verdict::Failed(_, checks)) if self.node.ready => format!("{message}; {checks}"),
            _ => message.to_owned(),
        }
    }

    /// Returns the next step before the uncordon. A recorded failure is never cleared, because an
    /// administrator may have repaired the node.
    pub(super) fn verify_node(&self) -> NextStep {
        let other_problem = self.host_problem();
        let other_problem = other_problem.or_else(|| Some(self.alert_hold()?.1));
        if self.node.health == Some(&Verdict::Passed) && other_problem.is_none() {
            return self.after_verification();
        }

        self.after_timeout(self.node_failure()).unwrap_or_else(|| {
            match (other_problem, self.node.health) {
                (Some(problem), Some(Verdict::Passed)) => {
                    self.report_wait(&problem, self.keep_waiting())
                }
                (Some(problem), Some(Verdict::Waiting(_))) => {
                    self.report_wait(&problem, CHECK_HEALTH)
                }
                _ => self.continue_checks(),
            }
        })
    }

    /// Returns the next step from the uncordon until the workloads have recovered.
    pub(super) fn on_recovering(&self) -> NextStep {
        let t = self.transaction;
        if self.node.cordon == NodeCordon::Ours {
            return NextStep::Act(PlanAction::Uncordon);
        }

        // The post-update hooks come first, because they revert the pre-drain hooks.
        if t.phase == Phase::Recovering && self.time_in_phase() < HISTORY_TIMEOUT {
            let job = self.ctx.spec.post_update_job.as_ref();
            if job.is_some() && *self.job_state() == JobState::Running {
                return self.run_job(job);
            }
            let has_command = self.ctx.spec.host.post_update_command.is_some();
            if has_command && self.agent_outcome() != Outcome::Done {
                return self.keep_waiting();
            }
        }

        let failure = match self.node.health {
            Some(Verdict::Passed) => {
                return match t.since.0.checked_add(settle_time(t, self.ctx)) {
                    Ok(until) if self.ctx.now < until => {
                        self.report_wait("the end of settleTime", wait_until(until))
                    }
                    _ if t.rollback_outcome() == Some(RollbackOutcome::Restored) => {
                        let t = recovery::with_outcome(t.clone(), RollbackOutcome::Succeeded, None);
                        self.move_to(t, Phase::Finalizing)
                    }
                    _ => self.move_to(t.clone(), Phase::Finalizing),
                };
            }
            Some(Verdict::Failed(_, checks)) => Some(checks.clone()),
            _ => None,
        };
        self.after_timeout(failure)
            .unwrap_or_else(|| self.continue_checks())
    }

    /// Returns the evidence that the node is unhealthy, or `None` if there is no evidence yet.
    fn node_failure(&self) -> Option<String> {
        let is_firing = matches!(self.ctx.input.alerts, AlertState::Firing(_));
        let alerts = self.alert_hold().filter(|_| is_firing);

        match self.node.health? {
            Verdict::Waiting(_) => None,
            Verdict::Failed(_, checks) => Some(checks.clone()),
            Verdict::Passed | Verdict::Unknown(_) => {
                self.host_problem().or(alerts.map(|(_, message)| message))
            }
        }
    }

    /// Returns the step into a rollback or into `Broken`, or the step that records a later failure.
    /// Without a `failure`, the health is unknown. The node then needs attention, but the update
    /// has not failed.
    fn after_timeout(&self, failure: Option<String>) -> Option<NextStep> {
        if let Some(step) = failure
            .as_ref()
            .and_then(|checks| self.recover_from(checks))
        {
            return Some(step);
        }

        let t = self.transaction;
        let is_undecided = t.phase == Phase::Broken
            && t.failure
                .as_ref()
                .is_none_or(|f| crate::backoff::is_blocker(&f.reason));
        let is_observed = !matches!(self.node.health, None | Some(Verdict::Waiting(_)));

        match failure {
            Some(message) if self.is_past_deadline() || is_undecided => {
                Some(self.fail_with(Reason::HealthCheckFailed, &message, Phase::Broken))
            }
            None if self.is_past_deadline() && is_observed => {
                Some(self.move_to(t.clone(), Phase::Broken))
            }
            _ => None,
        }
    }

    /// Returns the reason why the host has not passed the checks of its update agent.
    pub(super) fn host_problem(&self) -> Option<String> {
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

    fn time_in_phase(&self) -> SignedDuration {
        self.ctx.now.duration_since(self.transaction.since.0)
    }
}
