//! Detects conditions under which a host might not boot again.

use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use system::{ImageTool, Machine, Result};
use updates_api::api::BootCheck;

use crate::PackageManager;
use crate::reboot::boot_checks;
use crate::reboot::kernel::{
    MODULES, RunningKernel, changed_at, intended_kernel, newest_since_boot,
};

const BOOT: &str = "/boot";
/// The deepest layout in `/boot` is `ID/RELEASE/initrd` (kernel-install(8)).
const DEPTH: u8 = 3;

/// The resolution of modification times on a FAT file system, in seconds. FAT rounds the times
/// down.
const FAT_TIME_RESOLUTION_SECONDS: i64 = 2;

/// Returns why the host must not reboot: an unclean package database, a new kernel without an
/// initrd, or the finding of a boot check other than `skipped_checks`. Returns `None` if nothing
/// blocks a reboot. The boot must restore the mounts of `data_directories`.
///
/// Hosts with an image or with transactional-update have no blocker, because their tools activate
/// only complete updates. If `manager` is `None`, only the initrd is checked.
///
/// # Errors
/// Fails if the package database cannot be queried.
pub async fn reboot_blocker(
    host: &Machine,
    manager: Option<&dyn PackageManager>,
    data_directories: &[PathBuf],
    skipped_checks: &[BootCheck],
) -> Result<Option<String>> {
    let unclean = match manager {
        None if ImageTool::detect(host)?.is_some() => return Ok(None),
        Some(manager) => manager.unclean_packages(host).await?,
        None => Vec::new(),
    };
    if !unclean.is_empty() {
        return Ok(Some(format!(
            "the package database contains partially installed packages: {}",
            unclean.join(", ")
        )));
    }

    if let Some(release) = newest_since_boot(host, &RunningKernel::detect(host)?)?
        && lacks_initrd(host, &release)?
    {
        return Ok(Some(format!(
            "the new kernel {release} has no initrd in {BOOT}"
        )));
    }

    let kernel = intended_kernel(host, manager)?;
    Ok(boot_checks::before_reboot(host, kernel.as_deref(), data_directories, skipped_checks).await)
}

/// Returns true if the host uses initrds, but has no usable initrd for this kernel release. A host
/// without any initrd either needs no initrd or uses unified kernel images.
fn lacks_initrd(host: &Machine, release: &str) -> Result<bool> {
    let initrds = find_initrds(host, Path::new(BOOT), DEPTH)?;
    Ok(!initrds.is_empty()
        && !initrds
            .iter()
            .any(|path| is_named_after(path, release) && has_content(host, path))
        && !has_current_arch_initrd(host, release))
}

/// Lists the files whose names start with `initrd` or `initramfs`, up to `depth` directories deep.
fn find_initrds(host: &Machine, directory: &Path, depth: u8) -> Result<Vec<PathBuf>> {
    let mut found = Vec::new();
    for entry in host.fs.entries(directory)? {
        let name = entry.file_name().unwrap_or_default().to_string_lossy();
        if host
            .fs
            .symlink_metadata(&entry)
            .is_ok_and(|file| file.is_dir())
        {
            if let Some(depth) = depth.checked_sub(1) {
                found.extend(find_initrds(host, &entry, depth)?);
            }
        } else if name.starts_with("initrd") || name.starts_with("initramfs") {
            found.push(entry);
        }
    }
    Ok(found)
}

/// Returns true if the initrd is named after the kernel release: `initrd.img-RELEASE` (Debian),
/// `initramfs-RELEASE.img` (RHEL), `initrd-RELEASE` (SUSE) or `RELEASE/initrd` (kernel-install(8)).
/// Kdump images and temporary files do not match.
fn is_named_after(initrd: &Path, release: &str) -> bool {
    let name = initrd.file_name().unwrap_or_default().to_string_lossy();
    let stem = name.strip_suffix(".img").unwrap_or(&name);
    stem.ends_with(&format!("-{release}"))
        || initrd.parent().is_some_and(|path| path.ends_with(release))
}

fn has_content(host: &Machine, path: &Path) -> bool {
    host.fs
        .metadata(path)
        .is_ok_and(|metadata| metadata.len() > 0)
}

