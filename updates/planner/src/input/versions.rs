//! The versions that a node installs or lacks.

use std::collections::BTreeSet;

use updates_api::api::{UpdateTransaction, Version};
use updates_api::{BannedPackages, K3sUpdate, PackageId};

use crate::input::NodeInput;

/// Returns the version of a package, or `None` for a certificate renewal. A renewal installs
/// nothing, and a suspect renewal would let the certificates of other nodes expire.
pub(crate) fn of_package(package: &PackageId) -> Option<Version> {
    (K3sUpdate::of_package(package) != Some(K3sUpdate::Renewal))
        .then(|| Version::Package(package.clone()))
}

/// Returns the versions that the controller told a node to install or run.
pub(crate) fn of_transaction(t: &UpdateTransaction) -> impl Iterator<Item = Version> {
    t.packages
        .iter()
        .filter_map(of_package)
        .chain(t.patches.iter().copied().map(Version::Patch))
        .chain(t.plan.iter().map(Version::of_plan))
        .chain(t.initial_request().map(Version::of_request))
}

/// Returns the versions of a transaction that the node did not skip. The node's report can only
/// remove versions.
pub(crate) fn attempted(node: &NodeInput<'_>, t: &UpdateTransaction) -> BTreeSet<Version> {
    let mut versions: BTreeSet<_> = of_transaction(t).collect();

    let progress = node.status().and_then(|status| status.progress.as_ref());
    if let Some(progress) = progress.filter(|progress| progress.transaction == t.id) {
        for skipped in progress.skipped_packages.iter().filter_map(of_package) {
            versions.remove(&skipped);
        }
        if progress.patches_skipped {
            versions.retain(|version| !matches!(version, Version::Patch(_)));
        }
    }
    versions
}

/// Returns the versions that a node lacks, is installing or has not activated, whether or not they are due.
pub(crate) fn outstanding<'a>(node: &NodeInput<'a>) -> impl Iterator<Item = Version> + use<'a> {
    let packages = node
        .status()
        .and_then(|status| status.packages.as_ref())
        .into_iter()
        .flat_map(|listing| &listing.available);
    let patches = node.status().and_then(|status| status.patches.as_ref());
    let patches = patches.into_iter().flat_map(|listing| &listing.available);

    packages
        .filter_map(|item| of_package(&item.name))
        .chain(patches.map(|item| Version::Patch(item.name)))
        .chain(node.plan.map(|plan| Version::of_plan(&plan.run)))
        .chain(node.request.map(Version::of_request))
        .chain(node.transaction().into_iter().flat_map(of_transaction))
        .chain(node.software().unbooted().into_iter().cloned())
}

pub(crate) fn is_banned_kernel(version: &Version, bans: &BannedPackages<'_>) -> bool {
    version.is_kernel() && matches!(version, Version::Package(p) if bans.includes(p))
}

/// Returns the release of the new kernel that the next boot of a node starts.
pub(crate) fn pending_kernel<'a>(node: &NodeInput<'a>) -> Option<&'a str> {
    node.status()?.reboot.kernel.as_deref()
}
