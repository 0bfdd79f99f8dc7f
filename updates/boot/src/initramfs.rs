//! Decides whether a kernel lacks the initramfs that its host needs.

use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use system::{Machine, Result};

use crate::loader::Menu;

const BOOT: &str = "/boot";
/// The deepest layout in `/boot` is `ID/RELEASE/initrd` (kernel-install(8)).
const DEPTH: u8 = 3;

/// The resolution of modification times on a FAT file system, in seconds. FAT rounds the times
/// down.
const FAT_TIME_RESOLUTION_SECONDS: i64 = 2;

/// The forms of the kernel parameter `root=` that only an initramfs can resolve.
const INITRAMFS_ROOTS: [&str; 5] = ["UUID=", "LABEL=", "ZFS=", "/dev/mapper/", "/dev/disk/"];

/// Returns true if the running kernel has an initramfs, and the kernel `release` has none.
///
/// # Errors
/// Fails if `/boot` or the boot configuration cannot be read.
pub fn lacks_initramfs(host: &Machine, release: &str) -> Result<bool> {
    let menu = Menu::read(host, None)?;
    is_missing(host, menu.as_ref(), release, &host.kernel_release())
}

/// Compares the kernel `release` with the kernel `good`, which is known to boot. The boot entry must
/// load an initramfs, and the file must exist.
pub(crate) fn is_missing(
    host: &Machine,
    menu: Option<&Menu>,
    release: &str,
    good: &str,
) -> Result<bool> {
    let loads = |kernel: &str| Some(menu?.entry(kernel).ok()?.loads_initramfs);
    if loads(good) == Some(true) && loads(release) == Some(false) {
        return Ok(true);
    }

    let initrds = find_initrds(host, Path::new(BOOT), DEPTH)?;
    let has_file = initrds
        .iter()
        .any(|path| is_named_after(path, release) && has_content(host, path));
    // A host without any file either needs no initramfs or uses unified kernel images.
    if has_file || initrds.is_empty() || has_current_arch_initrd(host, release) {
        return Ok(false);
    }
    Ok(initrds.iter().any(|path| is_named_after(path, good)) || !boots_without(host, good)?)
}

/// Returns true if the kernel `good`, which has no initramfs, also had none at its boot. An update
/// or an administrator can have removed the file since.
fn boots_without(host: &Machine, good: &str) -> Result<bool> {
    let parameters = host.fs.read_text("/proc/cmdline")?.unwrap_or_default();
    let has_resolved_root = parameters
        .split_whitespace()
        .filter_map(|parameter| parameter.strip_prefix("root="))
        .any(|root| INITRAMFS_ROOTS.iter().any(|form| root.starts_with(form)));
    Ok(!has_resolved_root && host.fs.exists(format!("{BOOT}/vmlinuz-{good}"))?)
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
        } else if (name.starts_with("initrd") || name.starts_with("initramfs"))
            // Ubuntu's kernel packages create the link `initrd.img` also without a target.
            && host.fs.exists(&entry)?
        {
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
    let pkgbase = format!("/usr/lib/modules/{release}/pkgbase");
    let (Ok(package), Ok(file)) = (host.fs.read_to_string(&pkgbase), host.fs.metadata(&pkgbase))
    else {
        return false;
    };

    let initrd = format!("{BOOT}/initramfs-{}.img", package.trim());
    let (Ok(initrd), Some(installed)) = (host.fs.metadata(initrd), host.changed_at(&file)) else {
        return false;
    };
    initrd.len() > 0 && initrd.mtime() >= installed.as_second() - FAT_TIME_RESOLUTION_SECONDS
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::time::{Duration, SystemTime};

    use super::*;

    fn write(root: &Path, path: &str, content: &str) {
        let path = root.join(path);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, content).unwrap();
    }

    #[test]
    fn a_host_that_boots_without_an_initramfs_needs_none() {
        let root = tempfile::tempdir().unwrap();
        let host = Machine::at(root.path());
        let is_lacking = || is_missing(&host, None, "6.2", "6.1").unwrap();

        write(root.path(), "boot/vmlinuz-6.2", "x");
        std::os::unix::fs::symlink("initrd.img-6.2", root.path().join("boot/initrd.img")).unwrap();
        assert!(!is_lacking());

        write(root.path(), "boot/vmlinuz-6.1", "x");
        write(root.path(), "boot/initrd.img-5.9", "x");
        write(root.path(), "proc/cmdline", "root=PARTUUID=1 ro");
        assert!(!is_lacking());

        write(root.path(), "proc/cmdline", "root=UUID=1 ro");
        assert!(is_lacking());

        write(root.path(), "proc/cmdline", "root=PARTUUID=1 ro");
        write(root.path(), "boot/initrd.img-6.1", "x");
        assert!(is_lacking());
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
            assert_eq!(
                is_missing(&host, None, "6.2", "6.1").unwrap(),
                lacks,
                "{files:?}"
            );
        }
    }

    #[test]
    fn the_initrd_of_arch_linux_must_not_be_older_than_the_kernel() {
        let root = tempfile::tempdir().unwrap();
        let host = Machine::at(root.path());
        write(root.path(), "usr/lib/modules/6.2/pkgbase", "linux-lts\n");
        write(root.path(), "boot/initramfs-linux.img", "x");
        assert!(is_missing(&host, None, "6.2", "6.1").unwrap());
        write(root.path(), "boot/initramfs-linux-lts.img", "x");
        assert!(!is_missing(&host, None, "6.2", "6.1").unwrap());
        fs::File::open(root.path().join("boot/initramfs-linux-lts.img"))
            .unwrap()
            .set_modified(SystemTime::now() - Duration::from_secs(3600))
            .unwrap();
        assert!(is_missing(&host, None, "6.2", "6.1").unwrap());
    }

    #[test]
    fn a_directory_that_cannot_be_listed_is_not_a_host_without_initrds() {
        let root = tempfile::tempdir().unwrap();
        std::os::unix::fs::symlink("boot", root.path().join("boot")).unwrap();
        assert!(is_missing(&Machine::at(root.path()), None, "6.2", "6.1").is_err());
    }
}
