//! Selects the [boot checks](updates_boot::check) that apply to an installation or to a reboot.

use std::collections::BTreeSet;

use system::{Error, Machine, Result};
use updates_api::api::BootCheck;
use updates_api::{PackageName, UpdateImpact};
use updates_boot::check::{self, BootFiles, Finding};

use crate::{HostAccess, PackageTransaction};

/// Parts of the names of packages that regenerate the initramfs.
const INITRAMFS_PACKAGES: &[&str] = &[
    "firmware",
    "microcode",
    "ucode",
    "initramfs",
    "dracut",
    "mkinitcpio",
    "-dkms",
    "mdadm",
];
/// Prefixes of the names of boot loader packages.
const LOADER_PACKAGES: &[&str] = &["grub", "shim", "systemd-boot"];

/// Returns why the host might not boot, with the remedies. `kernel` is the release that the host
/// will boot, or `None` for the running kernel. A check that cannot run is also a finding.
pub(super) async fn before_reboot(host: &HostAccess, kernel: Option<&str>) -> Option<String> {
    let machine = Machine::at(host.host_path("/"));

    let mut messages = Vec::new();
    for name in host.boot_checks() {
        let findings = match (name, kernel) {
            (BootCheck::Fstab, _) => check::missing_devices(&machine),
            (BootCheck::Crypttab, _) => check::locked_volumes(&machine).await,
            (BootCheck::GrubDevice, _) => check::missing_grub_devices(&machine),
            (BootCheck::Dkms, Some(release)) => {
                check::missing_dkms_modules(&machine, release).await
            }
            (BootCheck::Space, Some(_)) => {
                check::missing_space(&machine, BootFiles::Entry, &BTreeSet::new())
            }
            (BootCheck::Dkms | BootCheck::Space, None) => continue,
        };
        messages.extend(describe(name, findings));
    }
    (!messages.is_empty()).then(|| messages.join("; "))
}

/// Checks that `transaction` can leave a bootable host. `removable` returns the kernel releases
/// that are removed before a kernel is installed.
///
/// # Errors
/// Returns `Refused` with the first finding.
pub(crate) async fn before_installation(
    host: &HostAccess,
    transaction: &PackageTransaction,
    removable: impl AsyncFnOnce() -> BTreeSet<String>,
) -> Result<()> {
    let machine = Machine::at(host.host_path("/"));
    let names: Vec<&str> = transaction.packages().map(PackageName::name).collect();
    let require = |name, findings| match describe(name, findings) {
        Some(message) if host.boot_checks().any(|on| on == name) => Err(Error::refused(message)),
        _ => Ok(()),
    };

    if names.contains(&"grub-pc") {
        require(BootCheck::GrubDevice, check::missing_grub_devices(&machine))?;
    }
    for release in kernels_without_headers(&names) {
        require(
            BootCheck::Dkms,
            check::missing_headers(&machine, release).await,
        )?;
    }

    let written: BTreeSet<_> = names.iter().filter_map(|name| boot_files(name)).collect();
    let removable = if written.contains(&BootFiles::Kernel) {
        removable().await
    } else {
        BTreeSet::new()
    };
    written.into_iter().rev().try_for_each(|files| {
        require(
            BootCheck::Space,
            check::missing_space(&machine, files, &removable),
        )
    })
}

fn boot_files(package: &str) -> Option<BootFiles> {
    if UpdateImpact::of_package(package) == Some(UpdateImpact::Kernel) {
        Some(BootFiles::Kernel)
    } else if INITRAMFS_PACKAGES.iter().any(|part| package.contains(part)) {
        Some(BootFiles::Initramfs)
    } else {
        let is_loader = LOADER_PACKAGES
            .iter()
            .any(|start| package.starts_with(start));
        is_loader.then_some(BootFiles::Loader)
    }
}

/// Returns the releases of the Debian kernels in `packages` whose headers are not in `packages`.
/// RHEL and SUSE can reuse the modules of the previous kernel, so only the result is checked there.
fn kernels_without_headers<'a>(packages: &[&'a str]) -> Vec<&'a str> {
    packages
        .iter()
        .filter_map(|name| name.strip_prefix("linux-image-"))
        .map(|rest| {
            rest.trim_start_matches("unsigned-")
                .trim_end_matches("-unsigned")
        })
        .filter(|release| release.starts_with(|c: char| c.is_ascii_digit()))
        .filter(|release| !release.ends_with("-dbg"))
        .filter(|release| !packages.contains(&format!("linux-headers-{release}").as_str()))
        .collect()
}

/// Returns the first finding of a check with its remedy and its override.
fn describe(name: BootCheck, findings: Result<Vec<Finding>>) -> Option<String> {
    let text = match findings {
        Ok(findings) => {
            let Finding { problem, remedy } = findings.into_iter().next()?;
            format!("{problem}: {remedy}")
        }
        Err(e) => format!("cannot check whether the host can boot: {}", e.chain()),
    };
    Some(format!(
        "{text} (to override, add {name} to host.skipBootChecks)"
    ))
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;
    use crate::PackageChange;

    #[tokio::test]
    async fn a_finding_or_a_failed_check_blocks_until_that_check_is_skipped() {
        let root = tempfile::tempdir().unwrap();
        let host = HostAccess::through_prefix([], root.path());
        fs::create_dir_all(host.host_path("/etc/crypttab")).unwrap();
        fs::write(host.host_path("/etc/fstab"), "/dev/vdz /data ext4 defaults").unwrap();
        let skipping =
            async |checks| before_reboot(&host.clone().skipping_boot_checks(checks), None).await;

        assert_eq!(
            skipping(&[BootCheck::Crypttab]).await.unwrap(),
            "/etc/fstab requires the missing device /dev/vdz for /data: attach the device, or add \
             the option nofail to the entry (to override, add fstab to host.skipBootChecks)"
        );
        assert!(
            skipping(&[BootCheck::Fstab])
                .await
                .unwrap()
                .starts_with("cannot check")
        );
        assert_eq!(
            skipping(&[BootCheck::Fstab, BootCheck::Crypttab]).await,
            None
        );
    }

    #[tokio::test]
    async fn a_full_boot_partition_refuses_only_packages_that_write_to_it() {
        let root = tempfile::tempdir().unwrap();
        let host = HostAccess::through_prefix([], root.path());
        let initrd = format!("/boot/initrd.img-{}", Machine::local().kernel_release());
        fs::create_dir(host.host_path("/boot")).unwrap();
        fs::File::create(host.host_path(initrd))
            .unwrap()
            .set_len(1 << 43)
            .unwrap();
        let install = async |host: &HostAccess, name: &str| {
            let transaction = PackageTransaction {
                changes: [PackageChange {
                    from: None,
                    to: name.parse().unwrap(),
                }]
                .into(),
                ..PackageTransaction::default()
            };
            before_installation(host, &transaction, async || BTreeSet::new()).await
        };

        install(&host, "linux-image-9.10=9.10").await.unwrap_err();
        install(&host, "intel-microcode=3").await.unwrap_err();
        install(&host, "bash=5").await.unwrap();
        install(
            &host.skipping_boot_checks(&[BootCheck::Space]),
            "intel-microcode=3",
        )
        .await
        .unwrap();
    }

    #[test]
    fn headers_in_the_same_transaction_are_enough() {
        let packages = [
            "linux-image-amd64",
            "linux-image-6.1.0-9-amd64",
            "linux-headers-6.1.0-9-amd64",
        ];

        assert!(kernels_without_headers(&packages).is_empty());
        assert_eq!(kernels_without_headers(&packages[..2]), ["6.1.0-9-amd64"]);
    }
}
