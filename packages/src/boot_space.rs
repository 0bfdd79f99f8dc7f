//! Room in `/boot`, which is small on many hosts and has files for each kernel.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

use engine::{Context as _, Error, Result};
use rustix::fs::statvfs;
use updates::UpdateImpact;

use crate::{HostAccess, PackageTransaction};

pub(crate) const BOOT: &str = "/boot";
/// Folders below it are as deep as `/boot/ID/RELEASE/initrd` (kernel-install(8)).
pub(crate) const DEPTH: u8 = 3;

/// Checks that one more kernel like the running one has room in `/boot`, where a transaction
/// installs one. Where it has not, the files of `removed`, releases that go before, make room.
///
/// # Errors
/// When it has not, or that cannot be found out.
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
    // an initrd is written beside the one whose place it takes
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

/// Size in MiB, rounded up.
pub(crate) fn whole_mebibytes(bytes: u64) -> u64 {
    bytes.div_ceil(1 << 20)
}

/// Bytes of all files that a release of the kernel has in a folder, and of the largest.
fn kernel_size(folder: &Path, release: &str, depth: u8) -> (u64, u64) {
    let entries = fs::read_dir(folder).into_iter().flatten().flatten();
    let mut size = (0_u64, 0_u64);
    for entry in entries {
        let Ok(metadata) = entry.metadata() else {
            continue;
        };
        let is_its = entry.file_name().to_string_lossy().contains(release);
        let (sum, largest) = match depth.checked_sub(1) {
            Some(depth) if metadata.is_dir() => {
                // all within a folder of the release is its own
                kernel_size(&entry.path(), if is_its { "" } else { release }, depth)
            }
            _ if is_its && metadata.is_file() => (metadata.len(), metadata.len()),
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
    fn files_of_a_release_wherever_they_are() {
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
    async fn only_a_kernel_needs_room() {
        let root = tempfile::tempdir().unwrap();
        let host = HostAccess::through_prefix([], root.path());
        let folder = host.host_path(BOOT);
        fs::create_dir(&folder).unwrap();
        // more than any disk has, and takes none
        for release in ["9.9", "8.8"] {
            let image = fs::File::create(folder.join(format!("vmlinuz-{release}"))).unwrap();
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
