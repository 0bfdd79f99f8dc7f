//! Detects hosts with an immutable OS image, which cannot install packages into the running system.

use std::path::Path;

use rustix::fs::{StatVfsMountFlags, statvfs};

use crate::Error;

/// The tool that builds the next OS image of an image-based host.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ImageTool {
    /// The host builds its OS image with rpm-ostree, or with bootc on top of ostree: Fedora
    /// `CoreOS`, Silverblue, RHEL image mode.
    Ostree,
    /// The host builds its OS image with transactional-update: openSUSE `MicroOS`, Leap Micro, SLE
    /// Micro.
    TransactionalUpdate,
}

impl ImageTool {
    /// Detects the image tool of the host whose root directory is `root`. Returns `None` if the
    /// host installs packages in place.
    pub fn detect(root: &Path) -> Option<Self> {
        if root.join("run/ostree-booted").exists() {
            return Some(Self::Ostree);
        }
        // A regular SUSE host can also have transactional-update installed.
        let usr = root.join("usr");
        let has_tool = usr.join("sbin/transactional-update").exists();
        (has_tool && is_mounted_read_only(&usr)).then_some(Self::TransactionalUpdate)
    }

    /// Returns the command that installs a package into the next OS image of an immutable host.
    fn install_command(self, package: &str) -> String {
        match self {
            Self::Ostree => format!("rpm-ostree install {package}"),
            Self::TransactionalUpdate => {
                format!("transactional-update --non-interactive pkg install {package}")
            }
        }
    }

    /// Returns the refusal for a package that the running image does not include. The hint shows
    /// how to add the package to the next image.
    pub fn missing_package_error(self, package: &str) -> Error {
        let command = self.install_command(package);
        Error::refused(format!(
            "cannot install {package}: this host runs an immutable OS image that does not include \
             the package"
        ))
        .hint(format!(
            "run `{command}`, reboot the host, then run smartup again"
        ))
    }
}

/// Returns true if the path is on a file system that is mounted read-only.
fn is_mounted_read_only(path: &Path) -> bool {
    statvfs(path).is_ok_and(|mount| mount.f_flag.contains(StatVfsMountFlags::RDONLY))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_writable_suse_host_is_not_image_based() {
        let root = tempfile::tempdir().unwrap();
        std::fs::create_dir_all(root.path().join("usr/sbin")).unwrap();
        std::fs::write(root.path().join("usr/sbin/transactional-update"), "").unwrap();
        assert_eq!(ImageTool::detect(root.path()), None);
        std::fs::create_dir(root.path().join("run")).unwrap();
        std::fs::write(root.path().join("run/ostree-booted"), "").unwrap();
        assert_eq!(ImageTool::detect(root.path()), Some(ImageTool::Ostree));
        let refused = ImageTool::TransactionalUpdate.missing_package_error("keepalived");
        assert!(refused.hint.unwrap().contains("pkg install keepalived`"));
    }
}
