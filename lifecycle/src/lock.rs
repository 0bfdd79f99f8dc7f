//! The lock that prevents concurrent smartup runs on a host.

use std::path::Path;

use engine::{Host, HostLock, Result};

/// Acquires the lock that prevents concurrent smartup runs on this host. Returns `None` without
/// locking in a dry run, or if the user is not root.
///
/// # Errors
/// Returns `Refused` if another run holds the lock.
pub fn lock_host(host: &Host, dry_run: bool) -> Result<Option<HostLock>> {
    if host.facts.root && !dry_run {
        HostLock::acquire(host, Path::new(HostLock::PATH)).map(Some)
    } else {
        Ok(None)
    }
}
