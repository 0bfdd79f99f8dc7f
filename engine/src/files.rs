//! The step that writes a file, and atomic writes.

use std::fs::{self, File};
use std::io::{ErrorKind, Write as _};
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _, PermissionsExt as _, fchown};
use std::path::{Path, PathBuf};

use async_trait::async_trait;
use similar::TextDiff;

use crate::checksum::sha256_hex;
use crate::{
    Context as _, Error, FileState, Host, Journal, Result, StateChange, Step, StepState,
    UndoRecord, selinux, systemd,
};

/// Turns what a file holds into what it should hold; None = there is no file yet.
pub type Edit = Box<dyn Fn(Option<&str>) -> Result<String>>;

/// Content that a file should have.
pub enum FileContent {
    /// Exactly this.
    Exactly(Vec<u8>),
    /// Present content, edited: lines that are not ours are kept.
    Edited(Edit),
}

/// A file with its content and mode.
pub struct FileStep {
    /// Path of the file.
    pub path: PathBuf,
    /// Content that it should have.
    pub content: FileContent,
    /// Permission bits.
    pub mode: u32,
    /// The user ID and the group ID. `None` requires the user root and accepts any group.
    pub owner: Option<(u32, u32)>,
    /// Hides secrets, line by line, before a diff is shown; None = none is shown.
    pub mask: Option<fn(&str) -> String>,
    /// The unit that must be told when the file changes.
    pub read_by: Option<String>,
}

impl FileStep {
    /// A file without secrets, mode 0644, that no unit reads.
    pub fn new(path: impl Into<PathBuf>, content: impl Into<Vec<u8>>) -> Self {
        Self {
            path: path.into(),
            content: FileContent::Exactly(content.into()),
            mode: 0o644,
            owner: None,
            mask: Some(str::to_owned),
            read_by: None,
        }
    }

    /// With other permission bits.
    #[must_use]
    pub fn with_mode(mut self, mode: u32) -> Self {
        self.mode = mode;
        self
    }

    /// Sets the user ID and the group ID of the file. The default owner is root.
    #[must_use]
    pub fn with_owner(mut self, uid: u32, gid: u32) -> Self {
        self.owner = Some((uid, gid));
        self
    }

    /// With a unit that must be told when the file changes.
    #[must_use]
    pub fn read_by(mut self, unit: impl Into<String>) -> Self {
        self.read_by = Some(unit.into());
        self
    }

    /// With secrets, which `mask` hides in a line.
    #[must_use]
    pub fn with_mask(mut self, mask: fn(&str) -> String) -> Self {
        self.mask = Some(mask);
        self
    }

    /// With secrets that may be anywhere in it: no diff is shown.
    #[must_use]
    pub fn with_hidden_diff(mut self) -> Self {
        self.mask = None;
        self
    }

    fn wanted_content(&self, now: Option<&FileState>) -> Result<Vec<u8>> {
        match &self.content {
            FileContent::Exactly(bytes) => Ok(bytes.clone()),
            FileContent::Edited(edit) => {
                let text = match now {
                    None => None,
                    Some(f) => Some(std::str::from_utf8(&f.content).map_err(|_| {
                        Error::refused(format!(
                            "cannot edit {}: the file is not valid UTF-8",
                            self.path.display()
                        ))
                        .hint("move or delete the file, then run the command again")
                    })?),
                };
                Ok(edit(text)?.into_bytes())
            }
        }
    }

    /// Change that a file needs which is like this now.
    fn find_drift(&self, now: Option<&FileState>, wanted: &[u8]) -> Option<StateChange> {
        let path = self.path.display();
        match now {
            None => Some(StateChange {
                description: format!("write {path}"),
                diff: self.render_diff(b"", wanted),
            }),
            Some(f) if f.content != wanted => Some(StateChange {
                description: format!("update {path}"),
                diff: self.render_diff(&f.content, wanted),
            }),
            Some(f) if f.mode != self.mode => Some(StateChange::new(format!(
                "set the mode of {path} to {:04o}",
                self.mode
            ))),
            // whoever owns it can read and change it, whatever its mode
            Some(f) => match self.owner {
                None if f.uid != 0 => Some(StateChange::new(format!(
                    "change the owner of {path} to root"
                ))),
                Some((uid, gid)) if (f.uid, f.gid) != (uid, gid) => Some(StateChange::new(
                    format!("change the owner of {path} to {uid}:{gid}"),
                )),
                _ => None,
            },
        }
    }

    fn render_diff(&self, before: &[u8], after: &[u8]) -> Option<String> {
        let mask = self.mask?;
        let (before, after) = (masked_text(before, mask)?, masked_text(after, mask)?);
        let path = self.path.display().to_string();
        let diff = TextDiff::from_lines(before.as_str(), after.as_str());
        let shown = diff
            .unified_diff()
            .context_radius(2)
            .header(&path, &path)
            .to_string();
        (!shown.is_empty()).then_some(shown)
    }
}

