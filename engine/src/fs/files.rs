//! Reads files, writes files atomically, and removes files. These functions do not use the journal.

use std::fs::{self, File};
use std::io::{ErrorKind, Write as _};
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _, PermissionsExt as _, fchown};
use std::path::{Path, PathBuf};

use crate::{Context as _, Error, FileState, Result};

/// Reads a file with its mode and owner. Returns `None` if the file does not exist.
///
/// # Errors
/// Fails if the path exists but cannot be read, or is a directory.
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

/// Writes a file atomically, so that the old or the new content is intact for concurrent readers
/// and after a crash. The owner becomes the user of this process, normally root.
///
/// Writes and syncs a temporary file in the same directory, renames the temporary file to `path`,
/// and syncs the directory.
///
/// # Errors
/// Fails if any of these operations fails. A failure before the rename leaves the old file
/// unchanged.
pub fn write_atomically(path: &Path, content: &[u8], mode: u32) -> Result<()> {
    write_with_owner(path, content, mode, None)
}

/// Writes a file atomically. The owner is set before the file becomes visible at `path`.
pub(super) fn write_with_owner(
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

/// Returns the path of the temporary file next to `path`.
///
/// The name is fixed, so the next run or a reset cleans up after a killed run. A fixed name is safe
/// because only one run writes at a time.
pub(crate) fn temporary_path(path: &Path) -> PathBuf {
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    path.with_file_name(format!(".smartup-{name}.tmp"))
}

/// Replaces a file atomically, like [`write_atomically`]. The callback `content` writes the data,
/// so the data does not have to fit in memory.
///
/// # Errors
/// Fails if the file cannot be written, synced or renamed.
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

/// Returns the readable entries of a directory, and ignores all errors.
pub fn directory_entries(directory: &Path) -> impl Iterator<Item = fs::DirEntry> + use<> {
    fs::read_dir(directory).into_iter().flatten().flatten()
}

/// Removes a file if the file exists, and syncs the directory to make the removal durable.
///
/// # Errors
/// Fails if an existing file cannot be removed, or if the directory cannot be synced.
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

/// Removes an empty directory. Does nothing if the directory is missing or not empty.
///
/// # Errors
/// Fails if an empty directory cannot be removed.
pub fn remove_empty_directory(path: &Path) -> Result<()> {
    match fs::remove_dir(path) {
        Err(e) if !matches!(e.kind(), ErrorKind::NotFound | ErrorKind::DirectoryNotEmpty) => {
            Err(e).context(format!("cannot remove {}", path.display()))
        }
        _ => Ok(()),
    }
}

/// Syncs a directory to make its entries durable. The empty path, which is the parent of a bare
/// file name, means the working directory.
pub(crate) fn sync_dir(dir: &Path) -> std::io::Result<()> {
    File::open(Path::new(".").join(dir))?.sync_all()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn syncs_the_working_directory_for_a_bare_file_name() {
        sync_dir(Path::new("config").parent().unwrap()).unwrap();
    }

    #[test]
    fn writes_files_atomically_with_their_mode() {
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
        fs::write(temporary_path(&path), "leftover of a killed run").unwrap();
        write_atomically(&path, b"two", 0o640).unwrap();
        assert_eq!(
            dir.path().read_dir().unwrap().count(),
            1,
            "the temporary file of an earlier run is removed"
        );
        let missing_parent = dir.path().join("none/f");
        assert!(write_atomically(&missing_parent, b"", 0o600).is_err());
        remove_file(&path).unwrap();
        remove_file(&path).unwrap();
        assert_eq!(read_optional(&path).unwrap(), None);
    }
}
