//! The last working state of the files that an unverified change has touched.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, MutexGuard, PoisonError};

use serde::{Deserialize, Serialize};

use crate::fs::checksum::sha256_hex;
use crate::fs::files::temporary_path;
use crate::{Context as _, Error, FileState, FileSystem, Result};

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct SavedFile {
    /// The state before the first change, or `None` if the file did not exist.
    #[serde(deserialize_with = "Option::deserialize")]
    pub before: Option<FileState>,
    /// The unit that reads the file.
    #[serde(deserialize_with = "Option::deserialize")]
    pub read_by: Option<String>,
    /// The checksums of the contents that the change has written.
    written: Vec<String>,
}

impl SavedFile {
    /// Returns false if a user or another operation, such as a token rotation, has since written
    /// the file. A rollback must not revert that write.
    pub fn has_written(&self, current: Option<&FileState>) -> bool {
        self.written.contains(&checksum(current))
    }
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct SavedState {
    /// The process that ran with the saved files.
    pub pid: u32,
    pub files: BTreeMap<PathBuf, SavedFile>,
}

/// Saves the previous state of each file that a step changes, for [`crate::restore_checkpoint`].
///
/// The journal leads back to the host without smartup. A checkpoint leads back to the last
/// configuration that worked, and survives interrupted runs until a run discards the checkpoint.
#[derive(Debug)]
pub struct Checkpoint {
    fs: FileSystem,
    path: PathBuf,
    /// The saved state, while changes are being recorded.
    recording: Mutex<Option<SavedState>>,
}

impl Checkpoint {
    pub(crate) fn new(fs: FileSystem, path: PathBuf) -> Self {
        Self {
            fs,
            path,
            recording: Mutex::default(),
        }
    }

    /// Returns true if the host has recorded changes that are neither verified nor rolled back.
    pub fn exists(&self) -> Result<bool> {
        self.fs.exists(&self.path)
    }

    /// Starts recording, and continues an existing checkpoint. `pid` is the process that runs with
    /// the present files. Writes nothing until the first change.
    ///
    /// # Errors
    /// Fails if an existing checkpoint is unreadable or corrupt.
    pub fn start_recording(&self, pid: u32) -> Result<()> {
        let files = BTreeMap::new();
        *self.recording() = Some(self.load()?.unwrap_or(SavedState { pid, files }));
        Ok(())
    }

    /// Excludes all later changes of this run from the checkpoint.
    pub fn stop_recording(&self) {
        *self.recording() = None;
    }

    /// Deletes the saved files, so that the present files count as working.
    pub fn discard(&self) -> Result<()> {
        self.stop_recording();
        self.fs.remove_file(temporary_path(&self.path))?;
        self.fs.remove_file(&self.path)
    }

    pub(crate) fn load(&self) -> Result<Option<SavedState>> {
        let text = self.fs.read_text(&self.path)?;
        let path = self.path.display();

        // The error of the parser could quote a secret.
        text.map(|text| serde_json::from_str(&text))
            .transpose()
            .map_err(|_| {
                Error::failed(format!("the saved configuration in {path} is corrupt")).hint(
                    format!(
                        "to continue without a rollback of the interrupted change, run `rm {path}`"
                    ),
                )
            })
    }

    /// Records that a file is about to change from `current` to content with the checksum `after`.
    pub(crate) fn save(
        &self,
        path: &Path,
        current: Option<&FileState>,
        after: &str,
        read_by: Option<&str>,
    ) -> Result<()> {
        let mut recording = self.recording();
        let Some(state) = recording.as_mut() else {
            return Ok(());
        };

        let earlier = state
            .files
            .remove(path)
            .filter(|file| file.has_written(current));
        let mut file = earlier.unwrap_or_else(|| SavedFile {
            before: current.cloned(),
            read_by: None,
            written: Vec::new(),
        });
        file.read_by = read_by.map(str::to_owned).or(file.read_by);
        file.written.push(after.to_owned());
        state.files.insert(path.to_owned(), file);

        let json = serde_json::to_vec(state).context("cannot serialize the previous files")?;
        self.fs.write_atomically(&self.path, &json, 0o600)
    }

    fn recording(&self) -> MutexGuard<'_, Option<SavedState>> {
        self.recording
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
    }
}

/// Returns the checksum of a file in the format of the journal, which is empty for a missing file.
pub(crate) fn checksum(file: Option<&FileState>) -> String {
    file.map_or_else(String::new, |file| sha256_hex(&file.content))
}
