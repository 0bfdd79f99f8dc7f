//! File locks that the kernel releases when the holding process exits for any reason.

use std::fs::File;
use std::io::ErrorKind;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use anyhow::{Context as _, Result};
use rustix::fs::{FlockOperation, flock};
use rustix::io::Errno;

/// An exclusive lock on a file, held until the value is dropped or the process exits.
#[derive(Debug)]
pub(crate) struct Lock {
    _file: File,
}

impl Lock {
    /// Creates and locks a file. Fails if the file already exists.
    pub(crate) fn on_new(path: &Path) -> Result<Self> {
        let file = File::options()
            .create_new(true)
            .write(true)
            .open(path)
            .with_context(|| format!("cannot create the lock {}", path.display()))?;
        flock(&file, FlockOperation::NonBlockingLockExclusive)
            .with_context(|| format!("cannot lock {}", path.display()))?;
        Ok(Self { _file: file })
    }

    /// Blocks until the lock is acquired. Creates the file if necessary.
    pub(crate) fn wait(path: &Path) -> Result<Self> {
        let file = File::options()
            .create(true)
            .truncate(false)
            .write(true)
            .open(path)
            .with_context(|| format!("cannot open the lock {}", path.display()))?;
        block(&file, path)?;
        Ok(Self { _file: file })
    }

    /// Blocks until the lock on an existing file is acquired. Returns `None` if the file does not
    /// exist, or was removed or replaced during the wait.
    pub(crate) fn wait_existing(path: &Path) -> Result<Option<Self>> {
        let Some(file) = existing(path)? else {
            return Ok(None);
        };
        block(&file, path)?;
        Ok(is_same_file(&file, path)?.then_some(Self { _file: file }))
    }

    /// Tries to lock an existing file without blocking. Returns `None` if the lock is already held,
    /// or if the file is missing or was replaced.
    pub(crate) fn attempt_existing(path: &Path) -> Result<Option<Self>> {
        let Some(file) = existing(path)? else {
            return Ok(None);
        };
        match flock(&file, FlockOperation::NonBlockingLockExclusive) {
            Ok(()) => Ok(is_same_file(&file, path)?.then_some(Self { _file: file })),
            Err(Errno::WOULDBLOCK) => Ok(None),
            Err(error) => Err(error).with_context(|| format!("cannot lock {}", path.display())),
        }
    }
}

fn existing(path: &Path) -> Result<Option<File>> {
    match File::options().write(true).open(path) {
        Ok(file) => Ok(Some(file)),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        Err(error) => {
            Err(error).with_context(|| format!("cannot open the lock {}", path.display()))
        }
    }
}

fn block(file: &File, path: &Path) -> Result<()> {
    loop {
        match flock(file, FlockOperation::LockExclusive) {
            Err(Errno::INTR) => {}
            result => return result.with_context(|| format!("cannot lock {}", path.display())),
        }
    }
}

/// Returns whether `path` still refers to the open `file`. Another file can have replaced the open
/// file.
fn is_same_file(file: &File, path: &Path) -> Result<bool> {
    let opened = file.metadata()?;
    match path.metadata() {
        Ok(current) => Ok((current.dev(), current.ino()) == (opened.dev(), opened.ino())),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(false),
        Err(error) => Err(error).with_context(|| format!("cannot stat {}", path.display())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lock_is_exclusive_and_released_on_drop() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("lock");
        assert!(
            Lock::attempt_existing(&path).unwrap().is_none(),
            "no file yet"
        );
        let held = Lock::on_new(&path).unwrap();
        assert!(Lock::on_new(&path).is_err());
        assert!(Lock::attempt_existing(&path).unwrap().is_none(), "held");
        drop(held);
        assert!(Lock::attempt_existing(&path).unwrap().is_some());
    }

    #[test]
    fn a_waiter_detects_a_replaced_lock_file() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("lock");
        let held = Lock::on_new(&path).unwrap();
        let waiting = existing(&path).unwrap().unwrap();
        std::fs::remove_file(&path).unwrap();
        let _next = Lock::on_new(&path).unwrap();
        drop(held);
        block(&waiting, &path).unwrap();
        assert!(!is_same_file(&waiting, &path).unwrap());
    }
}
