//! Creates directories, and records each new directory in the journal.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

use crate::{Context as _, Journal, Result, UndoRecord};

/// Creates a directory and any missing parents. Records each directory in the journal first.
pub(crate) fn make_directories(dir: &Path, journal: &Journal) -> Result<()> {
    let missing: Vec<&Path> = dir.ancestors().take_while(|d| !d.exists()).collect();
    for d in missing.into_iter().rev() {
        journal.record(UndoRecord::Directory { path: d.to_owned() })?;
        fs::create_dir(d).context(format!("cannot create directory {}", d.display()))?;
        fs::set_permissions(d, fs::Permissions::from_mode(0o755))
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
        let journal = Journal::open(dir.path().join("j/journal.jsonl")).unwrap();
        make_directories(&dir.path().join("a/b"), &journal).unwrap();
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
