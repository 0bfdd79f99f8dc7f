//! The update agent's state files on the host's disk.

use std::path::{Path, PathBuf};

use jiff::SignedDuration;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use system::{Context as _, Error, ErrorKind, FileSystem, Host, Machine, Result, if_found};
use updates_api::{SeenUpdates, ServiceName, TransactionId};

use super::task::{HostTask, TaskLog, TaskUnit};

/// The record of the critical services that were running when an update transaction started.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct ServicesBefore {
    pub transaction: TransactionId,
    pub services: Vec<ServiceName>,
}

fn persistent_directory() -> PathBuf {
    Path::new(Host::STATE).join(Host::UPDATES)
}

fn volatile_directory() -> PathBuf {
    "/run/smartup".into()
}

pub(super) fn binary_path() -> PathBuf {
    persistent_directory().join("smartup")
}

fn progress_file(unit: TaskUnit) -> PathBuf {
    volatile_directory().join(format!("{}-progress", unit.as_str()))
}

fn vip_released_file() -> PathBuf {
    volatile_directory().join("vip-released")
}

fn journal_file(unit: TaskUnit) -> String {
    format!("{}-status.json", unit.as_str())
}

/// The state directories of the update agent on the host. Each file is replaced atomically and
/// synced together with its directory.
#[derive(Debug, Clone)]
pub(super) struct StateDir {
    files: FileSystem,
}

impl StateDir {
    pub(super) fn of(host: &Machine) -> Self {
        Self {
            files: host.fs.clone(),
        }
    }

    /// Creates the persistent and the volatile state directory if they are missing.
    ///
    /// # Errors
    /// Fails if a directory cannot be created.
    pub(super) fn create_directories(&self) -> Result<()> {
        for directory in [persistent_directory(), volatile_directory()] {
            self.files
                .create_dir_all(&directory)
                .context(format!("cannot create directory {}", directory.display()))?;
        }
        Ok(())
    }

    /// Deletes the update agent's persistent state directory on the host, including the contents.
    ///
    /// # Errors
    /// Fails if the directory cannot be removed.
    pub(super) fn clear(&self) -> Result<()> {
        let directory = persistent_directory();
        if_found(self.files.remove_dir_all(&directory))
            .map(drop)
            .context(format!("cannot remove {}", directory.display()))
    }

    fn read_json<T: DeserializeOwned>(&self, name: &str) -> Result<Option<T>> {
        self.read_file(&persistent_directory().join(name))
    }

    /// Reads a JSON state file. A file that cannot be parsed is renamed to `*.corrupt` and treated
    /// as missing.
    pub(super) fn read_or_quarantine<T: DeserializeOwned>(&self, name: &str) -> Result<Option<T>> {
        match self.read_json(name) {
            Err(e) if e.kind == ErrorKind::Invalid => {
                tracing::warn!("ignoring a corrupt state file: {}", e.chain());
                let path = persistent_directory().join(name);
                self.files
                    .rename(&path, path.with_extension("corrupt"))
                    .context(format!(
                        "cannot rename the corrupt state file {}",
                        path.display()
                    ))?;
                Ok(None)
            }
            other => other,
        }
    }

    /// Replaces a JSON file in the persistent state directory.
    pub(super) fn write_json<T: Serialize>(&self, name: &str, value: &T) -> Result<()> {
        self.create_directories()?;
        self.write_file(&persistent_directory().join(name), value)
    }

    /// Reads a JSON file that lasts until the next boot.
    pub(super) fn read_volatile<T: DeserializeOwned>(&self, name: &str) -> Result<Option<T>> {
        self.read_file(&volatile_directory().join(name))
    }

    /// Replaces a JSON file that lasts until the next boot.
    pub(super) fn write_volatile<T: Serialize>(&self, name: &str, value: &T) -> Result<()> {
        self.create_directories()?;
        self.write_file(&volatile_directory().join(name), value)
    }

    /// Returns the last task that was written for a task unit.
    ///
    /// # Errors
    /// Fails if the file cannot be read. The error kind is `Invalid` if the file cannot be parsed.
    pub(super) fn read_task(&self, unit: TaskUnit) -> Result<Option<HostTask>> {
        self.read_json(&format!("{}-task.json", unit.as_str()))
    }

    /// Writes the next task of a task unit to disk.
    ///
    /// # Errors
    /// Fails if the previous log cannot be read or the task cannot be written.
    pub(super) fn write_task(&self, unit: TaskUnit, task: &HostTask) -> Result<()> {
        // Quarantine a corrupt log. Otherwise, the task runner could not determine whether the task
        // has already started.
        self.read_or_quarantine::<TaskLog>(&journal_file(unit))?;
        self.write_json(&format!("{}-task.json", unit.as_str()), task)
    }

