//! Checks the free space in `/boot`, which is small on many hosts and contains files for each
//! kernel.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

use engine::{Context as _, Error, Result};
use rustix::fs::statvfs;
use updates::UpdateImpact;

use crate::{HostAccess, PackageTransaction};

pub(crate) const BOOT: &str = "/boot";
/// The maximum directory depth to search in `/boot`. The deepest layout is
/// `/boot/ID/RELEASE/initrd` (kernel-install(8)).
pub(crate) const DEPTH: u8 = 3;

/// Checks that `/boot` has space for another kernel of the same size as the running kernel. Skips
/// the check if the transaction installs no kernel. `removed` returns the kernel releases that are
/// removed before the installation. The files of those releases count as free space.
///
/// # Errors
/// Fails if the space is insufficient, or if the free space cannot be determined.
pub(crate) async fn check_boot_space(
    host: &HostAccess,
    transaction: &PackageTransaction,
    running: &str,
    removed: impl AsyncFnOnce() -> BTreeSet<String>,
) -> Result<()> {
    if !transaction
        .packages()
        .any(|package| UpdateImpact::of_package(package.name()) == Some(UpdateImpact::Kernel))
    {
        return Ok(());
    }
    let boot = host.host_path(BOOT);
    let (sum, largest) = kernel_size(&boot, running, DEPTH);
    // A new initrd is written next to the old initrd before the old file is replaced.
    let needed = sum.saturating_add(largest);
    if needed == 0 {
        return Ok(());
    }
    let space = statvfs(&boot).context(format!("cannot determine the free space in {BOOT}"))?;
    let mut free = space.f_bavail.saturating_mul(space.f_frsize);
    if free < needed {
        for release in removed().await {
            free = free.saturating_add(kernel_size(&boot, &release, DEPTH).0);
        }
    }
    if free >= needed {
        return Ok(());
    }
    Err(Error::refused(format!(
        "insufficient space in {BOOT} for a new kernel ({} MiB free, {} MiB required); remove old \
         kernels",
        whole_mebibytes(free),
        whole_mebibytes(needed)
    ))
    .hint("uninstall kernel packages that are no longer needed"))
}

/// Converts bytes to MiB, rounded up.
pub(crate) fn whole_mebibytes(bytes: u64) -> u64 {
    bytes.div_ceil(1 << 20)
}

/// Returns the total size of the files of a kernel release in `directory`, and the size of the
/// largest such file. Both sizes are in bytes.
fn kernel_size(directory: &Path, release: &str, depth: u8) -> (u64, u64) {
    let entries = fs::read_dir(directory).into_iter().flatten().flatten();
    let mut size = (0_u64, 0_u64);
    for entry in entries {
        let Ok(metadata) = entry.metadata() else {
            continue;
        };
        let matches_release = entry.file_name().to_string_lossy().contains(release);
        let (sum, largest) = match depth.checked_sub(1) {
            Some(depth) if metadata.is_dir() => {
                // Every file in a directory that is named after the release belongs to that
                // release.
                kernel_size(
                    &entry.path(),
                    if matches_release { "" } else { release },
                    depth,
                )
            }
            _ if matches_release && metadata.is_file() => (metadata.len(), metadata.len()),
            _ => continue,
        };
        size = (size.0.saturating_add(sum), size.1.max(largest));
    }
    size
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::PackageChange;

    #[test]
    fn counts_the_files_of_a_release_in_subdirectories() {
        let root = tempfile::tempdir().unwrap();
        let boot = root.path();
        for (path, size) in [
            ("vmlinuz-6.1.0-9-amd64", 10),
            ("initrd.img-6.1.0-9-amd64", 50),
            ("vmlinuz-6.1.0-8-amd64", 1000),
            ("0123/6.1.0-9-amd64/linux", 3),
            ("0123/6.1.0-8-amd64/linux", 1000),
            ("grub/grub.cfg", 1000),
        ] {
            fs::create_dir_all(boot.join(path).parent().unwrap()).unwrap();
            fs::write(boot.join(path), vec![0; size]).unwrap();
        }
        assert_eq!(kernel_size(boot, "6.1.0-9-amd64", DEPTH), (63, 50));
    }

    #[tokio::test]
    async fn checks_boot_space_only_for_kernel_updates() {
        let root = tempfile::tempdir().unwrap();
        let host = HostAccess::through_prefix([], root.path());
        let directory = host.host_path(BOOT);
        fs::create_dir(&directory).unwrap();
        // The sparse files are larger than any disk, but use no disk space.
        for release in ["9.9", "8.8"] {
            let image = fs::File::create(directory.join(format!("vmlinuz-{release}"))).unwrap();
            image.set_len(1 << 43).unwrap();
        }
        let installs = |name: &str| PackageTransaction {
            changes: [PackageChange {
                from: None,
                to: name.parse().unwrap(),
            }]
            .into(),
            ..PackageTransaction::default()
        };
        let check = async |name: &str, release: &str, removed: &[&str]| {
            let removed = removed.iter().map(|r| (*r).to_owned()).collect();
            check_boot_space(&host, &installs(name), release, async || removed).await
        };
        let refused = check("linux-image-9.10=9.10", "9.9", &[])
            .await
            .unwrap_err()
            .to_string();
        assert!(
            refused.contains("insufficient space") && refused.contains("16777216 MiB"),
            "{refused}"
        );
        check("linux-image-9.10=9.10", "9.9", &["8.8"])
            .await
            .unwrap_err();
        check("linux-image-9.10=9.10", "9.9", &["8.8", "9.9"])
            .await
            .unwrap();
        check("bash=5", "9.9", &[]).await.unwrap();
        check("linux-image-9.10=9.10", "7.7", &[]).await.unwrap();
    }
}
