//! The supported package managers, and the detection of the tool that updates a host.

use std::fs;

use serde::{Deserialize, Serialize};
use system::{Error, ImageTool, Machine, PackageInstaller, Result};

use crate::HostAccess;

/// The directories on the host that are searched for the binaries of package managers and related
/// tools.
const BINARY_DIRECTORIES: [&str; 4] = ["/usr/bin", "/usr/sbin", "/bin", "/usr/local/bin"];

/// The tool that installs updates on a host.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum PackageManager {
    /// apt, used by Debian and Ubuntu.
    Apt,
    /// dnf 4, used by RHEL 8 and later.
    Dnf4,
    /// dnf 5, used by Fedora 41 and later.
    Dnf5,
    /// yum, used by RHEL 7 and Virtuozzo 7. Requires yum-utils.
    Yum,
    /// zypper, used by SUSE distributions.
    Zypper,
    /// pacman, used by Arch Linux. The repositories offer only the newest build of each package,
    /// and packages rarely declare versioned dependencies. All available upgrades must therefore be
    /// installed together.
    Pacman,
}

impl PackageManager {
    /// Detects the native package manager of the host.
    ///
    /// # Errors
    /// Fails if the host has no supported package manager. An image-based host has none, even if the
    /// image contains dnf or zypper.
    pub fn detect(host: &HostAccess) -> Result<Self> {
        let root = host.host_path("/");
        if is_image_based(host)? {
            return Err(
                Error::failed("cannot manage packages on an image-based host")
                    .hint("update the host with its own tool. smartup only reboots such hosts."),
            );
        }

        let installer =
            PackageInstaller::detect_at(&root, |installer| has_installer(host, installer))
                .ok_or_else(PackageInstaller::not_found_error)?;
        Ok(match installer {
            PackageInstaller::Apt => Self::Apt,
            // `dnf` can be dnf 4 or dnf 5, and `yum` can be a link to either version.
            PackageInstaller::Dnf if has_binary(host, "dnf5") => Self::Dnf5,
            PackageInstaller::Dnf => Self::Dnf4,
            PackageInstaller::Yum => Self::Yum,
            PackageInstaller::Zypper => Self::Zypper,
            PackageInstaller::Pacman => Self::Pacman,
        })
    }
}

/// Returns true if rpm-ostree, bootc or transactional-update updates the host.
pub(crate) fn is_image_based(host: &HostAccess) -> Result<bool> {
    Ok(ImageTool::detect(&Machine::at(host.host_path("/")))?.is_some())
}

/// Returns true if the named binary exists on the host.
pub(crate) fn has_binary(host: &HostAccess, binary: &str) -> bool {
    // Symbolic links are not followed, because an absolute link would resolve against the root of
    // this process instead of the root of the host.
    BINARY_DIRECTORIES
        .iter()
        .any(|directory| fs::symlink_metadata(host.host_path(directory).join(binary)).is_ok())
}

/// Returns true if a binary of the given package manager exists on the host.
fn has_installer(host: &HostAccess, installer: PackageInstaller) -> bool {
    installer
        .find_binary(|binary| has_binary(host, binary))
        .is_some()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn detected(os_release: &str, binaries: &[&str]) -> Option<PackageManager> {
        let root = tempfile::tempdir().unwrap();
        fs::create_dir_all(root.path().join("etc")).unwrap();
        fs::create_dir_all(root.path().join("usr/bin")).unwrap();
        if !os_release.is_empty() {
            fs::write(root.path().join("etc/os-release"), os_release).unwrap();
        }
        fs::create_dir_all(root.path().join("usr/lib")).unwrap();
        fs::write(
            root.path().join("usr/lib/os-release"),
            "ID=opensuse-tumbleweed\nID_LIKE=\"opensuse suse\"\n",
        )
        .unwrap();
        for binary in binaries {
            std::os::unix::fs::symlink("/nowhere", root.path().join("usr/bin").join(binary))
                .unwrap();
        }
        PackageManager::detect(&HostAccess::through_prefix([], root.path())).ok()
    }

    #[test]
    fn ignores_the_package_manager_in_an_image() {
        let root = tempfile::tempdir().unwrap();
        let host = HostAccess::through_prefix([], root.path());

        fs::create_dir_all(root.path().join("usr/bin/dnf5")).unwrap();
        assert_eq!(PackageManager::detect(&host).unwrap(), PackageManager::Dnf5);

        fs::create_dir_all(root.path().join("run/ostree-booted")).unwrap();
        assert!(PackageManager::detect(&host).is_err());
    }

    #[test]
    fn detects_the_native_package_manager() {
        let all = ["apt-get", "dnf", "yum", "zypper", "pacman"];
        for (os_release, binaries, manager) in [
            ("ID=debian\n", &all[..], Some(PackageManager::Apt)),
            (
                "NAME=x\nID=linuxmint\nID_LIKE=\"ubuntu debian\"\n",
                &all,
                Some(PackageManager::Apt),
            ),
            (
                "ID=\"rocky\"\nID_LIKE=\"rhel centos fedora\"\n",
                &all,
                Some(PackageManager::Dnf4),
            ),
            (
                "ID=fedora\n",
                &["dnf", "dnf5", "yum", "apt-get"],
                Some(PackageManager::Dnf5),
            ),
            (
                "ID=\"virtuozzo\"\nID_LIKE=\"rhel fedora\"\n",
                &["yum"],
                Some(PackageManager::Yum),
            ),
            (
                "ID=\"opensuse-leap\"\nID_LIKE=\"suse opensuse\"\n",
                &all,
                Some(PackageManager::Zypper),
            ),
            ("ID=arch\n", &all, Some(PackageManager::Pacman)),
            ("ID=mine\n", &["zypper"], Some(PackageManager::Zypper)),
            ("ID=debian\n", &["zypper"], Some(PackageManager::Zypper)),
            (
                "ID=fedora\n",
                &["apt-get", "dnf5"],
                Some(PackageManager::Dnf5),
            ),
            ("ID=alpine\n", &[], None),
            (
                "ID=ol\nID_LIKE=fedora\n",
                &["dnf-3", "yum"],
                Some(PackageManager::Dnf4),
            ),
            // Without `/etc/os-release`, the vendor file `/usr/lib/os-release` applies
            // (os-release(5)).
            ("", &all, Some(PackageManager::Zypper)),
        ] {
            assert_eq!(detected(os_release, binaries), manager, "{os_release}");
        }
    }
}
