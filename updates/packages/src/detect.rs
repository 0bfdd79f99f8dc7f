//! The supported package managers, and the detection of the tool that updates a host.

use system::{Error, ImageTool, Machine, PackageInstaller, Result};

use crate::apt::Apt;
use crate::binaries::has_binary;
use crate::dnf::Dnf;
use crate::pacman::Pacman;
use crate::zypper::Zypper;
use crate::{PackageManager, apt, pacman, rpm};

/// A function that returns the package manager of a host, such as [`detect`].
pub type FindManager<'a> = &'a dyn Fn(&Machine) -> Result<Box<dyn PackageManager>>;

pub fn supported_managers() -> [Box<dyn PackageManager>; 6] {
    [
        Box::new(Apt),
        Box::new(Dnf::V4),
        Box::new(Dnf::V5),
        Box::new(Dnf::Yum),
        Box::new(Zypper),
        Box::new(Pacman),
    ]
}

/// Returns the paths of the databases of all supported package managers. The modification time of
/// at least one path changes with the installed packages.
pub fn database_paths() -> impl Iterator<Item = &'static str> {
    [apt::DATABASE, pacman::LOCAL]
        .into_iter()
        .chain(rpm::DATABASES)
}

/// Detects the native package manager of the host.
///
/// # Errors
/// Fails if the host has no supported package manager. An image-based host has none, even if the
/// image contains dnf or zypper.
pub fn detect(host: &Machine) -> Result<Box<dyn PackageManager>> {
    if ImageTool::detect(host)?.is_some() {
        return Err(
            Error::failed("cannot manage packages on an image-based host")
                .hint("update the host with its own tool. smartup only reboots such hosts."),
        );
    }

    let is_installed = |installer: PackageInstaller| {
        installer
            .find_binary(|binary| has_binary(host, binary))
            .is_some()
    };
    let installer = PackageInstaller::detect_at(host.fs.root(), is_installed)
        .ok_or_else(PackageInstaller::not_found_error)?;
    Ok(match installer {
        PackageInstaller::Apt => Box::new(Apt),
        // `dnf` can be dnf 4 or dnf 5, and `yum` can be a link to either version.
        PackageInstaller::Dnf if has_binary(host, "dnf5") => Box::new(Dnf::V5),
        PackageInstaller::Dnf => Box::new(Dnf::V4),
        PackageInstaller::Yum => Box::new(Dnf::Yum),
        PackageInstaller::Zypper => Box::new(Zypper),
        PackageInstaller::Pacman => Box::new(Pacman),
    })
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    fn detected(os_release: &str, binaries: &[&str]) -> Option<&'static str> {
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
        Some(detect(&Machine::at(root.path())).ok()?.name())
    }

    #[test]
    fn ignores_the_package_manager_in_an_image() {
        let root = tempfile::tempdir().unwrap();
        let host = Machine::at(root.path());

        fs::create_dir_all(root.path().join("usr/bin/dnf5")).unwrap();
        assert_eq!(detect(&host).unwrap().name(), "dnf5");

        fs::create_dir_all(root.path().join("run/ostree-booted")).unwrap();
        assert!(detect(&host).is_err());
    }

    #[test]
    fn detects_the_native_package_manager() {
        let all = ["apt-get", "dnf", "yum", "zypper", "pacman"];
        for (os_release, binaries, manager) in [
            ("ID=debian\n", &all[..], Some("apt")),
            (
                "NAME=x\nID=linuxmint\nID_LIKE=\"ubuntu debian\"\n",
                &all,
                Some("apt"),
            ),
            (
                "ID=\"rocky\"\nID_LIKE=\"rhel centos fedora\"\n",
                &all,
                Some("dnf4"),
            ),
            (
                "ID=fedora\n",
                &["dnf", "dnf5", "yum", "apt-get"],
                Some("dnf5"),
            ),
            (
                "ID=\"virtuozzo\"\nID_LIKE=\"rhel fedora\"\n",
                &["yum"],
                Some("yum"),
            ),
            (
                "ID=\"opensuse-leap\"\nID_LIKE=\"suse opensuse\"\n",
                &all,
                Some("zypper"),
            ),
            ("ID=arch\n", &all, Some("pacman")),
            ("ID=mine\n", &["zypper"], Some("zypper")),
            ("ID=debian\n", &["zypper"], Some("zypper")),
            ("ID=fedora\n", &["apt-get", "dnf5"], Some("dnf5")),
            ("ID=alpine\n", &[], None),
            ("ID=ol\nID_LIKE=fedora\n", &["dnf-3", "yum"], Some("dnf4")),
            // Without `/etc/os-release`, the vendor file `/usr/lib/os-release` applies
            // (os-release(5)).
            ("", &all, Some("zypper")),
        ] {
            assert_eq!(detected(os_release, binaries), manager, "{os_release}");
        }
    }
}
