//! The preflight check for read-only file systems.

use std::path::Path;

use config::PreflightCheck;
use system::{Context as _, Error, Host, PreflightFinding, Result, Step, StepState};

/// Checks that `step` can install `file`. A read-only file that needs no change only causes a
/// warning. Returns `None` if the file system is writable.
///
/// # Errors
/// Fails if the file or its file system cannot be inspected.
pub(super) async fn check_writable(
    host: &Host,
    file: &Path,
    step: &dyn Step,
) -> Result<Option<PreflightFinding>> {
    let mut existing = file;
    while !host.fs.exists(existing)?
        && let Some(parent) = existing.parent()
    {
        existing = parent;
    }

    let name = file.display();
    let location = existing.display();
    let is_read_only = host
        .is_read_only(existing)
        .context(format!("cannot read the mount options of {location}"))?;
    if !is_read_only {
        return Ok(None);
    }

    let hint = format!("remount the file system of {location} read-write");
    Ok(Some(if step.check(host).await? == StepState::InSync {
        let message = format!("{name} is on a read-only file system, and cannot be updated");
        PreflightFinding::warn(PreflightCheck::Writable, message, hint)
    } else {
        let message = format!("cannot install {name}: the file system is read-only");
        PreflightFinding::fail(PreflightCheck::Writable, &Error::failed(message).hint(hint))
    }))
}
