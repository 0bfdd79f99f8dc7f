//! The kernels that are installed on a host, and whether a reboot would start another one than
//! runs.

use std::cmp::Ordering;
use std::fs;
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::path::Path;

use jiff::{SignedDuration, Timestamp};
use rustix::time::{ClockId, clock_gettime};
use uapi_version::strverscmp;

use crate::HostAccess;

/// Folders that have one for each installed kernel, of its release's name.
pub(crate) const MODULES: [&str; 2] = ["/usr/lib/modules", "/lib/modules"];

/// The kernel that runs, as uname(2) has it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct RunningKernel {
    /// Release, as `uname -r` prints it: `6.1.0-18-amd64`.
    pub release: String,
    /// Build, as `uname -v` prints it: `#1 SMP PREEMPT_DYNAMIC Debian 6.1.76-1 (2024-02-01)`.
    pub build: String,
    /// Time at which the host booted, by the clock as it is now.
    pub booted: Timestamp,
}

impl RunningKernel {
    pub(crate) fn detect() -> Self {
        let uname = rustix::system::uname();
        let uptime = clock_gettime(ClockId::Boottime).tv_sec;
        Self {
            release: uname.release().to_string_lossy().into_owned(),
            build: uname.version().to_string_lossy().into_owned(),
            booted: Timestamp::now() - SignedDuration::from_secs(uptime),
        }
    }
}

/// State of the running kernel, compared with those that are installed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum KernelStatus {
    /// Nothing newer was installed since the boot.
    Current,
    /// This release was installed since the boot, and is a newer one.
    Newer(String),
    /// The same release was installed since the boot, in another build.
    Rebuilt,
    /// There are kernels, but not the running one: its package was replaced, or it comes from
    /// outside the host.
    Missing,
    /// The host has no kernels, as containers and some virtual machines.
    NoKernels,
}

/// Compares the running kernel with the installed ones.
///
/// Only what was installed since the boot counts: the boot loader had its choice among all others,
/// and a reboot would end with the same one.
pub(crate) fn kernel_status(host: &HostAccess, running: &RunningKernel) -> KernelStatus {
    let installed = installed_kernels(host);
    if installed.is_empty() {
        return KernelStatus::NoKernels;
    }
    if !installed.iter().any(|(name, _)| *name == running.release) {
        return KernelStatus::Missing;
    }
    let newer = newest_since_boot(host, running)
        .filter(|release| strverscmp(release, &running.release) == Ordering::Greater);
    match newer {
        Some(release) => KernelStatus::Newer(release),
        None if is_rebuilt(host, running) => KernelStatus::Rebuilt,
        None => KernelStatus::Current,
    }
}

/// Returns the highest release among the kernels that were installed since the boot.
pub(crate) fn newest_since_boot(host: &HostAccess, running: &RunningKernel) -> Option<String> {
    // An installation time in the future comes from a clock that was wrong.
    let since_boot = running.booted..=Timestamp::now();
    installed_kernels(host)
        .into_iter()
        .filter(|(_, at)| since_boot.contains(at))
        .map(|(release, _)| release)
        .max_by(|a, b| strverscmp(a, b))
}

/// Releases of the installed kernels, each with the time of its installation. A folder without
/// `kernel` is what is left of one that was removed.
fn installed_kernels(host: &HostAccess) -> Vec<(String, Timestamp)> {
    let folders = MODULES
        .iter()
        .filter_map(|path| fs::read_dir(host.host_path(path)).ok());
    let kernels = folders.flatten().flatten().filter_map(|entry| {
        let at = changed_at(&entry.path().join("kernel"))?;
        Some((entry.file_name().into_string().ok()?, at))
    });
    kernels.collect()
}

/// Time at which a file was put there: archives set back that of its content.
pub(crate) fn changed_at(path: &Path) -> Option<Timestamp> {
    let changed = fs::metadata(path).ok()?.ctime();
    Timestamp::from_second(changed).ok()
}

/// True if the image of the running release is another build, and newer than the boot.
fn is_rebuilt(host: &HostAccess, running: &RunningKernel) -> bool {
    let release = &running.release;
    let images = MODULES
        .map(|path| format!("{path}/{release}/vmlinuz"))
        .into_iter()
        .chain([format!("/boot/vmlinuz-{release}")]);
    let mut images = images
        .map(|path| host.host_path(path))
        .filter(|path| changed_at(path).is_some_and(|at| at >= running.booted));
    images.any(|path| image_build(&path).is_some_and(|build| !build.contains(&running.build)))
}

