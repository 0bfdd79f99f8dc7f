//! Removes labs, including labs whose owner process has exited.
//!
//! The owner of a lab holds the lock in the lab's directory. The kernel releases the lock when the
//! owner exits for any reason. The next process that acquires the lock removes the lab, unless the
//! lab is marked as kept. Normally, the lab's reaper process acquires the lock immediately. If the
//! reaper was also killed, the process that starts the next lab does the cleanup.

use std::fs;
use std::path::Path;

use anyhow::{Context as _, Result};

use crate::layout::LabLayout;
use crate::paths;
use crate::sandbox::cgroup::Hierarchies;
use crate::sandbox::{disk, net, nspawn};
use crate::util::lock::Lock;

/// Acquires the lock that must be held while lab directories are created or scanned.
pub(crate) fn lock_all(state: &Path) -> Result<Lock> {
    Lock::wait(&state.join(".lock"))
}

/// Removes the labs whose owner process has exited, except labs that are marked as kept. Returns
/// the IDs of the removed labs.
pub fn collect() -> Result<Vec<String>> {
    let state = paths::state();
    if !state.exists() {
        return Ok(Vec::new());
    }
    let _all = lock_all(&state)?;
    let mut removed = Vec::new();
    for entry in fs::read_dir(&state).with_context(|| format!("cannot list {}", state.display()))? {
        let entry = entry?;
        if !entry.file_type()?.is_dir() {
            continue;
        }
        let layout = LabLayout::at(&entry.path())?;
        match Lock::attempt_existing(&layout.lock())? {
            Some(owner) if remove_unkept(&layout, &owner)? => removed.push(layout.id),
            Some(_) => {}
            // Either another process owns the lab, or the owner exited before acquiring the lock
            // and left an empty directory. Only an empty directory is removed.
            None => drop(fs::remove_dir(&layout.directory)),
        }
    }
    Ok(removed)
}

/// Waits until the owner of the lab in `directory` exits. Then removes the lab, unless the lab is
/// marked as kept.
pub fn reap(directory: &Path) -> Result<()> {
    let layout = LabLayout::at(directory)?;
    if let Some(owner) = Lock::wait_existing(&layout.lock())? {
        remove_unkept(&layout, &owner)?;
    }
    Ok(())
}

fn remove_unkept(layout: &LabLayout, owner: &Lock) -> Result<bool> {
    // If there is no plan, the owner exited before creating anything to keep.
    if layout.plan().is_ok_and(|plan| plan.kept) {
        return Ok(false);
    }
    remove(layout, owner)?;
    Ok(true)
}

/// Removes a lab whose lock the caller holds. Attempts every cleanup step, even if an earlier step
/// fails.
pub(crate) fn remove(layout: &LabLayout, _owner: &Lock) -> Result<()> {
    let results = [
        Hierarchies::of_machine().and_then(|groups| groups.remove_lab(&layout.id)),
        net::remove(layout),
        nspawn::remove(layout),
        disk::unmount(&layout.directory),
    ];
    results.into_iter().collect::<Result<()>>()?;
    // The directory is removed last, so that a later run can still find the remains after a
    // failure.
    disk::remove(&layout.directory)
}
