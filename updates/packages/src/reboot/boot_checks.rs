//! Selects the [boot checks](updates_boot::check) that apply to an installation or to a reboot.

use std::collections::BTreeSet;
use std::path::PathBuf;

use system::{Error, Machine, Result};
use updates_api::api::BootCheck;
use updates_api::{PackageId, UpdateImpact};
use updates_boot::check::{self, BootFiles, BootProblem};

use crate::{EffectsByBuild, PackageTransaction};

/// Parts of the names of packages that regenerate the initramfs. The names only add to the effects
/// that [`after_download`] reads from the packages.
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
pub(super) async fn before_reboot(
    host: &Machine,
    kernel: Option<&str>,
    data_directories: &[PathBuf],
    skipped: &[BootCheck],
) -> Option<String> {
    let mut messages = Vec::new();
    for &name in BootCheck::ALL.iter().filter(|name| !skipped.contains(name)) {
        let findings = match (name, kernel) {
            (BootCheck::Fstab, _) => match check::missing_devices(host) {
                Ok(none) if none.is_empty() => {
                    check::temporary_mounts(host, data_directories).await
                }
                findings => findings,
            },
            (BootCheck::Crypttab, _) => check::locked_volumes(host).await,
            (BootCheck::GrubDevice, _) => check::missing_grub_devices(host),
            (BootCheck::Modules, Some(release)) => check::missing_modules(host, release),
            (BootCheck::Modules, None) => match super::kernel::has_replaced_modules(host) {
                Ok(true) => check::missing_modules(host, &host.kernel_release()),
                Ok(false) => continue,
                Err(e) => Err(e),
            },
            (BootCheck::Dkms, Some(release)) => check::missing_dkms_modules(host, release).await,
            (BootCheck::Space, Some(_)) => {
                check::missing_space(host, BootFiles::Entry, &BTreeSet::new())
            }
            (BootCheck::Dkms | BootCheck::Space, None)
            // These checks need the description of the node, which only the update agent has.
            | (BootCheck::Kubelet | BootCheck::Swap | BootCheck::Certificates, _) => continue,
        };
        messages.extend(describe_boot_check(name, findings));
    }
    (!messages.is_empty()).then(|| messages.join("; "))
}

/// Checks by the names of its packages that `transaction` can leave a bootable host. `removable`
/// returns the kernel releases that are removed before the installation.
///
/// # Errors
/// Returns `Refused` with the first finding.
pub(crate) async fn before_installation(
    host: &Machine,
    transaction: &PackageTransaction,
    skipped: &[BootCheck],
    removable: impl AsyncFnOnce() -> BTreeSet<String>,
) -> Result<()> {
    let names: Vec<&str> = transaction.packages().map(PackageId::name).collect();
    if names.contains(&"grub-pc") {
        require(
            BootCheck::GrubDevice,
            check::missing_grub_devices(host),
            skipped,
        )?;
    }
    for release in kernels_without_headers(&names) {
        require(
            BootCheck::Dkms,
            check::missing_headers(host, release).await,
            skipped,
        )?;
    }

    let written = names.iter().filter_map(|name| boot_files(name)).collect();
    require_space(host, written, skipped, removable).await
}

/// Checks that the boot partitions have room for the `effects` of a downloaded transaction. Reads
/// the packages only if the space is scarce.
///
/// # Errors
/// Returns `Refused` with the first finding.
pub(crate) async fn after_download(
    host: &Machine,
    skipped: &[BootCheck],
    effects: impl AsyncFnOnce() -> Result<EffectsByBuild>,
    removable: impl AsyncFnOnce() -> BTreeSet<String>,
) -> Result<()> {
    let fits = |files| {
        check::missing_space(host, files, &BTreeSet::new()).is_ok_and(|found| found.is_empty())
    };
    if skipped.contains(&BootCheck::Space) || (fits(BootFiles::Kernel) && fits(BootFiles::Loader)) {
        return Ok(());
    }

    let written = match effects().await {
        Ok(effects) => effects.into_values().flat_map(|e| e.boot_files).collect(),
        Err(e) => {
            tracing::warn!(
                "assuming that the update rebuilds the initramfs: {}",
                e.chain()
            );
            BTreeSet::from([BootFiles::Initramfs])
        }
    };
    require_space(host, written, skipped, removable).await
}

