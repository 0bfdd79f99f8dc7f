//! Waits for other package manager processes. While such a process works, the package database
//! looks damaged, and some commands fail instead of waiting.

use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::time::Duration;

use rustix::process::{FlockType, fcntl_getlk};
use system::{Context as _, Error, Machine, Result};
use tokio::time::{Instant, sleep};

use super::failure_cause::LockHeld;
use crate::PackageManager;

/// Maximum wait for another process. The node may already be drained, so the wait covers an
/// ordinary installation, but not a forgotten prompt.
pub(crate) const LOCK_TIMEOUT: Duration = Duration::from_secs(300);
const POLL_INTERVAL: Duration = Duration::from_millis(500);

impl dyn PackageManager + '_ {
    /// Waits up to 5 minutes until no other process is changing packages. The wait counts as
    /// progress in [`Machine::progress_mark`].
    ///
    /// # Errors
    /// Returns `Refused` after the timeout, and `Failed` if a lock cannot be queried.
    pub async fn wait_until_idle(&self, host: &Machine) -> Result<()> {
        wait_for_lock(host, || self.held_lock(host), LOCK_TIMEOUT).await
    }
}

/// Waits until `held_lock` returns no lock.
pub(crate) async fn wait_for_lock<'a>(
    host: &Machine,
    held_lock: impl Fn() -> Result<Option<&'a str>>,
    timeout: Duration,
) -> Result<()> {
    let started = Instant::now();
    while let Some(lock) = held_lock()? {
        host.record_progress();
        if started.elapsed() >= timeout {
            return Err(Error::refused("cannot use the package manager")
                .because(LockHeld(lock.to_owned()))
                .hint(format!(
                    "run `fuser -v {lock}` on the host to find the process"
                )));
        }

        sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

/// Returns the first of the files `locks` on which a process holds a write lock.
pub(crate) fn first_locked<'a>(host: &Machine, locks: &[&'a str]) -> Result<Option<&'a str>> {
    for &lock in locks {
        if is_locked(host, lock).context(format!("cannot query the lock {lock}"))? {
            return Ok(Some(lock));
        }
    }
    Ok(None)
}

/// Returns true if a process holds a write lock on the file (fcntl(2)). Acquires no lock.
fn is_locked(host: &Machine, path: &str) -> std::io::Result<bool> {
    match host.fs.open(path) {
        Err(e) if e.kind() == std::io::ErrorKind::NotFound => Ok(false),
        file => Ok(fcntl_getlk(file?, &FlockType::ReadLock.into())?.is_some()),
    }
}

/// Returns true if a process has the file open, as pacman does while holding a lock.
pub(crate) fn is_open(host: &Machine, path: &str) -> Result<bool> {
    let identity = |path: &Path| host.fs.metadata(path).map(|file| (file.dev(), file.ino()));
    let file = match identity(Path::new(path)) {
        Err(e) if e.kind() == std::io::ErrorKind::NotFound => return Ok(false),
        file => file.context(format!("cannot query the lock {path}"))?,
    };

    // Processes exit and close files during the search.
    Ok(host
        .fs
        .entries("/proc")?
        .iter()
        .flat_map(|process| host.fs.entries(process.join("fd")).unwrap_or_default())
        .any(|open| identity(&open).is_ok_and(|open| open == file)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_lasting_lock_is_neither_a_hang_nor_the_fault_of_a_package() {
        let host = Machine::local();
        let before = host.progress_mark();
        let error = wait_for_lock(&host, || Ok(Some("/run/lock")), Duration::ZERO)
            .await
            .unwrap_err();
        assert!(error.left_host_unchanged());
        assert_eq!(
            crate::failure_cause(&error),
            Some(updates_api::api::FailureCause::Locked)
        );
        assert!(host.progress_mark().has_advanced_since(&before));
    }
}
