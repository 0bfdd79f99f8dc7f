//! Compares Kubernetes versions.

use system::{Error, Result};

/// Returns true if a version, such as `v1.30.3+k3s1` or `v1.30.3`, has at least the major and minor
/// version `oldest`.
///
/// # Errors
/// Fails if the version is invalid.
pub fn is_version_at_least(version: &str, oldest: (u64, u64)) -> Result<bool> {
    match parse_minor(version) {
        Some(found) => Ok(found >= oldest),
        None => Err(Error::failed(format!(
            "invalid Kubernetes version '{version}'"
        ))),
    }
}

/// Returns the major and the minor number of a version such as `v1.30.3`.
pub fn parse_minor(version: &str) -> Option<(u64, u64)> {
    let mut numbers = version.strip_prefix('v')?.split('.');
    Some((numbers.next()?.parse().ok()?, numbers.next()?.parse().ok()?))
}
