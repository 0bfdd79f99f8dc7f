//! Direct access to the files of a simulated host, for the models and the tests.

use std::fs::{self, File, Permissions};
use std::io::Write;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::{Path, PathBuf};
use std::time::SystemTime;

/// The root directory of a host. Methods take paths on that host, and are never fault positions.
#[derive(Debug, Clone)]
pub struct Disk(pub(crate) PathBuf);

impl Disk {
    /// Returns the real path of the root directory.
    pub fn root(&self) -> &Path {
        &self.0
    }

    /// Returns the real path of a file.
    pub fn path(&self, path: impl AsRef<Path>) -> PathBuf {
        let path = path.as_ref();
        self.0.join(path.strip_prefix("/").unwrap_or(path))
    }

    /// Returns the text of a file, or `None` if the file is missing or is not UTF-8.
    pub fn read(&self, path: impl AsRef<Path>) -> Option<String> {
        fs::read_to_string(self.path(path)).ok()
    }

    /// Writes a file, and creates its parent directories.
    pub fn write(&self, path: impl AsRef<Path>, content: impl AsRef<[u8]>) {
        let path = self.path(path);
        if fs::write(&path, &content).is_err() {
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, content).unwrap();
        }
    }

    /// Writes a file with the mode 0755.
    pub fn write_executable(&self, path: impl AsRef<Path>, content: impl AsRef<[u8]>) {
        self.write(&path, content);
        fs::set_permissions(self.path(path), Permissions::from_mode(0o755)).unwrap();
    }

    /// Returns true if a file, a directory or a symlink exists.
    pub fn exists(&self, path: impl AsRef<Path>) -> bool {
        self.path(path).symlink_metadata().is_ok()
    }

    /// Removes a file or a directory tree, if the path exists.
    pub fn remove(&self, path: impl AsRef<Path>) {
        let path = self.path(path);
        match path.symlink_metadata() {
            Ok(found) if found.is_dir() => fs::remove_dir_all(path).unwrap(),
            Ok(_) => fs::remove_file(path).unwrap(),
            Err(_) => {}
        }
    }

    /// Returns the sorted host paths of the entries of a directory. A missing directory is empty.
    pub fn list(&self, directory: impl AsRef<Path>) -> Vec<PathBuf> {
        let mut paths: Vec<_> = fs::read_dir(self.path(&directory))
            .into_iter()
            .flatten()
            .map(|entry| directory.as_ref().join(entry.unwrap().file_name()))
            .collect();
        paths.sort();
        paths
    }
}

pub(crate) enum Tree {
    Directory(Permissions, Vec<(PathBuf, Tree)>),
    File(Permissions, SystemTime, Vec<u8>),
    Symlink(PathBuf),
}

impl Tree {
    pub(crate) fn read(path: &Path) -> Self {
        let found = path.symlink_metadata().unwrap();
        if found.is_symlink() {
            Self::Symlink(path.read_link().unwrap())
        } else if found.is_dir() {
            let entries = path
                .read_dir()
                .unwrap()
                .map(Result::unwrap)
                .map(|entry| (entry.file_name().into(), Self::read(&entry.path())));
            Self::Directory(found.permissions(), entries.collect())
        } else {
            Self::File(
                found.permissions(),
                found.modified().unwrap(),
                fs::read(path).unwrap(),
            )
        }
    }

    pub(crate) fn write(&self, path: &Path) {
        match self {
            Self::Symlink(target) => symlink(target, path).unwrap(),
            Self::Directory(permissions, entries) => {
                fs::create_dir_all(path).unwrap();
                for (name, entry) in entries {
                    entry.write(&path.join(name));
                }
                fs::set_permissions(path, permissions.clone()).unwrap();
            }
            Self::File(permissions, modified, content) => {
                let mut file = File::create(path).unwrap();
                file.write_all(content).unwrap();
                file.set_permissions(permissions.clone()).unwrap();
                file.set_modified(*modified).unwrap();
            }
        }
    }
}
