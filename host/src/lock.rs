//! The lock that prevents concurrent smartup runs on a host.

use std::path::Path;

use system::{Host, HostLock, Machine, Result};

/// Acquires the lock that prevents concurrent smartup runs on this host. Returns `None` without
/// locking in a dry run, or if the user is not root.
///
/// # Errors
/// Returns `Refused` if another run holds the lock.
pub fn lock_host(host: &Host, dry_run: bool) -> Result<Option<HostLock>> {
    if host.facts.root && !dry_run {
        lock_for_changes(host, HostLock::PATH)
    } else {
        Ok(None)
    }
}

/// Acquires the lock file at `path`. Returns `None` without locking in a dry run.
pub(crate) fn lock_for_changes(machine: &Machine, path: &str) -> Result<Option<HostLock>> {
    if machine.dry_run.is_active() {
        return Ok(None);
    }
    HostLock::acquire(machine, Path::new(path)).map(Some)
}
