//! The oldest k3s version that smartup sets up.

use config::{K3sSource, PreflightCheck};
use system::{Error, PreflightFinding, Result};

use crate::{K3sHost, source_version};

/// The oldest minor version of k3s that smartup installs or adopts.
const OLDEST_FOR_SETUP: (u64, u64) = (1, 34);

fn require_setup_support(version: &str) -> Result<()> {
    if kubernetes::is_version_at_least(version, OLDEST_FOR_SETUP)? {
        return Ok(());
    }

    let (major, minor) = OLDEST_FOR_SETUP;
    Err(Error::refused(format!(
        "k3s {version} is not supported: the setup of a host requires {major}.{minor} or later"
    ))
    .hint("choose a newer k3s release. Upgrade an existing cluster before you adopt it"))
}

/// Returns a failed preflight check if `source` provides an unsupported version of k3s. Returns
/// `None` if the version is supported, or if the binary is not on the host yet.
pub async fn check_version_supported(
    k3s: &K3sHost,
    source: &K3sSource,
) -> Option<PreflightFinding> {
    let version = source_version(k3s, source).await?;
    let error = require_setup_support(version.as_str()).err()?;
    Some(PreflightFinding::fail(PreflightCheck::K3sVersion, &error))
}

#[cfg(test)]
mod tests {
    use system::ErrorKind;

    use super::*;

    #[test]
    fn the_setup_requires_1_34() {
        for version in ["v1.34.0+k3s1", "v1.34.3", "v1.100.0-rc1+k3s1", "v2.0.0"] {
            require_setup_support(version).unwrap();
        }

        for version in ["v1.33.9+k3s1", "v1.30.3+k3s1", "v1.9.0"] {
            let error = require_setup_support(version).unwrap_err();
            assert_eq!(error.kind, ErrorKind::Refused, "{version}");
        }
    }
}
