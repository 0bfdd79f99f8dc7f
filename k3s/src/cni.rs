//! Recognizes clusters that replace flannel with another CNI plugin, and nodes that wait for that
//! plugin.

use cluster::Role;
use k8s_openapi::api::core::v1::Node;

use crate::effective_settings;

/// Parts of the kubelet's message for a container runtime that has no CNI configuration.
const MISSING_CNI: [&str; 2] = ["NetworkPluginNotReady", "cni plugin not initialized"];
/// The prefix of the annotations that flannel adds to every Node on which it has run.
const FLANNEL_ANNOTATIONS: &str = "flannel.alpha.coreos.com/";

/// True if a Ready condition with this status and message reports a missing CNI plugin. The status
/// of a node whose kubelet has stopped becomes `Unknown`, which does not match.
pub fn reports_missing_cni(status: &str, message: Option<&str>) -> bool {
    status == "False" && message.is_some_and(|text| MISSING_CNI.iter().any(|m| text.contains(m)))
}

/// True unless the settings of this host show that the cluster uses flannel.
///
/// An agent node receives `flannel-backend` from the servers, so its own settings show nothing. The
/// caller must also check [`has_run_flannel`]. Unreadable settings count as flannel.
pub(crate) fn may_use_external_cni(role: Role) -> bool {
    role == Role::Agent
        || effective_settings(role).is_ok_and(|s| s.value("flannel-backend") == Some("none"))
}

/// True if flannel has annotated the Node.
pub(crate) fn has_run_flannel(node: &Node) -> bool {
    let mut annotations = node.metadata.annotations.iter().flatten();
    annotations.any(|(key, _)| key.starts_with(FLANNEL_ANNOTATIONS))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_running_kubelet_reports_a_missing_cni() {
        let containerd = "container runtime network not ready: NetworkReady=false \
            reason:NetworkPluginNotReady message:Network plugin returns error: cni plugin not \
            initialized";
        assert!(reports_missing_cni("False", Some(containerd)));
        assert!(!reports_missing_cni("Unknown", Some(containerd)));
        assert!(!reports_missing_cni("False", Some("PLEG is not healthy")));
        assert!(!reports_missing_cni("False", None));
    }
}
