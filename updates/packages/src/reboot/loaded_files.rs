//! Requests a reboot if a transaction changes the modules of the running kernel or the CPU microcode.
//!
//! The files are compared before and after the transaction. A comparison with the boot time would
//! cause a reboot loop on a host that builds a module in every boot.

use std::collections::{BTreeMap, BTreeSet};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use system::{Context as _, Error, Machine, Result, if_found};
use updates_api::{PackageId, UpdateImpact};

use super::kernel::{KernelStatus, MODULES, RunningKernel, kernel_status, record_replacement};
use super::not_running::packaged_paths;
use super::request_reboot;
use crate::{PackageManager, PackageTransaction};

/// RHEL's `microcode_ctl` keeps its files outside the firmware directory.
const MICROCODE: [&str; 5] = [
    "/usr/lib/firmware/amd-ucode",
    "/usr/lib/firmware/intel-ucode",
    "/lib/firmware/amd-ucode",
    "/lib/firmware/intel-ucode",
    "/usr/share/microcode_ctl/ucode_with_caveats",
];

/// Limits the length of a command line, because a kernel has thousands of modules.
const PATHS_PER_QUERY: usize = 1000;

/// The state of the files that take effect only with a boot.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct LoadedFiles {
    /// The inode, size and modification time of each module. Hashes would take too long.
    modules: BTreeMap<PathBuf, (u64, u64, i64)>,
    /// The hash of each file, because most updates of `linux-firmware` install the same microcode.
    microcode: BTreeMap<PathBuf, String>,
}

impl LoadedFiles {
    /// Returns `Refused` if a file cannot be read, because the host is still unchanged.
    pub(crate) fn before_change(host: &Machine) -> Result<Self> {
        Self::read(host).map_err(|e| {
            Error::refused("cannot examine the kernel modules and the microcode").because(e)
        })
    }

    fn read(host: &Machine) -> Result<Self> {
        let failure = |path: &Path| format!("cannot read {}", path.display());
        let mut state = Self::default();

        for directory in distinct_directories(host, &MODULES)? {
            for path in files_below(host, &Path::new(directory).join(host.kernel_release()))? {
                if is_module(&path)
                    && let Some(file) = if_found(host.fs.metadata(&path)).context(failure(&path))?
                {
                    state
                        .modules
                        .insert(path, (file.ino(), file.len(), file.mtime()));
                }
            }
        }

        for directory in distinct_directories(host, &MICROCODE)? {
            for path in files_below(host, Path::new(directory))? {
                if host.fs.is_file(&path)? {
                    let hash = host.fs.hash(&path).context(failure(&path))?;
                    state.microcode.insert(path, hash);
                }
            }
        }
        Ok(state)
    }

    /// Requests a reboot if the files have changed during `transaction`.
    pub(crate) async fn request_reboot_if_changed(
        &self,
        host: &Machine,
        manager: &dyn PackageManager,
        transaction: &PackageTransaction,
    ) -> Result<()> {
        let current = Self::read(host)?;
        if current == *self {
            return Ok(());
        }

        if current.modules != self.modules && !self.modules.is_empty() {
            record_replacement(host)?;
        }

        let mut written = changed_paths(&self.modules, &current.modules);
        written.extend(changed_paths(&self.microcode, &current.microcode));
        let owners = owners(host, manager, transaction, &written).await;

        // A failed query must not cancel the reboot.
        for name in requesters(transaction, owners.as_deref().unwrap_or_default()) {
            request_reboot(host, name)?;
        }
        owners.map(drop)
    }
}

/// Returns the files that are new or different in `after`.
fn changed_paths<'a, T: PartialEq>(
    before: &BTreeMap<PathBuf, T>,
    after: &'a BTreeMap<PathBuf, T>,
) -> Vec<&'a str> {
    after
        .iter()
        .filter(|(path, state)| before.get(*path) != Some(*state))
        .filter_map(|(path, _)| path.to_str())
        .collect()
}

