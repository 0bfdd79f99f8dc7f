//! Decides whether the replacement of a pod starts before its eviction.

use std::collections::BTreeSet;
use std::path::Path;

use k8s_openapi::api::apps::v1::Deployment;
use k8s_openapi::api::core::v1::{Node, Pod, PodSpec, Service, Volume};
use kube::api::{Api, ListParams};
use kube::{Client, ResourceExt as _};

use super::release::{PodOwner, REPLACEMENT_FAILED, TEMPLATE_HASH};
use crate::drain::budget::{blocking_budgets, is_zero, list_budgets};
use crate::drain::placement::{exclusive_claim, pinned_pods};
use crate::drain::pod_filter::{
    PodName, node_of, pod_reports_ready, released_from, tolerates_cordon,
};
use crate::listing::visit_objects;

/// The annotation with which a Deployment opts in (`true`) or out (`false`).
const SURGE: &str = "smartup/surge";
const RECREATE: &str = "the Deployment has the strategy Recreate";

/// Whether a drain starts the replacement of a pod first.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(in crate::drain) enum Surge {
    On,
    /// The pod serves no requests, or a schedulable node has a ready pod of the Deployment.
    Needless,
    /// The pod is evicted first, for the given reason.
    Off(String),
    /// The Deployment has opted in, but cannot run an extra pod for the given reason.
    Unsupported(String),
}

impl Surge {
    /// Decides from the objects that concern `pod`, and changes nothing.
    pub(in crate::drain) async fn of_pod(client: &Client, pod: &Pod) -> kube::Result<Self> {
        let off = |reason: &str| Ok(Self::Off(reason.to_owned()));
        let Some(owner) = PodOwner::of(pod) else {
            return off("only a Deployment can run an extra pod");
        };
        // A pod that a PDB protects can only leave with another attempt.
        if pod.annotations().contains_key(REPLACEMENT_FAILED)
            && blocking_budgets(pod, &list_budgets(client, &[pod]).await?).is_empty()
        {
            return off("an extra pod did not become ready");
        }
        if released_from(pod).is_some() {
            return Ok(Self::On);
        }
        if !pod_reports_ready(pod) {
            return Ok(Self::Needless);
        }

        let Some(deployment) = deployment_of(client, pod).await? else {
            return off("its Deployment cannot be read");
        };
        match deployment.annotations().get(SURGE).map(String::as_str) {
            Some("true") => opted_in(client, pod, &deployment).await,
            Some(value) => off(&format!("the annotation {SURGE} is {value:?}")),
            None => {
                if serves_elsewhere(client, pod, &owner).await? {
                    return Ok(Self::Needless);
                }

                let obstacle = obstacle(client, pod, &deployment).await?;
                Ok(obstacle.map_or(Self::On, Self::Off))
            }
        }
    }
}

/// Returns `None` if the pod has no Deployment, or if the client is a kubelet, which must not read one.
pub(in crate::drain) async fn deployment_of(
    client: &Client,
    pod: &Pod,
) -> kube::Result<Option<Deployment>> {
    let Some(PodOwner { deployment, .. }) = PodOwner::of(pod) else {
        return Ok(None);
    };

    let api = Api::namespaced(client.clone(), &deployment.namespace);
    match api.get_opt(&deployment.name).await {
        Err(kube::Error::Api(status)) if status.code == 403 => Ok(None),
        found => found,
    }
}

/// Returns true if another node has a ready pod of `owner`. A cordoned node may be losing its pod as well.
async fn serves_elsewhere(client: &Client, pod: &Pod, owner: &PodOwner) -> kube::Result<bool> {
    let siblings = owner.pods(client).await?;
    let names: BTreeSet<_> = siblings
        .iter()
        .filter(|other| pod_reports_ready(other))
        .filter_map(node_of)
        .filter(|name| Some(*name) != node_of(pod))
        .collect();

    let nodes = Api::<Node>::all(client.clone());
    for name in names {
        let node = nodes.get_opt(name).await?;
        if node.is_some_and(|node| node.spec.and_then(|spec| spec.unschedulable) != Some(true)) {
            return Ok(true);
        }
    }
    Ok(false)
}

async fn opted_in(client: &Client, pod: &Pod, deployment: &Deployment) -> kube::Result<Surge> {
    if is_recreated(deployment) {
        return Ok(Surge::Unsupported(RECREATE.into()));
    }

    Ok(match exclusive_claim(client, pod).await? {
        Some(name) => Surge::Unsupported(format!(
            "PersistentVolumeClaim {name} cannot be used by two nodes"
        )),
        None => Surge::On,
    })
}

