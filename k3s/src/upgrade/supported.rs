//! The oldest Kubernetes version that smartup supports.

use config::{K3sSource, PreflightCheck};
use system::{Error, PreflightFinding, Result};

use crate::{K3sHost, source_version};

/// The oldest minor version of Kubernetes in the support matrix.
pub const OLDEST_KUBERNETES: (u64, u64) = (1, 34);

/// Checks the version of k3s or of an API server, such as `v1.34.3+k3s1` or `v1.34.3`.
///
/// # Errors
/// Returns `Refused` for a version before [`OLDEST_KUBERNETES`]. Fails if the version is invalid.
pub fn require_supported_version(version: &str) -> Result<()> {
    let Some(found) = parse_minor(version) else {
        return Err(Error::failed(format!(
            "invalid Kubernetes version '{version}'"
        )));
    };
    if found >= OLDEST_KUBERNETES {
        return Ok(());
    }

    let (major, minor) = OLDEST_KUBERNETES;
    Err(Error::refused(format!(
        "Kubernetes {version} is not supported: smartup requires {major}.{minor} or later"
    ))
    .hint("choose a newer k3s release. Upgrade an existing cluster before you use smartup"))
}

fn parse_minor(version: &str) -> Option<(u64, u64)> {
    let mut numbers = version.strip_prefix('v')?.split('.');
    Some((numbers.next()?.parse().ok()?, numbers.next()?.parse().ok()?))
}

/// Returns a failed preflight check if `source` provides an unsupported version of k3s. Returns
/// `None` if the version is supported, or if the binary is not on the host yet.
pub async fn check_version_supported(
    k3s: &K3sHost,
    source: &K3sSource,
) -> Option<PreflightFinding> {
    let version = source_version(k3s, source).await?;
    let error = require_supported_version(version.as_str()).err()?;
    Some(PreflightFinding::fail(PreflightCheck::K3sVersion, &error))
}

#[cfg(test)]
mod tests {
    use system::ErrorKind;

    use super::*;

    #[test]
    fn only_versions_from_the_oldest_supported_one_are_accepted() {
        for version in ["v1.34.0+k3s1", "v1.34.3", "v1.100.0-rc1+k3s1", "v2.0.0"] {
            require_supported_version(version).unwrap();
        }

        let error = require_supported_version("v1.33.9+k3s1").unwrap_err();
        assert_eq!(error.kind, ErrorKind::Refused);
        assert_eq!(
            error.message,
            "Kubernetes v1.33.9+k3s1 is not supported: smartup requires 1.34 or later"
        );
        assert!(require_supported_version("v1.9.0").is_err());
        assert!(require_supported_version("").is_err());
    }
}
