//! The step that creates a symbolic link.

use std::path::{Path, PathBuf};

use async_trait::async_trait;

use crate::steps::directories::make_directories;
use crate::{
    Context as _, FileSystem, Host, Journal, Result, Step, StepState, UndoRecord, UndoneChange,
    if_found,
};

/// A step that creates a symbolic link. The step never replaces an existing file or link.
pub struct SymlinkStep {
    /// The path of the symbolic link to create. Missing parent directories are created.
    pub path: PathBuf,
    /// The path to which the symbolic link points. The target does not have to exist.
    pub target: PathBuf,
}

impl SymlinkStep {
    fn create(&self, fs: &FileSystem, journal: &Journal) -> Result<()> {
        if is_occupied(fs, &self.path)? {
            return Ok(());
        }
        let directory = self.path.parent().unwrap_or(Path::new("/"));
        make_directories(fs, directory, journal)?;
        journal.record(UndoRecord::Symlink {
            path: self.path.clone(),
            target: self.target.clone(),
        })?;
        fs.symlink(&self.target, &self.path)
            .and_then(|()| fs.sync_parent(&self.path))
            .context(format!(
                "cannot create the symbolic link {}",
                self.path.display()
            ))
    }
}

#[async_trait(?Send)]
impl Step for SymlinkStep {
    fn name(&self) -> String {
        format!("symbolic link {}", self.path.display())
    }

    async fn check(&self, host: &Host) -> Result<StepState> {
        Ok(if is_occupied(&host.fs, &self.path)? {
            StepState::InSync
        } else {
            StepState::drifted(format!(
                "link {} to {}",
                self.path.display(),
                self.target.display()
            ))
        })
    }

    async fn apply(&self, host: &Host) -> Result<()> {
        self.create(&host.fs, &host.journal)
    }
}

/// Returns true if anything exists at `path`, including a dangling link.
fn is_occupied(fs: &FileSystem, path: &Path) -> Result<bool> {
    let metadata =
        if_found(fs.symlink_metadata(path)).context(format!("cannot access {}", path.display()))?;
    Ok(metadata.is_some())
}

/// Removes the link at `path` if the link still points to `target`.
pub(crate) fn undo_symlink(fs: &FileSystem, path: &Path, target: &Path) -> Result<UndoneChange> {
    let link = format!("symbolic link {}", path.display());
    if !is_occupied(fs, path)? {
        return Ok(UndoneChange::already_gone(link));
    }

    if fs.link_target(path)?.as_deref() == Some(target) {
        fs.remove_file(path)?;
        return Ok(UndoneChange::reverted(format!("{link} removed")));
    }
    Ok(UndoneChange::left_in_place(format!(
        "{link} (replaced after smartup created it)"
    )))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::UndoOutcome;

    #[test]
    fn only_a_missing_link_is_created_and_only_an_unchanged_link_is_removed() {
        let fs = FileSystem::local();
        let directory = tempfile::tempdir().unwrap();
        let journal =
            Journal::open(&crate::Machine::local(), directory.path().join("journal")).unwrap();
        let path = directory.path().join("bin/kubectl");
        let create = |target: &str| {
            let step = SymlinkStep {
                path: path.clone(),
                target: target.into(),
            };
            step.create(&fs, &journal).unwrap();
        };
        let undo = |target: &str| undo_symlink(&fs, &path, Path::new(target)).unwrap().outcome;

        create("k3s");
        create("other");
        assert_eq!(fs.read_link(&path).unwrap(), Path::new("k3s"));
        assert_eq!(journal.entries().len(), 2, "the directory and one link");

        assert_eq!(undo("other"), UndoOutcome::Kept);
        assert_eq!(undo("k3s"), UndoOutcome::Reverted);
        assert_eq!(undo("k3s"), UndoOutcome::Unchanged);
        fs.write(&path, "a binary").unwrap();
        assert_eq!(undo("k3s"), UndoOutcome::Kept);
    }
}
