//! Installs large files, and backs up the original files for `smartup reset`.

use std::fs::File;
use std::io::Read as _;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

use ring::digest;

use crate::fs::files::temporary_path;
use crate::{
    Context as _, FileSystem, Host, JournalEntry, Result, UndoRecord, mark_changed, selinux,
};

/// Installs a large file atomically, and marks the systemd unit `read_by` for a restart or reload.
///
/// The file is copied next to `target`, synced and renamed. Without the sync, a subsequent fsync of
/// a database would have to flush the file. An existing target that smartup did not install is
/// backed up until a reset.
///
/// # Errors
/// Fails if the source cannot be read or the target cannot be written. The old target then remains
/// in place.
pub async fn install_file(
    host: &Host,
    source: &Path,
    target: &Path,
    mode: u32,
    read_by: &str,
) -> Result<()> {
    prepare_install(host, source, target, read_by)?;
    host.fs
        .copy_atomically(source, target, mode)
        .context(install_context(source, target))?;

    selinux::restore_context(host, target).await
}

/// Installs a binary like [`install_file`], with the mode 0755. To save disk space, a binary in
/// [`Host::BIN_DIR`] is installed as a hard link if possible.
///
/// Any other binary is copied, because its owner can overwrite the file. With SELinux, the binary is
/// also copied, because the two paths need different security contexts.
///
/// # Errors
/// Fails for the same reasons as [`install_file`].
pub async fn install_binary(
    host: &Host,
    source: &Path,
    target: &Path,
    read_by: &str,
) -> Result<()> {
    if can_link(source) {
        prepare_install(host, source, target, read_by)?;
        match host.fs.link_atomically(source, target) {
            Ok(()) => return Ok(()),
            // For example, the paths are on different file systems.
            Err(error) => tracing::debug!("cannot link {}: {error}", target.display()),
        }
    }
    install_file(host, source, target, 0o755, read_by).await
}

fn can_link(source: &Path) -> bool {
    source.parent() == Some(Path::new(Host::BIN_DIR))
}

fn install_context(source: &Path, target: &Path) -> String {
    format!(
        "cannot install {} as {}",
        source.display(),
        target.display()
    )
}

/// Records the installation in the journal, backs up the original file, and marks `read_by`.
fn prepare_install(host: &Host, source: &Path, target: &Path, read_by: &str) -> Result<()> {
    let context = || install_context(source, target);
    let after = host.fs.hash(source).context(context())?;
    let before = match host.fs.hash(target) {
        Ok(sum) => Some(sum),
        Err(e) if e.kind() == std::io::ErrorKind::NotFound => None,
        Err(e) => return Err(e).context(context()),
    };

    let (backup, is_managed) = original_backup(&host.journal.entries(), target, before);
    host.journal.record(UndoRecord::Installed {
        path: target.to_owned(),
        original: backup.clone(),
        after,
    })?;

    if let Some(backup) = backup
        && !is_managed
    {
        host.fs.back_up_file(target, &backup)?;
    }
    mark_changed(host, read_by)
}

/// Returns the path of a backup file in smartup's rollback directory. A reset removes the
/// directory.
pub fn backup_path(name: &str) -> PathBuf {
    Path::new(Host::STATE).join("rollback").join(name)
}

/// Returns the path of the existing or future backup that a reset restores to `path`, and whether
/// smartup installed the current file. `before` is the SHA-256 of the current file, or `None` if
/// the file does not exist.
fn original_backup(
    journal: &[JournalEntry],
    path: &Path,
    before: Option<String>,
) -> (Option<PathBuf>, bool) {
    let Some(before) = before else {
        return (None, false);
    };
    let recorded = journal.iter().rev().find_map(|e| match &e.undo {
        UndoRecord::Installed {
            path: p,
            original: backup,
            after,
        } if p == path && *after == before => Some(backup.clone()),
        _ => None,
    });
    match recorded {
        Some(backup) => (backup, true),
        None => (Some(backup_path(&before)), false),
    }
}