    /// Returns the log of a unit's last started task. If the persistent log has no result, prefers
    /// the volatile log of the same task.
    ///
    /// # Errors
    /// Fails if the persistent log cannot be read. The error kind is `Invalid` if that log cannot
    /// be parsed.
    pub(super) fn read_log(&self, unit: TaskUnit) -> Result<Option<TaskLog>> {
        let persistent: Option<TaskLog> = self.read_json(&journal_file(unit))?;
        let Some(TaskLog {
            task, result: None, ..
        }) = &persistent
        else {
            return Ok(persistent);
        };
        // An unreadable or corrupt volatile log is ignored.
        let volatile = self
            .read_file::<TaskLog>(&volatile_directory().join(journal_file(unit)))
            .ok()
            .flatten()
            .filter(|volatile| volatile.task == *task);
        Ok(volatile.or(persistent))
    }

    /// Writes the log of a task to the persistent state directory.
    ///
    /// # Errors
    /// Fails if the file cannot be written.
    pub(super) fn write_log(&self, unit: TaskUnit, journal: &TaskLog) -> Result<()> {
        self.write_json(&journal_file(unit), journal)
    }

    /// Writes the final log of a task. If the disk is full or faulty, falls back to `/run`, which
    /// lasts until the next boot. The fallback keeps a finished task from appearing interrupted.
    ///
    /// # Errors
    /// Fails if neither location is writable.
    pub(super) fn record_result(&self, unit: TaskUnit, journal: &TaskLog) -> Result<()> {
        self.write_log(unit, journal).or_else(|e| {
            tracing::warn!("{}", e.chain());
            self.write_file(&volatile_directory().join(journal_file(unit)), journal)
        })
    }

    /// Records that a unit's task made progress at the given host uptime.
    ///
    /// # Errors
    /// Fails if the file cannot be written.
    pub(super) fn record_progress(&self, unit: TaskUnit, uptime: SignedDuration) -> Result<()> {
        self.write_file(&progress_file(unit), &uptime)
    }

    /// Returns the host uptime at which a unit's task last made progress.
    pub(super) fn last_progress(&self, unit: TaskUnit) -> Option<SignedDuration> {
        self.read_file(&progress_file(unit)).ok().flatten()
    }

    /// Returns the services that were running at the start of the last transaction.
    ///
    /// # Errors
    /// Fails if the file cannot be read.
    pub(super) fn services_before(&self) -> Result<Option<ServicesBefore>> {
        self.read_or_quarantine("services.json")
    }

    /// Records which services are running at the start of a transaction.
    ///
    /// # Errors
    /// Fails if the file cannot be written.
    pub(super) fn record_services(&self, before: &ServicesBefore) -> Result<()> {
        self.write_json("services.json", before)
    }

    /// Returns the times at which each available update was first and last seen.
    ///
    /// # Errors
    /// Fails if the file cannot be read.
    pub(super) fn first_seen(&self) -> Result<SeenUpdates> {
        Ok(self
            .read_or_quarantine("first-seen.json")?
            .unwrap_or_default())
    }

    /// Records the times at which each available update was first and last seen.
    ///
    /// # Errors
    /// Fails if the file cannot be written.
    pub(super) fn record_first_seen(&self, seen: &SeenUpdates) -> Result<()> {
        self.write_json("first-seen.json", seen)
    }

    /// Returns true if the update agent stopped keepalived to release the VIP. A reboot clears this
    /// marker and starts keepalived.
    pub(super) fn is_vip_released(&self) -> bool {
        self.files.metadata(vip_released_file()).is_ok()
    }

    /// Creates or removes the marker file that records the release of the VIP.
    ///
    /// # Errors
    /// Fails if the marker file cannot be written or removed.
    pub(super) fn set_vip_released(&self, released: bool) -> Result<()> {
        self.create_directories()?;
        if released {
            self.files.write_atomically(vip_released_file(), b"", 0o600)
        } else {
            self.files.remove_file(vip_released_file())
        }
    }

    fn read_file<T: DeserializeOwned>(&self, path: &Path) -> Result<Option<T>> {
        let Some(file) = self.files.read_optional(path)? else {
            return Ok(None);
        };
        serde_json::from_slice(&file.content)
            .map(Some)
            .map_err(|e| Error::invalid(format!("cannot parse {}", path.display())).because(e))
    }

    fn write_file<T: Serialize>(&self, path: &Path, value: &T) -> Result<()> {
        let text =
            serde_json::to_vec(value).context("cannot serialize the state of the update agent")?;
        self.files.write_atomically(path, &text, 0o600)
    }
}

#[cfg(test)]
mod format_tests;
#[cfg(test)]
mod tests;
