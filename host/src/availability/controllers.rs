//! Moves one of the operator's controllers to a server that has joined later.
//!
//! The scheduler keeps the two controllers apart, but never moves a running pod. The evicted pod is
//! older than the new server, and its replacement is not, so each new server causes one eviction.

use std::sync::Arc;

use k8s_openapi::api::core::v1::{Node, Pod};
use kube::api::{Api, EvictParams, ListParams};
use kube::{Client, ResourceExt as _};
use kubernetes::api_failure;
use system::Result;
use updates_api::names;
use updates_health::compare::is_pod_ready;
use updates_health::drain_check::CONTROLLER_SELECTOR;

/// Evicts a controller if both controllers share a server, although a newer server can run one.
///
/// # Errors
/// Fails if the API is unavailable or rejects a request.
pub(super) async fn spread(client: &Client, nodes: &[Arc<Node>]) -> Result<()> {
    let api = Api::<Pod>::namespaced(client.clone(), names::NAMESPACE);
    let params = ListParams::default().labels(CONTROLLER_SELECTOR);
    let pods = api
        .list(&params)
        .await
        .map_err(|e| api_failure("cannot list the operator's controllers", &e))?;

    let Some(name) = pod_to_move(&pods.items, nodes).map(Pod::name_any) else {
        return Ok(());
    };
    match api.evict(&name, &EvictParams::default()).await {
        Ok(_) => tracing::info!("evicted {name}, so that the controllers run on different servers"),
        // Another server was faster.
        Err(kube::Error::Api(status)) if status.code == 404 => {}
        Err(e) => return Err(api_failure(&format!("cannot evict pod {name}"), &e)),
    }
    Ok(())
}

/// Returns the pod to evict. All servers select the same pod, so they need no leader.
fn pod_to_move<'p>(pods: &'p [Pod], nodes: &[Arc<Node>]) -> Option<&'p Pod> {
    let node_of = |pod: &Pod| pod.spec.as_ref()?.node_name.clone();
    let [first, second] = pods else {
        return None;
    };
    let is_stable = |pod: &Pod| is_pod_ready(pod) && pod.metadata.deletion_timestamp.is_none();
    if node_of(first) != node_of(second) || !pods.iter().all(is_stable) {
        return None;
    }

    let newest = pods
        .iter()
        .max_by_key(|pod| (pod.creation_timestamp(), pod.name_any()))?;
    let is_target = |node: &Arc<Node>| {
        Some(node.name_any()) != node_of(newest)
            && node.creation_timestamp() > newest.creation_timestamp()
            && kubernetes::NodeInfo::from_node(node).is_ready()
            && kubernetes::may_run_on(newest, node)
    };
    nodes.iter().any(is_target).then_some(newest)
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;

    fn controller(name: &str, node: &str, day: u8) -> Pod {
        from_value(json!({
            "metadata": { "name": name, "creationTimestamp": format!("2026-01-0{day}T00:00:00Z") },
            "spec": { "nodeName": node, "containers": [], "nodeSelector": { "role": "server" } },
            "status": { "phase": "Running", "conditions": [{ "type": "Ready", "status": "True" }] },
        }))
        .unwrap()
    }

    #[test]
    fn a_controller_moves_once_to_a_new_server() {
        for (node, day, role, ready, moves) in [
            ("h1", 2, "server", "True", true),
            ("h1", 2, "server", "False", false),
            ("h1", 2, "agent", "True", false),
            ("h3", 2, "server", "True", false),
            // The scheduler has placed the replacement on the same server.
            ("h1", 4, "server", "True", false),
        ] {
            let pods = [controller("a", "h1", 1), controller("b", node, day)];
            let new = json!({
                "metadata": { "name": "h2", "labels": { "role": role }, "creationTimestamp": "2026-01-03T00:00:00Z" },
                "status": { "conditions": [{ "type": "Ready", "status": ready }] },
            });
            let moved = pod_to_move(&pods, &[Arc::new(from_value(new).unwrap())]);
            assert_eq!(
                moved,
                moves.then_some(&pods[1]),
                "{node} {day} {role} {ready}"
            );
        }
    }
}
