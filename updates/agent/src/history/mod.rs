//! The update history on the host.
//!
//! The update agent records the requested builds before an installation, and the result of the
//! whole update at the end. In between, the task runner records the outcome of each build, because
//! the task runner outlives the operator. A history that cannot be written never blocks an update.

mod record;
mod store;
#[cfg(test)]
mod tests;

use std::time::Duration;

use system::{Context as _, Machine, Redactor, Result};
use updates_api::api::{NodeUpdate, Phase, RecordState, RollbackRecord, UpdateRun};
use updates_api::{K3sUpdate, PackageId, TransactionId};
use updates_packages::FindManager;

use super::node_runtime::{K3sHost, installed_version};

pub use self::record::UpdateRecord;
use self::record::{last_lines, limit_size, mark_rolled_back, settle};
pub use self::store::StoredHistory;
use self::store::edit_record;
use super::node_runtime::reconnect;
use super::task::{HostTask, InstallItems, TaskKind, TaskLog, cut_urls};

/// The timeout for listing the installed packages, which normally takes less than a second.
const QUERY_TIMEOUT: Duration = Duration::from_secs(30);

fn log_failure(result: Result<()>) {
    if let Err(e) = result {
        tracing::warn!("cannot write the update history: {}", e.chain());
    }
}

/// Records the requested builds if `action` installs packages.
pub(super) fn record_request(host: &Machine, object: &NodeUpdate, action: &TaskKind) {
    if let TaskKind::Install { items, .. } = action
        && let InstallItems::Packages(requested) = items
        && let Some(transaction) = &object.spec.transaction
    {
        let listing = object.status.as_ref().and_then(|s| s.packages.as_ref());
        let listed = listing.map_or(&[][..], |listing| &listing.available);
        log_failure(edit_record(host, &transaction.id, |record, now| {
            record.add_requested(requested, listed, now);
        }));
    }
}

/// Records the end of the package manager's `output` for an update, with secrets redacted. URLs
/// keep only their host.
pub(super) fn record_output(host: &Machine, id: Option<&TransactionId>, output: &str) {
    let Some(id) = id else { return };
    if output.is_empty() {
        return;
    }

    log_failure(Redactor::new().and_then(|redactor| {
        let redacted = redactor.redact(&cut_urls(output, &['/', '?']));
        edit_record(host, id, |record, _| {
            *record.output_mut() = Some(last_lines(&redacted).to_owned());
        })
    }));
}

/// Records the result of an update that is finishing. Copies the changes, and the output of a failed
/// update, from the host to the update's entry in `history`.
pub(super) fn record_result(host: &Machine, object: &NodeUpdate, history: &mut [UpdateRun]) {
    if let Some(transaction) = &object.spec.transaction
        && transaction.phase() == Phase::Finalizing
        && let Some(run) = history.iter_mut().find(|r| r.transaction == transaction.id)
    {
        // The flag remains set if the record is unreadable.
        run.changes_omitted = true;
        log_failure(edit_record(host, &transaction.id, |record, _| {
            run.changes = std::mem::take(record.changes_mut());
            run.changes_omitted = false;
            run.output = if run.failure.is_some() {
                record.output_mut().take()
            } else {
                None
            };
            *record = UpdateRecord::Finished(Box::new(run.clone()));
        }));
        limit_size(history);
    }
}

pub(super) fn record_rollback(host: &Machine, id: &TransactionId) {
    log_failure(updates_packages::rollback::records(host).and_then(|all| {
        all.iter()
            .filter(|rollback| rollback.transaction == *id)
            .try_for_each(|rollback| {
                edit_record(host, id, |record, _| {
                    mark_rolled_back(record.changes_mut(), &rollback.packages);
                })
            })
    }));
}

/// Marks the changes in `history` that a later rollback has undone.
pub(super) fn apply_rollbacks(history: &mut [UpdateRun], rollbacks: &[RollbackRecord]) {
    for record in rollbacks
        .iter()
        .filter(|r| r.state == RecordState::Restored)
    {
        if let Some(run) = history
            .iter_mut()
            .find(|run| run.transaction == record.transaction)
        {
            mark_rolled_back(&mut run.changes, &record.packages);
        }
    }
}

fn requested_k3s(action: &TaskKind) -> Option<PackageId> {
    match action {
        TaskKind::Install {
            items: InstallItems::K3s(K3sUpdate::Release(release)),
            ..
        }
        | TaskKind::Recover {
            k3s: Some(K3sUpdate::Release(release)),
            ..
        } => K3sUpdate::release_package(release).ok(),
        _ => None,
    }
}

/// Returns the release of this host's k3s binary, or `None` if the release is unknown.
async fn installed_k3s(host: &K3sHost) -> Option<PackageId> {
    let k3s = Box::pin(reconnect(host).rediscover()).await.ok()?;
    K3sUpdate::release_package(&installed_version(&k3s).await?).ok()
}

/// Records the current k3s release of this host if `task` replaces the release.
pub(super) async fn record_old_k3s(host: &K3sHost, task: &HostTask) {
    if let (Some(id), Some(release)) = (&task.transaction, requested_k3s(&task.action)) {
        let installed = installed_k3s(host).await.filter(|old| *old != release);
        log_failure(edit_record(host, id, |record, now| {
            let change = record.change_to(&release, now);
            change.from = change.from.take().or(installed);
        }));
    }
}

/// Records which builds this host has after an installation or a repair. If the host cannot be
/// queried, the outcomes remain unknown.
pub(super) async fn record_outcomes(
    host: &K3sHost,
    find_manager: FindManager<'_>,
    task: &HostTask,
    log: &TaskLog,
) {
    let Some(id) = &task.transaction else { return };
    let changes_packages = match &task.action {
        TaskKind::Install { items, .. } => matches!(items, InstallItems::Packages(_)),
        TaskKind::Recover { k3s, .. } => k3s.is_none(),
        _ => false,
    };

    if changes_packages {
        log_failure(record_packages(host, find_manager, id, log).await);
    } else if let Some(release) = requested_k3s(&task.action)
        && let Some(installed) = installed_k3s(host).await
    {
        log_failure(edit_record(host, id, |record, now| {
            settle(record.change_to(&release, now), installed == release, now);
        }));
    }
}

async fn record_packages(
    host: &Machine,
    find_manager: FindManager<'_>,
    id: &TransactionId,
    log: &TaskLog,
) -> Result<()> {
    let manager = find_manager(host)?;
    let installed = tokio::time::timeout(QUERY_TIMEOUT, manager.installed(host))
        .await
        .context("cannot list the installed packages")??;

    let attempted = log.transaction.clone().unwrap_or_default();
    edit_record(host, id, |record, now| {
        record.settle_packages(&attempted, &installed, now);
    })
}
