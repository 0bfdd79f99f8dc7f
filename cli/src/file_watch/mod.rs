//! Changes of cluster.yaml, one after the other: from the repository that it is in, or from the
//! disk.

mod git_branch;
mod local_files;

use std::fmt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use engine::Result;

use git_branch::GitBranch;
use local_files::LocalFiles;

/// Interval in which a branch is fetched.
pub const FETCH_INTERVAL: Duration = Duration::from_secs(30);

/// Pauses before a change is tried again that failed: the first one, and the longest.
const RETRY: [Duration; 2] = [Duration::from_secs(10), Duration::from_secs(600)];

/// One state of the file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FileRevision {
    /// Commit, or the file's SHA-256.
    pub id: String,
    /// First line of the commit's message, or the file's name.
    pub subject: String,
}

/// Source of a file's changes.
pub enum ChangeSource {
    /// Upstream of the branch whose work tree the file is in.
    Branch(GitBranch),
    /// Disk, for a file that is in no such work tree.
    Files(LocalFiles),
}

impl ChangeSource {
    /// The upstream branch, if there is one that has the file.
    ///
    /// # Errors
    /// When the file is in a work tree and git cannot be asked.
    pub async fn of_file(file: &Path) -> Result<Self> {
        Ok(match GitBranch::of_file(file).await? {
            Some(branch) => Self::Branch(branch),
            None => Self::Files(LocalFiles::new(file)),
        })
    }

    /// Gets to know what has changed elsewhere.
    ///
    /// # Errors
    /// When the repository cannot be reached.
    pub async fn fetch(&self) -> Result<()> {
        match self {
            Self::Branch(branch) => branch.fetch().await,
            Self::Files(_) => Ok(()),
        }
    }

    /// Brings the file to the change that follows the `last` one, and answers it; None = there is
    /// none yet. Without a `last` one the file is taken as it is.
    ///
    /// # Errors
    /// When it must not be applied as it is now, since nobody knows whose changes are in it.
    pub async fn next_change(
        &mut self,
        last: Option<&FileRevision>,
    ) -> Result<Option<FileRevision>> {
        match self {
            Self::Branch(branch) => branch.next_change(last).await,
            Self::Files(files) => files.next_change(),
        }
    }

    /// Returns true if the source had no later change than `revision` at the last fetch.
    pub async fn is_newest(&self, revision: &FileRevision) -> bool {
        match self {
            Self::Branch(branch) => branch.is_newest(revision).await,
            // Local files have no history, so every run reads the newest content.
            Self::Files(_) => true,
        }
    }

    /// Has changes of these files count, too, where changes come from the disk.
    pub fn watch_also(&mut self, paths: impl Iterator<Item = PathBuf>) {
        if let Self::Files(files) = self {
            files.watch_also(paths);
        }
    }

    /// Waits until there may be a change, and no longer than `limit`.
    pub async fn wait(&self, limit: Duration) {
        match self {
            Self::Branch(_) => tokio::time::sleep(limit).await,
            Self::Files(files) => {
                let _ = tokio::time::timeout(limit, files.wait_for_change()).await;
            }
        }
    }
}

impl fmt::Display for ChangeSource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Branch(branch) => branch.fmt(f),
            Self::Files(files) => files.fmt(f),
        }
    }
}

/// Pause before a change is tried again that has failed so many times.
pub fn retry_delay(failures: u32) -> Duration {
    let [first, longest] = RETRY;
    let doubled = 2_u32.saturating_pow(failures.saturating_sub(1));
    first.saturating_mul(doubled).min(longest)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_fails_is_tried_less_and_less_often() {
        let seconds = [1, 2, 3, 7, 8, 1_000].map(|n| retry_delay(n).as_secs());
        assert_eq!(seconds, [10, 20, 40, 600, 600, 600]);
    }
}
