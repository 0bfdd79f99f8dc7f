//! The state of a task unit, and the results of its last task.

use jiff::{SignedDuration, Timestamp};
use updates_api::api::{Part, UpdateTransaction};

use crate::task::{HostTask, TaskKind, TaskLog, TaskOutput, TaskResult};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum TaskUnitState {
    /// The systemd unit of the task is starting, running or stopping.
    Running,
    /// The systemd unit of the task has failed, and no other task has been started since.
    Failed,
    /// The systemd unit of the task is inactive or does not exist.
    Inactive,
}

#[derive(Debug, Clone, Copy)]
pub(crate) struct TaskUnitSnapshot<'a> {
    pub task: Option<&'a HostTask>,
    pub journal: Option<&'a TaskLog>,
    pub unit: TaskUnitState,
    /// The host uptime at which the task last reported progress.
    pub last_progress: Option<SignedDuration>,
    /// True if the task file or the log cannot be parsed, because another version wrote the file or
    /// the disk is faulty.
    pub damaged: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum TaskState<'a> {
    /// The host task has been written to disk, but has not started and has changed nothing.
    NotStarted,
    Running,
    /// The host task has finished, and the task log contains this result.
    Ended(&'a TaskResult),
    /// The host task started, but was interrupted before writing a result.
    Died,
}

impl<'a> TaskUnitSnapshot<'a> {
    /// Returns the unit's last task and the state of that task, or `None` if there is no task.
    pub(crate) fn state(&self) -> Option<(&'a HostTask, TaskState<'a>)> {
        let task = self.task?;
        let state = match self.journal.filter(|j| j.task == task.at) {
            _ if self.unit == TaskUnitState::Running => TaskState::Running,
            None => TaskState::NotStarted,
            Some(TaskLog {
                result: Some(result),
                ..
            }) => TaskState::Ended(result),
            Some(TaskLog { result: None, .. }) => TaskState::Died,
        };
        Some((task, state))
    }

    pub(crate) fn is_running(&self) -> bool {
        self.unit == TaskUnitState::Running
    }

    pub(crate) fn running_download(&self) -> Option<&'a HostTask> {
        self.task
            .filter(|task| self.is_running() && matches!(task.action, TaskKind::Download { .. }))
    }

    /// Returns the time since a running task started or last reported progress.
    pub(super) fn time_without_progress(
        &self,
        task: &HostTask,
        uptime: SignedDuration,
    ) -> SignedDuration {
        uptime.saturating_sub(
            self.last_progress
                .map_or(task.uptime, |last_progress| last_progress.max(task.uptime)),
        )
    }

    pub(crate) fn is_hanging(&self, task: &HostTask, uptime: SignedDuration) -> bool {
        task.progress_timeout.is_some_and(|progress_timeout| {
            self.time_without_progress(task, uptime) > progress_timeout
        })
    }
}

/// Returns the inhibitor lock that stopped the last task from rebooting the host, if any.
pub(crate) fn inhibited_reboot(update: &TaskUnitSnapshot<'_>) -> Option<String> {
    match update.state()?.1 {
        TaskState::Ended(TaskResult::Done(TaskOutput::RebootInhibited { reason })) => {
            Some(reason.clone())
        }
        _ => None,
    }
}

/// Returns the start time of the last task if that task has ended and requires a new listing: an
/// installation, a repair, a rollback, a change of the default kernel, or a download that skipped
/// builds, which may have been replaced.
pub(crate) fn listing_outdated_at(update: &TaskUnitSnapshot<'_>) -> Option<Timestamp> {
    let (task, state) = update.state()?;
    let is_outdated = match task.action {
        TaskKind::Install { .. }
        | TaskKind::Recover { .. }
        | TaskKind::RollBack { .. }
        | TaskKind::SettleBoot
        | TaskKind::RestoreBoot => state != TaskState::Running,
        _ => matches!(state, TaskState::Ended(result) if result.has_skipped_packages()),
    };
    is_outdated.then_some(task.at)
}

/// Returns the part of the transaction whose installation was refused without changing the host.
pub(crate) fn refused_part(
    transaction: &UpdateTransaction,
    update: &TaskUnitSnapshot<'_>,
) -> Option<Part> {
    match update.state()? {
        (
            HostTask {
                action: TaskKind::Install { items, .. },
                transaction: task_transaction,
                ..
            },
            TaskState::Ended(TaskResult::Refused(_)),
        ) if task_transaction.as_ref() == Some(&transaction.id) => Some(items.part_kind()),
        _ => None,
    }
}

/// Returns the output of the transaction's download, if that download is the last task and
/// succeeded.
pub(crate) fn last_download<'a>(
    transaction: &UpdateTransaction,
    update: &TaskUnitSnapshot<'a>,
) -> Option<&'a TaskOutput> {
    match update.state()? {
        (task, TaskState::Ended(TaskResult::Done(found @ TaskOutput::Downloaded { .. })))
            if task.transaction.as_ref() == Some(&transaction.id) =>
        {
            Some(found)
        }
        _ => None,
    }
}
