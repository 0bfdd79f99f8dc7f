//! The journal of the changes that smartup made to this host.

use std::fs::File;
use std::io::{Read as _, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};

use serde::{Deserialize, Serialize};

use crate::{Context as _, Error, FileState, Machine, Result};

/// The data that is needed to revert one change. The record is written first, so reverting must
/// tolerate a change that never happened.
///
/// Optional fields are required in JSON. Otherwise, a lost field would mean that there was no
/// original file, and a reset would delete the file.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "kind", rename_all = "snake_case")]
pub enum UndoRecord {
    File {
        /// The path of the file that smartup wrote or removed.
        path: PathBuf,
        /// The previous state of the file, or `None` if the file did not exist.
        #[serde(deserialize_with = "Option::deserialize")]
        before: Option<FileState>,
        /// The SHA-256 of the written content. A different checksum indicates a later external
        /// edit. The empty string means that smartup removed the file.
        after: String,
    },
    /// The undo record for a large file that smartup installed, such as a binary.
    Installed {
        /// The path at which smartup installed the file.
        path: PathBuf,
        /// The path of the backup of the original file, or `None` if there was no original file.
        #[serde(deserialize_with = "Option::deserialize")]
        original: Option<PathBuf>,
        /// The SHA-256 of the installed file.
        after: String,
    },
    /// The undo record for a symbolic link that smartup created.
    Symlink {
        /// The path of the symbolic link that smartup created.
        path: PathBuf,
        /// The target of the symbolic link that smartup created. A reset does not remove a link
        /// that points elsewhere.
        target: PathBuf,
    },
    Directory {
        path: PathBuf,
    },
    /// The undo record for a systemd unit that smartup enabled or started.
    Unit {
        /// The name of the systemd unit that smartup enabled or started.
        unit: String,
        /// True if the unit was enabled before the change.
        enabled: bool,
        /// True if the unit was running before the change.
        active: bool,
    },
    /// The undo record for a sysctl that smartup changed in the running kernel. The file that
    /// persists the value has a separate `File` record.
    Sysctl {
        /// The key of the changed sysctl, such as `net.ipv4.ip_forward`.
        key: String,
        /// The previous value of the sysctl, or the empty string if the sysctl did not exist.
        before: String,
    },
    Module {
        /// The name of the kernel module that smartup loaded.
        module: String,
    },
    Package {
        /// The name of the OS package that smartup installed.
        package: String,
    },
    /// The undo record for a change that another crate is responsible for reverting.
    Other {
        /// The component that made the change: `firewall` or `k3s`.
        component: String,
        /// The component-specific data that is needed to revert the change.
        data: serde_json::Value,
    },
    /// A record of a kind that only a newer smartup knows. This version cannot revert the change.
    #[serde(other)]
    Unknown,
}

impl UndoRecord {
    /// Returns the path of the written or installed file, or `None` for other records.
    fn written_path(&self) -> Option<&Path> {
        match self {
            Self::File { path, .. } | Self::Installed { path, .. } => Some(path),
            _ => None,
        }
    }

    /// Returns true if both records refer to the same file, or are equal.
    fn has_same_subject(&self, other: &Self) -> bool {
        match (self.written_path(), other.written_path()) {
            (Some(a), Some(b)) => a == b,
            _ => self == other,
        }
    }
}

/// An entry in smartup's journal of host changes: a timestamp and an undo record.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct JournalEntry {
    /// The time at which the change was recorded in the journal, in UTC.
    pub time: jiff::Timestamp,
    /// The data that is needed to revert the change.
    #[serde(flatten)]
    pub undo: UndoRecord,
}

/// The journal of the changes that smartup made to this host, oldest first. Each entry is one line
/// of JSON, and is synced to disk before the change is made.
///
/// The file has mode 0600, because the entries contain the previous content of files, including
/// secrets.
#[derive(Debug)]
pub struct Journal {
    machine: Machine,
    path: PathBuf,
    entries: Mutex<Vec<JournalEntry>>,
}

impl Journal {
    /// Reads the journal at `path`. A missing file is an empty journal. Ignores a last line that a
    /// crash truncated, because that change was never made.
    ///
    /// # Errors
    /// Fails if the file cannot be read, or if a complete line is corrupt.
    pub fn open(machine: &Machine, path: PathBuf) -> Result<Self> {
        let text = match machine.fs.read(&path) {
            Ok(bytes) => bytes,
            Err(e) if e.kind() == std::io::ErrorKind::NotFound => Vec::new(),
            Err(e) => {
                return Err(e).context(format!(
                    "cannot read smartup's change record {}",
                    path.display()
                ));
            }
        };
        Ok(Self {
            machine: machine.clone(),
            entries: Mutex::new(parse_journal(&text, &path)?),
            path,
        })
    }

    /// Returns the entries of smartup's journal of host changes, oldest first.
    pub fn entries(&self) -> Vec<JournalEntry> {
        self.entries
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .clone()
    }

