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

/// Returns true if the versions of a cluster's kubelets show another distribution than k3s.
pub fn is_other_distribution<'a>(kubelet_versions: impl IntoIterator<Item = &'a str>) -> bool {
    let mut known = kubelet_versions
        .into_iter()
        .filter(|version| parse_minor(version).is_some())
        .peekable();
    known.peek().is_some() && !known.any(|version| version.contains("+k3s"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_known_version_without_k3s_is_another_distribution() {
        assert!(is_other_distribution(["v1.34.3", ""]));
        assert!(is_other_distribution(["v1.34.3+rke2r1"]));
        assert!(!is_other_distribution(["v1.34.3", "v1.34.3+k3s1"]));
        assert!(!is_other_distribution([""]));
    }
}
