//! Lists the installed kernels of a host, and detects whether a reboot would start a different
//! kernel.

use std::cmp::Ordering;
use std::collections::BTreeSet;
use std::os::unix::fs::FileExt as _;
use std::path::Path;

use jiff::Timestamp;
use system::{Context as _, Machine, Result, if_found};
use uapi_version::strverscmp;
use updates_api::api::WithheldKernels;
use updates_api::{BannedPackages, PackageId};
use updates_boot::{Kernels, flavor, supersedes};

use crate::PackageManager;
use crate::kernel_names::is_part_of_kernel;

/// The directories that contain one subdirectory per installed kernel, named after the kernel
/// release.
pub(crate) const MODULES: [&str; 2] = ["/usr/lib/modules", "/lib/modules"];

/// Exists if a transaction has changed the modules of the running kernel in this boot. The file
/// distinguishes a kernel that was replaced in place from a kernel that the host never had.
const REPLACED: &str = "/run/smartup/kernel-replaced";

/// The running kernel, as reported by uname(2).
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct RunningKernel {
    /// The kernel release, as printed by `uname -r`, for example `6.1.0-18-amd64`.
    pub release: String,
    /// The kernel build string, as printed by `uname -v`, for example `#1 SMP PREEMPT_DYNAMIC
    /// Debian 6.1.76-1 (2024-02-01)`.
    pub build: String,
    /// The boot time of the host, calculated as the current time minus the uptime.
    pub booted: Timestamp,
}

impl RunningKernel {
    pub(crate) fn detect(host: &Machine) -> Result<Self> {
        Ok(Self {
            release: host.kernel_release(),
            build: host.kernel_build(),
            booted: host.boot_time().context("cannot determine the boot time")?,
        })
    }
}

/// The result of comparing the running kernel with the installed kernels.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum KernelStatus {
    /// No newer kernel was installed since the boot.
    Current,
    /// A newer kernel with the given release was installed since the boot.
    Newer(String),
    /// A different build of the running kernel release was installed since the boot.
    Rebuilt,
    /// Kernels are installed, but the running kernel is not. Either the kernel package was
    /// replaced, or the kernel is provided from outside the host.
    Missing,
    /// No kernel is installed, as is the case in containers and some virtual machines.
    NoKernels,
}

/// Compares the running kernel with the installed kernels.
///
/// Only kernels that were installed since the boot count. The boot loader already preferred the
/// running kernel to all other kernels, and would do so again after a reboot. See
/// [`boot_candidates`] for the exceptions.
pub(crate) fn kernel_status(host: &Machine, running: &RunningKernel) -> Result<KernelStatus> {
    let installed = installed_kernels(host)?;
    if installed.is_empty() {
        return Ok(KernelStatus::NoKernels);
    }
    if !installed.iter().any(|(name, _)| *name == running.release) {
        return Ok(KernelStatus::Missing);
    }
    let newer = newest_since_boot(host, running)?
        .filter(|release| strverscmp(release, &running.release) == Ordering::Greater);
    Ok(match newer {
        Some(release) => KernelStatus::Newer(release),
        None if is_rebuilt(host, running) => KernelStatus::Rebuilt,
        None => KernelStatus::Current,
    })
}

/// Returns the release of the new kernel that the next boot should start. Returns `None` if no
/// newer kernel of the running flavor was installed since the boot, or if the kernel is provided
/// from outside the host.
///
/// # Errors
/// Fails if the boot time or the record of a replaced kernel cannot be read.
pub fn intended_kernel(
    host: &Machine,
    manager: Option<&dyn PackageManager>,
) -> Result<Option<String>> {
    successor(host, manager, &RunningKernel::detect(host)?)
}

pub(super) fn record_replacement(host: &Machine) -> Result<()> {
    host.fs
        .create_dir_all("/run/smartup")
        .and_then(|()| host.fs.write(REPLACED, ""))
        .context(format!("cannot write {REPLACED}"))
}

pub(super) fn has_replaced_modules(host: &Machine) -> Result<bool> {
    host.fs.exists(REPLACED)
}

