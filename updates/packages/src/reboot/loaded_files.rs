//! Requests a reboot if a transaction changes the modules of the running kernel or the CPU microcode.
//!
//! The files are compared before and after the transaction. A comparison with the boot time would
//! cause a reboot loop on a host that builds a module in every boot.

use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use system::{Context as _, Error, Machine, Result, if_found};
use updates_api::{PackageName, UpdateImpact};

use super::kernel::{MODULES, installed_kernels, record_replacement};
use super::request_reboot;
use crate::PackageTransaction;

/// RHEL's `microcode_ctl` keeps its files outside the firmware directory.
const MICROCODE: [&str; 5] = [
    "/usr/lib/firmware/amd-ucode",
    "/usr/lib/firmware/intel-ucode",
    "/lib/firmware/amd-ucode",
    "/lib/firmware/intel-ucode",
    "/usr/share/microcode_ctl/ucode_with_caveats",
];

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

        for directory in MODULES {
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

        for directory in MICROCODE {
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
    pub(crate) fn request_reboot_if_changed(
        &self,
        host: &Machine,
        transaction: &PackageTransaction,
    ) -> Result<()> {
        let current = Self::read(host)?;
        if current == *self {
            return Ok(());
        }

        if current.modules != self.modules && !self.modules.is_empty() {
            record_replacement(host)?;
        }
        requesters(transaction)
            .into_iter()
            .try_for_each(|name| request_reboot(host, name))
    }
}

/// Requests a reboot if the `interrupted` transaction upgrades a driver, or has removed the running
/// kernel. The earlier state of the files is lost, so the package names decide.
///
/// # Errors
/// Fails if the request cannot be written.
pub fn request_reboot_after_recovery(
    host: &Machine,
    interrupted: &PackageTransaction,
) -> Result<()> {
    let kernels = installed_kernels(host);
    let is_kernel_gone = !kernels.is_empty()
        && kernels
            .iter()
            .all(|(release, _)| *release != host.kernel_release());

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

/// Returns the names that explain the reboot. No package owns a module that DKMS has built.
fn requesters(transaction: &PackageTransaction) -> Vec<&str> {
    let mut names: Vec<&str> = transaction
        .changes
        .iter()
        .filter_map(|change| change.from.as_ref())
        .map(PackageName::name)
        .filter(|name| {
            matches!(
                UpdateImpact::of_package(name),
                Some(UpdateImpact::Kernel | UpdateImpact::Driver)
            )
        })
        .collect();
    if names.is_empty() {
        names.push("an update of kernel modules or microcode");
    }
    names
}

/// Accepts `NAME.ko` and `NAME.ko.xz`, but not the indexes that depmod(8) rewrites.
fn is_module(path: &Path) -> bool {
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    name.split('.').skip(1).any(|suffix| suffix == "ko")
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

    /// The scripts of Debian 13's intel-microcode 3.20250812.1 and nvidia-kernel-dkms do not create
    /// `/run/reboot-required`. Armbian's kernel packages delete the running kernel's modules.
    #[test]
    fn only_changed_modules_of_the_running_kernel_and_microcode_request_a_reboot() {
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
            let host = Machine::at(root.path());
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
                .request_reboot_if_changed(&host, &PackageTransaction::default())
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
}
