//! The record of one update, and the part of the record that fits in a `NodeUpdate`.

use std::collections::BTreeSet;

use jiff::Timestamp;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use serde::{Deserialize, Serialize};
use updates_api::api::{AvailableUpdate, ChangeOutcome, SecurityFix, UpdateRun, VersionChange};
use updates_api::{PackageId, TransactionId};
use updates_packages::PackageTransaction;

/// Maximum number of changes in all history entries of a `NodeUpdate`. At about 200 bytes per
/// change, a thousand nodes take 20 MB in etcd.
const MAX_CHANGES_IN_STATUS: usize = 100;
/// Maximum size of the output in a record, in bytes: about 30 lines of a package manager.
const MAX_OUTPUT_BYTES: usize = 2048;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "state", rename_all_fields = "camelCase")]
pub enum UpdateRecord {
    Finished(Box<UpdateRun>),
    /// The update is in progress, or the operator was removed before the update finished.
    Unfinished {
        transaction: TransactionId,
        started_at: Time,
        changes: Vec<VersionChange>,
        /// Last lines that the package manager has printed, with secrets redacted.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        output: Option<String>,
    },
}

impl UpdateRecord {
    pub fn transaction(&self) -> &TransactionId {
        match self {
            Self::Finished(run) => &run.transaction,
            Self::Unfinished { transaction, .. } => transaction,
        }
    }

    /// Returns the end of a finished update, or the start of an unfinished update.
    pub fn time(&self) -> Timestamp {
        match self {
            Self::Finished(run) => run.finished_at.0,
            Self::Unfinished { started_at, .. } => started_at.0,
        }
    }

    /// Returns the result of the update, or `None` if the update has not finished.
    pub fn run(&self) -> Option<&UpdateRun> {
        match self {
            Self::Finished(run) => Some(run),
            Self::Unfinished { .. } => None,
        }
    }

    pub fn changes(&self) -> &[VersionChange] {
        match self {
            Self::Finished(run) => &run.changes,
            Self::Unfinished { changes, .. } => changes,
        }
    }

    pub(super) fn changes_mut(&mut self) -> &mut Vec<VersionChange> {
        match self {
            Self::Finished(run) => &mut run.changes,
            Self::Unfinished { changes, .. } => changes,
        }
    }

    /// Returns the last lines of the package manager, unless the update has succeeded.
    pub fn output(&self) -> Option<&str> {
        match self {
            Self::Finished(run) => run.output.as_deref(),
            Self::Unfinished { output, .. } => output.as_deref(),
        }
    }

    pub(super) fn output_mut(&mut self) -> &mut Option<String> {
        match self {
            Self::Finished(run) => &mut run.output,
            Self::Unfinished { output, .. } => output,
        }
    }

    /// Returns the change to the build `to`, and adds the change if necessary.
    pub(super) fn change_to(&mut self, to: &PackageId, now: Timestamp) -> &mut VersionChange {
        let changes = self.changes_mut();
        let known = changes.iter().position(|c| c.to.as_ref() == Some(to));
        let index = known.unwrap_or_else(|| {
            changes.push(VersionChange {
                from: None,
                to: Some(to.clone()),
                outcome: ChangeOutcome::Unknown,
                at: Time(now),
                security: None,
            });
            changes.len() - 1
        });
        &mut changes[index]
    }

    /// Adds the requested builds, with the details that disappear from `listed` after the
    /// installation.
    pub(super) fn add_requested(
        &mut self,
        requested: &BTreeSet<PackageId>,
        listed: &[AvailableUpdate<PackageId>],
        now: Timestamp,
    ) {
        for build in requested {
            let change = self.change_to(build, now);
            if let Some(update) = listed.iter().find(|update| update.name == *build) {
                change.from.clone_from(&update.installed);
                change.security = update.security.clone().map(|fix| SecurityFix {
                    since: update.fix_since().map(Time),
                    ..fix
                });
            }
        }
    }

    /// Sets the outcomes of the OS packages from the builds that are `installed` after the package
    /// manager has attempted `transaction`.
    pub(super) fn settle_packages(
        &mut self,
        transaction: &PackageTransaction,
        installed: &BTreeSet<PackageId>,
        now: Timestamp,
    ) {
        for attempted in &transaction.changes {
            let change = self.change_to(&attempted.to, now);
            change.from = attempted.from.clone().or(change.from.take());
        }

        let changes = self.changes_mut();
        for change in changes.iter_mut() {
            if let Some(to) = change.to.as_ref().filter(|to| !to.is_k3s_update()) {
                let is_installed = installed.contains(to);
                settle(change, is_installed, now);
            }
        }

        for removed in transaction.removed.difference(installed) {
            if !changes.iter().any(|c| c.from.as_ref() == Some(removed)) {
                changes.push(VersionChange {
                    from: Some(removed.clone()),
                    to: None,
                    outcome: ChangeOutcome::Removed,
                    at: Time(now),
                    security: None,
                });
            }
        }
    }
}

/// Sets the outcome of a change. A repair that confirms the outcome keeps the earlier time.
pub(super) fn settle(change: &mut VersionChange, is_installed: bool, now: Timestamp) {
    let outcome = if is_installed {
        ChangeOutcome::Installed
    } else {
        ChangeOutcome::NotInstalled
    };
    if change.outcome != outcome {
        change.outcome = outcome;
        change.at = Time(now);
    }
}

/// Marks the changes as undone whose new builds a rollback has `removed`.
pub(super) fn mark_rolled_back(changes: &mut [VersionChange], removed: &[PackageId]) {
    for change in changes {
        let is_removed = change.to.as_ref().is_none_or(|to| removed.contains(to));
        if is_removed && change.outcome != ChangeOutcome::NotInstalled {
            change.outcome = ChangeOutcome::RolledBack;
        }
    }
}

/// Returns the last complete lines of `output` that fit in a record.
pub(super) fn last_lines(mut output: &str) -> &str {
    while output.len() > MAX_OUTPUT_BYTES {
        output = output.split_once('\n').map_or("", |(_, rest)| rest);
    }
    output
}

/// Limits the size of `history`, which starts with the newest update. Only the newest output
/// remains. Within an update, security fixes take precedence over other changes.
pub(super) fn limit_size(history: &mut [UpdateRun]) {
    let with_output = history.iter_mut().filter(|run| run.output.is_some());
    for older in with_output.skip(1) {
        older.output = None;
    }

    let mut room = MAX_CHANGES_IN_STATUS;
    for run in history {
        if run.changes.len() > room {
            run.changes.sort_by_key(|change| change.security.is_none());
            run.changes.truncate(room);
            run.changes_omitted = true;
        }
        room -= run.changes.len();
    }
}
