//! Finds the kernels that no rollback can leave, because smartup cannot control the boot loader.

use std::collections::BTreeSet;

use system::{Error, Machine, Result};
use updates_api::PackageName;

use super::rules::{is_part_of_kernel, is_rpm_kernel, names};
use crate::PackageUpgrade;
use crate::reboot::kernel::installed_kernels;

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
    let boots_own_kernel = installed_kernels(host)
        .iter()
        .any(|(release, _)| *release == running);
    if kernels.is_empty() || !boots_own_kernel || updates_boot::can_revert(host)? {
        return Ok(Vec::new());
    }
    Ok(kernels)
}

/// Returns `Refused` if the `removed` builds include the running kernel, and the host would boot that
/// kernel again instead of the release `previous`.
pub(super) fn ensure_reversible(
    host: &Machine,
    removed: &BTreeSet<PackageName>,
    previous: &str,
) -> Result<()> {
    let running = host.kernel_release();
    let leaves_kernel = running != previous
        && removed
            .iter()
            .any(|build| is_part_of_kernel(build, &running));
    if !leaves_kernel || updates_boot::can_revert(host)? {
        return Ok(());
    }

    Err(Error::refused(format!(
        "cannot roll back the running kernel {running}, because smartup cannot control the host's \
         boot loader; boot kernel {previous} manually, and run `smartup updates rollback`"
    )))
}
