//! Chooses the pods that move to a node.

use std::collections::BTreeMap;

use jiff::SignedDuration;
use k8s_openapi::api::core::v1::{Node, Pod};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use kube::api::{Api, ListParams};
use updates_api::api::{PodMove, TestedWorkload};
use updates_api::{MoveObservation, MoveRequest};

use super::query;
use crate::compare::{PodState, Workload, record_workload};
use crate::recovery::{EarlierDrains, RecoveryCheck};

/// Returns the moves to the node of `check` that satisfy `request`, without changing anything.
///
/// # Errors
/// Fails if the API is unavailable or rejects a query.
pub async fn choose_moves(
    check: RecoveryCheck<'_>,
    request: &MoveRequest,
    earlier: &EarlierDrains<'_>,
) -> kube::Result<MoveObservation> {
    match request {
        MoveRequest::Replicas(from) => spare_replicas(check, from)
            .await
            .map(MoveObservation::Chosen),
        MoveRequest::Workload(tested) => one_pod(check, tested, earlier).await,
        MoveRequest::Stranded(owners) => {
            let mut moves = Vec::new();
            for workload in query(check, owners.iter()).await? {
                for pod in workload.pods.iter().filter(|pod| !pod.works()) {
                    moves.extend(
                        prepare(check, &workload, pod)
                            .await?
                            .map(|(pod_move, _)| pod_move),
                    );
                }
            }
            Ok(MoveObservation::Chosen(moves))
        }
    }
}

/// Returns the application on the node of `check` that a trial can move there with the least harm.
///
/// # Errors
/// Fails if the API is unavailable or rejects a query.
pub async fn find_load(check: RecoveryCheck<'_>) -> kube::Result<Option<TestedWorkload>> {
    let workloads = workloads_on(check, check.node).await?;
    let recorded: Vec<_> = workloads.iter().filter_map(record_workload).collect();
    Ok(TestedWorkload::best_load(&recorded))
}

async fn spare_replicas(check: RecoveryCheck<'_>, from: &str) -> kube::Result<Vec<PodMove>> {
    let node = Api::<Node>::all(check.client.clone())
        .get(check.node)
        .await?;
    let mut pods = pods_on(check, check.node, None).await?;
    pods.retain(|pod| !kubernetes::is_pod_finished(pod));

    let mut moves = Vec::new();
    for workload in workloads_on(check, from).await? {
        let (spare, siblings): (Vec<_>, Vec<_>) = workload
            .pods
            .iter()
            .partition(|pod| pod.node.as_deref() == Some(from));
        let can_spare = !siblings.is_empty()
            && workload.local_pods().next().is_none()
            && workload.shortfall(workload.replicas()).is_none();

        if can_spare
            && let Some(pod) = spare.first()
            && let Some((pod_move, object)) = prepare(check, &workload, pod).await?
            && !pod_move.has_exclusive_volume
            && !kubernetes::keeps_state_in_empty_dir(&object)
            && has_room(&node, &pods, &object)
        {
            moves.push(pod_move);
            pods.push(object);
        }
    }
    Ok(moves)
}

async fn one_pod(
    check: RecoveryCheck<'_>,
    tested: &TestedWorkload,
    earlier: &EarlierDrains<'_>,
) -> kube::Result<MoveObservation> {
    let found = query(check, std::iter::once(&tested.owner)).await?;
    let Some(workload) = found.iter().find(|workload| {
        workload.revision() == tested.revision.as_ref() && workload.replicas() > 0
    }) else {
        return Ok(MoveObservation::Chosen(Vec::new()));
    };

    if let (Some(pod), Some(mut before)) = (workload.local_pods().next(), record_workload(workload))
    {
        // The pod that is already on the node counts as a replacement that must become ready.
        before.newest_pod = Time(pod.created - SignedDuration::from_secs(1));
        before.unready = before.unready.saturating_sub(before.local_unready);
        return Ok(MoveObservation::Chosen(vec![PodMove {
            workload: before,
            uid: pod.uid.clone(),
            from: check.node.to_owned(),
            to: check.node.to_owned(),
            has_exclusive_volume: tested.has_exclusive_volume,
            failure: None,
            is_extra: false,
        }]));
    }

    let postpone = |cause: &str| {
        Ok(MoveObservation::Postponed(format!(
            "{}: {cause}",
            tested.owner
        )))
    };
    // A store needs all its members. Any other workload can have a standby, and must only have recovered.
    let required = if tested.has_exclusive_volume || tested.owner.kind != "Deployment" {
        workload.replicas()
    } else {
        earlier
            .recorded
            .iter()
            .filter(|entry| entry.owner == tested.owner)
            .map(|entry| entry.ready)
            .fold(1, usize::max)
    };
    if let Some(shortfall) = workload.shortfall(required) {
        return postpone(&shortfall);
    }
    if tested.has_exclusive_volume
        && let Some(wait) = earlier.resources
    {
        return postpone(&wait.message);
    }

    for pod in &workload.pods {
        if pod
            .node
            .as_ref()
            .is_some_and(|node| !check.spec.manages(node))
        {
            continue;
        }
        if let Some((pod_move, object)) = prepare(check, workload, pod).await?
            && !kubernetes::keeps_state_in_empty_dir(&object)
        {
            return Ok(MoveObservation::Chosen(vec![pod_move]));
        }
    }
    postpone("no pod may be evicted")
}

