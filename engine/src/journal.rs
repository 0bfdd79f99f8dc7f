//! The journal of what smartup changed on this host.

use std::fs::{self, File};
use std::io::{Read as _, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};

use serde::{Deserialize, Serialize};

use crate::files::sync_dir;
use crate::{Context as _, Error, Result};

/// A file's content and who may read it, as it was.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FileState {
    /// The content, base64 in the journal.
    #[serde(with = "base64_bytes")]
    pub content: Vec<u8>,
    /// Permission bits.
    pub mode: u32,
    /// Owner.
    pub uid: u32,
    /// Group.
    pub gid: u32,
}

/// Record of how to take back one change. Tolerant by meaning: the change may not have happened
/// after all.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "kind", rename_all = "snake_case")]
pub enum UndoRecord {
    /// A file was written.
    File {
        /// Path of the file.
        path: PathBuf,
        /// State of the file before; None = there was none.
        before: Option<FileState>,
        /// SHA-256 of what was written: anything else found there later is somebody's edit. Empty =
        /// the file was removed.
        after: String,
    },
    /// A large file was installed.
    Installed {
        /// Path of the file.
        path: PathBuf,
        /// Path of the kept original; None = there was none.
        original: Option<PathBuf>,
        /// SHA-256 of what was installed.
        after: String,
    },
    /// A symbolic link was created.
    Symlink {
        /// The path of the link.
        path: PathBuf,
        /// The target of the link. A link that points elsewhere is not removed.
        target: PathBuf,
    },
    /// A directory was created.
    Directory {
        /// Path of the directory.
        path: PathBuf,
    },
    /// A unit was enabled or started.
    Unit {
        /// Name of the unit.
        unit: String,
        /// True if it was enabled before.
        enabled: bool,
        /// True if it ran before.
        active: bool,
    },
    /// A kernel setting was changed until the next boot (the file for after it is a `File`).
    Sysctl {
        /// Name of the setting, such as `net.ipv4.ip_forward`.
        key: String,
        /// Value before.
        before: String,
    },
    /// A kernel module was loaded.
    Module {
        /// Name of the module.
        module: String,
    },
    /// A package was installed.
    Package {
        /// Name of the package.
        package: String,
    },
    /// Something that another crate knows how to take back.
    Other {
        /// The component that made the change: `firewall` or `k3s`.
        component: String,
        /// Data of whoever made the change.
        data: serde_json::Value,
    },
}

impl UndoRecord {
    /// The file that was written or installed.
    fn written_path(&self) -> Option<&Path> {
        match self {
            Self::File { path, .. } | Self::Installed { path, .. } => Some(path),
            _ => None,
        }
    }

    /// True if both are about the same file, or are the same record.
    fn has_same_subject(&self, other: &Self) -> bool {
        match (self.written_path(), other.written_path()) {
            (Some(a), Some(b)) => a == b,
            _ => self == other,
        }
    }
}

/// One change.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct JournalEntry {
    /// Time of the change, in UTC.
    pub time: jiff::Timestamp,
    /// Record of how to take it back.
    #[serde(flatten)]
    pub undo: UndoRecord,
}

/// Journal of what smartup changed on this host, oldest first: one JSON object a line, synced to
/// disk before the change is made.
///
/// Mode 0600: it holds what files contained before, secrets included.
#[derive(Debug)]
pub struct Journal {
    path: PathBuf,
    entries: Mutex<Vec<JournalEntry>>,
}

