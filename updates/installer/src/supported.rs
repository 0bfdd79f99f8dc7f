//! The clusters on which the operator can run.

use kubernetes::NodeInfo;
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

/// Checks that the scheduler can place the controller of the built-in manifest.
///
/// # Errors
/// Returns `Refused` if the cluster has nodes, but no control plane node.
pub fn require_controller_node(nodes: &[NodeInfo]) -> Result<()> {
    if nodes.is_empty() || nodes.iter().any(NodeInfo::runs_api) {
        return Ok(());
    }

    Err(Error::refused(
        "the controller cannot be scheduled, because no node has the label \
         node-role.kubernetes.io/control-plane",
    )
    .hint(
        "to run the controller on any node, install the Helm chart with \
         `--set controller.affinity.nodeAffinity=null`. Each node that runs the controller can use \
         its permissions, so select trusted nodes with the value `controller.nodeSelector`",
    ))
}

#[cfg(test)]
mod tests {
    use serde_json::json;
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

    #[test]
    fn the_controller_requires_a_control_plane_node() {
        let node = |role: &str| {
            let labels = json!({ format!("node-role.kubernetes.io/{role}"): "" });
            let node = json!({ "metadata": { "labels": labels } });
            NodeInfo::from_node(&serde_json::from_value(node).unwrap())
        };

        require_controller_node(&[node("worker"), node("control-plane")]).unwrap();
        let error = require_controller_node(&[node("worker"), node("etcd")]).unwrap_err();
        assert_eq!(error.kind, ErrorKind::Refused);
    }
}
