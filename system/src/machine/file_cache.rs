//! Keeps a value that was read from files until one of those files changes.

use std::collections::BTreeMap;
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use crate::{FileSystem, Machine, Result, if_found};

/// The time after which unchanged files are read again. The metadata can miss a change, for example a
/// second write of the same size within the resolution of the timestamps.
const TTL: Duration = Duration::from_mins(15);

/// Whether a caller accepts the value of an earlier read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CacheMode {
    /// Returns the earlier value if the metadata of its files is unchanged.
    Revalidate,
    /// Reads the files, and discards the earlier value. A safety decision must use this mode.
    Bypass,
}

/// The metadata that changes if a file is written or replaced, or if a directory gets other entries.
#[derive(Debug, PartialEq, Eq)]
struct Stamp {
    inode: (u64, u64),
    size: u64,
    changed: (i64, i64),
}

impl Stamp {
    /// Returns `None` for a missing file.
    fn of(fs: &FileSystem, path: &Path) -> io::Result<Option<Self>> {
        Ok(if_found(fs.metadata(path))?.map(|found| Self {
            inode: (found.dev(), found.ino()),
            size: found.size(),
            changed: (found.ctime(), found.ctime_nsec()),
        }))
    }
}

#[derive(Debug)]
struct Entry<T> {
    value: T,
    /// The uptime of the host at the read.
    read_at: Duration,
    sources: BTreeMap<PathBuf, io::Result<Option<Stamp>>>,
}

impl<T> Entry<T> {
    fn is_current(&self, fs: &FileSystem, uptime: Duration) -> bool {
        uptime < self.read_at + TTL
            && self.sources.iter().all(|(path, before)| {
                matches!((before, Stamp::of(fs, path)), (Ok(before), Ok(now)) if *before == now)
            })
    }
}

/// The last result of a function that only reads files. The cache records which paths the function
/// accesses, including directories and missing files.
///
/// The files in `/proc` and `/sys` change without a change of their metadata.
#[derive(Debug)]
pub struct FileCache<T>(Option<Entry<T>>);

impl<T> Default for FileCache<T> {
    fn default() -> Self {
        Self(None)
    }
}

impl<T: Clone> FileCache<T> {
    /// Returns the result of `read`, which must access all files through its argument.
    ///
    /// # Errors
    /// Fails if `read` fails. An error is never cached.
    pub fn get(
        &mut self,
        host: &Machine,
        mode: CacheMode,
        read: impl FnOnce(&Machine) -> Result<T>,
    ) -> Result<T> {
        let earlier = self.0.take();
        if mode == CacheMode::Bypass {
            return read(host);
        }

        let entry = match earlier {
            Some(entry) if entry.is_current(&host.fs, host.uptime()) => entry,
            _ => read_entry(host, read)?,
        };
        Ok(self.0.insert(entry).value.clone())
    }
}

fn read_entry<T>(host: &Machine, read: impl FnOnce(&Machine) -> Result<T>) -> Result<Entry<T>> {
    let sources = Arc::new(Mutex::new(BTreeMap::new()));
    let (fs, recorded) = (host.fs.clone(), Arc::clone(&sources));

    // The stamp precedes the first access, so a write during the read invalidates the entry.
    let record = move |access, path: &Path| {
        let mut sources = recorded.lock().unwrap_or_else(PoisonError::into_inner);
        let stamp = sources
            .entry(path.to_owned())
            .or_insert_with(|| Stamp::of(&fs, path));
        fs.intercept(access, path)
            .inspect_err(|e| *stamp = Err(e.kind().into()))
    };
    let mut observed = host.clone();
    observed.fs = observed.fs.with_interceptor(Arc::new(record));
    let value = read(&observed)?;

    let mut sources = sources.lock().unwrap_or_else(PoisonError::into_inner);
    Ok(Entry {
        value,
        read_at: host.uptime(),
        sources: std::mem::take(&mut sources),
    })
}

#[cfg(test)]
mod tests {
    use super::CacheMode::{Bypass, Revalidate};
    use super::*;
    use crate::Error;

    #[test]
    fn reads_again_only_after_a_change_or_on_request() {
        let root = tempfile::tempdir().unwrap();
        let host = Machine::at(root.path());
        let (mut cache, mut reads) = (FileCache::default(), 0);
        let mut get = |mode| {
            let text = cache.get(&host, mode, |host| {
                reads += 1;
                host.fs.read_text("/file")
            });
            (text.unwrap(), reads)
        };

        assert_eq!(get(Revalidate), (None, 1));
        assert_eq!(get(Revalidate), (None, 1));

        host.fs.write("/file", "a").unwrap();
        assert_eq!(get(Revalidate), (Some("a".into()), 2));
        host.fs.write_atomically("/file", b"b", 0o600).unwrap();
        assert_eq!(get(Revalidate), (Some("b".into()), 3));
        assert_eq!(get(Revalidate), (Some("b".into()), 3));
        assert_eq!(get(Bypass), (Some("b".into()), 4));
        assert_eq!(get(Revalidate), (Some("b".into()), 5));

        host.fs.remove_file("/file").unwrap();
        assert_eq!(get(Revalidate), (None, 6));
    }

    #[test]
    fn a_write_during_the_read_and_an_error_are_not_cached() {
        let root = tempfile::tempdir().unwrap();
        let host = Machine::at(root.path());
        let mut cache = FileCache::default();

        let raced = cache.get(&host, Revalidate, |observed| {
            let exists = observed.fs.exists("/file");
            host.fs.write("/file", "").unwrap();
            exists
        });
        assert!(!raced.unwrap());

        let failed = cache.get(&host, Revalidate, |_| Err(Error::failed("I/O error")));
        assert!(failed.is_err());
        let repeated = cache.get(&host, Revalidate, |host| host.fs.exists("/file"));
        assert!(repeated.unwrap());
    }

    #[test]
    fn an_entry_is_outdated_after_its_ttl_and_without_metadata() {
        let root = tempfile::tempdir().unwrap();
        let host = Machine::at(root.path());
        let entry = read_entry(&host, |host| host.fs.exists("/file")).unwrap();
        let failing = FileSystem::at(root.path())
            .with_interceptor(Arc::new(|_, _| Err(io::Error::other("EIO"))));

        assert!(entry.is_current(&host.fs, entry.read_at));
        assert!(!entry.is_current(&host.fs, entry.read_at + TTL));
        assert!(!entry.is_current(&failing, entry.read_at));
    }
}
