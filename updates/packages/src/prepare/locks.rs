//! Waits for other package manager processes. While such a process works, the package database
//! looks damaged, and some commands fail instead of waiting.

use std::fs::{self, File};
use std::os::unix::fs::MetadataExt as _;
use std::time::Duration;

use rustix::process::{FlockType, fcntl_getlk};
use system::{Context as _, Error, Result};
use tokio::time::{Instant, sleep};

use crate::host_access::list_directory;
use crate::{HostAccess, PackageManager};

/// Maximum wait for another process. The node may already be drained, so the wait covers an
/// ordinary installation, but not a forgotten prompt.
const LOCK_TIMEOUT: Duration = Duration::from_secs(300);
const POLL_INTERVAL: Duration = Duration::from_millis(500);

const APT_LISTS_LOCK: &str = "/var/lib/apt/lists/lock";
const APT_LOCKS: [&str; 4] = [
    "/var/lib/dpkg/lock-frontend",
    "/var/lib/dpkg/lock",
    "/var/cache/apt/archives/lock",
    APT_LISTS_LOCK,
];
/// The transaction locks of rpm and dnf 5. dnf and zypper wait for their other locks themselves.
const RPM_LOCKS: [&str; 3] = [
    "/var/lib/rpm/.rpm.lock",
    "/usr/lib/sysimage/rpm/.rpm.lock",
    "/run/dnf/rpmtransaction.lock",
];
/// The lock file that pacman creates while changing packages and removes afterwards.
pub(crate) const PACMAN_LOCK: &str = "/var/lib/pacman/db.lck";

impl PackageManager {
    /// Waits up to 5 minutes until no other process is changing packages. The wait counts as
    /// progress in [`HostAccess::progress_mark`].
    ///
    /// # Errors
    /// Returns `Refused` after the timeout, and `Failed` if a lock cannot be queried.
    pub async fn wait_until_idle(self, host: &HostAccess) -> Result<()> {
        let locks: &[&str] = match self {
            Self::Apt => &APT_LOCKS,
            Self::Dnf4 | Self::Dnf5 | Self::Yum | Self::Zypper => &RPM_LOCKS,
            Self::Pacman => &[PACMAN_LOCK],
        };
        wait_for_locks(host, locks, LOCK_TIMEOUT).await
    }
}

/// Waits for another `apt-get update`. `DPkg::Lock::Timeout` does not apply to that lock.
pub(crate) async fn wait_for_apt_lists(host: &HostAccess) -> Result<()> {
    wait_for_locks(host, &[APT_LISTS_LOCK], LOCK_TIMEOUT).await
}

async fn wait_for_locks(host: &HostAccess, locks: &[&str], timeout: Duration) -> Result<()> {
    let started = Instant::now();
    while let Some(lock) = first_held(host, locks)? {
        host.record_progress();
        if started.elapsed() >= timeout {
            let message = format!("another package manager process holds the lock {lock}");
            return Err(Error::refused(message).hint(format!(
                "run `fuser -v {lock}` on the host to find the process"
            )));
        }

        sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

fn first_held<'a>(host: &HostAccess, locks: &[&'a str]) -> Result<Option<&'a str>> {
    for &lock in locks {
        let is_held = match lock {
            PACMAN_LOCK => is_open(host, lock)?,
            _ => is_locked(host, lock).context(format!("cannot query the lock {lock}"))?,
        };
        if is_held {
            return Ok(Some(lock));
        }
    }
    Ok(None)
}

/// Returns true if a process holds a write lock on the file (fcntl(2)). Acquires no lock.
fn is_locked(host: &HostAccess, path: &str) -> std::io::Result<bool> {
    match File::open(host.host_path(path)) {
        Err(e) if e.kind() == std::io::ErrorKind::NotFound => Ok(false),
        file => Ok(fcntl_getlk(file?, &FlockType::ReadLock.into())?.is_some()),
    }
}

/// Returns true if a process has the file open, as pacman does while holding a lock.
pub(crate) fn is_open(host: &HostAccess, path: &str) -> Result<bool> {
    let identity = |path| fs::metadata(path).map(|file| (file.dev(), file.ino()));
    let file = match identity(host.host_path(path)) {
        Err(e) if e.kind() == std::io::ErrorKind::NotFound => return Ok(false),
        file => file.context(format!("cannot query the lock {path}"))?,
    };

    // Processes exit and close files during the search.
    Ok(list_directory(&host.host_path("/proc"))?
        .iter()
        .flat_map(|process| list_directory(&process.path().join("fd")).unwrap_or_default())
        .any(|open| identity(open.path()).is_ok_and(|open| open == file)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_lasting_lock_is_neither_a_hang_nor_the_fault_of_a_package() {
        let root = tempfile::tempdir().unwrap();
        let host = HostAccess::through_prefix([], root.path());
        fs::create_dir_all(host.host_path("/var/lib/pacman")).unwrap();
        std::os::unix::fs::symlink("/proc", host.host_path("/proc")).unwrap();
        let _lock = File::create(host.host_path(PACMAN_LOCK)).unwrap();

        let before = host.progress_mark();
        let waited = wait_for_locks(&host, &[PACMAN_LOCK], Duration::ZERO).await;
        let error = waited.unwrap_err();
        assert!(error.left_host_unchanged() && updates_api::is_host_problem(&error.message));
        assert!(host.progress_mark().has_advanced_since(&before));
    }
}
