//! Decisions about downloads, both ahead of an update and in the phase `Downloading`.

use updates_api::api::{DownloadProgress, DownloadRequest, Outcome};
use updates_api::{PackageId, TransactionId};

use super::{
    HostAction, Observed, TaskState, TaskUnitSnapshot, TaskUnitState, other_work, start_failure,
};
use crate::task::{TaskKind, TaskOutput, TaskResult, TaskUnit, shorten_text};

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum DownloadState<'a> {
    /// The download has not started, or was interrupted. The controller limits the total time.
    Due,
    Running,
    /// The download succeeded, and skipped these packages for these reasons.
    Done(&'a [PackageId], Option<String>),
    Failed(String),
}

/// Returns the state of the download with this ID. A task with another ID does not count.
pub(super) fn download_state<'a>(
    id: &TransactionId,
    update: &TaskUnitSnapshot<'a>,
) -> DownloadState<'a> {
    let Some((_, state)) = update.state().filter(|(task, _)| {
        matches!(task.action, TaskKind::Download { .. }) && task.transaction.as_ref() == Some(id)
    }) else {
        return DownloadState::Due;
    };
    match state {
        TaskState::Running => DownloadState::Running,
        TaskState::Ended(TaskResult::Done(TaskOutput::Downloaded {
            left_out, message, ..
        })) => DownloadState::Done(left_out, message.clone()),
        TaskState::Ended(TaskResult::Done(_)) => DownloadState::Done(&[], None),
        TaskState::Ended(TaskResult::Failed { reason, .. } | TaskResult::Refused(reason)) => {
            DownloadState::Failed(reason.clone())
        }
        TaskState::NotStarted if update.unit == TaskUnitState::Failed => {
            DownloadState::Failed(start_failure())
        }
        TaskState::NotStarted | TaskState::Died => DownloadState::Due,
    }
}

/// Returns true if a download is running that belongs to neither the transaction nor the request.
pub(super) fn has_abandoned_download(case: &Observed<'_>) -> bool {
    let current_id = match case.transaction {
        Some(transaction) => Some(&transaction.id),
        None => case.download.map(|request| &request.id),
    };
    case.update
        .running_download()
        .is_some_and(|task| task.transaction.as_ref() != current_id)
}

pub(super) fn download_ahead(case: &Observed<'_>, request: &DownloadRequest) -> Option<HostAction> {
    if download_state(&request.id, &case.update) != DownloadState::Due {
        return None;
    }
    match other_work(case) {
        Some(work) => work.action,
        None => Some(HostAction::StartTask {
            unit: TaskUnit::Update,
            action: TaskKind::Download {
                packages: request.packages.iter().cloned().collect(),
            },
            progress_timeout: None,
        }),
    }
}

/// Returns the progress of a download request for `status.download`. The progress is derived from
/// the task files, so that a restarted update agent reports the same value.
pub(crate) fn download_progress(
    request: &DownloadRequest,
    update: &TaskUnitSnapshot<'_>,
) -> DownloadProgress {
    let (outcome, message, skipped_packages) = match download_state(&request.id, update) {
        DownloadState::Due | DownloadState::Running => (Outcome::Running, None, Vec::new()),
        DownloadState::Done(skipped, message) => (Outcome::Done, message, skipped.to_vec()),
        DownloadState::Failed(reason) => (Outcome::Failed, Some(shorten_text(&reason)), Vec::new()),
    };
    DownloadProgress {
        id: request.id.clone(),
        outcome,
        message,
        skipped_packages,
    }
}
