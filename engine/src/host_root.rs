//! Paths of a host whose root is mounted elsewhere, as in a pod.

use std::fs;
use std::path::{Path, PathBuf};

/// A host's absolute path as it is seen below `root`. Absolute links on the way, such as `/var/run`
/// or one to another disk, stay below `root`: the kernel would look for their targets in this
/// process's own root. Links within such a target are left to the kernel.
pub fn resolve_in(root: &Path, path: &Path) -> PathBuf {
    path.iter().skip(1).fold(root.to_owned(), |folder, name| {
        let next = folder.join(name);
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
    fn data_on_another_disk_is_found_from_a_pod() {
        let root = tempfile::tempdir().unwrap();
        std::os::unix::fs::symlink("/disk/rancher", root.path().join("rancher")).unwrap();
        assert_eq!(
            resolve_in(root.path(), Path::new("/rancher/k3s")),
            root.path().join("disk/rancher/k3s")
        );
    }
}
