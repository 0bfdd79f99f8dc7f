//! Checks that the package cache has room for a download.

use system::{Context as _, Error, Machine, Result};

/// The directory below which all supported package managers store their downloads by default.
const CACHE: &str = "/var/cache";
/// The free space below which the kubelet of k3s evicts pods by default, in percent.
const EVICTION_PERCENT: u64 = 5;
/// The space that must remain above the eviction threshold after a download, in bytes. The
/// installation needs room to unpack the packages.
const RESERVE: u64 = 512 << 20;

/// Checks that the file system of `/var/cache` has room for a package download of `download` bytes,
/// and for a reserve of 5% plus 512 MiB.
///
/// # Errors
/// Returns `Refused` if the space is insufficient, and `Failed` if the free space is unknown.
pub(crate) fn check_cache_space(host: &Machine, download: u64) -> Result<()> {
    let context = format!("cannot determine the free space in {CACHE}");
    let capacity = host.capacity(CACHE).context(&context)?;
    require_space(
        capacity,
        host.free_space(CACHE).context(&context)?,
        download,
    )
}

/// Returns the bytes above the reserve that `/var/cache` would have after the deletion of `freed` bytes.
pub(crate) fn spare_space(host: &Machine, freed: u64) -> Result<u64> {
    let context = format!("cannot determine the free space in {CACHE}");
    let reserve = reserve_of(host.capacity(CACHE).context(&context)?);
    Ok(host
        .free_space(CACHE)
        .context(&context)?
        .saturating_add(freed)
        .saturating_sub(reserve))
}

fn reserve_of(capacity: u64) -> u64 {
    capacity / 100 * EVICTION_PERCENT + RESERVE
}

fn require_space(capacity: u64, free: u64, download: u64) -> Result<()> {
    let reserve = reserve_of(capacity);
    if free >= download.saturating_add(reserve) {
        return Ok(());
    }
    Err(Error::refused(format!(
        "insufficient space in {CACHE} to download the packages ({} MiB free, {} MiB required for \
         the download and {} MiB as a reserve)",
        free >> 20,
        whole_mebibytes(download),
        whole_mebibytes(reserve)
    ))
    .hint(format!(
        "free up space on the file system that contains {CACHE}"
    )))
}

/// Converts bytes to MiB, rounded up.
pub(crate) fn whole_mebibytes(bytes: u64) -> u64 {
    bytes.div_ceil(1 << 20)
}

#[cfg(test)]
mod tests {
    use std::fs;

    use system::ErrorKind;

    use super::*;
    use crate::apt::Apt;
    use crate::scripted::scripted;
    use crate::{PackageManager, PackageTransaction};

    #[test]
    fn a_download_must_leave_the_reserve_free() {
        let check = |free, download| require_space(100 << 30, free, download).map_err(|e| e.kind);
        let reserve = (5 << 30) + RESERVE;
        assert_eq!(check(reserve + 100, 100), Ok(()));
        assert_eq!(check(reserve + 99, 100), Err(ErrorKind::Refused));
        assert_eq!(check(reserve - 1, 0), Err(ErrorKind::Refused));
        assert_eq!(check(reserve, u64::MAX), Err(ErrorKind::Refused));
    }

    #[tokio::test]
    async fn apt_counts_every_file_and_images_skip_the_check() {
        let root = tempfile::tempdir().unwrap();
        fs::create_dir_all(root.path().join("var/cache")).unwrap();
        // Each file has 2^60 bytes.
        let script = "for arch in amd64 i386; do \
             echo \"'http://mirror/x.deb' libc6_2_$arch.deb 1152921504606846976 MD5Sum:0\"; done";
        let host = scripted(root.path(), &[("apt-get", script)]);
        let transaction = PackageTransaction::default();
        let error = (&Apt as &dyn PackageManager)
            .check_download_space(&host, &transaction)
            .await
            .unwrap_err();
        assert_eq!(error.kind, ErrorKind::Refused);
        assert!(error.message.contains("2199023255552 MiB"), "{error}");
    }
}