fn successor(
    host: &Machine,
    manager: Option<&dyn PackageManager>,
    running: &RunningKernel,
) -> Result<Option<String>> {
    let was_replaced =
        manager.is_some_and(PackageManager::replaces_running_kernel) || has_replaced_modules(host)?;
    match kernel_status(host, running)? {
        KernelStatus::Newer(_) => {}
        KernelStatus::Missing if was_replaced => {}
        _ => return Ok(None),
    }

    // If a host has several flavors, such as `amd64` and `cloud-amd64`, the boot loader has already
    // preferred the running flavor.
    Ok(boot_candidates(host, running)?
        .filter(|release| strverscmp(release, &running.release) == Ordering::Greater)
        .filter(|release| flavor(release) == flavor(&running.release))
        .max_by(|a, b| strverscmp(a, b)))
}

/// Returns the release and the installation time of the newest kernel of the running flavor, if that
/// kernel is newer than the running kernel. Kernels from before the boot also count, so the result
/// must not trigger a reboot.
pub(super) fn unused_kernel(
    host: &Machine,
    running: &RunningKernel,
) -> Result<Option<(String, Timestamp)>> {
    Ok(installed_kernels(host)?
        .into_iter()
        .filter(|(release, _)| flavor(release) == flavor(&running.release))
        .max_by(|(a, _), (b, _)| strverscmp(a, b))
        .filter(|(release, _)| {
            strverscmp(release, &running.release).is_gt() || is_rebuilt(host, running)
        }))
}

/// Returns the highest release among the [`boot_candidates`].
pub(crate) fn newest_since_boot(host: &Machine, running: &RunningKernel) -> Result<Option<String>> {
    Ok(boot_candidates(host, running)?.max_by(|a, b| strverscmp(a, b)))
}

/// Returns the kernels that a reboot by smartup could start: those that were installed since the
/// boot or still wait for their trial, unless they are withheld or another kernel is pinned.
fn boot_candidates(
    host: &Machine,
    running: &RunningKernel,
) -> Result<impl Iterator<Item = String>> {
    // An unreadable boot configuration must not hide a new kernel.
    let Kernels {
        confirmed,
        withheld,
        pinned,
    } = updates_boot::kernels(host).unwrap_or_else(|e| {
        tracing::warn!("{}", e.chain());
        Kernels::default()
    });
    let awaits_trial_boot = move |release: &str| {
        confirmed
            .as_deref()
            .is_some_and(|good| supersedes(release, good))
    };

    // An installation time in the future comes from a clock that was wrong.
    let since_boot = running.booted..=host.now();
    Ok(installed_kernels(host)?
        .into_iter()
        .filter(move |(release, at)| since_boot.contains(at) || awaits_trial_boot(release))
        .map(|(release, _)| release)
        .filter(move |release| !withheld.contains(release))
        .filter(move |release| pinned.as_ref().is_none_or(|pin| pin == release)))
}

/// Returns the installed releases that `withheld` names, and that supersede the running kernel.
///
/// # Errors
/// Fails if the package database cannot be queried.
pub async fn withheld_releases(
    host: &Machine,
    manager: Option<&dyn PackageManager>,
    withheld: &WithheldKernels,
) -> Result<BTreeSet<String>> {
    let running = host.kernel_release();
    let installed = installed_kernels(host)?
        .into_iter()
        .map(|(release, _)| release);
    let newer: Vec<_> = installed
        .filter(|release| supersedes(release, &running))
        .collect();

    let builds = match manager {
        Some(manager) if !newer.is_empty() && !withheld.packages.is_empty() => {
            manager.installed(host).await?
        }
        _ => BTreeSet::new(),
    };
    Ok(select_withheld(newer, &builds, withheld))
}

/// Compares the installed `builds`, because a later build can have the release of a withheld build.
fn select_withheld(
    releases: Vec<String>,
    builds: &BTreeSet<PackageId>,
    withheld: &WithheldKernels,
) -> BTreeSet<String> {
    let packages: BannedPackages<'_> = withheld.packages.iter().collect();
    let is_withheld = |release: &String| {
        withheld.releases.contains(release)
            || builds
                .iter()
                .any(|build| packages.includes(build) && is_part_of_kernel(build, release))
    };
    releases.into_iter().filter(is_withheld).collect()
}

