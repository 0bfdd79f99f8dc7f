//! Creates directories, and records each new directory in the journal.

use std::fs::Permissions;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

use crate::{Context as _, FileSystem, Journal, Result, UndoRecord};

/// Creates a directory and any missing parents. Records each directory in the journal first.
pub(crate) fn make_directories(fs: &FileSystem, dir: &Path, journal: &Journal) -> Result<()> {
    let mut missing = Vec::new();
    for ancestor in dir.ancestors() {
        if fs.exists(ancestor)? {
            break;
        }
        missing.push(ancestor);
    }

    for d in missing.into_iter().rev() {
        journal.record(UndoRecord::Directory { path: d.to_owned() })?;
        fs.create_dir(d)
            .context(format!("cannot create directory {}", d.display()))?;
        fs.set_permissions(d, Permissions::from_mode(0o755))
            .context(format!("cannot set the mode of {}", d.display()))?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn directories_are_journaled_from_the_outermost() {
        let dir = tempfile::tempdir().unwrap();
        let journal =
            Journal::open(&crate::Machine::local(), dir.path().join("j/journal.jsonl")).unwrap();
        make_directories(&FileSystem::local(), &dir.path().join("a/b"), &journal).unwrap();
        let paths: Vec<_> = journal.entries().into_iter().map(|e| e.undo).collect();
        assert_eq!(
            paths,
            [
                UndoRecord::Directory {
                    path: dir.path().join("a")
                },
                UndoRecord::Directory {
                    path: dir.path().join("a/b")
                }
            ]
        );
    }
}