/// Returns the new builds of `transaction` that contain any of the `files`.
async fn owners(
    host: &Machine,
    manager: &dyn PackageManager,
    transaction: &PackageTransaction,
    files: &[&str],
) -> Result<Vec<PackageId>> {
    let builds: BTreeSet<_> = transaction.packages().cloned().collect();
    let mut found = Vec::new();
    for chunk in files.chunks(PATHS_PER_QUERY) {
        let paths: BTreeSet<_> = chunk.iter().copied().flat_map(packaged_paths).collect();
        found.extend(manager.owners(host, &paths, &builds).await?);
    }
    Ok(found)
}

/// Requests a reboot if the `interrupted` transaction upgrades a driver, or has removed the running
/// kernel. The earlier state of the files is lost, so the package names decide.
///
/// # Errors
/// Fails if the boot time is unknown, or if the request cannot be written.
pub fn request_reboot_after_recovery(
    host: &Machine,
    interrupted: &PackageTransaction,
) -> Result<()> {
    let is_kernel_gone =
        kernel_status(host, &RunningKernel::detect(host)?)? == KernelStatus::Missing;

    for old in interrupted
        .changes
        .iter()
        .filter_map(|change| change.from.as_ref())
    {
        match UpdateImpact::of_package(old.name()) {
            Some(UpdateImpact::Driver) => {}
            Some(UpdateImpact::Kernel) if is_kernel_gone => record_replacement(host)?,
            _ => continue,
        }
        request_reboot(host, old.name())?;
    }
    Ok(())
}

/// Returns the packages whose updates wait for the reboot: the `owners` of the changed files, and the
/// known kernels and drivers. No package owns a module that DKMS has built.
fn requesters<'a>(
    transaction: &'a PackageTransaction,
    owners: &'a [PackageId],
) -> BTreeSet<&'a str> {
    let mut names: BTreeSet<&str> = transaction
        .changes
        .iter()
        .filter_map(|change| change.from.as_ref())
        .map(PackageId::name)
        .filter(|name| {
            matches!(
                UpdateImpact::of_package(name),
                Some(UpdateImpact::Kernel | UpdateImpact::Driver)
            )
        })
        .chain(owners.iter().map(PackageId::name))
        .collect();
    if names.is_empty() {
        names.insert("an update of kernel modules or microcode");
    }
    names
}

/// Accepts `NAME.ko` and `NAME.ko.xz`, but not the indexes that depmod(8) rewrites.
fn is_module(path: &Path) -> bool {
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    name.split('.').skip(1).any(|suffix| suffix == "ko")
}

/// Returns the first name of each existing directory. With a merged `/usr`, `/lib` is `/usr/lib`.
fn distinct_directories<'a>(host: &Machine, names: &[&'a str]) -> Result<Vec<&'a str>> {
    let mut directories = BTreeMap::new();
    for &name in names {
        let target =
            if_found(host.fs.canonicalize(name)).context(format!("cannot examine {name}"))?;
        if let Some(target) = target {
            directories.entry(target).or_insert(name);
        }
    }
    Ok(directories.into_values().collect())
}