/// Returns the release and the installation time of each installed kernel. Skips module directories
/// without a `kernel` subdirectory, which are leftovers of removed kernels.
pub(crate) fn installed_kernels(host: &Machine) -> Result<Vec<(String, Timestamp)>> {
    let mut kernels = Vec::new();
    for directory in MODULES {
        for entry in host.fs.entries(directory)? {
            let modules = entry.join("kernel");
            let metadata = if_found(host.fs.metadata(&modules))
                .context(format!("cannot access {}", modules.display()))?;

            if let Some(at) = metadata.and_then(|metadata| host.changed_at(&metadata))
                && let Some(release) = entry.file_name()
            {
                kernels.push((release.to_string_lossy().into_owned(), at));
            }
        }
    }
    Ok(kernels)
}

/// Returns the ctime of a file, which approximates the installation time. The mtime is unsuitable
/// because unpacking an archive restores the original mtime.
pub(crate) fn changed_at(host: &Machine, path: impl AsRef<Path>) -> Option<Timestamp> {
    host.changed_at(&host.fs.metadata(path).ok()?)
}

/// Returns true if the kernel image of the running release was installed since the boot and
/// contains a different build.
fn is_rebuilt(host: &Machine, running: &RunningKernel) -> bool {
    let release = &running.release;
    let mut images = MODULES
        .map(|path| format!("{path}/{release}/vmlinuz"))
        .into_iter()
        .chain([format!("/boot/vmlinuz-{release}")])
        .filter(|path| changed_at(host, path).is_some_and(|at| at >= running.booted));
    images.any(|path| image_build(host, &path).is_some_and(|build| !build.contains(&running.build)))
}

