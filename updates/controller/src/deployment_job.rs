//! The deployment Job, which completes when the operator is ready.

use std::time::Duration;

use k8s_openapi::api::coordination::v1::{Lease, LeaseSpec};
use k8s_openapi::api::core::v1::Node;
use k8s_openapi::apiextensions_apiserver::pkg::apis::apiextensions::v1::CustomResourceDefinition;
use kube::Resource as _;
use kube::api::{Api, ListParams, ObjectList, ObjectMeta, Request};
use serde::Deserialize;
use system::{Error, Result};
use tokio_util::sync::CancellationToken;
use updates_api::api::{NodeUpdate, crds};
use updates_api::names;
use updates_api::names::CONTROLLER_LEASE;
use updates_runtime::ClusterClients;

/// The minimum interval between two checks of the operator's readiness by the deployment Job.
const MIN_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The poll interval per node. Each check lists all nodes, so this value limits the load to 100
/// nodes per second.
const POLL_INTERVAL_PER_NODE: Duration = Duration::from_millis(10);

/// The fields of a `NodeUpdate` that show whether the update agent has reported. All other fields
/// are discarded during deserialization.
#[derive(Debug, Clone, Deserialize)]
struct ReportedUpdate {
    metadata: ObjectMeta,
    status: Option<ReportedBy>,
}

#[derive(Debug, Clone, Deserialize)]
#[serde(rename_all = "camelCase")]
struct ReportedBy {
    agent_version: String,
}

/// The observed state of the operator's CRDs, controller and update agents.
struct OperatorState {
    established: Vec<String>,
    /// True if a controller has renewed the leader Lease since a previous check.
    has_leader: bool,
    /// The names of all nodes in the cluster. The deployment Job waits for a report from each node.
    nodes: Vec<String>,
    /// The names of the nodes whose update agent has reported with the expected version.
    reported: Vec<String>,
}

/// Returns a message about the first unmet readiness condition, or `None` if the operator is ready.
fn missing_part(found: &OperatorState) -> Option<String> {
    if let Some(crd) = crds()
        .iter()
        .map(kube::ResourceExt::name_any)
        .find(|name| !found.established.contains(name))
    {
        return Some(format!("CRD {crd} is not established"));
    }

    if !found.has_leader {
        return Some("the controller has no leader yet".into());
    }

    let unreported: Vec<&str> = found
        .nodes
        .iter()
        .filter(|n| !found.reported.contains(n))
        .map(String::as_str)
        .collect();
    if !unreported.is_empty() || found.nodes.is_empty() {
        const MAX_LISTED_NODES: usize = 5;
        let ellipsis = if unreported.len() > MAX_LISTED_NODES {
            ", …"
        } else {
            ""
        };
        let names = unreported[..unreported.len().min(MAX_LISTED_NODES)].join(", ");
        return Some(format!(
            "no report from the update agent on {} of {}: {names}{ellipsis}",
            unreported.len(),
            config::pluralize(found.nodes.len(), "node")
        ));
    }

    None
}

/// Returns the interval between two checks in a cluster with `nodes` nodes.
fn poll_interval(nodes: usize) -> Duration {
    let nodes = u32::try_from(nodes).unwrap_or(u32::MAX);
    MIN_POLL_INTERVAL.max(POLL_INTERVAL_PER_NODE.saturating_mul(nodes))
}

/// Waits until the CRDs are established, the controller has a leader, and the update agents of all
/// nodes have reported `version`. Logs the unmet condition while waiting. The only timeout is the
/// deadline of the Job.
///
/// # Errors
/// Fails if the process does not run in a pod, or if `stop` is cancelled.
pub async fn run_job(version: &str, stop: &CancellationToken) -> Result<()> {
    let clients = ClusterClients::in_cluster()?;
    let mut lease = None;
    let mut last_status = String::new();
    let mut interval = MIN_POLL_INTERVAL;

    loop {
        let missing = match observe_operator(&clients, version, &mut lease).await {
            Ok(found) => {
                interval = poll_interval(found.nodes.len());
                missing_part(&found)
            }
            Err(e) => Some(format!(
                "cannot query the Kubernetes API: {}",
                kubernetes::describe_api_error(&e)
            )),
        };

        let Some(missing) = missing else {
            tracing::info!(version, "the operator is ready on all nodes");
            return Ok(());
        };

        if missing != last_status {
            tracing::info!("waiting for the operator: {missing}");
            last_status = missing;
        }

        tokio::select! {
            () = tokio::time::sleep(interval) => {}
            () = stop.cancelled() => {
                return Err(Error::failed(format!("interrupted while waiting for the operator: {last_status}")));
            }
        }
    }
}

