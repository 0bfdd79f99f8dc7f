//! Decisions about boot checks, trial boots and rollbacks.

use updates_api::api::{Outcome, Phase, Reboots, TrialBootState, UpdateTransaction};

use super::{
    AgentStep, HostAction, Observed, TaskState, TaskUnitState, TransactionView, other_work,
    progress_report,
};
use crate::task::{BootTarget, TaskKind, TaskResult, TaskUnit};

/// Returns true if the timer of a trial boot runs although a reboot would disrupt workloads or
/// interrupt a rollback.
pub(super) fn must_stop_timer(observed: &Observed<'_>) -> bool {
    observed.trial_boot == Some(TrialBootState::Running)
        && observed.transaction.is_none_or(|t| {
            matches!(
                t.phase(),
                Phase::Confirming | Phase::Recovering | Phase::RollingBack | Phase::Finalizing
            )
        })
}

/// Returns the action that ends a trial whose transaction no longer exists.
pub(super) fn settle_abandoned_trial_boot(observed: &Observed<'_>) -> Option<HostAction> {
    let is_open = matches!(
        observed.trial_boot,
        Some(TrialBootState::Armed | TrialBootState::Disarmed)
    );
    let was_attempted = observed.update.task.is_some_and(|task| {
        task.action == TaskKind::SettleBoot && task.phase.is_none() && task.boot == *observed.boot
    });

    (is_open && !was_attempted && other_work(observed).is_none()).then_some(HostAction::StartTask {
        unit: TaskUnit::Update,
        action: TaskKind::SettleBoot,
        progress_timeout: None,
    })
}

/// Returns the kernel that the reboot of a transaction must start.
pub(super) fn boot_target(transaction: &UpdateTransaction) -> BootTarget {
    match (&transaction.kernel, transaction.limits) {
        _ if transaction.has_rollback() => BootTarget::Previous,
        (Some(kernel), Some(limits)) => BootTarget::New {
            kernel: kernel.clone(),
            trial_boot_seconds: limits.trial_boot_seconds,
        },
        _ => BootTarget::Default,
    }
}

impl TransactionView<'_> {
    /// Reports `Done` when the reboot blockers and the inhibitor locks in the status are current.
    pub(super) fn check_reboot(&self) -> AgentStep {
        let activity = "checking whether the host can boot";
        match self.own_task() {
            Some((task, _)) if task.rules != *self.observed.rules => {
                self.start_task(activity, TaskKind::CheckReboot)
            }
            _ => self.run_once(activity, TaskKind::CheckReboot),
        }
    }

    pub(super) fn on_rolling_back(&self, updates: &[updates_api::TransactionId]) -> AgentStep {
        let action = TaskKind::RollBack {
            updates: updates.to_vec(),
            requested: self
                .transaction
                .rollback_request()
                .and_then(|request| request.rollback.clone()),
        };
        self.run_once("restoring the previous packages", action)
    }

    /// Returns the step that selects the default kernel in `Finalizing`, until that task has ended.
    /// After a failure, the previous kernel stays the default.
    pub(super) fn settle_boot(&self) -> Option<AgentStep> {
        let is_needed = self.observed.holds_kernel || self.transaction.has_rollback();
        if self.transaction.phase() != Phase::Finalizing || !is_needed {
            return None;
        }

        // If the operator never reboots the host, the administrator's reboot must start the new kernel.
        let t = self.transaction;
        let action = if t.reboot == Reboots::Never && !t.packages.is_empty() && t.failure.is_none()
        {
            TaskKind::RestoreBoot
        } else {
            TaskKind::SettleBoot
        };

        let step = self.run_once("selecting the default kernel", action);
        (step.report.as_ref()?.outcome == Outcome::Running).then_some(step)
    }

    /// Runs an idempotent task in the current phase, and reports the result. The task runs again
    /// after a reboot, so that the task survives a power cut.
    fn run_once(&self, activity: &str, action: TaskKind) -> AgentStep {
        let Observed { update, uptime, .. } = *self.observed;
        let current = self.own_task().filter(|(task, _)| self.is_current(task));
        let Some((task, state)) = current else {
            return self.start_task(activity, action);
        };

        match state {
            TaskState::Running => {
                let at = self.time_ago(update.time_without_progress(task, uptime));
                AgentStep {
                    action: update
                        .is_hanging(task, uptime)
                        .then_some(HostAction::Stop(TaskUnit::Update)),
                    ..progress_report(Outcome::Running, Some(activity.into()), None, at)
                }
            }
            TaskState::Ended(TaskResult::Done(_)) => self.report(Outcome::Done, None),
            TaskState::Ended(TaskResult::Failed { reason, .. } | TaskResult::Refused(reason)) => {
                self.report(Outcome::Failed, Some(reason.clone()))
            }
            TaskState::Died => {
                let reason =
                    format!("the task was killed or stopped making progress while {activity}");
                self.report(Outcome::Failed, Some(reason))
            }
            TaskState::NotStarted if update.unit == TaskUnitState::Failed => self.not_started(),
            TaskState::NotStarted => self.start_task(activity, action),
        }
    }
}