fn is_recreated(deployment: &Deployment) -> bool {
    let strategy = deployment.spec.as_ref().and_then(|s| s.strategy.as_ref());
    strategy.is_some_and(|strategy| strategy.type_.as_deref() == Some("Recreate"))
}

/// Returns the reason why a Deployment without the annotation gets no extra pod.
async fn obstacle(
    client: &Client,
    pod: &Pod,
    deployment: &Deployment,
) -> kube::Result<Option<String>> {
    if let Some(obstacle) = own_obstacle(pod, deployment) {
        return Ok(Some(obstacle));
    }

    if let Some(obstacle) = service_obstacle(client, pod).await? {
        return Ok(Some(obstacle));
    }

    let budgets = list_budgets(client, &[pod]).await?;
    if budgets.iter().any(|budget| budget.forbids_eviction_of(pod)) {
        return Ok(Some("a PodDisruptionBudget has maxUnavailable: 0".into()));
    }

    let pinned = pinned_pods(client, node_of(pod).unwrap_or_default(), &[pod]).await?;
    Ok((!pinned.is_empty()).then(|| "no other node can run the pod".into()))
}

fn own_obstacle(pod: &Pod, deployment: &Deployment) -> Option<String> {
    let spec = pod.spec.as_ref()?;
    let max_surge = deployment.spec.as_ref().and_then(|spec| {
        let strategy = spec.strategy.as_ref()?;
        strategy.rolling_update.as_ref()?.max_surge.as_ref()
    });

    let mut volumes = spec.volumes.iter().flatten();
    if let Some(volume) = volumes.find(|volume| !is_stateless(volume, spec)) {
        return Some(format!("the volume {} can hold state", volume.name));
    }

    let reason = if is_recreated(deployment) {
        RECREATE
    } else if max_surge.is_some_and(is_zero) {
        "the Deployment has maxSurge: 0"
    } else if spec.host_network == Some(true) {
        "the pod uses the host network"
    } else if uses_device(spec) {
        "the pod can use a device"
    } else if tolerates_cordon(pod) {
        "the pod tolerates the cordon"
    } else {
        return None;
    };
    Some(reason.to_owned())
}

/// Returns true if a volume is known to hold no data that outlives the pod, or if a pod can only read it.
fn is_stateless(volume: &Volume, spec: &PodSpec) -> bool {
    if volume.host_path.is_some() {
        return spec
            .containers
            .iter()
            .chain(spec.init_containers.iter().flatten())
            .flat_map(|container| container.volume_mounts.iter().flatten())
            .all(|mount| mount.name != volume.name || mount.read_only == Some(true));
    }

    volume.config_map.is_some()
        || volume.secret.is_some()
        || volume.projected.is_some()
        || volume.downward_api.is_some()
        || volume.empty_dir.is_some()
        || volume.ephemeral.is_some()
        || volume
            .csi
            .as_ref()
            .is_some_and(|c| c.read_only == Some(true))
        || volume.image.is_some()
}

fn uses_device(spec: &PodSpec) -> bool {
    // A read-only mount does not keep a process from writing to a device.
    let mounts_device = spec
        .volumes
        .iter()
        .flatten()
        .filter_map(|volume| volume.host_path.as_ref())
        .any(|host| Path::new(&host.path).starts_with("/dev"));
    let is_privileged = spec
        .containers
        .iter()
        .any(|c| c.security_context.as_ref().and_then(|s| s.privileged) == Some(true));
    // Only the name of an extended resource has a domain.
    let has_extended_resource = spec
        .containers
        .iter()
        .filter_map(|container| container.resources.as_ref()?.limits.as_ref())
        .any(|limits| limits.keys().any(|name| name.contains('/')));
    let has_claim = spec.resource_claims.as_ref().is_some_and(|c| !c.is_empty());

    mounts_device || is_privileged || has_extended_resource || has_claim
}

async fn service_obstacle(client: &Client, pod: &Pod) -> kube::Result<Option<String>> {
    let (mut is_selected, mut is_selected_by_hash) = (false, false);
    let visit = |service: Service| {
        let selector = service.spec.and_then(|s| s.selector).unwrap_or_default();
        if !selector.is_empty() && selector.iter().all(|(k, v)| pod.labels().get(k) == Some(v)) {
            is_selected = true;
            is_selected_by_hash |= selector.contains_key(TEMPLATE_HASH);
        }
        Ok(())
    };
    let services = Api::namespaced(client.clone(), &PodName::of_pod(pod).namespace);
    visit_objects(services, ListParams::default(), visit).await?;

    Ok(if is_selected {
        is_selected_by_hash.then(|| format!("a Service selects the pod by {TEMPLATE_HASH}"))
    } else {
        Some("no Service selects the pod".into())
    })
}
