//! The durable records of the most recent updates of a host.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};
use system::{Context as _, Error, Machine, Result};
use updates_api::api::{
    MAX_NODE_PERIODS, MIN_KEPT_UPDATES, RecordState, RollbackRecord, RollbackTrigger,
};
use updates_api::{BootId, PackageId, TransactionId};

use super::boot::boot_id;
use super::partial::Obstacles;
use super::roles::Roles;
use super::rules::{is_rpm_kernel, names, outgoing_builds, previous_builds, reverse};
use crate::prepare::store;
use crate::{HostConfig, PackageTransaction};

pub(super) const DIRECTORY: &str = "/var/lib/smartup/package-rollback";
const FILE: &str = "records.json";
/// The number of interruptions after which only a command on the host resumes a rollback.
const MAX_INTERRUPTIONS: u8 = 4;
/// The limit of the API for a message, in characters.
const MAX_MESSAGE: usize = 1024;

#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Record {
    id: TransactionId,
    pub transaction: PackageTransaction,
    /// The release of the kernel that ran before the update.
    pub kernel: String,
    /// The boot in which the update was installed.
    pub installed_in: Option<BootId>,
    pub config: HostConfig,
    #[serde(default, skip_serializing_if = "Roles::is_empty")]
    pub roles: Roles,
    /// The builds that the package manager could not unpack or configure.
    pub failed: BTreeSet<PackageId>,
    /// The builds that the rollback leaves installed.
    pub kept: BTreeSet<PackageId>,
    /// The builds that an earlier, partial rollback has removed.
    undone: BTreeSet<PackageId>,
    /// True if an administrator has started the rollback.
    pub is_manual: bool,
    /// `Available` only means that no rollback has started. The package files can be missing.
    pub state: RecordState,
    pub message: Option<String>,
    pub trigger: Option<RollbackTrigger>,
    pub boot_id: Option<BootId>,
    /// The number of attempts to roll back that ended without a result.
    interruptions: u8,
    /// The packages to remove as soon as their kernel is no longer in use.
    pub deferred: BTreeSet<PackageId>,
}

impl Record {
    pub(super) fn new(id: TransactionId, kernel: String) -> Self {
        Self {
            id,
            transaction: PackageTransaction::default(),
            kernel,
            installed_in: None,
            config: HostConfig::default(),
            roles: Roles::default(),
            failed: BTreeSet::new(),
            kept: BTreeSet::new(),
            undone: BTreeSet::new(),
            is_manual: false,
            state: RecordState::Available,
            message: None,
            trigger: None,
            boot_id: None,
            interruptions: 0,
            deferred: BTreeSet::new(),
        }
    }

    /// Adds the changes of an attempt. Only the first attempt knows the original builds.
    pub(super) fn extend(&mut self, attempt: &PackageTransaction) {
        let known: BTreeSet<_> = self.transaction.packages().cloned().collect();
        let changes = attempt
            .changes
            .iter()
            .filter(|c| !known.contains(&c.to) && c.from.as_ref() != Some(&c.to));
        self.transaction.changes.extend(changes.cloned());
        self.transaction
            .removed
            .extend(attempt.removed.iter().cloned());
    }

    pub(super) fn start(&mut self, trigger: RollbackTrigger, is_manual: bool) {
        if self.state != RecordState::Running {
            self.trigger = Some(trigger);
        }
        self.state = RecordState::Running;
        self.message = None;
        self.is_manual = is_manual;
    }

    /// Returns the builds that an automatic rollback has left to an administrator.
    pub(super) fn manual_builds(&self) -> Vec<PackageId> {
        if self.is_manual {
            return Vec::new();
        }
        self.kept
            .iter()
            .filter(|build| self.roles.migrates_data(build))
            .cloned()
            .collect()
    }

    pub(super) fn end(&mut self, error: Option<&Error>) {
        self.state = error.map_or(RecordState::Restored, |_| RecordState::Failed);
        self.message = error.map(Error::chain).or(self.message.take());
        if error.is_none() && !self.kept.is_empty() {
            self.undone = &self
                .transaction
                .packages()
                .cloned()
                .collect::<BTreeSet<_>>()
                - &self.kept;
        }
    }

