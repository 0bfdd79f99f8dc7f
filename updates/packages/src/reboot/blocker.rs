//! Detects conditions under which a host might not boot again.

use std::path::PathBuf;

use system::{ImageTool, Machine, Result};
use updates_api::api::BootCheck;

use crate::PackageManager;
use crate::reboot::boot_checks;
use crate::reboot::kernel::{RunningKernel, intended_kernel, newest_since_boot};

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
        && updates_boot::lacks_initramfs(host, &release)?
    {
        return Ok(Some(format!(
            "the new kernel {release} has no initrd in /boot"
        )));
    }

    let kernel = intended_kernel(host, manager)?;
    Ok(boot_checks::before_reboot(host, kernel.as_deref(), data_directories, skipped_checks).await)
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::path::Path;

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
