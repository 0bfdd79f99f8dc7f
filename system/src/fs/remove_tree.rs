//! Recursive deletion that neither follows symbolic links nor crosses mount points.
//! `std::fs::remove_dir_all` ignores mount points, and would delete the data on a mounted pod
//! volume.

use std::cell::Cell;
use std::ffi::CStr;
use std::fs;
use std::io;
use std::os::fd::{AsFd, AsRawFd as _, BorrowedFd, OwnedFd};
use std::path::Path;

use rustix::fs::{AtFlags, Dir, Mode, OFlags, RenameFlags, openat, renameat_with, unlinkat};
use rustix::io::Errno;

use crate::{Access, Context as _, Error, FileSystem, Result};

/// The maximum number of nested directories that a recursive removal keeps open. Deeper directories
/// are first moved to the top of the tree, because the creator of the tree controls its depth.
const MAX_DEPTH: usize = 64;

impl FileSystem {
    /// Removes a file, a symbolic link, or a directory with all its content. Returns true if the path
    /// existed.
    ///
    /// # Errors
    /// Fails with `Refused` if the tree contains a mount point. The mounted file system is not changed,
    /// but other entries may already be removed. Fails with `Failed` if an entry cannot be removed.
    pub fn remove_tree(&self, path: impl AsRef<Path>) -> Result<bool> {
        let path = path.as_ref();
        let context = || format!("cannot remove {}", path.display());

        let real = self.entry_for(Access::Change, path).context(context())?;
        let (Some(parent), Some(name)) = (real.parent(), path.file_name()) else {
            return Err(Error::invalid(context()));
        };
        let parent = match fs::File::open(parent) {
            Ok(parent) => parent,
            Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(false),
            Err(e) => return Err(e).context(context()),
        };
        let name = std::ffi::CString::new(name.as_encoded_bytes()).context(context())?;

        let removal = TreeRemoval {
            mount: mount_id(parent.as_fd()).context(context())?,
            moved: Cell::new(0),
        };
        match removal.remove_entry(parent.as_fd(), &name, &[]) {
            Ok(()) => Ok(true),
            Err(RemovalError::Io(Errno::NOENT)) => Ok(false),
            Err(RemovalError::Io(e)) => Err(io::Error::from(e)).context(context()),
            Err(RemovalError::Mounted(at)) => Err(Error::refused(format!(
                "cannot remove {}: {at} is a mount point",
                path.display()
            ))
            .hint(format!("run `umount {at}`, then run the command again"))),
        }
    }
}

enum RemovalError {
    Io(Errno),
    /// The tree to remove contains a mount point. The value is the path of the mount point.
    Mounted(String),
}

impl From<Errno> for RemovalError {
    fn from(e: Errno) -> Self {
        Self::Io(e)
    }
}

/// The state of a recursive removal, which is confined to the mount with the ID `mount`.
struct TreeRemoval {
    mount: String,
    /// The counter that generates unused names for the deeply nested directories that the removal
    /// moves to the top of the tree.
    moved: Cell<u64>,
}

