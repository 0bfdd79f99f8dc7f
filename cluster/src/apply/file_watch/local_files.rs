//! Detects changes of local files by polling. File system notifications are unreliable, because
//! editors replace files and network mounts send no events.

use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use derive_more::Display;
use system::{Context as _, Result};

use super::FileRevision;

/// The interval at which `apply --watch` polls the local cluster config and the files that it
/// references.
const POLL_INTERVAL: Duration = Duration::from_secs(2);

/// The metadata that distinguishes versions of a file: the inode, the size, and the modification
/// time in seconds and nanoseconds. `None` if the file does not exist.
type FileStamp = Option<(u64, u64, i64, i64)>;

/// A change source for `apply --watch` that polls a local cluster config and the files that the
/// config references.
#[derive(Display)]
#[display("{} and the files that it references", file.display())]
pub struct LocalFiles {
    file: PathBuf,
    /// The inode, size and modification time of each watched file, recorded when the cluster config
    /// was last loaded. Empty before the first load.
    seen: BTreeMap<PathBuf, FileStamp>,
}

impl LocalFiles {
    pub(super) fn new(file: &Path) -> Self {
        Self {
            file: file.to_owned(),
            seen: BTreeMap::new(),
        }
    }

    pub(super) fn next_change(&mut self) -> Result<Option<FileRevision>> {
        if !self.seen.is_empty() && self.stamps() == self.seen {
            return Ok(None);
        }
        self.seen = BTreeMap::from([(self.file.clone(), file_stamp(&self.file))]);
        let name = self.file.display();
        let id = system::FileSystem::local()
            .hash(&self.file)
            .context(format!("cannot read {name}"))?;
        let subject = self.file.file_name().unwrap_or_default().to_string_lossy();
        Ok(Some(FileRevision {
            id,
            subject: subject.into_owned(),
        }))
    }

    pub(super) fn watch_also(&mut self, paths: impl Iterator<Item = PathBuf>) {
        for path in paths {
            let stamp = file_stamp(&path);
            self.seen.insert(path, stamp);
        }
    }

    /// Waits until a file has changed and then stays unchanged for one poll interval. The delay
    /// avoids reading a partially written file.
    pub(super) async fn wait_for_change(&self) {
        let mut previous = self.seen.clone();
        loop {
            tokio::time::sleep(POLL_INTERVAL).await;
            let current = self.stamps();
            if current != self.seen && current == previous {
                return;
            }
            previous = current;
        }
    }

    fn stamps(&self) -> BTreeMap<PathBuf, FileStamp> {
        self.seen
            .keys()
            .map(|path| (path.clone(), file_stamp(path)))
            .collect()
    }
}

fn file_stamp(path: &Path) -> FileStamp {
    let meta = std::fs::metadata(path).ok()?;
    Some((meta.ino(), meta.size(), meta.mtime(), meta.mtime_nsec()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn returns_each_change_once() {
        let directory = tempfile::tempdir().unwrap();
        let [file, k3s] = ["cluster.yaml", "k3s"].map(|name| directory.path().join(name));
        std::fs::write(&file, "one").unwrap();
        let mut files = LocalFiles::new(&file);
        let first = files.next_change().unwrap().unwrap();
        assert_eq!(first.subject, "cluster.yaml");
        files.watch_also([k3s.clone()].into_iter());
        assert_eq!(files.next_change().unwrap(), None);

        std::fs::write(&file, "another").unwrap();
        files.wait_for_change().await;
        let second = files.next_change().unwrap().unwrap();
        assert_ne!(second.id, first.id);
        assert_eq!(files.next_change().unwrap(), None);

        // Only a referenced file changes.
        files.watch_also([k3s.clone()].into_iter());
        std::fs::write(&k3s, "a binary").unwrap();
        files.wait_for_change().await;
        assert_eq!(files.next_change().unwrap(), Some(second));
    }
}