    /// Returns the part of the update that no rollback has undone. A later update may have installed
    /// the other builds again.
    pub(super) fn remaining_update(&self) -> PackageTransaction {
        let mut update = self.transaction.clone();
        update.changes.retain(|c| !self.undone.contains(&c.to));
        update
    }

    /// Counts an interrupted attempt, and refuses the next attempt at the limit. A rollback that
    /// crashes the host would otherwise run again in every boot.
    pub(super) fn admit_attempt(&mut self, trigger: RollbackTrigger) -> Result<()> {
        if self.state == RecordState::Running {
            self.interruptions = self.interruptions.saturating_add(1);
        }
        if self.interruptions < MAX_INTERRUPTIONS || trigger == RollbackTrigger::Local {
            return Ok(());
        }

        Err(Error::refused(format!(
            "the rollback was interrupted {} times, and might crash the host",
            self.interruptions
        ))
        .hint("to try again, run `smartup updates rollback --offline` on the host"))
    }

    /// Returns the packages that `rollback` cannot or must not restore.
    pub(super) fn obstacles(
        &self,
        host: &Machine,
        rollback: &PackageTransaction,
    ) -> Result<Obstacles> {
        let mut migrated = outgoing_builds(rollback);
        let mut boot_loaders = self.roles.enforced_loaders(host, &migrated);
        migrated.retain(|build| self.roles.migrates_data(build));
        if !boot_loaders.is_empty() && self.installed_in == Some(boot_id(host)?) {
            boot_loaders.clear();
        }

        Ok(Obstacles {
            missing: store::absent(host, &rollback.wanted)?,
            migrated,
            kernel: super::kernel::stuck(host, rollback, &self.kernel)?,
            boot_loaders,
            previous_kernel: self.kernel.clone(),
        })
    }

    /// Returns the status for the API, without the builds that later updates have `superseded`.
    fn status(&self, host: &Machine, superseded: &BTreeSet<PackageId>) -> Result<RollbackRecord> {
        let mut packages: BTreeSet<_> = self.transaction.packages().cloned().collect();
        let mut state = self.state;
        let mut message = self.message.clone();
        let mut missing = BTreeSet::new();

        if state == RecordState::Available {
            packages = &packages - superseded;
            let changes = reverse(&self.transaction, &packages);
            let obstacles = self.obstacles(host, &changes)?;
            let reasons = obstacles.describe();
            message = (!reasons.is_empty()).then(|| reasons.join("; "));

            let possible = obstacles.omit_from(&changes, true);
            if possible != changes && is_useless(&possible) {
                state = RecordState::Unavailable;
            } else {
                missing = &outgoing_builds(&changes) - &outgoing_builds(&possible);
                let automatic = obstacles.omit_from(&changes, false);
                if !obstacles.migrated.is_empty() && is_useless(&automatic) {
                    state = RecordState::ManualOnly;
                }
            }
        } else if state == RecordState::Restored {
            packages = &packages - &self.kept;
        }

        Ok(RollbackRecord {
            transaction: self.id.clone(),
            packages: packages.difference(&missing).cloned().collect(),
            missing: missing.into_iter().collect(),
            manual: self.manual_builds(),
            failed: self.failed.iter().cloned().collect(),
            state,
            message: message.as_deref().map(shorten),
            trigger: self.trigger,
            boot_id: self.boot_id.clone(),
        })
    }
}

/// The records of a host, starting with the oldest. The caller prevents concurrent changes.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct Records(Vec<Record>);

impl Records {
    pub(super) fn read(host: &Machine) -> Result<Self> {
        let path = format!("{DIRECTORY}/{FILE}");
        let Some(text) = host.fs.read_text(&path)? else {
            return Ok(Self::default());
        };

        serde_json::from_str(&text).map_err(|e| {
            Error::failed(format!("cannot parse {path}"))
                .because(e)
                .hint("delete the file to enable rollbacks of future updates")
        })
    }

    pub(super) fn find(&self, id: &TransactionId) -> Result<&Record> {
        self.0
            .iter()
            .find(|record| record.id == *id)
            .ok_or_else(|| Error::refused(format!("the host has no record of the update {id}")))
    }

