//! The marker files of the units that need a restart or a reload.

use std::path::{Path, PathBuf};

use crate::{Context as _, Machine, Result};

/// Marks `unit` as needing a restart or reload, because one of its files is about to change.
///
/// Call this function before the change, so that the next run still restarts the unit if this run
/// is killed. The marker is on a tmpfs, because a reboot also makes the unit read the new file.
///
/// # Errors
/// Fails if the marker cannot be written.
pub fn mark_changed(machine: &Machine, unit: &str) -> Result<()> {
    let marker = restart_marker(unit);
    let dir = marker.parent().unwrap_or(Path::new("/run"));
    machine
        .fs
        .create_dir_all(dir)
        .and_then(|()| machine.fs.write(&marker, ""))
        .context(format!("cannot write {}", marker.display()))
}

/// Returns the path of the marker file that indicates that `unit` needs a restart or reload.
/// [`mark_changed`] creates the file.
pub(crate) fn restart_marker(unit: &str) -> PathBuf {
    Path::new("/run/smartup/changed").join(unit)
}