    /// Checks that this version of smartup knows the kind of every record.
    ///
    /// # Errors
    /// Refuses if the journal contains an [`UndoRecord::Unknown`].
    pub fn check_revertible(&self) -> Result<()> {
        if self.entries().iter().all(|e| e.undo != UndoRecord::Unknown) {
            return Ok(());
        }

        Err(Error::refused(format!(
            "smartup's change record {} contains a change that this version cannot revert",
            self.path.display()
        ))
        .hint("run the command with the newer smartup version that set up this host"))
    }

    /// Returns true if smartup wrote or installed the file at `path`.
    pub fn has_written(&self, path: &Path) -> bool {
        self.entries()
            .iter()
            .any(|e| e.undo.written_path() == Some(path))
    }

    /// Returns the SHA-256 of every file that smartup has installed at `path`, oldest first.
    pub fn installed_as(&self, path: &Path) -> Vec<String> {
        self.entries()
            .into_iter()
            .filter_map(|e| match e.undo {
                UndoRecord::Installed { path: p, after, .. } if p == path => Some(after),
                _ => None,
            })
            .collect()
    }

    /// Records a change that is about to be made. Returns after the entry is synced to disk.
    ///
    /// Skips a duplicate record, so repeating a killed run leaves a single entry. A file record is
    /// compared only with the latest entry for that file, because a file can return to earlier
    /// content.
    ///
    /// # Errors
    /// Fails if the journal cannot be written. The caller must then not make the change.
    pub fn record(&self, undo: UndoRecord) -> Result<()> {
        let mut entries = self.entries.lock().unwrap_or_else(PoisonError::into_inner);
        if entries
            .iter()
            .rev()
            .find(|e| e.undo.has_same_subject(&undo))
            .is_some_and(|e| e.undo == undo)
        {
            return Ok(());
        }

        let entry = JournalEntry {
            time: self.machine.now(),
            undo,
        };
        self.append_entry(&entry).context(format!(
            "cannot write smartup's change record {}",
            self.path.display()
        ))?;
        entries.push(entry);
        Ok(())
    }

    fn append_entry(&self, entry: &JournalEntry) -> std::io::Result<()> {
        let dir = self.path.parent().unwrap_or(Path::new("/"));
        let files = &self.machine.fs;
        let mut options = File::options();
        options.create(true).read(true).append(true).mode(0o600);

        let mut file = match files.open_with(&self.path, &options) {
            Err(e) if e.kind() == std::io::ErrorKind::NotFound => {
                files.create_private_dir_all(dir)?;
                files.sync_parent(dir)?;
                files.open_with(&self.path, &options)?
            }
            opened => opened?,
        };

        // Truncate a partially written last line, so that the new entry starts on its own line.
        // Reading the file again preserves entries that another run has appended.
        let mut text = Vec::new();
        file.read_to_end(&mut text)?;
        let complete_len = text
            .iter()
            .rposition(|b| *b == b'\n')
            .map_or(0, |end| end + 1);
        file.set_len(u64::try_from(complete_len).map_err(std::io::Error::other)?)?;
        file.write_all(&entry_line(entry)?)?;
        files.sync(&file)?;
        files.sync_parent(&self.path)
    }

    /// Deletes the journal after all changes have been reverted. Also removes the journal's
    /// directory if the directory is empty.
    ///
    /// # Errors
    /// Fails if the file or the directory cannot be removed.
    pub fn clear(&self) -> Result<()> {
        let mut entries = self.entries.lock().unwrap_or_else(PoisonError::into_inner);
        self.machine.fs.remove_file(&self.path)?;
        if let Some(dir) = self.path.parent()
            && self.machine.fs.entries(dir)?.is_empty()
        {
            self.machine.fs.remove_empty_directory(dir)?;
        }

        entries.clear();
        Ok(())
    }
}

fn entry_line(entry: &JournalEntry) -> std::io::Result<Vec<u8>> {
    let mut line = serde_json::to_vec(entry)?;
    line.push(b'\n');
    Ok(line)
}

