//! The files of the update history, one per update.

use std::cmp::Reverse;
use std::path::{Path, PathBuf};

use config::K3sVersion;
use jiff::Timestamp;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use serde::{Deserialize, Serialize};
use system::{Context as _, Machine, Result};
use updates_api::{K3sUpdate, TransactionId};

use super::record::UpdateRecord;

/// Like the package manager's log, the history outlives `smartup disable` and `smartup reset`.
const DIRECTORY: &str = "/var/log/smartup/updates";
/// Size limit of the history in bytes: about 40,000 changes, and half of the limit for the result
/// of a job over SSH.
pub(super) const MAX_BYTES: u64 = 8 << 20;

#[derive(Debug, Default, Serialize, Deserialize)]
pub struct StoredHistory {
    pub records: Vec<UpdateRecord>,
    /// An error message for each unreadable file or directory.
    pub errors: Vec<String>,
}

impl StoredHistory {
    pub fn read(host: &Machine) -> Self {
        let mut history = Self::default();
        let files = list_files(host).unwrap_or_else(|e| {
            history.errors.push(e.chain());
            Vec::new()
        });

        for (path, _) in files {
            match read_record(host, &path) {
                Ok(record) => history.records.extend(record),
                Err(e) => history.errors.push(e.chain()),
            }
        }
        history
    }

    /// Returns the k3s releases that the operator has installed or has tried to install.
    pub fn k3s_releases(&self) -> Vec<K3sVersion> {
        self.records
            .iter()
            .flat_map(UpdateRecord::changes)
            .filter_map(|change| match K3sUpdate::of_package(change.to.as_ref()?)? {
                K3sUpdate::Release(release) => Some(release),
                K3sUpdate::Renewal => None,
            })
            .collect()
    }
}

fn read_record(host: &Machine, path: &Path) -> Result<Option<UpdateRecord>> {
    host.fs
        .read_optional(path)?
        .map(|file| serde_json::from_slice(&file.content))
        .transpose()
        .context(format!("cannot parse {}", path.display()))
}

/// Returns the path and the size in bytes of each record, newest first.
fn list_files(host: &Machine) -> Result<Vec<(PathBuf, u64)>> {
    let context = || format!("cannot read directory {DIRECTORY}");

    let mut files = Vec::new();
    for path in host.fs.entries(DIRECTORY)? {
        if path.extension().is_some_and(|suffix| suffix == "json") {
            let metadata = host.fs.metadata(&path).context(context())?;
            let modified = metadata.modified().context(context())?;
            files.push((Reverse(modified), (path, metadata.len())));
        }
    }
    files.sort();
    Ok(files.into_iter().map(|(_, file)| file).collect())
}

/// Creates or edits the record of an update, and deletes the oldest records beyond [`MAX_BYTES`].
pub(super) fn edit_record(
    host: &Machine,
    id: &TransactionId,
    edit: impl FnOnce(&mut UpdateRecord, Timestamp),
) -> Result<()> {
    let path = Path::new(DIRECTORY).join(format!("{id}.json"));
    let now = host.now();
    let mut record = read_record(host, &path)?.unwrap_or_else(|| UpdateRecord::Unfinished {
        transaction: id.clone(),
        started_at: Time(now),
        changes: Vec::new(),
        output: None,
    });
    edit(&mut record, now);

    let mut line = serde_json::to_vec(&record).context("cannot serialize the record")?;
    line.push(b'\n');
    host.fs
        .create_dir_all(DIRECTORY)
        .context(format!("cannot create directory {DIRECTORY}"))?;
    host.fs.write_atomically(&path, &line, 0o600)?;

    let mut total = 0;
    for (file, size) in list_files(host)? {
        total += size;
        // After the clock was set back, the new record appears to be the oldest.
        if total > MAX_BYTES && file != path {
            host.fs.remove_file(&file)?;
        }
    }
    Ok(())
}