impl FileSystem {
    /// Copies `file` to `backup`, unless the backup already exists.
    ///
    /// # Errors
    /// Fails if the file cannot be read or the backup cannot be written.
    pub fn back_up_file(&self, file: impl AsRef<Path>, backup: impl AsRef<Path>) -> Result<()> {
        let file = file.as_ref();
        let backup = backup.as_ref();
        if self.exists(backup)? {
            return Ok(());
        }
        let context = || format!("cannot back up {} to {}", file.display(), backup.display());
        self.create_dir_all(backup.parent().unwrap_or(Path::new(Host::STATE)))
            .context(context())?;
        self.copy_atomically(
            file,
            backup,
            self.metadata(file).context(context())?.permissions().mode() & 0o7777,
        )
        .context(context())
    }

    /// Returns true if two files have identical content. Returns false if either file does not exist.
    ///
    /// # Errors
    /// Fails if an existing file cannot be read.
    pub fn same_content(&self, a: impl AsRef<Path>, b: impl AsRef<Path>) -> Result<bool> {
        let a = a.as_ref();
        let b = b.as_ref();
        let context = || format!("cannot compare {} with {}", a.display(), b.display());
        match (
            self.file_size(a).context(context())?,
            self.file_size(b).context(context())?,
        ) {
            (Some(m), Some(n)) if m == n => same_bytes(
                self.open(a).context(context())?,
                self.open(b).context(context())?,
            )
            .context(context()),
            _ => Ok(false),
        }
    }

    /// Returns true if the file at `path` exists, and has the content of the newly opened `file`.
    pub fn has_content_of(&self, path: impl AsRef<Path>, file: File) -> std::io::Result<bool> {
        let path = path.as_ref();
        Ok(self.file_size(path)? == Some(file.metadata()?.len())
            && same_bytes(self.open(path)?, file)?)
    }

    /// Returns the size of a file in bytes, or `None` if the file does not exist.
    fn file_size(&self, path: &Path) -> std::io::Result<Option<u64>> {
        match self.metadata(path) {
            Ok(m) => Ok(Some(m.len())),
            Err(e) if e.kind() == std::io::ErrorKind::NotFound => Ok(None),
            Err(e) => Err(e),
        }
    }

    /// Returns true if a file has the given size in bytes and the given hexadecimal SHA-256. Compares
    /// the size first to avoid reading the file.
    ///
    /// # Errors
    /// Fails if the file exists but cannot be read.
    pub fn has_content(&self, path: impl AsRef<Path>, sha256: &str, size: u64) -> Result<bool> {
        let path = path.as_ref();
        let context = || format!("cannot read {}", path.display());
        match self.metadata(path) {
            Err(e) if e.kind() == std::io::ErrorKind::NotFound => Ok(false),
            Err(e) => Err(e).context(context()),
            Ok(meta) if meta.len() != size => Ok(false),
            Ok(_) => Ok(self.hash(path).context(context())? == sha256),
        }
    }

    /// Returns the hexadecimal SHA-256 of a file, without loading the entire file into memory.
    ///
    /// # Errors
    /// Fails if the file cannot be read.
    pub fn hash(&self, path: impl AsRef<Path>) -> std::io::Result<String> {
        let path = path.as_ref();
        let mut file = self.open(path)?;
        let mut sum = digest::Context::new(&digest::SHA256);
        let mut buffer = vec![0; 1 << 18];
        loop {
            match file.read(&mut buffer)? {
                0 => return Ok(crate::encode_hex(sum.finish().as_ref())),
                n => sum.update(&buffer[..n]),
            }
        }
    }

    /// Atomically replaces `target` with a hard link to `source`.
    fn link_atomically(&self, source: &Path, target: &Path) -> std::io::Result<()> {
        let temporary = temporary_path(target);
        self.remove_file(&temporary)
            .map_err(std::io::Error::other)?;

        self.hard_link(source, &temporary)?;
        self.rename(&temporary, target)?;
        self.sync_parent(target)
    }

    pub(crate) fn copy_atomically(
        &self,
        source: &Path,
        target: &Path,
        mode: u32,
    ) -> std::io::Result<()> {
        self.replace_file(target, mode, |file| {
            std::io::copy(&mut self.open(source)?, file).map(drop)
        })
    }
}