/// Returns true if an Arch Linux host has a non-empty initrd that is not older than the kernel
/// `release`. Arch Linux names the initrd after the kernel package, and records that name in the
/// file `pkgbase`. The name is the same for every release, so only the time shows that the initrd
/// is current.
fn has_current_arch_initrd(host: &Machine, release: &str) -> bool {
    MODULES.iter().any(|modules| {
        let pkgbase = format!("{modules}/{release}/pkgbase");
        let (Ok(package), Some(installed)) =
            (host.fs.read_to_string(&pkgbase), changed_at(host, &pkgbase))
        else {
            return false;
        };
        let initrd = format!("{BOOT}/initramfs-{}.img", package.trim());
        host.fs.metadata(initrd).is_ok_and(|metadata| {
            metadata.len() > 0
                && metadata.mtime() >= installed.as_second() - FAT_TIME_RESOLUTION_SECONDS
        })
    })
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::time::{Duration, SystemTime};

    use super::*;
    use crate::apt::Apt;
    use crate::dnf::Dnf;
    use crate::pacman::Pacman;
    use crate::scripted::scripted;

    fn write(root: &Path, path: &str, content: &str) {
        let path = root.join(path);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, content).unwrap();
    }

    #[test]
    fn each_layout_needs_an_initrd_of_the_new_release() {
        type Files = &'static [(&'static str, &'static str)];
        let cases: [(Files, bool); 12] = [
            (&[], false),
            (&[("vmlinuz-6.2", "x")], false),
            (&[("initrd.img-6.1", "x")], true),
            (&[("initrd.img-6.1", "x"), ("initrd.img-6.2", "x")], false),
            (&[("initrd.img-6.2", "")], true),
            (&[("initrd.img-6.2.new", "x")], true),
            (&[("initrd.img-16.2", "x")], true),
            (&[("initramfs-6.2.img", "x")], false),
            (&[("initramfs-6.2kdump.img", "x")], true),
            (&[("initrd-6.2", "x")], false),
            (&[("0123/6.2/initrd", "x")], false),
            (&[("0123/6.1/initrd", "x"), ("0123/6.2/linux", "x")], true),
        ];
        for (files, lacks) in cases {
            let root = tempfile::tempdir().unwrap();
            for (path, content) in files {
                write(&root.path().join("boot"), path, content);
            }
            let host = Machine::at(root.path());
            assert_eq!(lacks_initrd(&host, "6.2").unwrap(), lacks, "{files:?}");
        }
    }

    #[test]
    fn the_initrd_of_arch_linux_must_not_be_older_than_the_kernel() {
        let root = tempfile::tempdir().unwrap();
        let host = Machine::at(root.path());
        write(root.path(), "usr/lib/modules/6.2/pkgbase", "linux-lts\n");
        write(root.path(), "boot/initramfs-linux.img", "x");
        assert!(lacks_initrd(&host, "6.2").unwrap());
        write(root.path(), "boot/initramfs-linux-lts.img", "x");
        assert!(!lacks_initrd(&host, "6.2").unwrap());
        fs::File::open(root.path().join("boot/initramfs-linux-lts.img"))
            .unwrap()
            .set_modified(SystemTime::now() - Duration::from_secs(3600))
            .unwrap();
        assert!(lacks_initrd(&host, "6.2").unwrap());
    }

    #[test]
    fn a_directory_that_cannot_be_listed_is_not_a_host_without_initrds() {
        let root = tempfile::tempdir().unwrap();
        std::os::unix::fs::symlink("boot", root.path().join("boot")).unwrap();
        assert!(lacks_initrd(&Machine::at(root.path()), "6.2").is_err());
    }

    #[tokio::test]
    async fn only_the_newest_kernel_needs_an_initrd() {
        let root = tempfile::tempdir().unwrap();
        let host = Machine::at(root.path());
        let blocker = async |manager| reboot_blocker(&host, manager, &[], &[]).await.unwrap();
        write(root.path(), "boot/initrd.img-6.1", "x");
        assert_eq!(blocker(None).await, None);
        for release in ["6.9", "6.10"] {
            let modules = format!("usr/lib/modules/{release}/kernel");
            fs::create_dir_all(root.path().join(modules)).unwrap();
        }
        assert!(blocker(None).await.unwrap().contains("6.10"));
        write(root.path(), "run/ostree-booted", "");
        assert_eq!(blocker(None).await, None);
        fs::remove_file(root.path().join("run/ostree-booted")).unwrap();
        write(root.path(), "boot/initrd.img-6.10", "x");
        assert_eq!(blocker(None).await, None);
    }

    #[tokio::test]
    async fn dpkg_reports_unclean_packages_or_fails() {
        let blocker = async |script: &str| {
            let root = tempfile::tempdir().unwrap();
            let host = scripted(root.path(), &[("dpkg-query", script)]);
            reboot_blocker(&host, Some(&Apt), &[], &[]).await
        };
        for state in ["ok installed", "ok config-files", "ok not-installed"] {
            let found = blocker(&format!("echo 'lab-app {state}'")).await;
            assert_eq!(found.unwrap(), None, "{state}");
        }
        for state in [
            "ok half-configured",
            "ok triggers-pending",
            "reinstreq installed",
        ] {
            let found = blocker(&format!("echo 'lab-app {state}'")).await;
            assert!(found.unwrap().unwrap().contains("lab-app"), "{state}");
        }
        assert!(blocker("exit 2").await.is_err());
    }

    #[tokio::test]
    async fn a_pacman_entry_without_a_description_is_unclean() {
        let root = tempfile::tempdir().unwrap();
        let host = Machine::at(root.path());
        let local = root.path().join("var/lib/pacman/local");
        write(&local, "ALPM_DB_VERSION", "9");
        write(&local, "bash-5.2-1/desc", "%NAME%");
        write(&local, "linux-lts-6.2-1/mtree", "x");
        let unclean = (&Pacman as &dyn PackageManager)
            .unclean_packages(&host)
            .await;
        assert_eq!(unclean.unwrap(), ["linux-lts"]);
    }

    #[tokio::test]
    async fn only_install_only_packages_may_have_two_rpm_builds() {
        let root = tempfile::tempdir().unwrap();
        let script = r"
            case $* in
              '-q --provides bash') echo 'bash = 1-1'; exit ;;
              '-q --provides vm-image') printf '%s\n' 'vm-image = 1-1' 'installonlypkg(vm)'; exit ;;
            esac
            for name in bash kernel-core vzkernel drbd-kmp-default kmod-zfs vm-image; do
              printf '%s\t0:%s-1\tx86_64\n' $name 1 $name 2
            done
            printf 'glibc\t0:2-1\t%s\n' x86_64 i686
            printf 'gpg-pubkey\t0:%s-1\t(none)\n' a b";
        let host = scripted(root.path(), &[("rpm", script)]);
        let unclean = (&Dnf::V4 as &dyn PackageManager)
            .unclean_packages(&host)
            .await;
        assert_eq!(unclean.unwrap(), ["bash"]);
    }
}
