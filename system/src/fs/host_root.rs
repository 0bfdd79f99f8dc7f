//! Resolves the paths of a host whose root directory is mounted elsewhere, for example in a pod.

use std::fs;
use std::path::{Component, Path, PathBuf};

/// The maximum number of symbolic links in one path, as in Linux (`path_resolution(7)`).
const MAX_LINKS: u32 = 40;

/// Resolves an absolute host path below `root`.
///
/// Absolute symbolic links in the path, such as `/var/run` or a link to another disk, are resolved
/// relative to `root`. The kernel would resolve such links relative to the root directory of this
/// process. The function is not a security boundary.
pub fn resolve_in(root: &Path, path: &Path) -> PathBuf {
    let mut resolved = root.to_owned();
    walk(root, path, &mut resolved, &mut 0);
    resolved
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
            resolve_in(root.path(), Path::new("/rancher/k3s")),
            root.path().join("disk/rancher/k3s")
        );
    }
}
