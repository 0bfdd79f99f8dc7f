//! Finds the kernels that no rollback can leave, because smartup cannot control the boot loader.

use std::collections::BTreeSet;

use system::{Machine, Result};
use updates_api::PackageId;

use super::rules::{is_rpm_kernel, names, outgoing_builds};
use crate::kernel_names::is_part_of_kernel;
use crate::reboot::kernel::installed_kernels;
use crate::{PackageTransaction, PackageUpgrade};

/// Returns the names of the kernels in `upgrades` that cannot be rolled back after their boot. A
/// kernel that is replaced in place needs no boot loader for its rollback.
pub(super) fn irreversible(host: &Machine, upgrades: &[PackageUpgrade]) -> Result<Vec<String>> {
    let added = upgrades
        .iter()
        .filter(|upgrade| upgrade.installed.as_ref().is_none_or(is_rpm_kernel))
        .map(|upgrade| &upgrade.package);
    let kernels = names(added.filter(|package| package.is_kernel()));

    // A container, or a host with a provider's kernel, never boots these packages.
    let running = host.kernel_release();
    let boots_own_kernel = installed_kernels(host)?
        .iter()
        .any(|(release, _)| *release == running);
    if kernels.is_empty() || !boots_own_kernel || updates_boot::can_revert(host)? {
        return Ok(Vec::new());
    }
    Ok(kernels)
}

/// Returns the kernel packages that `rollback` must keep, because the host would boot the running
/// kernel again instead of the release `previous`.
pub(super) fn stuck(
    host: &Machine,
    rollback: &PackageTransaction,
    previous: &str,
) -> Result<BTreeSet<PackageId>> {
    let running = host.kernel_release();
    let is_running = |build: &PackageId| is_part_of_kernel(build, &running);
    let leaves_kernel = running != previous && rollback.removed.iter().any(is_running);
    if !leaves_kernel || updates_boot::can_revert(host)? {
        return Ok(BTreeSet::new());
    }

    let mut builds = outgoing_builds(rollback);
    builds.retain(|build| build.is_kernel() || is_running(build));
    Ok(builds)
}