async fn require_space(
    host: &Machine,
    written: BTreeSet<BootFiles>,
    skipped: &[BootCheck],
    removable: impl AsyncFnOnce() -> BTreeSet<String>,
) -> Result<()> {
    if written.is_empty() {
        return Ok(());
    }

    let removable = removable().await;
    written.into_iter().rev().try_for_each(|files| {
        let findings = check::missing_space(host, files, &removable);
        require(BootCheck::Space, findings, skipped)
    })
}

fn require(
    name: BootCheck,
    findings: Result<Vec<BootProblem>>,
    skipped: &[BootCheck],
) -> Result<()> {
    match describe_boot_check(name, findings) {
        Some(message) if !skipped.contains(&name) => Err(Error::refused(message)),
        _ => Ok(()),
    }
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
pub fn describe_boot_check(name: BootCheck, findings: Result<Vec<BootProblem>>) -> Option<String> {
    let text = match findings {
        Ok(findings) => {
            let BootProblem { problem, remedy } = findings.into_iter().next()?;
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
    use crate::{PackageChange, PackageEffects};

    #[tokio::test]
    async fn a_finding_or_a_failed_check_blocks_until_that_check_is_skipped() {
        let root = tempfile::tempdir().unwrap();
        let host = Machine::at(root.path());
        host.fs.create_dir_all("/etc/crypttab").unwrap();
        host.fs
            .write("/etc/fstab", "/dev/vdz /data ext4 defaults")
            .unwrap();
        let skipping = async |checks: &[BootCheck]| before_reboot(&host, None, &[], checks).await;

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

    /// Returns a host whose `/boot` has no room for another initramfs.
    fn with_full_boot(root: &tempfile::TempDir) -> Machine {
        let host = Machine::at(root.path());
        let initrd = format!("/boot/initrd.img-{}", Machine::local().kernel_release());
        host.fs.create_dir("/boot").unwrap();
        fs::File::create(host.fs.path_for_write(initrd).unwrap())
            .unwrap()
            .set_len(1 << 43)
            .unwrap();
        host
    }

    #[tokio::test]
    async fn a_full_boot_partition_refuses_a_package_by_its_scripts() {
        let (root, empty) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let (full, roomy) = (with_full_boot(&root), Machine::at(empty.path()));
        let accepts = async |host: &Machine, script: Option<&str>, skipped: &[BootCheck]| {
            let effects = script
                .map(|script| {
                    let effects = PackageEffects::of("", script);
                    EffectsByBuild::from([("udev=2".parse().unwrap(), effects)])
                })
                .ok_or_else(|| Error::failed("the package is damaged"));
            let result = after_download(
                host,
                skipped,
                async move || effects,
                async || BTreeSet::new(),
            );
            result.await.is_ok()
        };
        let rebuild = Some("activate-noawait update-initramfs");

        assert!(!accepts(&full, rebuild, &[]).await);
        assert!(!accepts(&full, None, &[]).await);
        assert!(accepts(&full, Some("ldconfig"), &[]).await);
        assert!(accepts(&full, rebuild, &[BootCheck::Space]).await);
        assert!(accepts(&roomy, rebuild, &[]).await);
    }

    #[tokio::test]
    async fn a_full_boot_partition_refuses_only_packages_that_write_to_it() {
        let root = tempfile::tempdir().unwrap();
        let host = with_full_boot(&root);
        let install = async |name: &str, skipped: &[BootCheck]| {
            let transaction = PackageTransaction {
                changes: [PackageChange {
                    from: None,
                    to: name.parse().unwrap(),
                }]
                .into(),
                ..PackageTransaction::default()
            };
            before_installation(&host, &transaction, skipped, async || BTreeSet::new()).await
        };

        install("linux-image-9.10=9.10", &[]).await.unwrap_err();
        install("intel-microcode=3", &[]).await.unwrap_err();
        install("bash=5", &[]).await.unwrap();
        install("intel-microcode=3", &[BootCheck::Space])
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
