//! Reports the nodes that wait for a CNI plugin after `apply` has set up a cluster without flannel.

use std::time::Duration;

use kubernetes::NodeInfo;
use remote::apply::HostActivity;
use remote::orchestrator::Orchestrator;
use system::{Result, RunEvent};
use tokio::time::Instant;

use crate::console::HostProgress;
use crate::hosts::cluster_nodes::list_nodes;
use crate::hosts::deployment::Deployment;

/// The maximum time that `smartup apply` waits for a CNI plugin to start on all nodes.
const START_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_secs(2);

/// Warns about each host whose node still waits for a CNI plugin, and returns true if any node
/// waits. A missing plugin is not a failure.
///
/// Does nothing unless the cluster config sets `flannel-backend: none` and all hosts have succeeded.
pub async fn report(
    remote: &Deployment,
    orchestrator: &Orchestrator,
    hosts: &mut dyn HostProgress,
) -> bool {
    let is_external = remote
        .cluster
        .api_servers()
        .any(|host| host.k3s_config.value("flannel-backend") == Some("none"));
    if !is_external || !orchestrator.results().all_succeeded() {
        return false;
    }

    let has_manifests = !remote.cluster.manifests.is_empty();
    let nodes = match wait_for_cni(remote, has_manifests).await {
        Ok(nodes) => nodes,
        Err(e) => {
            tracing::warn!("cannot check for a CNI plugin: {}", e.chain());
            return false;
        }
    };

    let Some(state) = MissingCni::of(&nodes, has_manifests) else {
        return false;
    };

    let warning = state.warning(remote.payload_files.cni(&remote.cluster).is_some());
    for (host, ..) in orchestrator.host_outcomes() {
        let name = orchestrator.node_name(host);
        let is_own = |node: &NodeInfo| name.is_some_and(|name| name.as_str() == node.name);
        if nodes.iter().any(|node| is_own(node) && node.awaits_cni()) {
            hosts.handle_activity(host, &HostActivity::Event(&warning));
        }
    }

    hosts.print_warnings();
    true
}

/// Lists the nodes. Polls for up to [`START_TIMEOUT`] while a CNI plugin may still be starting.
async fn wait_for_cni(remote: &Deployment, has_manifests: bool) -> Result<Vec<NodeInfo>> {
    let start = Instant::now();
    loop {
        let nodes = list_nodes(remote).await?;
        if MissingCni::of(&nodes, has_manifests) != Some(MissingCni::NotStarted)
            || start.elapsed() >= START_TIMEOUT
            || remote.stop.is_cancelled()
        {
            return Ok(nodes);
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// The reason why nodes wait for a CNI plugin.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum MissingCni {
    /// No node is Ready, and cluster.yaml lists no manifest that could install a CNI plugin.
    NotInstalled,
    /// A CNI plugin may still be starting, because other nodes are Ready or cluster.yaml lists a
    /// manifest.
    NotStarted,
}

impl MissingCni {
    /// Returns the reason why nodes wait for a CNI plugin, or `None` if no node waits.
    fn of(nodes: &[NodeInfo], has_manifests: bool) -> Option<Self> {
        if !nodes.iter().any(NodeInfo::awaits_cni) {
            None
        } else if has_manifests || nodes.iter().any(NodeInfo::is_ready) {
            Some(Self::NotStarted)
        } else {
            Some(Self::NotInstalled)
        }
    }

    /// Returns the warning for a node without a CNI plugin. `has_known_plugin` is true if a
    /// manifest names a plugin whose ports smartup has opened.
    fn warning(self, has_known_plugin: bool) -> RunEvent {
        let (cause, action) = match self {
            Self::NotInstalled => (
                "no CNI plugin is installed",
                "install a CNI plugin such as Cilium or Calico, for example with `manifests:` in \
                 cluster.yaml (see Recipes in the documentation)",
            ),
            Self::NotStarted => (
                "no CNI plugin has started on the node yet",
                "check the pods of the CNI plugin with `kubectl get pods -A -o wide`, or install \
                 a plugin with `manifests:` in cluster.yaml (see Recipes in the documentation)",
            ),
        };
        let ports = if has_known_plugin {
            ""
        } else {
            ". After you install Cilium or Calico, run `smartup apply` again to open its ports. For \
             another plugin, list the ports in `firewall.allow`"
        };
        RunEvent::Warning {
            message: format!("the node is NotReady because {cause}"),
            hint: Some(format!("{action}{ports}")),
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn node(ready: &str, reason: Option<&str>) -> NodeInfo {
        serde_json::from_value(json!({
            "name": "h1", "role": "server", "ready": ready, "reason": reason,
            "version": "", "address": "", "cordoned": false,
        }))
        .unwrap()
    }

    #[test]
    fn only_a_manifest_or_a_ready_node_is_a_reason_to_wait() {
        let waiting = || node("False", Some("NetworkPluginNotReady"));
        let (ready, dead) = (|| node("True", None), || node("Unknown", None));
        assert_eq!(MissingCni::of(&[ready(), dead()], true), None);
        assert_eq!(
            MissingCni::of(&[waiting(), dead()], false),
            Some(MissingCni::NotInstalled)
        );
        assert_eq!(
            MissingCni::of(&[waiting()], true),
            Some(MissingCni::NotStarted)
        );
        assert_eq!(
            MissingCni::of(&[waiting(), ready()], false),
            Some(MissingCni::NotStarted)
        );
    }
}
