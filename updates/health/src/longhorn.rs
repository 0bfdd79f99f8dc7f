//! Reads the state of Longhorn's volumes. The rules follow `controller/volume_controller.go` and
//! `controller/instance_manager_controller.go` in longhorn-manager 1.12.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::Node;
use k8s_openapi::apiextensions_apiserver::pkg::apis::apiextensions::v1::CustomResourceDefinition;
use kube::api::{ApiResource, DynamicObject, GroupVersionKind, ListParams};
use kube::{Api, Client, ResourceExt as _};
use kubernetes::Rejection;
use updates_api::PodBlocker;

use crate::pages::{describe_list_error, object_check, visit_objects};

/// The name of the built-in check.
pub(crate) const CHECK: &str = "longhorn";
pub(crate) const CRD: &str = "volumes.longhorn.io";
pub(crate) const VOLUMES: &str = "/apis/longhorn.io/v1beta2/volumes";
const ENGINES: &str = "/apis/longhorn.io/v1beta2/engines";
const REPLICAS: &str = "/apis/longhorn.io/v1beta2/replicas";
/// The highest `numberOfReplicas` that Longhorn accepts.
const MAX_REPLICAS: u32 = 20;
/// The default of the setting `node-drain-policy`. The other values allow the drain or move the replica.
const BLOCKING_POLICY: &str = "block-if-contains-last-replica";

/// The replicas of one volume.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Replicas {
    pub(crate) healthy: usize,
    /// The `numberOfReplicas`, or the number of nodes if the cluster has fewer nodes.
    pub(crate) desired: usize,
    pub(crate) is_rebuilding: bool,
    /// A sharded volume counts as one replica, which is healthy if no shard is missing.
    pub(crate) is_sharded: bool,
}

/// Returns the volumes by the name of their check. An intact volume that is detached has `None`, because
/// only a running engine reports replicas.
pub(crate) async fn volumes(client: &Client) -> Result<Vec<(String, Option<Replicas>)>, String> {
    let crds = Api::<CustomResourceDefinition>::all(client.clone());
    let crd = crds.get_metadata_opt(CRD).await.map_err(|error| {
        let error = kubernetes::describe_api_error(&error);
        format!("cannot determine whether Longhorn is installed: {error}")
    })?;
    if crd.is_none() {
        return Ok(Vec::new());
    }

    let mut engines = BTreeMap::new();
    let visit = |engine: &DynamicObject| engines.extend(replicas_of(engine));
    visit_objects(client, ENGINES, ListParams::default(), visit)
        .await
        .map_err(|error| describe_list_error("engines.longhorn.io", &error))?;

    let nodes = Api::<Node>::all(client.clone())
        .list_metadata(&ListParams::default().limit(MAX_REPLICAS))
        .await
        .map_err(|error| describe_list_error("nodes", &error))?;
    let nodes = nodes.items.len();

    let mut volumes = Vec::new();
    let visit = |volume: &DynamicObject| {
        let status = &volume.data["status"];
        let is_idle = status["state"] == "detached" && status["robustness"] != "faulted";

        let desired = volume.data["spec"]["numberOfReplicas"].as_u64();
        let mut replicas = Replicas {
            desired: desired
                .and_then(|n| usize::try_from(n).ok())
                .map_or(nodes, |n| n.min(nodes)),
            ..engines.get(&volume.name_any()).copied().unwrap_or_default()
        };
        // The engine does not report shards, and Longhorn's PDBs do not protect them.
        if volume.data["spec"]["dataLayout"]["type"] == "sharded" {
            replicas.is_sharded = true;
            replicas.healthy = usize::from(status["robustness"] == "healthy");
        }
        volumes.push((object_check(CHECK, volume), (!is_idle).then_some(replicas)));
    };
    visit_objects(client, VOLUMES, ListParams::default(), visit)
        .await
        .map_err(|error| describe_list_error(CRD, &error))?;
    Ok(volumes)
}

/// Returns the volume of a running engine, and its replicas. A replica is write-only during its rebuild.
fn replicas_of(engine: &DynamicObject) -> Option<(String, Replicas)> {
    let modes = engine.data["status"]["replicaModeMap"].as_object()?;
    let volume = engine.data["spec"]["volumeName"].as_str()?;

    let replicas = Replicas {
        healthy: modes.values().filter(|mode| *mode == "RW").count(),
        is_rebuilding: modes.values().any(|mode| mode == "WO"),
        ..Replicas::default()
    };
    Some((volume.to_owned(), replicas))
}

/// Returns true if Longhorn decides about this eviction by the replicas on the node.
pub(crate) fn protects_replicas(rejection: &Rejection) -> bool {
    rejection.owner_kind.as_deref() == Some("InstanceManager")
}

/// Where the replicas of a volume are, relative to one node.
#[derive(Default)]
struct Copies {
    is_local: bool,
    is_remote: bool,
    is_healthy_elsewhere: bool,
}

/// Returns a blocker for each volume whose last healthy replica is on `node`.
pub(crate) async fn last_replicas(client: &Client, node: &str) -> kube::Result<Vec<PodBlocker>> {
    let mut volumes = BTreeMap::<(String, String), Copies>::new();
    let visit = |replica: &DynamicObject| {
        let field = |name: &str| replica.data["spec"][name].as_str().unwrap_or_default();
        let namespace = replica.namespace().unwrap_or_default();
        let copies = volumes
            .entry((namespace, field("volumeName").to_owned()))
            .or_default();

        let is_healthy = !field("healthyAt").is_empty() && field("failedAt").is_empty();
        if field("nodeID") == node {
            copies.is_local |= is_healthy;
        } else if !field("nodeID").is_empty() {
            copies.is_remote = true;
            copies.is_healthy_elsewhere |= is_healthy;
        }
    };
    match visit_objects(client, REPLICAS, ListParams::default(), visit).await {
        Err(kube::Error::Api(status)) if status.code == 404 => return Ok(Vec::new()),
        listed => listed?,
    };

    volumes.retain(|_, copies| copies.is_local && !copies.is_healthy_elsewhere);
    match volumes.keys().next() {
        Some((namespace, _)) if blocks_last_replica(client, namespace).await? => {}
        _ => return Ok(Vec::new()),
    }

    let blockers = volumes.into_iter().map(|((_, volume), copies)| {
        let message = format!(
            "the node has the last healthy replica of Longhorn volume {volume}, so add a replica on \
             another node (see docs/guides/setup/recipes.md)"
        );
        // A rebuild can repair the other replica.
        if copies.is_remote {
            PodBlocker::ExhaustedBudget(message)
        } else {
            PodBlocker::FixedBudget(message)
        }
    });
    Ok(blockers.collect())
}

async fn blocks_last_replica(client: &Client, namespace: &str) -> kube::Result<bool> {
    let kind = GroupVersionKind::gvk("longhorn.io", "v1beta2", "Setting");
    let resource = ApiResource::from_gvk(&kind);
    let settings = Api::<DynamicObject>::namespaced_with(client.clone(), namespace, &resource);

    let policy = settings.get_opt("node-drain-policy").await?;
    Ok(policy.is_none_or(|policy| policy.data["value"] == BLOCKING_POLICY))
}