/// Returns the move of a pod with its object, or `None` if a drain would not evict that pod either, or if the
/// replacement cannot run on the node of `check`.
async fn prepare(
    check: RecoveryCheck<'_>,
    workload: &Workload,
    pod: &PodState,
) -> kube::Result<Option<(PodMove, Pod)>> {
    let (Some(from), Some(before)) = (&pod.node, record_workload(workload)) else {
        return Ok(None);
    };
    let is_same = |object: &Pod| object.metadata.uid.as_ref() == Some(&pod.uid);

    let drain = &check.spec.drain;
    let Some(object) = pods_on(check, from, drain.pod_selector.as_ref())
        .await?
        .into_iter()
        .find(is_same)
    else {
        return Ok(None);
    };
    for selector in &check.spec.rollout.blocking_pods {
        if pods_on(check, from, Some(selector))
            .await?
            .iter()
            .any(is_same)
        {
            return Ok(None);
        }
    }

    let node = Api::<Node>::all(check.client.clone())
        .get(check.node)
        .await?;
    if kubernetes::loses_data(&object) && !drain.delete_empty_dir_data
        || !kubernetes::may_move_to(check.client, &object, &node).await?
        || !kubernetes::check_replacements(check.client, &[&object])
            .await?
            .rejected
            .is_empty()
    {
        return Ok(None);
    }

    let pod_move = PodMove {
        workload: before,
        uid: pod.uid.clone(),
        from: from.clone(),
        to: check.node.to_owned(),
        has_exclusive_volume: kubernetes::exclusive_claim(check.client, &object)
            .await?
            .is_some(),
        failure: None,
        is_extra: false,
    };
    Ok(Some((pod_move, object)))
}

/// Returns true if `node` can allocate the requests of `new` in addition to those of its `pods`.
fn has_room(node: &Node, pods: &[Pod], new: &Pod) -> bool {
    let amount = |quantity: &Quantity| kubernetes::parse_quantity(&quantity.0);
    let mut requested = BTreeMap::<&str, f64>::new();
    for spec in pods.iter().chain([new]).filter_map(|pod| pod.spec.as_ref()) {
        for (resource, quantity) in spec
            .containers
            .iter()
            .filter_map(|container| container.resources.as_ref()?.requests.as_ref())
            .flatten()
        {
            *requested.entry(resource).or_default() += amount(quantity).unwrap_or(f64::INFINITY);
        }
    }

    let allocatable =
        |resource: &str| amount(node.status.as_ref()?.allocatable.as_ref()?.get(resource)?);
    requested
        .into_iter()
        .all(|(resource, sum)| sum <= allocatable(resource).unwrap_or(0.0))
}

async fn pods_on(
    check: RecoveryCheck<'_>,
    node: &str,
    selector: Option<&updates_api::PodSelector>,
) -> kube::Result<Vec<Pod>> {
    let mut params = ListParams::default().fields(&format!("spec.nodeName={node}"));
    params.label_selector = selector.map(ToString::to_string);
    kubernetes::list_pods(Api::all(check.client.clone()), params).await
}

async fn workloads_on(check: RecoveryCheck<'_>, node: &str) -> kube::Result<Vec<Workload>> {
    let pods = RecoveryCheck { node, ..check }.local_pods().await?;
    query(
        check,
        pods.iter()
            .map(|(owner, _)| owner)
            .filter(|owner| owner.can_move()),
    )
    .await
}