/// Does not follow links to directories, such as the link `build` to the kernel's headers.
fn files_below(host: &Machine, directory: &Path) -> Result<Vec<PathBuf>> {
    let mut files = Vec::new();
    for path in host.fs.entries(directory)? {
        let metadata = host
            .fs
            .symlink_metadata(&path)
            .context(format!("cannot examine {}", path.display()))?;
        if metadata.is_dir() {
            files.extend(files_below(host, &path)?);
        } else {
            files.push(path);
        }
    }
    Ok(files)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::apt::Apt;
    use crate::scripted::scripted;

    /// The scripts of Debian 13's intel-microcode 3.20250812.1 and nvidia-kernel-dkms do not create
    /// `/run/reboot-required`. Armbian's kernel packages delete the running kernel's modules.
    #[tokio::test]
    async fn only_changed_modules_of_the_running_kernel_and_microcode_request_a_reboot() {
        for (file, content, is_required) in [
            ("modules/RUNNING/updates/nvidia.ko.xz", Some("newer"), true),
            ("modules/RUNNING/kernel/veth.ko", None, true),
            ("modules/RUNNING/modules.dep", Some("newer"), false),
            ("modules/1.0-other/kernel/veth.ko", None, false),
            ("firmware/intel-ucode/06-55-04", Some("new"), true),
            ("firmware/intel-ucode/06-55-04", Some("old"), false),
            ("firmware/regulatory.db", Some("newer"), false),
        ] {
            let root = tempfile::tempdir().unwrap();
            let host = scripted(root.path(), &[("dpkg-query", "exit 1")]);
            let path = Path::new("/usr/lib").join(file.replace("RUNNING", &host.kernel_release()));
            host.fs.create_dir("/run").unwrap();
            host.fs.create_dir_all(path.parent().unwrap()).unwrap();
            host.fs.write(&path, "old").unwrap();

            let before = LoadedFiles::before_change(&host).unwrap();
            host.fs.remove_file(&path).unwrap();
            if let Some(content) = content {
                host.fs.write(&path, content).unwrap();
            }
            before
                .request_reboot_if_changed(&host, &Apt, &PackageTransaction::default())
                .await
                .unwrap();

            assert_eq!(
                host.fs.exists("/run/reboot-required").unwrap(),
                is_required,
                "{file}"
            );
        }
    }

    #[test]
    fn an_interrupted_driver_update_keeps_its_reboot() {
        for (name, is_required) in [("zfs-dkms", true), ("bash", false)] {
            let root = tempfile::tempdir().unwrap();
            let host = Machine::at(root.path());
            host.fs.create_dir("/run").unwrap();
            let change = crate::PackageChange {
                from: format!("{name}=1").parse().ok(),
                to: format!("{name}=2").parse().unwrap(),
            };
            let interrupted = PackageTransaction {
                changes: [change].into(),
                ..PackageTransaction::default()
            };

            request_reboot_after_recovery(&host, &interrupted).unwrap();
            assert_eq!(host.fs.exists("/run/reboot-required").unwrap(), is_required);
        }
    }

    /// `updates_not_running` lists the packages that have requested the reboot.
    #[tokio::test]
    async fn the_owner_of_a_changed_file_requests_the_reboot_under_any_name() {
        let root = tempfile::tempdir().unwrap();
        let search = r#"for f; do case $f in /lib/*) echo "blobs: $f" ;; esac; done; exit 1"#;
        let host = scripted(root.path(), &[("dpkg-query", search)]);
        let file = "/usr/lib/firmware/amd-ucode/cpu.bin";
        host.fs.create_dir("/run").unwrap();
        host.fs
            .create_dir_all("/usr/lib/firmware/amd-ucode")
            .unwrap();
        host.fs.symlink("usr/lib", "/lib").unwrap();
        host.fs.write(file, "old").unwrap();

        let before = LoadedFiles::before_change(&host).unwrap();
        assert_eq!(before.microcode.len(), 1);

        let changes = ["bash", "blobs", "zfs-dkms"].map(|name| crate::PackageChange {
            from: format!("{name}=1").parse().ok(),
            to: format!("{name}=2").parse().unwrap(),
        });
        let transaction = PackageTransaction {
            changes: changes.into(),
            ..PackageTransaction::default()
        };
        host.fs.write(file, "new").unwrap();
        before
            .request_reboot_if_changed(&host, &Apt, &transaction)
            .await
            .unwrap();

        let names = host.fs.read_to_string("/run/reboot-required.pkgs").unwrap();
        assert_eq!(names, "blobs\nzfs-dkms\n");
    }
}