    /// Adds or replaces `record`, and writes all records durably.
    pub(super) fn save(&mut self, host: &Machine, record: &Record) -> Result<()> {
        if let Some(known) = self.0.iter_mut().find(|known| known.id == record.id) {
            known.clone_from(record);
        } else {
            self.0.push(record.clone());
            self.forget_old();
        }
        self.write(host)
    }

    pub(super) fn write(&self, host: &Machine) -> Result<()> {
        let files = &host.fs;
        files
            .create_private_dir_all(DIRECTORY)
            .and_then(|()| files.sync_parent(DIRECTORY))
            .context(format!("cannot create {DIRECTORY}"))?;

        let json = serde_json::to_vec(self).context("cannot serialize the rollback records")?;
        files.write_atomically(format!("{DIRECTORY}/{FILE}"), &json, 0o600)
    }

    /// Keeps the last five records, and those of all updates in the same boot as the newest update. An
    /// update starts only on a node that works, so that boot is the last good boot.
    fn forget_old(&mut self) {
        let boot = self.0.last().and_then(|newest| newest.installed_in.clone());
        let is_done = |r: &Record| {
            r.state == RecordState::Restored && r.deferred.is_empty() && r.kept.is_empty()
        };

        while self.0.len() > MIN_KEPT_UPDATES {
            // The failed trials of a search must not displace the updates that are still installed. The
            // controller reads the records of a rollback before the next update starts.
            let done = self.0.iter().take(self.0.len() - 2).position(is_done);
            let has_booted = self
                .0
                .first()
                .is_some_and(|oldest| boot.is_none() || oldest.installed_in != boot);
            if done.is_none() && !has_booted && self.0.len() <= MAX_NODE_PERIODS {
                return;
            }
            self.0.remove(done.unwrap_or(0));
        }
    }

    /// Returns the builds that undo the updates that were installed in `boot`.
    pub(super) fn needed_since(&self, boot: &BootId) -> BTreeSet<PackageId> {
        self.0
            .iter()
            .filter(|record| {
                record.installed_in.as_ref() == Some(boot) && record.state != RecordState::Restored
            })
            .flat_map(|record| previous_builds(&record.transaction))
            .collect()
    }

    /// Returns the builds that each remaining rollback needs, starting with the newest update.
    pub(super) fn needed_builds(&self) -> impl Iterator<Item = BTreeSet<PackageId>> {
        let is_open = |r: &&Record| r.state != RecordState::Restored || !r.kept.is_empty();
        (self.0.iter().filter(is_open).rev()).map(|record| previous_builds(&record.transaction))
    }

    pub(super) fn with_deferred_packages(&self) -> Vec<Record> {
        self.0
            .iter()
            .filter(|r| r.state == RecordState::Restored)
            .filter(|r| !r.deferred.is_empty())
            .cloned()
            .collect()
    }

    /// Omits an update while later updates have replaced all of its packages.
    pub(super) fn statuses(&self, host: &Machine) -> Result<Vec<RollbackRecord>> {
        let mut statuses = Vec::new();
        let mut superseded = BTreeSet::new();
        for record in self.0.iter().rev() {
            statuses.insert(0, record.status(host, &superseded)?);

            // A retry installs the same builds as the failed attempt before it.
            superseded.extend(record.transaction.packages().cloned());
            if record.state != RecordState::Restored {
                superseded.extend(outgoing_builds(&record.transaction));
            }
        }

        statuses.retain(|status| !status.packages.is_empty());
        Ok(statuses)
    }
}

/// Returns true if `rollback` restores no package and leaves no kernel.
fn is_useless(rollback: &PackageTransaction) -> bool {
    rollback.changes.is_empty() && !rollback.removed.iter().any(is_rpm_kernel)
}

/// Returns a message that names the builds that a rollback leaves installed, if any.
pub(super) fn describe_kept(kept: &BTreeSet<PackageId>) -> Option<String> {
    (!kept.is_empty()).then(|| format!("the rollback does not include {}", names(kept).join(", ")))
}

pub(super) fn shorten(message: &str) -> String {
    message.chars().take(MAX_MESSAGE).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_stored_records_load_whole() {
        for sample in integration_formats::samples("rollback-records") {
            let root = sample.on_host("/var/lib/smartup/package-rollback/records.json");
            sample.assert_whole(&Records::read(&Machine::at(root.path())).unwrap());
        }
    }
}
