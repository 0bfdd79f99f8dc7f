//! The lock that prevents concurrent runs on one host.

use std::fs::File;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;

use rustix::fs::{FlockOperation, flock};

use crate::{Context as _, Error, Machine, Result};

/// An exclusive lock that allows only one run at a time on a host. The lock never becomes stale,
/// because the kernel releases the lock when the process exits for any reason.
#[derive(Debug)]
pub struct HostLock(File);

impl HostLock {
    /// The path of the lock file. The file is on a tmpfs, so a dry run makes no persistent change.
    pub const PATH: &'static str = "/run/smartup.lock";

    /// Acquires the exclusive host lock on the file at `path`, without blocking.
    ///
    /// # Errors
    /// Fails with `Refused` if another run holds the lock. Fails with `Failed` if the file cannot
    /// be opened or locked.
    pub fn acquire(machine: &Machine, path: &Path) -> Result<Self> {
        let mut options = File::options();
        options.create(true).write(true).truncate(false).mode(0o600);

        // The lock file holds no state, so creating the file does not count as a change.
        let file = machine
            .fs
            .path_for_read(path)
            .and_then(|real| options.open(real))
            .context(format!("cannot open lock file {}", path.display()))?;
        match flock(&file, FlockOperation::NonBlockingLockExclusive) {
            Ok(()) => Ok(Self(file)),
            Err(rustix::io::Errno::WOULDBLOCK) => Err(Error::refused(
                "another smartup operation is in progress on this host",
            )
            .hint(
                "wait for the other process to exit (`lslocks` shows its PID). Do not delete the \
                 lock file: the lock is released automatically",
            )),
            Err(e) => Err(e).context(format!("cannot lock {}", path.display())),
        }
    }
}

impl Drop for HostLock {
    /// Closing the file does not release the lock while a child process has a copy of the
    /// descriptor, which is the case between fork(2) and execve(2).
    fn drop(&mut self) {
        let _ = flock(&self.0, FlockOperation::Unlock);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ErrorKind;

    #[test]
    fn refuses_a_second_lock_until_the_first_is_released() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("lock");
        let first = HostLock::acquire(&Machine::local(), &path).unwrap();
        assert_eq!(
            HostLock::acquire(&Machine::local(), &path)
                .unwrap_err()
                .kind,
            ErrorKind::Refused
        );

        let _copy_in_a_child = first.0.try_clone().unwrap();
        drop(first);
        HostLock::acquire(&Machine::local(), &path).unwrap();
    }
}
