//! Resolves the paths of a host whose root directory is mounted elsewhere, for example in a pod.

use std::fs;
use std::path::{Path, PathBuf};

/// Resolves an absolute host path below `root`.
///
/// Absolute symbolic links in the path, such as `/var/run` or a link to another disk, are resolved
/// relative to `root`. The kernel would resolve such links relative to the root directory of this
/// process. Links inside the target of a link are left to the kernel.
pub fn resolve_in(root: &Path, path: &Path) -> PathBuf {
    path.iter()
        .skip(1)
        .fold(root.to_owned(), |directory, name| {
            let next = directory.join(name);
            let target = fs::read_link(&next).unwrap_or_default();
            target
                .strip_prefix("/")
                .map_or(next, |inside| root.join(inside))
        })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn resolves_an_absolute_symlink_below_the_root() {
        let root = tempfile::tempdir().unwrap();
        std::os::unix::fs::symlink("/disk/rancher", root.path().join("rancher")).unwrap();
        assert_eq!(
            resolve_in(root.path(), Path::new("/rancher/k3s")),
            root.path().join("disk/rancher/k3s")
        );
    }
}
