//! The preflight check for read-only file systems.

use std::path::Path;

use cluster::PreflightCheck;
use engine::{Context as _, Error, Machine, PreflightFinding, Result};

/// Checks that smartup can install `file`. An existing file only causes a warning, because most
/// runs do not change the file. Returns `None` if the file system is writable.
///
/// # Errors
/// Fails if the file or its file system cannot be inspected.
pub(super) fn check_writable(machine: &Machine, file: &Path) -> Result<Option<PreflightFinding>> {
    let mut existing = file;
    while !machine.fs.exists(existing)?
        && let Some(parent) = existing.parent()
    {
        existing = parent;
    }

    let name = file.display();
    let location = existing.display();
    let is_read_only = machine
        .is_read_only(existing)
        .context(format!("cannot read the mount options of {location}"))?;
    if !is_read_only {
        return Ok(None);
    }

    let hint = format!("remount the file system of {location} read-write");
    Ok(Some(if existing == file {
        let message = format!("{name} is on a read-only file system, and cannot be updated");
        PreflightFinding::warn(PreflightCheck::Writable, message, hint)
    } else {
        let message = format!("cannot install {name}: the file system is read-only");
        PreflightFinding::fail(PreflightCheck::Writable, &Error::failed(message).hint(hint))
    }))
}
