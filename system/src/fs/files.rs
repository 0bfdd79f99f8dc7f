//! Reads files, writes files atomically, and removes files. These functions do not use the journal.

use std::fs::{self, File};
use std::io::{ErrorKind, Read as _, Write as _};
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _, PermissionsExt as _, fchown};
use std::path::{Path, PathBuf};

use crate::{Access, Context as _, Error, FileState, FileSystem, Result};

impl FileSystem {
    /// Returns true if `path` exists. Follows symbolic links.
    ///
    /// # Errors
    /// Fails if the answer is unknown, for example after an I/O error or without permission.
    pub fn exists(&self, path: impl AsRef<Path>) -> Result<bool> {
        Ok(self.optional_metadata(path.as_ref())?.is_some())
    }

    /// Returns true if `path` is a directory. Fails like [`Self::exists`].
    pub fn is_dir(&self, path: impl AsRef<Path>) -> Result<bool> {
        Ok(self
            .optional_metadata(path.as_ref())?
            .is_some_and(|found| found.is_dir()))
    }

    /// Returns true if `path` is a regular file. Fails like [`Self::exists`].
    pub fn is_file(&self, path: impl AsRef<Path>) -> Result<bool> {
        Ok(self
            .optional_metadata(path.as_ref())?
            .is_some_and(|found| found.is_file()))
    }

    fn optional_metadata(&self, path: &Path) -> Result<Option<fs::Metadata>> {
        if_found(self.metadata(path)).context(format_args!("cannot access {}", path.display()))
    }

    /// Reads a text file. Returns `None` if the file does not exist.
    ///
    /// # Errors
    /// Fails if the path exists but cannot be read, or if the content is not UTF-8.
    pub fn read_text(&self, path: impl AsRef<Path>) -> Result<Option<String>> {
        let path = path.as_ref();
        if_found(self.read_to_string(path)).context(format_args!("cannot read {}", path.display()))
    }

    /// Returns the sorted paths of the entries of a directory. A missing directory has no entries.
    ///
    /// # Errors
    /// Fails if the directory exists but cannot be listed completely.
    pub fn entries(&self, directory: impl AsRef<Path>) -> Result<Vec<PathBuf>> {
        let directory = directory.as_ref();
        let listed = self.path_for_read(directory).and_then(|real| {
            fs::read_dir(real)?
                .map(|entry| Ok(directory.join(entry?.file_name())))
                .collect()
        });

        let mut entries: Vec<PathBuf> = if_found(listed)
            .context(format_args!("cannot list {}", directory.display()))?
            .unwrap_or_default();
        entries.sort();
        Ok(entries)
    }

    /// Reads a file with its mode and owner. Returns `None` if the file does not exist.
    ///
    /// # Errors
    /// Fails if the path exists but cannot be read, or is a directory.
    pub fn read_optional(&self, path: impl AsRef<Path>) -> Result<Option<FileState>> {
        let path = path.as_ref();
        let state = self.open(path).and_then(|mut file| {
            let metadata = file.metadata()?;
            let (uid, gid) = self.owner(&metadata);
            let mut content = Vec::new();
            file.read_to_end(&mut content)?;
            Ok(FileState {
                content,
                mode: metadata.mode() & 0o7777,
                uid,
                gid,
                link: None,
            })
        });

        if_found(state).context(format_args!("cannot read {}", path.display()))
    }

    /// Reads a file like [`Self::read_optional`], and also records a symbolic link, which an atomic
    /// write replaces. A dangling link has no content.
    pub(crate) fn read_with_link(&self, path: &Path) -> Result<Option<FileState>> {
        let file = self.read_optional(path)?;
        Ok(match self.link_target(path)? {
            None => file,
            link => Some(FileState {
                link,
                ..file.unwrap_or_default()
            }),
        })
    }

    /// Returns the target of a symbolic link, or `None` if `path` is missing or is not a link.
    pub fn link_target(&self, path: &Path) -> Result<Option<PathBuf>> {
        match self.read_link(path) {
            Err(e) if e.kind() == ErrorKind::InvalidInput => Ok(None),
            target => if_found(target).context(format_args!("cannot access {}", path.display())),
        }
    }

    /// Atomically replaces `path` with a symbolic link to `target`.
    pub(crate) fn replace_with_link(&self, path: &Path, target: &Path) -> Result<()> {
        let temporary = temporary_path(path);
        self.remove_file(&temporary)?;

        self.symlink(target, &temporary)
            .and_then(|()| self.rename(&temporary, path))
            .and_then(|()| self.sync_parent(path))
            .context(format!(
                "cannot restore the symbolic link {}",
                path.display()
            ))
    }

    /// Writes a file atomically, so that the old or the new content is intact for concurrent readers
    /// and after a crash. The owner becomes the user of this process, normally root.
    ///
    /// Writes and syncs a temporary file in the same directory, renames the temporary file to `path`,
    /// and syncs the directory. If `mode` has an execute bit, the file can be executed immediately
    /// (see [`Self::reopen_read_only`]). Tests must also write their scripts with this method.
    ///
    /// # Errors
    /// Fails if any of these operations fails. A failure before the rename leaves the old file
    /// unchanged.
    pub fn write_atomically(
        &self,
        path: impl AsRef<Path>,
        content: &[u8],
        mode: u32,
    ) -> Result<()> {
        let path = path.as_ref();
        self.write_with_owner(path, content, mode, None)
    }

