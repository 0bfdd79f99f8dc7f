//! Records the version that set up this host, so that an older binary does not change the work of a
//! newer binary.

use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use system::version::{Build, newer_version_error, refuse_downgrade};
use system::{Context as _, Error, FileStep, Host, Machine, Result};

/// The format of all state that smartup stores on a host. Readers ignore unknown fields and journal
/// records, so an addition keeps the number. Increase the number if an older version would misread
/// the state.
const STATE_FORMAT: u32 = 1;

/// The content of `version.json`. Every later format must keep both fields.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct VersionRecord {
    /// The smartup version of the last setup of this host.
    version: String,
    /// The [`STATE_FORMAT`] of that version.
    format: u32,
}

impl VersionRecord {
    fn path() -> PathBuf {
        Path::new(Host::STATE).join("version.json")
    }

    /// Returns the step that records this binary's version. The step must precede the steps that
    /// store state or install the binary.
    pub(crate) fn write_step() -> Result<FileStep> {
        let record = Self {
            version: Build::own().version.to_owned(),
            format: STATE_FORMAT,
        };

        let text = serde_json::to_string(&record).context("cannot serialize version.json")?;
        Ok(FileStep::new(Self::path(), format!("{text}\n")).with_mode(0o600))
    }

    /// Checks that this binary can read the state on the host. If `installs_smartup` is true, also
    /// checks that the binary is not a downgrade. A host without a record passes.
    ///
    /// # Errors
    /// Refuses with [`system::ErrorReason::NewerVersion`]. Fails if the record is unreadable or corrupt.
    pub(crate) fn check(machine: &Machine, installs_smartup: bool) -> Result<()> {
        let path = Self::path();
        let Some(text) = machine.fs.read_text(&path)? else {
            return Ok(());
        };
        let Self { version, format } = serde_json::from_str(&text).map_err(|e| {
            Error::failed(format!("cannot parse {}", path.display()))
                .because(e)
                .hint("move the file to another directory. The next setup recreates the file")
        })?;

        if format > STATE_FORMAT {
            let problem = format!("cannot read the state format {format} of this host");
            return Err(newer_version_error(&problem, &version));
        }
        if installs_smartup {
            refuse_downgrade("this host", &version)?;
        }
        Ok(())
    }
}
