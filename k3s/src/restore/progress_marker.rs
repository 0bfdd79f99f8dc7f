//! Stores the progress of a snapshot restore on the local disk.

use std::path::{Path, PathBuf};

use async_trait::async_trait;
use serde::{Deserialize, Serialize};
use system::{Context as _, Error, Host, Machine, Result, Step, StepState};

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RestoreMarker {
    /// The start time of the restore on this host, in seconds since the Unix epoch. The name of the
    /// archive directory contains this time.
    pub started_at: i64,
    #[serde(flatten)]
    pub stage: RestoreStage,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "stage", rename_all = "snake_case")]
pub enum RestoreStage {
    /// The restore stage in which k3s on this server is stopped until another server has restored
    /// the snapshot.
    Stopped,
    /// The restore stage in which this server's old etcd data is archived. Any current etcd data
    /// belongs to the restored cluster.
    Archived,
    /// The server has joined the restored cluster.
    Rejoined,
    /// This server is restoring the snapshot. The k3s cluster reset may already be running.
    Restoring {
        snapshot: PathBuf,
    },
    Restored {
        snapshot: PathBuf,
    },
}

impl RestoreMarker {
    /// Returns the path of the marker file that stores the progress of a snapshot restore on this
    /// host.
    pub fn path() -> PathBuf {
        Path::new(Host::STATE).join("restore.json")
    }

    /// Loads the restore marker. Returns `None` if no restore is in progress.
    ///
    /// # Errors
    /// Fails if the marker file cannot be read or parsed.
    pub fn load(machine: &Machine) -> Result<Option<Self>> {
        let path = Self::path();
        let Some(file) = machine.fs.read_optional(&path)? else {
            return Ok(None);
        };
        serde_json::from_slice(&file.content)
            .context(format!("cannot parse {}", path.display()))
            .map(Some)
            .map_err(|e| {
                e.hint(format!(
                    "run `rm {}`, then start the restore again",
                    path.display()
                ))
            })
    }

    /// Creates a marker for a restore that starts at the current time.
    pub fn begin_now(machine: &Machine, stage: RestoreStage) -> Self {
        Self {
            started_at: machine.now().as_second(),
            stage,
        }
    }

    /// Writes the restore marker to disk atomically.
    ///
    /// # Errors
    /// Fails if the marker file cannot be written.
    pub fn save(&self, machine: &Machine) -> Result<()> {
        let text = serde_json::to_vec(self)
            .map_err(|e| Error::failed("cannot serialize the restore progress").because(e))?;
        machine.fs.write_atomically(Self::path(), &text, 0o600)
    }

    /// Saves the restore marker with a new stage and the original start time.
    ///
    /// # Errors
    /// Fails if the marker file cannot be written.
    pub fn advance(self, machine: &Machine, stage: RestoreStage) -> Result<()> {
        Self { stage, ..self }.save(machine)
    }

    /// Deletes the marker file after the restore has finished on this host.
    ///
    /// # Errors
    /// Fails if the marker file cannot be removed.
    pub fn clear(machine: &Machine) -> Result<()> {
        machine.fs.remove_file(Self::path())
    }
}

/// The step that saves a [`RestoreMarker`] before a snapshot restore changes the host.
pub struct WriteMarkerStep(pub RestoreMarker);

#[async_trait(?Send)]
impl Step for WriteMarkerStep {
    fn name(&self) -> String {
        "restore progress file".into()
    }

    async fn check(&self, host: &Host) -> Result<StepState> {
        let is_saved = RestoreMarker::load(host)?.is_some_and(|marker| marker == self.0);
        Ok(if is_saved {
            StepState::InSync
        } else {
            StepState::drifted("record that a restore is in progress")
        })
    }

    async fn apply(&self, host: &Host) -> Result<()> {
        self.0.save(host)
    }
}