    /// Writes a file atomically. The owner is set before the file becomes visible at `path`.
    pub(crate) fn write_with_owner(
        &self,
        path: &Path,
        content: &[u8],
        mode: u32,
        owner: Option<(u32, u32)>,
    ) -> Result<()> {
        let written = self.replace_file(path, mode, |file| {
            file.write_all(content)?;
            match owner.map(|owner| self.map_owner(owner)) {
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

    /// Replaces a file atomically, like [`Self::write_atomically`]. The callback `content` writes the data,
    /// so the data does not have to fit in memory.
    ///
    /// # Errors
    /// Fails if the file cannot be written, synced or renamed.
    pub fn replace_file(
        &self,
        path: impl AsRef<Path>,
        mode: u32,
        content: impl FnOnce(&mut File) -> std::io::Result<()>,
    ) -> std::io::Result<()> {
        let path = path.as_ref();

        let real = self.entry_for(Access::Change, path)?;
        let tmp = temporary_path(&real);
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
            if mode & 0o111 != 0 {
                file = close_writer(file, File::open(&tmp)?)?;
            }
            file.set_permissions(fs::Permissions::from_mode(mode))?;
            self.sync(&file)?;
            fs::rename(&tmp, &real)
        })();

        if written.is_err() {
            let _ = fs::remove_file(&tmp);
        }
        written?;
        self.sync_parent(path)
    }

    /// Closes `writer`, which is open for writing to `path`, and returns the file opened for reading.
    /// Call this method before executing a file that [`Self::replace_file`] did not write.
    ///
    /// Executing a file fails with `ETXTBSY` while any process has the file open for writing. A child
    /// that another thread has forked holds a copy of `writer` until the child calls execve(2). This
    /// method waits until all copies are closed. Other users must not be able to open the file,
    /// because their locks would prolong the wait.
    ///
    /// # Errors
    /// Fails if the file cannot be opened or locked.
    pub fn reopen_read_only(&self, path: impl AsRef<Path>, writer: File) -> std::io::Result<File> {
        close_writer(writer, self.open(path)?)
    }

    /// Removes a file if the file exists, and syncs the directory to make the removal durable.
    ///
    /// # Errors
    /// Fails if an existing file cannot be removed, or if the directory cannot be synced.
    pub fn remove_file(&self, path: impl AsRef<Path>) -> Result<()> {
        let path = path.as_ref();
        match self
            .entry_for(Access::Change, path)
            .and_then(fs::remove_file)
        {
            Ok(()) => self.sync_parent(path).context(format!(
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
    pub fn remove_empty_directory(&self, path: impl AsRef<Path>) -> Result<()> {
        let path = path.as_ref();
        match self.remove_dir(path) {
            Err(e) if !matches!(e.kind(), ErrorKind::NotFound | ErrorKind::DirectoryNotEmpty) => {
                Err(e).context(format!("cannot remove {}", path.display()))
            }
            _ => Ok(()),
        }
    }
}

/// Closes `writer`, waits until its inherited copies are closed, and returns `reader`. Both must refer
/// to the same file. A lock lasts until the last copy of its descriptor is closed (flock(2)).
fn close_writer(writer: File, reader: File) -> std::io::Result<File> {
    writer.lock()?;
    drop(writer);

    reader.lock_shared()?;
    reader.unlock()?;
    Ok(reader)
}

/// Converts the errors that prove the absence of a file to `None`, and keeps all other errors.
pub fn if_found<T>(result: std::io::Result<T>) -> std::io::Result<Option<T>> {
    match result {
        Err(e) if matches!(e.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => Ok(None),
        other => other.map(Some),
    }
}

/// Returns the path of the temporary file next to `path`.
///
/// The name is fixed, so the next run or a reset cleans up after a killed run. A fixed name is safe
/// because only one run writes at a time.
pub(crate) fn temporary_path(path: &Path) -> PathBuf {
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    path.with_file_name(format!(".smartup-{name}.tmp"))
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    #[test]
    fn a_new_script_runs_although_a_child_inherited_its_descriptor() {
        let directory = tempfile::tempdir().unwrap();
        let script = directory.path().join("script");
        let mut child = None;

        // The child holds the descriptor like a child that is slow to call execve(2).
        let write = |file: &mut File| {
            let inherited = file.try_clone()?;
            child = Some(Command::new("sleep").arg("0.3").stdin(inherited).spawn()?);
            file.write_all(b"#!/bin/sh\n")
        };
        FileSystem::local()
            .replace_file(&script, 0o755, write)
            .unwrap();
        let status = Command::new(&script).status();

        child.unwrap().wait().unwrap();
        assert!(status.unwrap().success());
    }

    #[test]
    fn syncs_the_working_directory_for_a_bare_file_name() {
        FileSystem::local().sync_parent("config").unwrap();
    }

    #[test]
    fn writes_files_atomically_with_their_mode() {
        let files = FileSystem::local();
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("f");
        files.write_atomically(&path, b"one", 0o600).unwrap();
        files.write_atomically(&path, b"two", 0o640).unwrap();
        let f = files.read_optional(&path).unwrap().unwrap();
        assert_eq!((f.content.as_slice(), f.mode), (b"two".as_slice(), 0o640));
        assert_eq!(
            dir.path().read_dir().unwrap().count(),
            1,
            "no temporary file is left"
        );
        fs::write(temporary_path(&path), "leftover of a killed run").unwrap();
        files.write_atomically(&path, b"two", 0o640).unwrap();
        assert_eq!(
            dir.path().read_dir().unwrap().count(),
            1,
            "the temporary file of an earlier run is removed"
        );
        let missing_parent = dir.path().join("none/f");
        assert!(files.write_atomically(&missing_parent, b"", 0o600).is_err());
        files.remove_file(&path).unwrap();
        files.remove_file(&path).unwrap();
        assert_eq!(files.read_optional(&path).unwrap(), None);
    }
}