/// Content of a file with each line masked; None if it is not text.
fn masked_text(content: &[u8], mask: impl Fn(&str) -> String) -> Option<String> {
    let text = std::str::from_utf8(content).ok()?;
    Some(text.lines().fold(String::new(), |s, l| s + &mask(l) + "\n"))
}

#[async_trait(?Send)]
impl Step for FileStep {
    fn affected_unit(&self) -> Option<&str> {
        self.read_by.as_deref()
    }

    fn name(&self) -> String {
        format!("file {}", self.path.display())
    }

    async fn check(&self, _host: &Host) -> Result<StepState> {
        let now = read_optional(&self.path)?;
        let wanted = self.wanted_content(now.as_ref())?;
        let drift = self.find_drift(now.as_ref(), &wanted);
        Ok(StepState::from_changes(drift.into_iter().collect()))
    }

    async fn apply(&self, host: &Host) -> Result<()> {
        let now = read_optional(&self.path)?;
        let wanted = self.wanted_content(now.as_ref())?;
        make_folders(self.path.parent().unwrap_or(Path::new("/")), &host.journal)?;
        host.journal.record(UndoRecord::File {
            path: self.path.clone(),
            before: now,
            after: sha256_hex(&wanted),
        })?;
        if let Some(unit) = &self.read_by {
            systemd::mark_changed(unit)?;
        }
        write_with_owner(&self.path, &wanted, self.mode, self.owner)?;
        selinux::restore_context(host.selinux(), &self.path).await
    }
}

