//! The durable records of the most recent updates of a host.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};
use system::{Context as _, Error, Machine, Result};
use updates_api::api::{RecordState, RollbackRecord, RollbackTrigger};
use updates_api::{BootId, PackageName, TransactionId};

use super::rules::{manual_only, outgoing_builds, previous_builds, reverse};
use crate::prepare::store;
use crate::{ConfigFiles, PackageTransaction};

pub(super) const DIRECTORY: &str = "/var/lib/smartup/package-rollback";
const FILE: &str = "records.json";
const MAX_RECORDS: usize = 5;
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
    /// The configuration files before the update.
    pub conffiles: ConfigFiles,
    /// `Available` only means that no rollback has started. The package files can be missing.
    pub state: RecordState,
    pub message: Option<String>,
    pub trigger: Option<RollbackTrigger>,
    pub boot_id: Option<BootId>,
    /// The number of attempts to roll back that ended without a result.
    interruptions: u8,
    /// The packages to remove as soon as their kernel is no longer in use.
    pub deferred: BTreeSet<PackageName>,
}

impl Record {
    pub(super) fn new(id: TransactionId, kernel: String) -> Self {
        Self {
            id,
            transaction: PackageTransaction::default(),
            kernel,
            conffiles: ConfigFiles::new(),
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

    pub(super) fn start(&mut self, trigger: RollbackTrigger, deferred: BTreeSet<PackageName>) {
        if self.state != RecordState::Running {
            self.trigger = Some(trigger);
        }
        self.state = RecordState::Running;
        self.message = None;
        self.deferred = deferred;
    }

    pub(super) fn end(&mut self, error: Option<&Error>) {
        self.state = error.map_or(RecordState::Restored, |_| RecordState::Failed);
        self.message = error.map(Error::chain);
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

    /// Returns the status for the API, without the builds that later updates have `superseded`.
    fn status(&self, host: &Machine, superseded: &BTreeSet<PackageName>) -> Result<RollbackRecord> {
        let mut packages: BTreeSet<_> = self.transaction.packages().cloned().collect();
        let mut state = self.state;
        let mut message = self.message.clone();

        if state == RecordState::Available {
            packages = &packages - superseded;
            let changes = reverse(&self.transaction, &packages);
            if let Some(reason) = missing_files(host, &changes.wanted)? {
                state = RecordState::Unavailable;
                message = Some(reason);
            } else if let Some(reason) = manual_only(&changes) {
                state = RecordState::ManualOnly;
                message = Some(reason);
            }
        }

        Ok(RollbackRecord {
            transaction: self.id.clone(),
            packages: packages.into_iter().collect(),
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
        let found = self.0.iter().find(|record| record.id == *id);
        found.ok_or_else(|| Error::refused(format!("the host has no record of the update {id}")))
    }

    /// Adds or replaces `record`, and writes all records durably.
    pub(super) fn save(&mut self, host: &Machine, record: &Record) -> Result<()> {
        match self.0.iter_mut().find(|known| known.id == record.id) {
            Some(known) => known.clone_from(record),
            None => self.0.push(record.clone()),
        }
        self.0.drain(..self.0.len().saturating_sub(MAX_RECORDS));

        let files = &host.fs;
        files
            .create_private_dir_all(DIRECTORY)
            .and_then(|()| files.sync_parent(DIRECTORY))
            .context(format!("cannot create {DIRECTORY}"))?;

        let json = serde_json::to_vec(self).context("cannot serialize the rollback records")?;
        files.write_atomically(format!("{DIRECTORY}/{FILE}"), &json, 0o600)
    }

    /// Returns the builds that each remaining rollback needs, starting with the newest update.
    pub(super) fn needed_builds(&self) -> impl Iterator<Item = BTreeSet<PackageName>> {
        let open = self.0.iter().filter(|r| r.state != RecordState::Restored);
        open.rev()
            .map(|record| previous_builds(&record.transaction))
    }

    pub(super) fn with_deferred_packages(&self) -> Vec<Record> {
        let restored = self.0.iter().filter(|r| r.state == RecordState::Restored);
        restored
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

/// Returns a message that lists the `builds` that the store lacks, if any.
pub(super) fn missing_files(
    host: &Machine,
    builds: &BTreeSet<PackageName>,
) -> Result<Option<String>> {
    let stored = store::sizes(host, builds)?;
    let missing = builds.iter().filter(|build| !stored.contains_key(build));
    let missing: Vec<_> = missing.map(ToString::to_string).collect();
    Ok((!missing.is_empty())
        .then(|| format!("the host has no package file for {}", missing.join(", "))))
}

pub(super) fn shorten(message: &str) -> String {
    message.chars().take(MAX_MESSAGE).collect()
}
