//! The files of the update history, one per update.

use std::cmp::Reverse;
use std::path::{Path, PathBuf};
use std::{fs, io};

use jiff::Timestamp;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use serde::{Deserialize, Serialize};
use system::{Context as _, FileSystem, Result, resolve_in};
use updates_api::TransactionId;

use super::record::UpdateRecord;

/// Like the package manager's log, the history outlives `smartup disable` and `smartup reset`.
const DIRECTORY: &str = "/var/log/smartup/updates";
/// Size limit of the history in bytes: about 40,000 changes, and half of the limit for the result
/// of a job over SSH.
pub(super) const MAX_BYTES: u64 = 8 << 20;

/// The update history that a host stores.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct StoredHistory {
    /// The readable records.
    pub records: Vec<UpdateRecord>,
    /// An error message for each unreadable file or directory.
    pub errors: Vec<String>,
}

impl StoredHistory {
    /// Reads the history of the host whose root directory is `root`.
    pub fn read(root: &Path) -> Self {
        let mut history = Self::default();
        let files = list_files(root).unwrap_or_else(|e| {
            history.errors.push(e.chain());
            Vec::new()
        });

        for (path, _) in files {
            match read_record(&path) {
                Ok(record) => history.records.extend(record),
                Err(e) => history.errors.push(e.chain()),
            }
        }
        history
    }
}

fn read_record(path: &Path) -> Result<Option<UpdateRecord>> {
    FileSystem::local()
        .read_optional(path)?
        .map(|file| serde_json::from_slice(&file.content))
        .transpose()
        .context(format!("cannot parse {}", path.display()))
}

/// Returns the path and the size in bytes of each record, newest first.
fn list_files(root: &Path) -> Result<Vec<(PathBuf, u64)>> {
    let directory = resolve_in(root, Path::new(DIRECTORY));
    let context = || format!("cannot read directory {}", directory.display());
    let entries = match fs::read_dir(&directory) {
        Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        entries => entries.context(context())?,
    };

    let mut files = Vec::new();
    for entry in entries {
        let path = entry.context(context())?.path();
        if path.extension().is_some_and(|suffix| suffix == "json") {
            let metadata = fs::metadata(&path).context(context())?;
            let modified = metadata.modified().context(context())?;
            files.push((Reverse(modified), (path, metadata.len())));
        }
    }
    files.sort();
    Ok(files.into_iter().map(|(_, file)| file).collect())
}

/// Creates or edits the record of an update, and deletes the oldest records beyond [`MAX_BYTES`].
pub(super) fn edit_record(
    root: &Path,
    id: &TransactionId,
    edit: impl FnOnce(&mut UpdateRecord, Timestamp),
) -> Result<()> {
    let directory = resolve_in(root, Path::new(DIRECTORY));
    let path = directory.join(format!("{id}.json"));
    let now = Timestamp::now();
    let mut record = read_record(&path)?.unwrap_or_else(|| UpdateRecord::Unfinished {
        transaction: id.clone(),
        started_at: Time(now),
        changes: Vec::new(),
    });
    edit(&mut record, now);

    let mut line = serde_json::to_vec(&record).context("cannot serialize the record")?;
    line.push(b'\n');
    fs::create_dir_all(&directory)
        .context(format!("cannot create directory {}", directory.display()))?;
    FileSystem::local().write_atomically(&path, &line, 0o600)?;

    let mut total = 0;
    for (file, size) in list_files(root)? {
        total += size;
        // After the clock was set back, the new record appears to be the oldest.
        if total > MAX_BYTES && file != path {
            FileSystem::local().remove_file(&file)?;
        }
    }
    Ok(())
}