/// Release and build of a kernel's image, which x86 has in its header
/// (Documentation/arch/x86/boot.rst: `kernel_version`). None for other images.
fn image_build(path: &Path) -> Option<String> {
    const MAGIC: u64 = 0x202;
    const VERSION: u64 = 0x20e;
    const SETUP: u64 = 0x200;
    let image = fs::File::open(path).ok()?;
    let mut magic = [0; 4];
    image.read_exact_at(&mut magic, MAGIC).ok()?;
    let mut offset = [0; 2];
    image.read_exact_at(&mut offset, VERSION).ok()?;
    let offset = u64::from(u16::from_le_bytes(offset));
    if magic != *b"HdrS" || offset == 0 {
        return None;
    }
    let mut text = [0; 512];
    let read = image.read_at(&mut text, SETUP + offset).ok()?;
    let text = text.get(..read)?.split(|byte| *byte == 0).next()?;
    String::from_utf8(text.to_vec()).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn running(booted: Timestamp) -> RunningKernel {
        RunningKernel {
            release: "6.1.0-9-amd64".into(),
            build: "#1 SMP Debian 6.1.27-1 (2023-05-08)".into(),
            booted,
        }
    }

    fn install(host: &HostAccess, release: &str) {
        let folder = host.host_path("/usr/lib/modules").join(release);
        fs::create_dir_all(folder.join("kernel")).unwrap();
    }

    fn image(text: &str) -> Vec<u8> {
        let mut image = vec![0; 0x600];
        image[0x202..0x206].copy_from_slice(b"HdrS");
        image[0x20e..0x210].copy_from_slice(&0x300_u16.to_le_bytes());
        image[0x500..0x500 + text.len()].copy_from_slice(text.as_bytes());
        image
    }

    #[test]
    fn only_a_newer_one_that_was_installed_since_the_boot_counts() {
        let root = tempfile::tempdir().unwrap();
        let host = HostAccess::through_prefix([], root.path());
        let now = Timestamp::now();
        let (before, after) = (
            running(now - SignedDuration::from_hours(1)),
            running(now + SignedDuration::from_hours(1)),
        );
        assert_eq!(kernel_status(&host, &before), KernelStatus::NoKernels);
        install(&host, "6.1.0-18-amd64");
        fs::create_dir_all(host.host_path("/usr/lib/modules/7.0/updates")).unwrap();
        assert_eq!(kernel_status(&host, &before), KernelStatus::Missing);
        install(&host, "6.1.0-9-amd64");
        install(&host, "6.1.0-8-amd64");
        assert_eq!(
            kernel_status(&host, &before),
            KernelStatus::Newer("6.1.0-18-amd64".into())
        );
        assert_eq!(
            kernel_status(&host, &after),
            KernelStatus::Current,
            "the boot loader had them all, and took this one"
        );
    }

    #[test]
    fn another_build_of_the_same_release() {
        let root = tempfile::tempdir().unwrap();
        let host = HostAccess::through_prefix([], root.path());
        let now = Timestamp::now();
        let kernel = running(now - SignedDuration::from_hours(1));
        install(&host, &kernel.release);
        fs::create_dir(root.path().join("boot")).unwrap();
        let path = root.path().join("boot/vmlinuz-6.1.0-9-amd64");
        for (content, status) in [
            (
                image("6.1.0-9-amd64 (me@debian) #1 SMP Debian 6.1.27-1 (2023-05-08)"),
                KernelStatus::Current,
            ),
            (
                image("6.1.0-9-amd64 (me@debian) #1 SMP Debian 6.1.27-2 (2023-06-08)"),
                KernelStatus::Rebuilt,
            ),
            (b"MZ, of another machine".to_vec(), KernelStatus::Current),
        ] {
            fs::write(&path, content).unwrap();
            assert_eq!(kernel_status(&host, &kernel), status);
        }
        fs::write(&path, image("6.1.0-9-amd64 #2")).unwrap();
        let later = running(now + SignedDuration::from_hours(1));
        assert_eq!(kernel_status(&host, &later), KernelStatus::Current);
    }
}