fn same_bytes(mut a: File, mut b: File) -> std::io::Result<bool> {
    let mut left = vec![0; 1 << 18];
    let mut right = vec![0; 1 << 18];
    loop {
        let n = fill_buffer(&mut a, &mut left)?;
        if n != fill_buffer(&mut b, &mut right)? || left[..n] != right[..n] {
            return Ok(false);
        }
        if n == 0 {
            return Ok(true);
        }
    }
}

fn fill_buffer(file: &mut File, buffer: &mut [u8]) -> std::io::Result<usize> {
    let mut n = 0;
    while n < buffer.len() {
        match file.read(&mut buffer[n..])? {
            0 => break,
            more => n += more,
        }
    }
    Ok(n)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn selects_the_backup_of_the_original_file() {
        let path = Path::new("/usr/local/bin/k3s");
        let installed = |backup: Option<PathBuf>, after: &str| JournalEntry {
            time: jiff::Timestamp::UNIX_EPOCH,
            undo: UndoRecord::Installed {
                path: path.to_owned(),
                original: backup,
                after: after.into(),
            },
        };
        let backup_for = |journal: &[JournalEntry], before: &str| {
            original_backup(journal, path, Some(before.into()))
        };
        assert_eq!(original_backup(&[], path, None), (None, false));
        assert_eq!(
            backup_for(&[], "theirs"),
            (Some(backup_path("theirs")), false)
        );
        let overwritten = [installed(Some(backup_path("theirs")), "one")];
        assert_eq!(
            backup_for(&overwritten, "one"),
            (Some(backup_path("theirs")), true)
        );
        let fresh_install = [installed(None, "one"), installed(None, "two")];
        assert_eq!(backup_for(&fresh_install, "two"), (None, true));
        assert_eq!(
            backup_for(&fresh_install, "content that a user wrote later"),
            (Some(backup_path("content that a user wrote later")), false)
        );
        assert_eq!(
            original_backup(&overwritten, Path::new("/other"), Some("one".into())),
            (Some(backup_path("one")), false)
        );
    }

    #[test]
    fn only_an_upload_is_linked() {
        let upload = Path::new(Host::BIN_DIR).join("smartup-0f");
        assert!(can_link(&upload));

        assert!(!can_link(Path::new("/usr/local/bin/smartup")));
    }

    #[test]
    fn compares_bytes() {
        let fs = FileSystem::local();
        let dir = tempfile::tempdir().unwrap();
        let (a, b) = (dir.path().join("a"), dir.path().join("b"));
        fs.write(&a, vec![7; 600_000]).unwrap();
        assert!(!fs.same_content(&a, &b).unwrap());
        fs.copy_atomically(&a, &b, 0o755).unwrap();
        assert!(fs.same_content(&a, &b).unwrap());
        let sum = fs.hash(&a).unwrap();
        assert!(fs.has_content(&b, &sum, 600_000).unwrap());
        assert!(
            !fs.has_content(&b, &sum, 600_001).unwrap()
                && !fs.has_content(dir.path().join("c"), &sum, 600_000).unwrap()
        );
        let mut other = vec![7; 600_000];
        other[599_999] = 8;
        fs.write(&b, other).unwrap();
        assert!(!fs.same_content(&a, &b).unwrap());
        assert!(!fs.has_content(&b, &sum, 600_000).unwrap());
    }

    /// With RHEL 9's selinux-policy 38.1.46, `restorecon` gave both names of a file the same label.
    #[test]
    fn no_hard_link_is_created_with_selinux() {
        let root = tempfile::tempdir().unwrap();
        let files = FileSystem::at(root.path());
        files.write("/original", "").unwrap();
        files.hard_link("/original", "/first").unwrap();

        files.create_dir_all("/sys/fs/selinux").unwrap();
        files.write("/sys/fs/selinux/enforce", "0").unwrap();
        files.hard_link("/original", "/second").unwrap_err();
    }
}
