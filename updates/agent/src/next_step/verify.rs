//! Decisions in the phase `Verifying`, and the tasks that are repeated until they succeed.

use jiff::SignedDuration;
use updates_api::HostCommand;
use updates_api::api::Outcome;

use super::task_unit::{TaskState, TaskUnitState};
use super::{AgentStep, HostAction, TransactionView};
use crate::task::{InstallItems, TaskKind, TaskResult, TaskUnit};

/// The interval between attempts of a failing gate command, such as `healthCheckCommand`.
const GATE_RETRY_INTERVAL: SignedDuration = SignedDuration::from_secs(15);

impl TransactionView<'_> {
    pub(super) fn on_verifying(&self) -> AgentStep {
        let mut warning = None;
        if let Some((task, state)) = self.own_task() {
            match self.is_reboot_pending(task, state) {
                Ok(true) => return self.keep_running("waiting for a pending reboot"),
                Ok(false) => {}
                Err(reason) => warning = Some(reason),
            }

            match (&task.action, state) {
                (TaskKind::Download { .. }, TaskState::Running) => {
                    return self
                        .act_with("stopping the download", HostAction::Stop(TaskUnit::Update));
                }
                (_, TaskState::Running)
                    if self.observed.update.is_hanging(task, self.observed.uptime) =>
                {
                    return self.act_with(
                        "stopping an update task that is making no progress",
                        HostAction::Stop(TaskUnit::Update),
                    );
                }
                (TaskKind::Install { .. }, TaskState::Running) => {
                    return self.keep_running("waiting for the installation to finish");
                }
                (TaskKind::Recover { .. }, TaskState::Running) => {
                    return self.keep_running("repairing the interrupted installation");
                }
                (TaskKind::RollBack { .. }, TaskState::Running) => {
                    return self.keep_running("waiting for the rollback to finish");
                }
                (TaskKind::Command { .. }, TaskState::Running) => {
                    return self.keep_running("waiting for the requested host command to finish");
                }
                (
                    TaskKind::Install {
                        items: InstallItems::Packages(_),
                        ..
                    },
                    TaskState::Died,
                ) => return self.start_recovery(task.progress_timeout, None),
                (
                    TaskKind::Install {
                        items: InstallItems::K3s(update),
                        ..
                    },
                    TaskState::Died,
                ) => return self.start_recovery(task.progress_timeout, Some(update)),
                (TaskKind::Recover { k3s, .. }, TaskState::NotStarted)
                    if self.observed.update.unit != TaskUnitState::Failed =>
                {
                    return self.start_recovery(task.progress_timeout, k3s.as_ref());
                }
                // Attempt the repair only once, because the cause of the crash may crash the host
                // again.
                (TaskKind::Recover { .. }, TaskState::Died | TaskState::NotStarted) => {
                    warning = Some("cannot repair the interrupted installation".to_owned());
                }
                (TaskKind::Recover { .. }, TaskState::Ended(TaskResult::Failed { reason, .. })) => {
                    warning = Some(reason.clone());
                }
                _ => {}
            }

            // The controller rolls back a failed installation if the next check finds damage.
            let has_failed = matches!(
                (&task.action, state),
                (TaskKind::Recover { .. }, _)
                    | (
                        TaskKind::Install { .. },
                        TaskState::Ended(TaskResult::Failed { .. })
                    )
            );
            if has_failed && self.observed.listing_stale {
                return self.keep_running("checking the packages after the failed installation");
            }
        }

        if !self.observed.stopped_services.is_empty() {
            return self.keep_running(format!(
                "waiting for these services to start again after the update: {}",
                self.observed.stopped_services.join(", ")
            ));
        }

        let gate = self.observed.rules.health_check_command.as_ref();
        self.run_until_success(gate, "waiting for healthCheckCommand to succeed", warning)
    }

    /// Returns the next step for a gate command, which is repeated until the command succeeds. The
    /// step then reports the phase as done. `waiting` is the message until then. `warning` is the
    /// message of the final report.
    pub(super) fn run_until_success(
        &self,
        command: Option<&HostCommand>,
        waiting: &str,
        warning: Option<String>,
    ) -> AgentStep {
        let Some(command) = command else {
            return self.report(Outcome::Done, warning);
        };

        let gate_task = self.observed.check.state().filter(|(task, _)| {
            matches!(task.action, TaskKind::Gate { .. }) && self.is_current(task)
        });
        match gate_task {
            Some((_, TaskState::Ended(TaskResult::Done(_)))) => self.report(Outcome::Done, warning),
            Some((_, TaskState::Ended(TaskResult::Failed { reason, .. })))
                if !self.is_gate_retry_due() =>
            {
                self.keep_running(format!("{waiting}: {reason}"))
            }
            _ if self.observed.check.is_running()
                || (gate_task.is_some() && !self.is_gate_retry_due()) =>
            {
                self.keep_running(waiting)
            }
            _ => {
                let action = TaskKind::Gate {
                    command: command.clone(),
                };
                self.act_with(
                    waiting,
                    HostAction::StartTask {
                        unit: TaskUnit::Check,
                        action,
                        progress_timeout: None,
                    },
                )
            }
        }
    }

    fn is_gate_retry_due(&self) -> bool {
        self.observed.check.task.is_none_or(|task| {
            self.observed.uptime.saturating_sub(task.uptime) >= GATE_RETRY_INTERVAL
        })
    }
}