impl TreeRemoval {
    /// Recursively removes the entry `name` from `directory`. `ancestors` contains the open
    /// directories, outermost first.
    fn remove_entry(
        &self,
        directory: BorrowedFd<'_>,
        name: &CStr,
        ancestors: &[BorrowedFd<'_>],
    ) -> Result<(), RemovalError> {
        // Unlike open(2), these calls do not access a file system that is mounted on the entry. That
        // access would hang if the server of a network file system is unreachable.
        let removed = match unlinkat(directory, name, AtFlags::REMOVEDIR) {
            Err(Errno::NOTDIR) => unlinkat(directory, name, AtFlags::empty()),
            removed => removed,
        };
        match removed {
            Err(Errno::NOTEMPTY | Errno::EXIST) => {}
            Err(Errno::BUSY) => return Err(RemovalError::Mounted(path_of(directory, name))),
            removed => return Ok(removed?),
        }

        let flags = OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        let child = openat(directory, name, flags, Mode::empty())?;

        // The check and the removal use the same descriptor, so a later mount over the directory
        // cannot redirect the removal.
        if mount_id(child.as_fd()).map_err(|_| Errno::IO)? != self.mount {
            return Err(RemovalError::Mounted(path_of(directory, name)));
        }
        if ancestors.len() == MAX_DEPTH
            && let Some(outermost) = ancestors.first()
        {
            return Ok(self.move_up(directory, name, *outermost)?);
        }

        self.empty_directory(&child, ancestors)?;
        Ok(unlinkat(directory, name, AtFlags::REMOVEDIR)?)
    }

    /// Moves a directory into the outermost directory `to` under an unused name. The next scan of
    /// `to` removes the moved directory.
    fn move_up(
        &self,
        directory: BorrowedFd<'_>,
        name: &CStr,
        to: BorrowedFd<'_>,
    ) -> Result<(), Errno> {
        loop {
            self.moved.set(self.moved.get() + 1);
            let new = format!(".removed-{}", self.moved.get());
            match renameat_with(directory, name, to, new, RenameFlags::NOREPLACE) {
                Err(Errno::EXIST) => {}
                result => return result,
            }
        }
    }

    fn empty_directory(
        &self,
        directory: &OwnedFd,
        ancestors: &[BorrowedFd<'_>],
    ) -> Result<(), RemovalError> {
        let ancestors = [ancestors, &[directory.as_fd()]].concat();
        // Scan repeatedly, because the removal can move nested directories into this directory.
        loop {
            let mut entries = Vec::new();
            for entry in Dir::read_from(directory)? {
                let name = entry?.file_name().to_owned();
                if ![c".", c".."].contains(&name.as_c_str()) {
                    entries.push(name);
                }
            }
            if !self.remove_listed(directory.as_fd(), &entries, &ancestors)? {
                return Ok(());
            }
        }
    }

    /// Removes the entries `names` from `directory`, and skips the entries that another process has
    /// already removed. Returns true if at least one entry existed.
    fn remove_listed(
        &self,
        directory: BorrowedFd<'_>,
        names: &[std::ffi::CString],
        ancestors: &[BorrowedFd<'_>],
    ) -> Result<bool, RemovalError> {
        let mut existed = false;
        for name in names {
            match self.remove_entry(directory, name, ancestors) {
                Ok(()) => existed = true,
                Err(RemovalError::Io(Errno::NOENT)) => {}
                Err(e) => return Err(e),
            }
        }
        Ok(existed)
    }
}

/// Returns the mount ID of an open directory (proc(5), fdinfo). A bind mount within the same file
/// system also has its own ID.
fn mount_id(directory: BorrowedFd<'_>) -> io::Result<String> {
    let info = fs::read_to_string(format!("/proc/self/fdinfo/{}", directory.as_raw_fd()))?;
    let id = info.lines().find_map(|line| line.strip_prefix("mnt_id:"));
    Ok(id
        .ok_or_else(|| io::Error::other("the kernel did not report a mount ID"))?
        .trim()
        .to_owned())
}

/// Returns the full path of a directory entry for an error message.
fn path_of(directory: BorrowedFd<'_>, name: &CStr) -> String {
    let directory =
        fs::read_link(format!("/proc/self/fd/{}", directory.as_raw_fd())).unwrap_or_default();
    directory
        .join(&*name.to_string_lossy())
        .display()
        .to_string()
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    fn remove_tree(path: &Path) -> Result<bool> {
        FileSystem::local().remove_tree(path)
    }

    #[test]
    fn links_are_removed_and_not_followed() {
        let dir = tempfile::tempdir().unwrap();
        let path = |name: &str| dir.path().join(name);
        fs::create_dir_all(path("data/pods/a/b")).unwrap();
        fs::create_dir(path("others")).unwrap();
        fs::write(path("others/file"), "").unwrap();
        symlink(path("others"), path("data/pods/volume")).unwrap();
        symlink(path("data"), path("link")).unwrap();
        // The parent of the removed path may be a symbolic link.
        assert!(remove_tree(&path("link/pods")).unwrap());
        assert!(!path("data/pods").exists() && path("others/file").exists());
        assert!(remove_tree(&path("link")).unwrap() && path("data").exists());
        assert!(!remove_tree(&path("link")).unwrap() && !remove_tree(&path("none/a")).unwrap());
    }

    #[test]
    fn removes_deeply_nested_directories() {
        let dir = tempfile::tempdir().unwrap();
        let top = dir.path().join("top");
        fs::create_dir(&top).unwrap();
        fs::create_dir(top.join(".removed-1")).unwrap();
        let mut directory = fs::File::open(&top).map(OwnedFd::from).unwrap();
        for _ in 0..5000 {
            rustix::fs::mkdirat(&directory, "d", Mode::RWXU).unwrap();
            directory = openat(&directory, "d", OFlags::DIRECTORY, Mode::empty()).unwrap();
        }
        assert!(remove_tree(&top).unwrap());
        assert!(!top.exists());
    }

    #[test]
    fn continues_after_an_entry_that_disappeared() {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join("file"), "").unwrap();
        let directory = fs::File::open(dir.path()).unwrap();
        let removal = TreeRemoval {
            mount: mount_id(directory.as_fd()).unwrap(),
            moved: Cell::new(0),
        };
        let names = [c"gone".to_owned(), c"file".to_owned()];
        let remove = || removal.remove_listed(directory.as_fd(), &names, &[]).ok();
        assert_eq!(remove(), Some(true));
        assert!(!dir.path().join("file").exists());
        assert_eq!(remove(), Some(false));
    }
}