/// Reads the release and the build string from the header of an x86 kernel image
/// (Documentation/arch/x86/boot.rst: `kernel_version`). Returns `None` for other image formats.
fn image_build(host: &Machine, path: &str) -> Option<String> {
    const MAGIC: u64 = 0x202;
    const VERSION: u64 = 0x20e;
    const SETUP: u64 = 0x200;

    let image = host.fs.open(path).ok()?;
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
    use std::fs;

    use jiff::SignedDuration;

    use super::*;
    use crate::apt::Apt;
    use crate::pacman::Pacman;

    fn running(booted: Timestamp) -> RunningKernel {
        RunningKernel {
            release: "6.1.0-9-amd64".into(),
            build: "#1 SMP Debian 6.1.27-1 (2023-05-08)".into(),
            booted,
        }
    }

    fn install(host: &Machine, release: &str) {
        host.fs
            .create_dir_all(format!("/usr/lib/modules/{release}/kernel"))
            .unwrap();
    }

    fn image(text: &str) -> Vec<u8> {
        let mut image = vec![0; 0x600];
        image[0x202..0x206].copy_from_slice(b"HdrS");
        image[0x20e..0x210].copy_from_slice(&0x300_u16.to_le_bytes());
        image[0x500..0x500 + text.len()].copy_from_slice(text.as_bytes());
        image
    }

    #[test]
    fn detects_only_newer_kernels_installed_since_boot() {
        let root = tempfile::tempdir().unwrap();
        let host = Machine::at(root.path());
        let now = Timestamp::now();
        let (before, after) = (
            running(now - SignedDuration::from_hours(1)),
            running(now + SignedDuration::from_hours(1)),
        );
        assert_eq!(
            kernel_status(&host, &before).unwrap(),
            KernelStatus::NoKernels
        );
        install(&host, "6.1.0-18-amd64");
        host.fs
            .create_dir_all("/usr/lib/modules/7.0/updates")
            .unwrap();
        assert_eq!(
            kernel_status(&host, &before).unwrap(),
            KernelStatus::Missing
        );
        install(&host, "6.1.0-9-amd64");
        install(&host, "6.1.0-8-amd64");
        assert_eq!(
            kernel_status(&host, &before).unwrap(),
            KernelStatus::Newer("6.1.0-18-amd64".into())
        );
        assert_eq!(
            kernel_status(&host, &after).unwrap(),
            KernelStatus::Current,
            "kernels that were installed before the boot do not count"
        );
    }

    #[test]
    fn the_intended_kernel_is_the_newest_of_the_running_flavor() {
        let root = tempfile::tempdir().unwrap();
        let host = Machine::at(root.path());
        let kernel = running(Timestamp::now() - SignedDuration::from_hours(1));
        let intended =
            |manager: &dyn PackageManager| successor(&host, Some(manager), &kernel).unwrap();
        assert_eq!(intended(&Apt), None);

        // A container runs a kernel that is not installed, also after a reboot.
        install(&host, "6.1.0-18-amd64");
        assert_eq!(intended(&Apt), None);
        assert_eq!(intended(&Pacman).unwrap(), "6.1.0-18-amd64");

        // Armbian has one package name for all releases.
        record_replacement(&host).unwrap();
        assert_eq!(intended(&Apt).unwrap(), "6.1.0-18-amd64");

        for release in ["6.1.0-9-amd64", "6.1.0-10-amd64", "6.1.0-18-rt-amd64"] {
            install(&host, release);
        }
        assert_eq!(intended(&Apt).unwrap(), "6.1.0-18-amd64");
    }

    #[test]
    fn a_pinned_kernel_is_kept_and_prevents_a_useless_reboot() {
        let root = tempfile::tempdir().unwrap();
        let host = Machine::at(root.path());
        let kernel = running(Timestamp::now() - SignedDuration::from_hours(1));
        let write = |path: &str, text: &str| {
            host.fs
                .create_dir_all(std::path::Path::new(path).parent().unwrap())
                .unwrap();
            host.fs.write(path, text).unwrap();
        };
        for release in ["6.1.0-9-amd64", "6.1.0-10-amd64"] {
            install(&host, release);
            write(
                &format!("/boot/loader/entries/{release}.conf"),
                &format!("linux /vmlinuz-{release}"),
            );
        }
        write("/proc/cmdline", "BOOT_IMAGE=/vmlinuz");

        write("/boot/grub2/grub.cfg", "set default=0\nblscfg");
        assert_eq!(
            successor(&host, None, &kernel).unwrap().unwrap(),
            "6.1.0-10-amd64"
        );

        write("/boot/grub2/grub.cfg", "set default=6.1.0-9-amd64\nblscfg");
        assert_eq!(
            kernel_status(&host, &kernel).unwrap(),
            KernelStatus::Current
        );
        assert_eq!(
            updates_boot::kept_kernels(&Machine::at(root.path())).unwrap(),
            ["6.1.0-9-amd64"]
        );
        assert!(unused_kernel(&host, &kernel).unwrap().is_some());
    }

    #[test]
    fn only_the_named_releases_and_builds_are_withheld() {
        let builds = |names: [&str; 3]| names.map(|name| name.parse().unwrap()).into();
        let withheld = WithheldKernels {
            packages: builds([
                "linux-image-6.2-amd64=1",
                "linux-image-6.3-amd64=1",
                "kernel-core-6.5-1.el9.x86_64",
            ]),
            releases: ["6.4-amd64".to_owned()].into(),
        };
        let installed = builds([
            "linux-image-6.2-amd64:amd64=1",
            "linux-image-6.3-amd64=2",
            "kernel-core-6.5-1.el9.x86_64",
        ]);
        let releases = [
            "6.2-amd64",
            "6.3-amd64",
            "6.4-amd64",
            "6.5-1.el9.x86_64",
            "6.5-2.el9.x86_64",
        ];

        let found = select_withheld(releases.map(str::to_owned).into(), &installed, &withheld);
        assert_eq!(
            Vec::from_iter(found),
            ["6.2-amd64", "6.4-amd64", "6.5-1.el9.x86_64"]
        );
    }

    #[test]
    fn detects_a_new_build_of_the_running_release() {
        let root = tempfile::tempdir().unwrap();
        let host = Machine::at(root.path());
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
            assert_eq!(kernel_status(&host, &kernel).unwrap(), status);
        }
        fs::write(&path, image("6.1.0-9-amd64 #2")).unwrap();
        let later = running(now + SignedDuration::from_hours(1));
        assert_eq!(kernel_status(&host, &later).unwrap(), KernelStatus::Current);
    }

    #[test]
    fn an_unreadable_record_of_a_replacement_is_an_error() {
        let root = tempfile::tempdir().unwrap();
        let mut host = Machine::at(root.path());
        host.fs = host.fs.with_interceptor(std::sync::Arc::new(|_, _| {
            Err(std::io::Error::other("EIO"))
        }));

        successor(&host, None, &running(Timestamp::now())).unwrap_err();
    }
}