/// Reads a file with its mode and owner; None when there is none.
///
/// # Errors
/// When it is there but cannot be read, or is a folder.
pub fn read_optional(path: &Path) -> Result<Option<FileState>> {
    let meta = match fs::metadata(path) {
        Ok(m) => m,
        Err(e) if matches!(e.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => {
            return Ok(None);
        }
        Err(e) => return Err(e).context(format!("cannot access {}", path.display())),
    };
    let content = fs::read(path).context(format!("cannot read {}", path.display()))?;
    Ok(Some(FileState {
        content,
        mode: meta.mode() & 0o7777,
        uid: meta.uid(),
        gid: meta.gid(),
    }))
}

/// Writes a file so that a reader, and a crash, see the old one or the new one whole: a temporary
/// file beside it, synced, renamed over it, and the folder synced. The owner becomes root.
///
/// # Errors
/// When any of that fails; the old file is then still there.
pub fn write_atomically(path: &Path, content: &[u8], mode: u32) -> Result<()> {
    write_with_owner(path, content, mode, None)
}

/// Writes a file atomically. The owner is set before the file becomes visible at `path`.
fn write_with_owner(
    path: &Path,
    content: &[u8],
    mode: u32,
    owner: Option<(u32, u32)>,
) -> Result<()> {
    let written = replace_file(path, mode, |file| {
        file.write_all(content)?;
        match owner {
            Some((uid, gid)) => fchown(&*file, Some(uid), Some(gid)),
            None => Ok(()),
        }
    });
    written.map_err(|e| {
        let hint = match e.kind() {
            ErrorKind::StorageFull => {
                Some("free up disk space, then run the command again".to_owned())
            }
            ErrorKind::ReadOnlyFilesystem => {
                Some("remount the file system read-write, or repair the disk".to_owned())
            }
            _ => None,
        };
        let mut err = Error::failed(format!("cannot write {}", path.display())).because(e);
        err.hint = hint;
        err
    })
}

/// The temporary file beside a file. Its name is always the same (one run at a time writes), so
/// that what a killed run left is overwritten by the next one, and found by a reset.
pub(crate) fn temporary_path(path: &Path) -> PathBuf {
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    path.with_file_name(format!(".smartup-{name}.tmp"))
}

/// Puts a file in place as [`write_atomically`] does; `content` writes it, so that it need not be
/// in memory.
///
/// # Errors
/// As that does.
pub fn replace_file(
    path: &Path,
    mode: u32,
    content: impl FnOnce(&mut File) -> std::io::Result<()>,
) -> std::io::Result<()> {
    let tmp = temporary_path(path);
    match fs::remove_file(&tmp) {
        Err(e) if e.kind() != ErrorKind::NotFound => return Err(e),
        _ => {}
    }
    let written = (|| {
        let mut file = File::options()
            .write(true)
            .create_new(true)
            .mode(0o600)
            .open(&tmp)?;
        content(&mut file)?;
        file.set_permissions(fs::Permissions::from_mode(mode))?;
        file.sync_all()?;
        fs::rename(&tmp, path)
    })();
    if written.is_err() {
        let _ = fs::remove_file(&tmp);
    }
    written?;
    sync_dir(path.parent().unwrap_or(Path::new("/")))
}

/// Entries of a folder, as far as they can be read.
pub fn folder_entries(folder: &Path) -> impl Iterator<Item = fs::DirEntry> + use<> {
    fs::read_dir(folder).into_iter().flatten().flatten()
}

/// Removes a file if it is there, and makes that last.
///
/// # Errors
/// When it is there and cannot be removed.
pub fn remove_file(path: &Path) -> Result<()> {
    match fs::remove_file(path) {
        Ok(()) => sync_dir(path.parent().unwrap_or(Path::new("/"))).context(format!(
            "cannot sync the directory after removing {}",
            path.display()
        )),
        Err(e) if e.kind() == ErrorKind::NotFound => Ok(()),
        Err(e) => Err(e).context(format!("cannot remove {}", path.display())),
    }
}

/// Removes a folder unless something is in it. One that is not there is fine.
///
/// # Errors
/// When it is empty and cannot be removed.
pub fn remove_empty_folder(path: &Path) -> Result<()> {
    match fs::remove_dir(path) {
        Err(e) if !matches!(e.kind(), ErrorKind::NotFound | ErrorKind::DirectoryNotEmpty) => {
            Err(e).context(format!("cannot remove {}", path.display()))
        }
        _ => Ok(()),
    }
}

/// Makes a folder and those above it, each written to the journal first.
pub(crate) fn make_folders(dir: &Path, journal: &Journal) -> Result<()> {
    let missing: Vec<&Path> = dir.ancestors().take_while(|d| !d.exists()).collect();
    for d in missing.into_iter().rev() {
        journal.record(UndoRecord::Directory { path: d.to_owned() })?;
        fs::create_dir(d).context(format!("cannot create directory {}", d.display()))?;
        fs::set_permissions(d, fs::Permissions::from_mode(0o755))
            .context(format!("cannot set the mode of {}", d.display()))?;
    }
    Ok(())
}

/// Makes names in a folder last. The empty path, a bare name's parent, is the working folder.
pub(crate) fn sync_dir(dir: &Path) -> std::io::Result<()> {
    File::open(Path::new(".").join(dir))?.sync_all()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_bare_name_has_a_folder_to_sync() {
        sync_dir(Path::new("config").parent().unwrap()).unwrap();
    }

    #[test]
    fn writes_whole_files_with_their_mode() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("f");
        write_atomically(&path, b"one", 0o600).unwrap();
        write_atomically(&path, b"two", 0o640).unwrap();
        let f = read_optional(&path).unwrap().unwrap();
        assert_eq!((f.content.as_slice(), f.mode), (b"two".as_slice(), 0o640));
        assert_eq!(
            dir.path().read_dir().unwrap().count(),
            1,
            "no temporary file is left"
        );
        fs::write(temporary_path(&path), "what a killed run left").unwrap();
        write_atomically(&path, b"two", 0o640).unwrap();
        assert_eq!(
            dir.path().read_dir().unwrap().count(),
            1,
            "nor one of a run before"
        );
        let nowhere = dir.path().join("none/f");
        assert!(write_atomically(&nowhere, b"", 0o600).is_err());
        remove_file(&path).unwrap();
        remove_file(&path).unwrap();
        assert_eq!(read_optional(&path).unwrap(), None);
    }

    #[test]
    fn folders_are_journaled_from_the_outermost() {
        let dir = tempfile::tempdir().unwrap();
        let journal = Journal::open(dir.path().join("j/journal.jsonl")).unwrap();
        make_folders(&dir.path().join("a/b"), &journal).unwrap();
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

    #[test]
    fn content_mode_and_owner_count() {
        let step = FileStep::new("/f", "").with_mode(0o600);
        let drift = |content: &str, mode, uid| {
            let content = content.into();
            let now = FileState {
                content,
                mode,
                uid,
                gid: 7,
            };
            Some(step.find_drift(Some(&now), b"x")?.description)
        };
        assert_eq!(drift("x", 0o600, 0), None);
        assert_eq!(drift("y", 0o600, 0).unwrap(), "update /f");
        assert_eq!(drift("x", 0o640, 0).unwrap(), "set the mode of /f to 0600");
        assert_eq!(
            drift("x", 0o600, 1000).unwrap(),
            "change the owner of /f to root"
        );
        assert_eq!(step.find_drift(None, b"x").unwrap().description, "write /f");
    }

    #[test]
    fn an_explicit_owner_includes_the_group() {
        let step = FileStep::new("/f", "x").with_owner(1000, 50);
        let drifts = |uid, gid| {
            let now = FileState {
                content: b"x".to_vec(),
                mode: 0o644,
                uid,
                gid,
            };
            step.find_drift(Some(&now), b"x").is_some()
        };
        assert!(!drifts(1000, 50));
        assert!(drifts(0, 50));
        assert!(drifts(1000, 0));
    }

    #[test]
    fn diffs_hide_secrets() {
        let step = FileStep::new("/etc/k3s/k3s-server.env", "").with_mask(|l| {
            if l.starts_with("K3S_TOKEN=") {
                "K3S_TOKEN=…".into()
            } else {
                l.into()
            }
        });
        let diff = step
            .render_diff(b"K3S_TOKEN=old\nA=1\n", b"K3S_TOKEN=new\nA=2\n")
            .unwrap();
        assert!(
            !diff.contains("old") && !diff.contains("new") && diff.contains("+A=2"),
            "{diff}"
        );
        assert_eq!(step.with_hidden_diff().render_diff(b"", b"A=1"), None);
    }
}
