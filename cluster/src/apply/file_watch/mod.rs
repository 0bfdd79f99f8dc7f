//! Watches cluster.yaml and returns its newest revision. The changes come from the file's Git
//! repository or from the local disk.

mod git_branch;
mod local_files;

use std::path::{Path, PathBuf};
use std::time::Duration;

use derive_more::Display;
use system::{Result, exponential_delay};
use tokio_util::sync::CancellationToken;

use git_branch::GitBranch;
use local_files::LocalFiles;

/// The interval at which `apply --watch` fetches the upstream Git branch of the cluster config.
pub const FETCH_INTERVAL: Duration = Duration::from_secs(30);

/// The initial delay and the maximum delay before `apply --watch` retries a failed change of the
/// cluster config.
const RETRY_DELAYS: [Duration; 2] = [Duration::from_secs(10), Duration::from_secs(600)];

/// A revision of the cluster config that `apply --watch` watches: a Git commit, or a version of a
/// local file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FileRevision {
    /// The ID of the config revision: the Git commit ID, or the SHA-256 digest of a local file.
    pub id: String,
    /// The subject of the config revision: the first line of the commit message, or the name of a
    /// local file.
    pub subject: String,
}

#[derive(Display)]
pub enum ChangeSource {
    /// The changes come from the upstream branch of the Git work tree that contains the watched
    /// file.
    Branch(GitBranch),
    /// The changes come from the local disk, because no upstream Git branch tracks the watched
    /// file.
    Files(LocalFiles),
}

impl ChangeSource {
    /// Selects the source for `file`: the upstream branch if a branch with an upstream tracks the
    /// file, and otherwise the local disk.
    ///
    /// # Errors
    /// Fails if the file is in a work tree and git fails.
    pub async fn of_file(file: &Path) -> Result<Self> {
        Ok(match GitBranch::of_file(file).await? {
            Some(branch) => Self::Branch(branch),
            None => Self::Files(LocalFiles::new(file)),
        })
    }

    /// Advances the file to the newest revision, and returns that revision. Returns `None` if that
    /// revision is `last`, or if `stop` interrupts the fetch.
    ///
    /// # Errors
    /// Fails if the work tree has uncommitted changes or commits that are not in the upstream
    /// branch. Such changes have an unknown origin and must not be applied. Also fails if the fetch
    /// fails or the file is unreadable.
    pub async fn next_change(
        &mut self,
        last: Option<&FileRevision>,
        stop: &CancellationToken,
    ) -> Result<Option<FileRevision>> {
        match self {
            Self::Branch(branch) => branch.next_change(last, stop).await,
            Self::Files(files) => files.next_change(),
        }
    }

    /// Adds `paths` to the watched files. Has no effect if the changes come from a Git branch.
    pub fn watch_also(&mut self, paths: impl Iterator<Item = PathBuf>) {
        if let Self::Files(files) = self {
            files.watch_also(paths);
        }
    }

    /// Waits until a local file changes or `timeout` has passed. For a Git branch, always waits for
    /// the full `timeout`.
    pub async fn wait(&self, timeout: Duration) {
        match self {
            Self::Branch(_) => tokio::time::sleep(timeout).await,
            Self::Files(files) => {
                let _ = tokio::time::timeout(timeout, files.wait_for_change()).await;
            }
        }
    }
}

/// Returns the delay before the next retry of a change that has failed `failures` times. The delay
/// doubles from 10s to at most 10 minutes.
pub fn retry_delay(failures: u32) -> Duration {
    let [first, longest] = RETRY_DELAYS;
    exponential_delay(first, longest, failures)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_retry_delay_doubles_up_to_a_maximum() {
        let seconds = [1, 2, 3, 7, 8, 1_000].map(|n| retry_delay(n).as_secs());
        assert_eq!(seconds, [10, 20, 40, 600, 600, 600]);
    }
}
