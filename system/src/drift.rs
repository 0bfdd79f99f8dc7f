//! Detects files that changed after smartup wrote them.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use crate::{
    Context as _, Journal, JournalEntry, Machine, Result, UndoRecord, backup_path, if_found,
};

/// The state of a file compared with the content that smartup last wrote.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum FileDrift {
    Unchanged,
    /// The file was modified after smartup wrote it.
    Modified,
    /// The file was removed after smartup wrote it.
    Missing,
}

/// A file that smartup wrote, and whether the file has changed since.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct WrittenFile {
    pub path: PathBuf,
    /// The state of the file compared with the content that smartup last wrote: unchanged, modified
    /// or missing.
    pub state: FileDrift,
}

/// Returns all files that smartup wrote on this host, sorted by path. Compares each file with the
/// content that smartup last wrote. An installed file, such as the k3s binary, can also be an
/// earlier version of that file, because a downgrade restores that version.
///
/// # Errors
/// Fails if an existing file cannot be read.
pub fn written_files(machine: &Machine, journal: &Journal) -> Result<Vec<WrittenFile>> {
    let entries = journal.entries();
    let mut last = BTreeMap::new();
    for entry in &entries {
        match &entry.undo {
            UndoRecord::File { path, after, .. } if after.is_empty() => last.remove(path),
            UndoRecord::File { path, after, .. } | UndoRecord::Installed { path, after, .. } => {
                last.insert(path, after)
            }
            _ => None,
        };
    }

    last.into_iter()
        .map(|(path, after)| {
            let current = if_found(machine.fs.hash(path))
                .context(format!("cannot read {}", path.display()))?;
            let state = match current {
                None => FileDrift::Missing,
                Some(current) if current == *after => FileDrift::Unchanged,
                Some(current) if was_installed(&entries, path, &current) => FileDrift::Unchanged,
                Some(_) => FileDrift::Modified,
            };
            Ok(WrittenFile {
                path: path.clone(),
                state,
            })
        })
        .collect()
}

/// Returns true if smartup has installed or replaced a file with the SHA-256 `checksum` at `file`.
fn was_installed(entries: &[JournalEntry], file: &Path, checksum: &str) -> bool {
    let backup = Some(backup_path(checksum));
    entries.iter().any(|entry| {
        matches!(&entry.undo, UndoRecord::Installed { path, original, after }
            if path == file && (after == checksum || *original == backup))
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fs::checksum::sha256_hex;

    #[test]
    fn an_earlier_version_of_an_installed_file_is_not_a_modification() {
        let dir = tempfile::tempdir().unwrap();
        let journal = Journal::open(&Machine::local(), dir.path().join("j/journal.jsonl")).unwrap();
        let path = dir.path().join("k3s");
        for version in ["v2", "v3"] {
            let record = UndoRecord::Installed {
                path: path.clone(),
                original: Some(backup_path(&sha256_hex(b"v1"))),
                after: sha256_hex(version.as_bytes()),
            };
            journal.record(record).unwrap();
        }

        for (content, expected) in [
            ("v1", FileDrift::Unchanged),
            ("v2", FileDrift::Unchanged),
            ("other", FileDrift::Modified),
        ] {
            std::fs::write(&path, content).unwrap();
            let files = written_files(&Machine::local(), &journal).unwrap();
            assert_eq!(files[0].state, expected, "{content}");
        }
    }

    #[test]
    fn compares_files_with_the_last_written_content() {
        let dir = tempfile::tempdir().unwrap();
        let journal = Journal::open(&Machine::local(), dir.path().join("j/journal.jsonl")).unwrap();
        let path = |name: &str| dir.path().join(name);
        for (name, after) in [
            ("a", "one"),
            ("a", "two"),
            ("b", "b"),
            ("c", "c"),
            ("d", "d"),
        ] {
            journal
                .record(UndoRecord::File {
                    path: path(name),
                    before: None,
                    after: sha256_hex(after.as_bytes()),
                })
                .unwrap();
        }
        journal
            .record(UndoRecord::File {
                path: path("d"),
                before: None,
                after: String::new(),
            })
            .unwrap();
        std::fs::write(path("a"), "two").unwrap();
        std::fs::write(path("b"), "edited").unwrap();
        let state: Vec<_> = written_files(&Machine::local(), &journal)
            .unwrap()
            .into_iter()
            .map(|f| f.state)
            .collect();
        assert_eq!(
            state,
            [
                FileDrift::Unchanged,
                FileDrift::Modified,
                FileDrift::Missing
            ]
        );
    }
}
