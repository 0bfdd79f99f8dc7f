//! Decisions in the phase `Rebooting`.

use jiff::SignedDuration;
use updates_api::api::{Outcome, Step};

use super::task_unit::TaskState;
use super::{AgentStep, TransactionView, recovery};
use crate::task::{HostTask, TaskKind, TaskOutput, TaskResult};

/// The delay before a reboot is requested again if the host has not rebooted. systemd gives
/// services 90 seconds to stop.
const REBOOT_RETRY_DELAY: SignedDuration = SignedDuration::from_secs(150);
/// The time after which a requested reboot is no longer expected. A custom reboot command may delay
/// the reboot, e.g. with `shutdown -r +30`.
const PENDING_REBOOT_TIMEOUT: SignedDuration = SignedDuration::from_hours(1);

impl TransactionView<'_> {
    pub(super) fn on_rebooting(&self) -> AgentStep {
        let requesting = "requesting a reboot";
        let own_task = self.own_task();

        // Use the same reference as the controller, which is the boot ID at the time of the reboot
        // request.
        let before = self
            .transaction
            .boot_id()
            .or(own_task.map(|(task, _)| &task.boot));
        if before.is_some_and(|before| before != self.observed.boot) {
            return self.report(Outcome::Done, None);
        }

        let Some((
            HostTask {
                action: TaskKind::Reboot { command, .. },
                uptime,
                ..
            },
            state,
        )) = own_task.filter(|(task, _)| self.is_current(task))
        else {
            return self.start_reboot_task(requesting);
        };

        let (should_retry, message) = match state {
            TaskState::Running => (false, requesting.to_owned()),
            TaskState::Ended(TaskResult::Done(TaskOutput::RebootInhibited { reason })) => {
                return self.report(Outcome::Failed, Some(reason.clone()));
            }
            // The command may have scheduled a delayed reboot. Running the command again would
            // postpone the reboot further.
            TaskState::Ended(TaskResult::Done(_)) if command.is_some() => {
                (false, "waiting for the scheduled reboot".to_owned())
            }
            TaskState::Ended(TaskResult::Failed { reason, .. }) => (
                true,
                format!("the reboot request failed, will retry: {reason}"),
            ),
            TaskState::Ended(TaskResult::Refused(reason)) => {
                let message = format!("the host did not reboot: {reason}");
                return self.report(Outcome::Failed, Some(message));
            }
            _ => (true, requesting.to_owned()),
        };

        if should_retry && self.observed.uptime.saturating_sub(*uptime) >= REBOOT_RETRY_DELAY {
            self.start_reboot_task(requesting)
        } else {
            self.keep_running(message)
        }
    }

    fn start_reboot_task(&self, message: &str) -> AgentStep {
        self.start_task(
            message,
            TaskKind::Reboot {
                command: self.observed.rules.reboot_command.clone(),
                target: recovery::boot_target(self.transaction),
                // A graceful shutdown ends the operator's pods for good. An admission webhook that
                // waits for the uncordon could then reject their replacements forever.
                keeps_pods: matches!(self.transaction.step, Step::Rebooting { keeps_pods: true })
                    || self.transaction.limits.is_some_and(|l| l.only_server),
            },
        )
    }

    /// Returns true if a requested reboot is still expected. Returns an error message if the reboot
    /// request failed.
    pub(super) fn is_reboot_pending(
        &self,
        task: &HostTask,
        state: TaskState<'_>,
    ) -> Result<bool, String> {
        if !matches!(task.action, TaskKind::Reboot { .. }) || task.boot != *self.observed.boot {
            return Ok(false);
        }
        match state {
            TaskState::Running => Ok(true),
            TaskState::NotStarted
            | TaskState::Ended(TaskResult::Done(TaskOutput::RebootInhibited { .. })) => Ok(false),
            TaskState::Ended(TaskResult::Failed { reason, .. } | TaskResult::Refused(reason)) => {
                Err(format!("the host did not reboot: {reason}"))
            }
            TaskState::Ended(_) | TaskState::Died => {
                Ok(self.observed.uptime.saturating_sub(task.uptime) < PENDING_REBOOT_TIMEOUT)
            }
        }
    }
}