fn parse_journal(text: &[u8], path: &Path) -> Result<Vec<JournalEntry>> {
    let Some(end) = text.iter().rposition(|b| *b == b'\n') else {
        return Ok(Vec::new());
    };
    text[..end]
        .split(|b| *b == b'\n')
        .enumerate()
        .map(|(n, line)| {
            serde_json::from_slice(line).map_err(|_| {
                Error::failed(format!(
                    "smartup's change record {} is corrupt at line {}",
                    path.display(),
                    n + 1
                ))
                .hint(
                    "fix the line, then run the command again. If you delete the line instead, \
                     `smartup reset` cannot revert the change on that line",
                )
            })
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;
    use crate::fs::checksum::sha256_hex;

    fn module(name: &str) -> UndoRecord {
        UndoRecord::Module {
            module: name.into(),
        }
    }

    #[test]
    fn persists_and_deduplicates_entries() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("s/journal.jsonl");
        let file = UndoRecord::File {
            path: "/etc/x".into(),
            before: Some(FileState {
                content: vec![0, 255, 10],
                mode: 0o644,
                uid: 0,
                gid: 0,
                link: None,
            }),
            after: sha256_hex(b"x"),
        };
        let j = Journal::open(&Machine::local(), path.clone()).unwrap();
        for u in [module("a"), file.clone(), module("a")] {
            j.record(u).unwrap();
        }
        let j = Journal::open(&Machine::local(), path.clone()).unwrap();
        assert_eq!(
            j.entries().into_iter().map(|e| e.undo).collect::<Vec<_>>(),
            [module("a"), file]
        );
        assert!(j.has_written(Path::new("/etc/x")));
        j.clear().unwrap();
        assert!(!path.parent().unwrap().exists());
    }

    #[test]
    fn records_a_return_to_earlier_content() {
        let dir = tempfile::tempdir().unwrap();
        let j = Journal::open(&Machine::local(), dir.path().join("journal.jsonl")).unwrap();
        let installed = |after: &str| UndoRecord::Installed {
            path: "/usr/local/bin/k3s".into(),
            original: None,
            after: after.into(),
        };
        for after in ["one", "two", "two", "one", "one"] {
            j.record(installed(after)).unwrap();
        }
        assert_eq!(
            j.entries().into_iter().map(|e| e.undo).collect::<Vec<_>>(),
            ["one", "two", "one"].map(installed)
        );
    }

    #[test]
    fn ignores_a_truncated_last_line() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("journal.jsonl");
        let j = Journal::open(&Machine::local(), path.clone()).unwrap();
        j.record(module("a")).unwrap();
        j.record(module("b")).unwrap();
        let content = fs::read(&path).unwrap();
        let first = content.iter().position(|b| *b == b'\n').unwrap() + 1;
        for cut in first..content.len() {
            fs::write(&path, &content[..cut]).unwrap();
            let j = Journal::open(&Machine::local(), path.clone()).unwrap();
            assert_eq!(j.entries().len(), 1, "cut at {cut}");
            j.record(module("c")).unwrap();
            let reloaded = Journal::open(&Machine::local(), path.clone())
                .unwrap()
                .entries();
            assert_eq!(reloaded[1].undo, module("c"), "cut at {cut}");
        }
    }

    #[test]
    fn preserves_entries_of_a_concurrent_run() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("journal.jsonl");
        let (one, other) = (
            Journal::open(&Machine::local(), path.clone()).unwrap(),
            Journal::open(&Machine::local(), path.clone()).unwrap(),
        );
        one.record(module("a")).unwrap();
        other.record(module("b")).unwrap();
        let all: Vec<_> = Journal::open(&Machine::local(), path)
            .unwrap()
            .entries()
            .into_iter()
            .map(|e| e.undo)
            .collect();
        assert_eq!(all, [module("a"), module("b")]);
    }

    #[test]
    fn lists_the_checksums_installed_at_a_path() {
        let dir = tempfile::tempdir().unwrap();
        let journal = Journal::open(&Machine::local(), dir.path().join("journal.jsonl")).unwrap();
        for (path, after) in [("/k3s", "one"), ("/other", "two"), ("/k3s", "three")] {
            let (path, after, backup) = (path.into(), after.into(), None);
            let undo = UndoRecord::Installed {
                path,
                original: backup,
                after,
            };
            journal.record(undo).unwrap();
        }
        assert_eq!(journal.installed_as(Path::new("/k3s")), ["one", "three"]);
        assert!(journal.installed_as(Path::new("/none")).is_empty());
    }

    #[test]
    fn a_missing_field_is_corrupt_and_an_unknown_field_is_ignored() {
        for (fields, is_valid) in [
            (r#""kind":"file","before":null"#, true),
            (r#""kind":"file""#, false),
            (r#""kind":"file","before":null,"added":true"#, true),
            (r#""kind":"installed","original":null"#, true),
            (r#""kind":"installed""#, false),
        ] {
            let common = r#""time":"2026-01-01T00:00:00Z","path":"/f","after":"0""#;
            let line = format!("{{{common},{fields}}}\n");

            let parsed = parse_journal(line.as_bytes(), Path::new("journal"));

            assert_eq!(parsed.is_ok(), is_valid, "{line}");
        }
    }

    #[test]
    fn a_record_of_an_unknown_kind_is_kept_and_prevents_an_undo() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("journal.jsonl");
        let line = r#"{"time":"2026-01-01T00:00:00Z","kind":"added","path":"/f"}"#;
        fs::write(&path, format!("{line}\n")).unwrap();

        let journal = Journal::open(&Machine::local(), path.clone()).unwrap();
        journal.record(module("a")).unwrap();

        assert!(fs::read_to_string(&path).unwrap().starts_with(line));
        let error = journal.check_revertible().unwrap_err();
        assert_eq!(error.kind, crate::ErrorKind::Refused);
    }

    #[test]
    fn reports_a_corrupt_line() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("journal.jsonl");
        fs::write(&path, "nonsense\n{}\n").unwrap();
        assert!(
            Journal::open(&Machine::local(), path)
                .unwrap_err()
                .message
                .contains("line 1")
        );
    }
}
