//! Matches the names of packages with the release of a kernel.

use updates_api::PackageId;

/// Returns true if `NAME[:ARCH]` contains the whole `uname -r`. Debian's names are in lowercase.
pub(crate) fn has_release_in_name(package: &str, release: &str) -> bool {
    let name = package.split_once(':').map_or(package, |(name, _)| name);
    format!("{name}-").contains(&format!("-{}-", release.to_ascii_lowercase()))
}

/// Returns true if `package` has the image or the modules of the kernel with the given `uname -r`.
pub fn is_part_of_kernel(package: &PackageId, release: &str) -> bool {
    let name = package.name();
    if name.starts_with("linux-headers-") || name.starts_with("linux-tools-") {
        return false;
    }
    if !name.starts_with("kernel") {
        return has_release_in_name(name, release);
    }

    // RHEL appends the architecture to the version. SUSE replaces the last number with the flavor.
    let version = package.version();
    let version = version
        .split_once(':')
        .map_or(version.as_str(), |(_, rest)| rest);
    release.starts_with(&format!("{version}."))
        || version
            .rsplit_once('.')
            .is_some_and(|(stem, _)| release.starts_with(&format!("{stem}-")))
}
