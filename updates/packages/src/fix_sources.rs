//! Checks that security fixes can reach a host. An empty list of updates does not show that.

use std::collections::BTreeSet;

use system::{Machine, Result};
use updates_api::PackageId;
use updates_boot::supersedes;

use crate::reboot::kernel::{MODULES, installed_kernels};
use crate::{PackageManager, UnreachableRepository};

/// The file with which an administrator declares that the host's repositories provide all fixes.
const MIRROR_DECLARATION: &str = "/etc/smartup/repositories-provide-fixes";
/// The file with which an administrator declares that the kernel is updated without packages.
const KERNEL_DECLARATION: &str = "/etc/smartup/external-kernel";

/// Returns true if the administrator has declared that the repositories provide all fixes.
pub(crate) fn has_declared_mirror(host: &Machine) -> Result<bool> {
    host.fs.exists(MIRROR_DECLARATION)
}

/// Describes a host whose repositories are not known to provide fixes.
pub(crate) fn missing_security_source(name: &str, problem: &str) -> UnreachableRepository {
    UnreachableRepository {
        name: name.to_owned(),
        reason: format!(
            "{problem}; enable the distribution's security repository, or create the file \
             {MIRROR_DECLARATION} if a mirror provides the fixes"
        ),
    }
}

/// The running kernel and its installed successors.
#[derive(Debug)]
pub(crate) struct KernelPackages {
    pub releases: BTreeSet<String>,
    /// The builds that contain the images or the modules.
    pub builds: Vec<PackageId>,
}

impl KernelPackages {
    pub(crate) async fn of_host(
        manager: &dyn PackageManager,
        host: &Machine,
        installed: &BTreeSet<PackageId>,
    ) -> Result<Self> {
        let running = host.kernel_release();
        let releases: BTreeSet<_> = installed_kernels(host)?
            .into_iter()
            .map(|(release, _)| release)
            .filter(|release| *release == running || supersedes(release, &running))
            .collect();

        let mut paths = Vec::new();
        for release in &releases {
            paths.push(format!("/boot/vmlinuz-{release}"));
            for directory in MODULES {
                paths.extend(
                    ["kernel", "vmlinuz"].map(|file| format!("{directory}/{release}/{file}")),
                );
            }
        }

        let builds = if paths.is_empty() {
            Vec::new()
        } else {
            let paths = paths.iter().map(String::as_str).collect();
            manager.owners(host, &paths, installed).await?
        };
        Ok(Self { releases, builds })
    }

    /// Describes a host that gets no kernel fixes. `is_tracked` is true if the upgrade of an
    /// installed package would bring the next kernel.
    pub(crate) fn missing_source(
        &self,
        host: &Machine,
        is_tracked: bool,
    ) -> Result<Option<UnreachableRepository>> {
        if is_tracked || host.fs.exists(KERNEL_DECLARATION)? {
            return Ok(None);
        }
        if self.builds.is_empty() && shares_kernel(host)? {
            return Ok(None);
        }

        Ok(Some(UnreachableRepository {
            name: "kernel".to_owned(),
            reason: format!(
                "no installed package brings updates for the kernel {}; install the kernel's \
                 metapackage and enable its repository, or create the file {KERNEL_DECLARATION} if \
                 the kernel is updated in another way",
                host.kernel_release()
            ),
        }))
    }
}

/// Returns true for a container, or for a root directory that has not booted and has no kernel.
/// systemd's container interface defines the path.
fn shares_kernel(host: &Machine) -> Result<bool> {
    let is_chroot = !host.runs_systemd()? && installed_kernels(host)?.is_empty();
    Ok(is_chroot || host.fs.exists("/run/systemd/container")?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_providers_kernel_is_unknown_until_it_is_declared() {
        let kernel = KernelPackages {
            releases: BTreeSet::new(),
            builds: Vec::new(),
        };

        for (paths, is_unknown) in [
            (vec![], false),
            (vec!["/run/systemd/system"], true),
            (vec!["/run/systemd/system", "/run/systemd/container"], false),
            (vec!["/run/systemd/system", KERNEL_DECLARATION], false),
        ] {
            let root = tempfile::tempdir().unwrap();
            let host = Machine::at(root.path());
            for path in &paths {
                host.fs.create_dir_all(path).unwrap();
            }

            let problem = kernel.missing_source(&host, false).unwrap();
            assert_eq!(problem.is_some(), is_unknown, "{paths:?}");
        }
    }
}
