//! Resolves the paths of a host whose root directory is mounted elsewhere, for example in a pod.

use std::fs::{self, File};
use std::io;
use std::path::{Component, Path, PathBuf};
use std::sync::OnceLock;

use crate::platform::{OpenMode, open_without_links};

/// The maximum number of symbolic links in one path, as in Linux (`path_resolution(7)`).
const MAX_LINKS: u32 = 40;

/// The directory at which the root directory of a host is mounted.
pub(super) struct HostRoot {
    pub(super) path: PathBuf,
    /// Opened at the first access. `None` if that has failed.
    directory: OnceLock<Option<File>>,
}

impl HostRoot {
    pub(super) fn new(path: &Path) -> Self {
        Self {
            path: path.to_owned(),
            directory: OnceLock::new(),
        }
    }

    /// Opens a host path with one system call, instead of one call for each component.
    ///
    /// Returns `None` if the caller must use [`Self::resolve`], for example because the path contains a
    /// symbolic link, or because Linux is older than 5.6. The only error is `NotFound`.
    pub(super) fn open(&self, path: &Path, mode: OpenMode) -> Option<io::Result<File>> {
        let directory = self.directory.get_or_init(|| File::open(&self.path).ok());
        if path.components().any(|part| part == Component::ParentDir) {
            return None;
        }

        match open_without_links(directory.as_ref()?, path, mode) {
            Err(e) if e.kind() != io::ErrorKind::NotFound => None,
            opened => Some(opened),
        }
    }

    /// Returns the real path of a host path.
    ///
    /// Absolute symbolic links in the path, such as `/var/run` or a link to another disk, are resolved
    /// relative to the host's root. The kernel would resolve such links relative to the root directory of
    /// this process. The function is not a security boundary.
    pub(super) fn resolve(&self, path: &Path) -> PathBuf {
        let mut resolved = self.path.clone();
        if self.open(path, OpenMode::Path).is_some() {
            resolved.extend(
                path.components()
                    .filter(|part| matches!(part, Component::Normal(_))),
            );
        } else {
            walk(&self.path, path, &mut resolved, &mut 0);
        }
        resolved
    }
}

/// Appends the components of `path` to `resolved`. `links` counts the links that were followed.
fn walk(root: &Path, path: &Path, resolved: &mut PathBuf, links: &mut u32) {
    for component in path.components() {
        match component {
            Component::RootDir => root.clone_into(resolved),
            Component::ParentDir if resolved != root => {
                resolved.pop();
            }
            Component::Normal(name) => {
                resolved.push(name);
                if *links < MAX_LINKS
                    && let Ok(target) = fs::read_link(&*resolved)
                {
                    *links += 1;
                    resolved.pop();
                    walk(root, &target, resolved, links);
                }
            }
            _ => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn resolves_an_absolute_symlink_below_the_root() {
        let root = tempfile::tempdir().unwrap();
        std::os::unix::fs::symlink("/disk/rancher", root.path().join("rancher")).unwrap();
        assert_eq!(
            HostRoot::new(root.path()).resolve(Path::new("/rancher/k3s")),
            root.path().join("disk/rancher/k3s")
        );
    }

    #[test]
    fn one_system_call_gives_the_same_path_as_the_walk() {
        let root = tempfile::tempdir().unwrap();
        fs::create_dir_all(root.path().join("a/b")).unwrap();
        fs::write(root.path().join("a/file"), "").unwrap();
        std::os::unix::fs::symlink("/a", root.path().join("link")).unwrap();
        std::os::unix::fs::symlink("/none", root.path().join("a/dangling")).unwrap();
        let host = HostRoot::new(root.path());

        let parts = ["/", "a", "b", "file", "link", "dangling", "none", ".", ".."];
        for first in parts {
            for second in parts {
                for third in parts {
                    let path: PathBuf = [first, second, third].iter().collect();
                    let mut walked = root.path().to_owned();
                    walk(root.path(), &path, &mut walked, &mut 0);
                    assert_eq!(host.resolve(&path), walked, "{}", path.display());
                }
            }
        }
    }
}