async fn observe_operator(
    clients: &ClusterClients,
    version: &str,
    previous_lease: &mut Option<LeaseSpec>,
) -> Result<OperatorState, kube::Error> {
    let client = &clients.request_client;

    let crd_api = Api::<CustomResourceDefinition>::all(client.clone());
    let mut established = Vec::new();
    for name in crds().iter().map(kube::ResourceExt::name_any) {
        let conditions = crd_api
            .get_opt(&name)
            .await?
            .and_then(|crd| crd.status?.conditions)
            .unwrap_or_default();
        if conditions
            .iter()
            .any(|c| c.type_ == "Established" && c.status == "True")
        {
            established.push(name);
        }
    }

    let lease = Api::<Lease>::namespaced(client.clone(), names::NAMESPACE)
        .get_opt(CONTROLLER_LEASE)
        .await?
        .and_then(|l| l.spec);
    let held = lease
        .as_ref()
        .is_some_and(|l| l.holder_identity.as_ref().is_some_and(|h| !h.is_empty()));
    // Detect a live leader by a change of the Lease, because the timestamp in the Lease comes from
    // another host's clock.
    let has_leader = held && previous_lease.is_some() && *previous_lease != lease;
    if !has_leader {
        *previous_lease = previous_lease.take().or(lease);
    }

    let nodes = Api::<Node>::all(client.clone())
        .list_metadata(&ListParams::default())
        .await?;
    let nodes = nodes
        .items
        .iter()
        .map(kube::ResourceExt::name_any)
        .collect();

    let reported = if established.len() == crds().len() {
        let request = Request::new(NodeUpdate::url_path(&(), Some(names::NAMESPACE)))
            .list(&ListParams::default());
        let all: ObjectList<ReportedUpdate> = client
            .request(request.map_err(kube::Error::BuildRequest)?)
            .await?;
        let matching = all.items.into_iter().filter(|n| {
            n.status
                .as_ref()
                .is_some_and(|s| s.agent_version == version)
        });
        matching.filter_map(|n| n.metadata.name).collect()
    } else {
        Vec::new()
    };

    Ok(OperatorState {
        established,
        has_leader,
        nodes,
        reported,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn names(names: &[&str]) -> Vec<String> {
        names.iter().map(ToString::to_string).collect()
    }

    #[test]
    fn only_a_large_cluster_is_polled_slowly() {
        assert_eq!(poll_interval(3), Duration::from_secs(1));
        assert_eq!(poll_interval(1000), Duration::from_secs(10));
    }

    #[test]
    fn reports_the_first_unmet_readiness_condition() {
        let all: Vec<String> = crds().iter().map(kube::ResourceExt::name_any).collect();
        let mut found = OperatorState {
            established: names(&[]),
            has_leader: false,
            nodes: names(&["a", "b"]),
            reported: names(&["b"]),
        };
        insta::assert_snapshot!(missing_part(&found).unwrap(), @"CRD updatemanagers.maintenance.virtuozzo.io is not established");
        found.established = all;
        insta::assert_snapshot!(missing_part(&found).unwrap(), @"the controller has no leader yet");
        found.has_leader = true;
        insta::assert_snapshot!(missing_part(&found).unwrap(), @"no report from the update agent on 1 of 2 nodes: a");
        found.reported = names(&["a", "b", "gone"]);
        assert_eq!(missing_part(&found), None);
        found.nodes.clear();
        assert!(
            missing_part(&found).is_some(),
            "a cluster without nodes has no operator"
        );
    }
}