impl Journal {
    /// Reads the journal; one that does not exist is empty. A last line that a crash cut off is
    /// left out: its change was never made.
    ///
    /// # Errors
    /// When it cannot be read, or a line other than the last is damaged.
    pub fn open(path: PathBuf) -> Result<Self> {
        let text = match fs::read(&path) {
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
            entries: Mutex::new(parse_journal(&text, &path)?),
            path,
        })
    }

    /// Entries of the journal, oldest first.
    pub fn entries(&self) -> Vec<JournalEntry> {
        self.entries
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .clone()
    }

    /// True if smartup wrote this file.
    pub fn has_written(&self, path: &Path) -> bool {
        self.entries()
            .iter()
            .any(|e| e.undo.written_path() == Some(path))
    }

    /// The SHA-256s of all that smartup has installed as this file.
    pub fn installed_as(&self, path: &Path) -> Vec<String> {
        self.entries()
            .into_iter()
            .filter_map(|e| match e.undo {
                UndoRecord::Installed { path: p, after, .. } if p == path => Some(after),
                _ => None,
            })
            .collect()
    }

    /// Writes down a change that is about to be made, and returns when it is on the disk. What is
    /// already there word for word is not written again: a run that was killed and repeated leaves
    /// one entry. Of a file the last entry counts: it may be changed there and back.
    ///
    /// # Errors
    /// When it cannot be written; the change must then not be made.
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
            time: jiff::Timestamp::now(),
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
        if !dir.exists() {
            fs::create_dir_all(dir)?;
            fs::set_permissions(dir, std::os::unix::fs::PermissionsExt::from_mode(0o700))?;
            sync_dir(dir.parent().unwrap_or(dir))?;
        }
        let mut file = File::options()
            .create(true)
            .read(true)
            .append(true)
            .mode(0o600)
            .open(&self.path)?;
        // a torn last line is cut off, so that the next one is not glued to it; what another run
        // wrote meanwhile stays
        let mut text = Vec::new();
        file.read_to_end(&mut text)?;
        let whole = text
            .iter()
            .rposition(|b| *b == b'\n')
            .map_or(0, |end| end + 1);
        file.set_len(u64::try_from(whole).map_err(std::io::Error::other)?)?;
        file.write_all(&entry_line(entry)?)?;
        file.sync_all()?;
        sync_dir(dir)
    }

    /// Forgets everything: all was taken back.
    ///
    /// # Errors
    /// When the file or its folder cannot be removed.
    pub fn clear(&self) -> Result<()> {
        let mut entries = self.entries.lock().unwrap_or_else(PoisonError::into_inner);
        if self.path.exists() {
            fs::remove_file(&self.path).context(format!(
                "cannot remove smartup's change record {}",
                self.path.display()
            ))?;
        }
        if let Some(dir) = self.path.parent()
            && dir.read_dir().is_ok_and(|mut d| d.next().is_none())
        {
            fs::remove_dir(dir).context(format!("cannot remove {}", dir.display()))?;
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

mod base64_bytes {
    use base64::Engine as _;
    use base64::engine::general_purpose::STANDARD;
    use serde::{Deserialize as _, Deserializer, Serializer};

    pub fn serialize<S: Serializer>(bytes: &[u8], s: S) -> Result<S::Ok, S::Error> {
        s.serialize_str(&STANDARD.encode(bytes))
    }

    pub fn deserialize<'de, D: Deserializer<'de>>(d: D) -> Result<Vec<u8>, D::Error> {
        let text = String::deserialize(d)?;
        STANDARD.decode(text).map_err(serde::de::Error::custom)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::checksum::sha256_hex;

    fn module(name: &str) -> UndoRecord {
        UndoRecord::Module {
            module: name.into(),
        }
    }

    #[test]
    fn remembers_across_runs_and_says_each_thing_once() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("s/journal.jsonl");
        let file = UndoRecord::File {
            path: "/etc/x".into(),
            before: Some(FileState {
                content: vec![0, 255, 10],
                mode: 0o644,
                uid: 0,
                gid: 0,
            }),
            after: sha256_hex(b"x"),
        };
        let j = Journal::open(path.clone()).unwrap();
        for u in [module("a"), file.clone(), module("a")] {
            j.record(u).unwrap();
        }
        let j = Journal::open(path.clone()).unwrap();
        assert_eq!(
            j.entries().into_iter().map(|e| e.undo).collect::<Vec<_>>(),
            [module("a"), file]
        );
        assert!(j.has_written(Path::new("/etc/x")));
        j.clear().unwrap();
        assert!(!path.parent().unwrap().exists());
    }

    #[test]
    fn a_file_may_go_there_and_back() {
        let dir = tempfile::tempdir().unwrap();
        let j = Journal::open(dir.path().join("journal.jsonl")).unwrap();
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
    fn a_torn_last_line_is_a_change_that_never_happened() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("journal.jsonl");
        let j = Journal::open(path.clone()).unwrap();
        j.record(module("a")).unwrap();
        j.record(module("b")).unwrap();
        let whole = fs::read(&path).unwrap();
        let first = whole.iter().position(|b| *b == b'\n').unwrap() + 1;
        for cut in first..whole.len() {
            fs::write(&path, &whole[..cut]).unwrap();
            let j = Journal::open(path.clone()).unwrap();
            assert_eq!(j.entries().len(), 1, "cut at {cut}");
            j.record(module("c")).unwrap();
            let again = Journal::open(path.clone()).unwrap().entries();
            assert_eq!(again[1].undo, module("c"), "cut at {cut}");
        }
    }

    #[test]
    fn what_another_run_wrote_meanwhile_stays() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("journal.jsonl");
        let (one, other) = (
            Journal::open(path.clone()).unwrap(),
            Journal::open(path.clone()).unwrap(),
        );
        one.record(module("a")).unwrap();
        other.record(module("b")).unwrap();
        let all: Vec<_> = Journal::open(path)
            .unwrap()
            .entries()
            .into_iter()
            .map(|e| e.undo)
            .collect();
        assert_eq!(all, [module("a"), module("b")]);
    }

    #[test]
    fn what_was_installed_as_a_file_is_known_by_its_content() {
        let dir = tempfile::tempdir().unwrap();
        let journal = Journal::open(dir.path().join("journal.jsonl")).unwrap();
        for (path, after) in [("/k3s", "one"), ("/other", "two"), ("/k3s", "three")] {
            let (path, after, kept) = (path.into(), after.into(), None);
            let undo = UndoRecord::Installed {
                path,
                original: kept,
                after,
            };
            journal.record(undo).unwrap();
        }
        assert_eq!(journal.installed_as(Path::new("/k3s")), ["one", "three"]);
        assert!(journal.installed_as(Path::new("/none")).is_empty());
    }

    #[test]
    fn damage_in_the_middle_is_said() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("journal.jsonl");
        fs::write(&path, "nonsense\n{}\n").unwrap();
        assert!(Journal::open(path).unwrap_err().what.contains("line 1"));
    }
}
