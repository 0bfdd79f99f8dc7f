//! Checks the free space in `/boot` and on the EFI system partition (ESP).

use std::collections::BTreeSet;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use system::{Context as _, Machine, Result};

use super::BootProblem;

/// `/boot`, and the other mount points of the ESP in bootctl(1).
const DIRECTORIES: [&str; 3] = ["/boot", "/boot/efi", "/efi"];

/// The deepest layout is `ID/RELEASE/initrd` (kernel-install(8)), below `/boot/efi`.
const DEPTH: u8 = 3;

/// The bytes for a new boot entry and a rewritten `grub.cfg`, which has about 10 KiB.
const ENTRY_SIZE: u64 = 64 << 10;

/// The bytes for a second copy of a boot loader. Debian's signed GRUB and shim have about 5 MiB.
const LOADER_SIZE: u64 = 5 << 20;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum BootFiles {
    Entry,
    Loader,
    /// A regenerated initramfs, for example for new firmware or microcode.
    Initramfs,
    Kernel,
}

/// The size of a kernel's files on one file system, in bytes.
#[derive(Debug, Clone, Copy, Default)]
struct KernelSize {
    total: u64,
    largest: u64,
}

/// Returns a finding for each boot partition that has too little space for `files`. New files are
/// assumed to be as large as those of the running kernel. The kernel releases in `removable` count
/// as free space.
pub fn missing_space(
    machine: &Machine,
    files: BootFiles,
    removable: &BTreeSet<String>,
) -> Result<Vec<BootProblem>> {
    let mut devices = BTreeSet::new();
    let mut findings = Vec::new();
    for directory in DIRECTORIES {
        if machine.fs.entries(directory)?.is_empty() {
            continue;
        }
        let failure = || format!("cannot determine the free space in {directory}");
        let device = machine.fs.metadata(directory).context(failure())?.dev();
        if !devices.insert(device) {
            continue;
        }

        let size_of =
            |release: &str| kernel_size(machine, Path::new(directory), device, release, DEPTH);
        let running = machine.kernel_release();
        let (what, needed) = requirement(files, size_of(&running)?);
        let mut free = machine.free_space(directory).context(failure())?;
        for release in removable {
            // `6.8.0-31-generic` also matches the files of `6.8.0-31-generic-64k`.
            let prefix = format!("{release}-");
            if !removable.iter().any(|other| other.starts_with(&prefix)) {
                free = free.saturating_add(size_of(release)?.total);
            }
        }

        if free < needed {
            findings.push(BootProblem {
                problem: format!(
                    "insufficient space in {directory} for {what} ({} MiB available, {} MiB required)",
                    free >> 20,
                    needed.div_ceil(1 << 20)
                ),
                remedy: "remove old kernels or other files from that partition".into(),
            });
        }
    }
    Ok(findings)
}

/// Returns a description of `files`, and their bytes on a partition that holds `running`.
fn requirement(files: BootFiles, running: KernelSize) -> (&'static str, u64) {
    // A new initramfs is written next to the old file before that file is replaced.
    match files {
        BootFiles::Entry => ("a boot entry", ENTRY_SIZE),
        BootFiles::Loader => ("a new boot loader", LOADER_SIZE),
        BootFiles::Initramfs => ("a new initramfs", running.largest),
        BootFiles::Kernel => (
            "a new kernel",
            running.total.saturating_add(running.largest),
        ),
    }
}

/// Measures the files of `release` below `directory`, without leaving the file system `device`.
fn kernel_size(
    machine: &Machine,
    directory: &Path,
    device: u64,
    release: &str,
    depth: u8,
) -> Result<KernelSize> {
    let mut size = KernelSize::default();
    for path in machine.fs.entries(directory)? {
        let metadata = machine.fs.symlink_metadata(&path);
        let metadata = metadata.context(format!("cannot examine {}", path.display()))?;

        let part = if metadata.is_dir() && metadata.dev() == device && depth > 0 {
            kernel_size(machine, &path, device, release, depth - 1)?
        } else if metadata.is_file() && path.to_string_lossy().contains(release) {
            KernelSize {
                total: metadata.len(),
                largest: metadata.len(),
            }
        } else {
            continue;
        };
        size.total = size.total.saturating_add(part.total);
        size.largest = size.largest.max(part.largest);
    }
    Ok(size)
}
