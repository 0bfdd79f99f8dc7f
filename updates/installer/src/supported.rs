//! The oldest Kubernetes version that the operator supports.

use system::{Error, Result};

/// The oldest minor version of Kubernetes on which the operator runs. Earlier versions lack the
/// stable API for admission policies, and the node name in the tokens of pods. The operator needs
/// both to restrict an update agent to its own node.
pub const OLDEST_FOR_OPERATOR: (u64, u64) = (1, 30);

/// Checks that the operator supports the version of an API server, such as `v1.30.3+k3s1` or
/// `v1.30.3`.
///
/// # Errors
/// Returns `Refused` for a version before [`OLDEST_FOR_OPERATOR`]. Fails if the version is invalid.
pub fn require_operator_support(version: &str) -> Result<()> {
    if kubernetes::is_version_at_least(version, OLDEST_FOR_OPERATOR)? {
        return Ok(());
    }

    let (major, minor) = OLDEST_FOR_OPERATOR;
    Err(Error::refused(format!(
        "Kubernetes {version} is not supported: the operator requires {major}.{minor} or later"
    ))
    .hint("upgrade the cluster before you enable updates"))
}

#[cfg(test)]
mod tests {
    use system::ErrorKind;

    use super::*;

    #[test]
    fn the_operator_requires_1_30() {
        for version in ["v1.30.0+k3s1", "v1.30.3", "v1.33.9+k3s1", "v2.0.0"] {
            require_operator_support(version).unwrap();
        }

        for version in ["v1.29.15+k3s1", "v1.9.0"] {
            let error = require_operator_support(version).unwrap_err();
            assert_eq!(error.kind, ErrorKind::Refused, "{version}");
        }
        assert!(require_operator_support("").is_err());
    }
}
