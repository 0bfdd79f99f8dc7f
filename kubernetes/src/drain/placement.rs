//! Finds the pods whose replacement no other node can run.

use std::collections::BTreeSet;

use k8s_openapi::api::core::v1::{
    Node, NodeSelector, PersistentVolume, PersistentVolumeClaim, Pod, PodSpec, Taint,
};
use kube::api::{Api, ListParams};
use kube::{Client, ResourceExt as _};

use super::pod_filter::{PodName, tolerates};
use crate::pods::bypasses_scheduler;
use crate::volumes::{is_selected, required_nodes};

/// The number of Nodes per response. The first page usually has a node for every replacement.
const NODE_PAGE_SIZE: u32 = 50;

/// Returns false if a cordon, a taint, `nodeName`, the `nodeSelector` or the required node affinity
/// keeps a replacement of `pod` off `node`. Kubernetes also taints a node that is not ready.
pub fn may_run_on(pod: &Pod, node: &Node) -> bool {
    let is_cordoned = node.spec.as_ref().and_then(|spec| spec.unschedulable) == Some(true);
    let fits = |spec: &PodSpec| fits_node(spec, node, |_| false);

    !is_cordoned && !bypasses_scheduler(pod) && pod.spec.as_ref().is_some_and(fits)
}

/// Returns true if `node` matches the `nodeSelector` and the required node affinity of a pod, and
/// the pod tolerates each taint for which `is_ignored` returns false.
pub fn fits_node(pod: &PodSpec, node: &Node, is_ignored: impl Fn(&Taint) -> bool) -> bool {
    let is_tolerated = |taint: &Taint| {
        let mut tolerations = pod.tolerations.iter().flatten();
        taint.effect == "PreferNoSchedule"
            || is_ignored(taint)
            || tolerations.any(|t| tolerates(t, taint))
    };

    let required = pod
        .affinity
        .as_ref()
        .and_then(|a| a.node_affinity.as_ref())
        .and_then(|a| {
            a.required_during_scheduling_ignored_during_execution
                .as_ref()
        });

    pod.node_selector
        .iter()
        .flatten()
        .all(|(key, value)| node.labels().get(key) == Some(value))
        && required.is_none_or(|required| is_selected(required, node))
        && node
            .spec
            .iter()
            .flat_map(|s| s.taints.iter().flatten())
            .all(is_tolerated)
}

/// Returns the name of the node of a single-node cluster. A node that is down or cordoned counts.
pub(super) async fn only_node(client: &Client) -> kube::Result<Option<String>> {
    let nodes = Api::<Node>::all(client.clone());
    let page = nodes.list(&ListParams::default().limit(2)).await?;
    let is_complete = page.metadata.continue_.as_deref().is_none_or(str::is_empty);

    Ok(match &page.items[..] {
        [node] if is_complete => Some(node.name_any()),
        _ => None,
    })
}

/// Returns the `pods` that may run on no node except `drained`. Each pod comes with a value, for which
/// `fits` can rule out more nodes. Lists only as many nodes as necessary.
async fn without_other_node<'p, T>(
    client: &Client,
    drained: &str,
    pods: Vec<(T, &'p Pod)>,
    fits: impl Fn(&T, &Node) -> bool,
) -> kube::Result<Vec<(T, &'p Pod)>> {
    // No node fits a pod with `nodeName`, so a search for that pod would list all nodes.
    let (mut unplaced, mut items): (Vec<_>, Vec<_>) = pods
        .into_iter()
        .partition(|(_, pod)| bypasses_scheduler(pod));

    let nodes = Api::<Node>::all(client.clone());
    let mut params = ListParams::default().limit(NODE_PAGE_SIZE);

    while !items.is_empty() {
        let page = nodes.list(&params).await?;
        for node in page.iter().filter(|node| node.name_any() != drained) {
            items.retain(|(value, pod)| !(may_run_on(pod, node) && fits(value, node)));
        }

        params.continue_token = page.metadata.continue_.filter(|token| !token.is_empty());
        if params.continue_token.is_none() {
            break;
        }
    }

    unplaced.extend(items);
    Ok(unplaced)
}

/// Returns the *pinned* pods, which are down from their eviction until the uncordon of `drained`.
/// Unlike [`may_run_on`], this function also considers the node affinity of volumes.
pub(super) async fn pinned_pods(
    client: &Client,
    drained: &str,
    pods: &[&Pod],
) -> kube::Result<BTreeSet<PodName>> {
    let mut items = Vec::new();
    for pod in pods {
        items.push((volume_selectors(client, pod).await?, *pod));
    }

    let pinned = without_other_node(client, drained, items, |volumes, node| {
        volumes.iter().all(|volume| is_selected(volume, node))
    })
    .await?;
    Ok(pinned
        .into_iter()
        .map(|(_, pod)| PodName::of_pod(pod))
        .collect())
}

/// Returns true if the taints and labels of `node` admit `pod` and its bound volumes.
///
/// # Errors
/// Fails if a volume cannot be queried.
pub async fn may_move_to(client: &Client, pod: &Pod, node: &Node) -> kube::Result<bool> {
    Ok(may_run_on(pod, node)
        && volume_selectors(client, pod)
            .await?
            .iter()
            .all(|volume| is_selected(volume, node)))
}

async fn volume_selectors(client: &Client, pod: &Pod) -> kube::Result<Vec<NodeSelector>> {
    let namespace = PodName::of_pod(pod).namespace;
    let claims = Api::<PersistentVolumeClaim>::namespaced(client.clone(), &namespace);
    let volumes = Api::<PersistentVolume>::all(client.clone());

    let mut selectors = Vec::new();
    for name in claim_names(pod) {
        let claim = claims.get_opt(name).await?;
        if let Some(name) = claim.and_then(|claim| claim.spec?.volume_name)
            && let Some(volume) = volumes.get_opt(&name).await?
        {
            selectors.extend(required_nodes(&volume).cloned());
        }
    }
    Ok(selectors)
}

fn claim_names(pod: &Pod) -> Vec<&str> {
    pod.spec
        .iter()
        .flat_map(|s| s.volumes.iter().flatten())
        .filter_map(|v| Some(v.persistent_volume_claim.as_ref()?.claim_name.as_str()))
        .collect()
}

/// Returns the name of a `PersistentVolumeClaim` of `pod` that two nodes cannot use at once.
///
/// # Errors
/// Fails if the API is unavailable or rejects a request.
pub async fn exclusive_claim<'p>(client: &Client, pod: &'p Pod) -> kube::Result<Option<&'p str>> {
    let namespace = PodName::of_pod(pod).namespace;
    let claims = Api::<PersistentVolumeClaim>::namespaced(client.clone(), &namespace);
    for name in claim_names(pod) {
        if !claims.get_opt(name).await?.is_some_and(is_shareable) {
            return Ok(Some(name));
        }
    }
    Ok(None)
}

fn is_shareable(claim: PersistentVolumeClaim) -> bool {
    let modes = claim
        .spec
        .and_then(|spec| spec.access_modes)
        .unwrap_or_default();
    modes.iter().any(|mode| mode == "ReadWriteMany") || modes == ["ReadOnlyMany"]
}
