//! Finds the pods whose replacement the API would reject, with a dry run of its creation.

use std::collections::BTreeMap;

use futures::{StreamExt as _, TryStreamExt as _};
use k8s_openapi::api::authorization::v1::{
    ResourceAttributes, SelfSubjectAccessReview, SelfSubjectAccessReviewSpec,
};
use k8s_openapi::api::core::v1::{Pod, PodSpec, PodTemplateSpec};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, OwnerReference};
use kube::Client;
use kube::api::{Api, ApiResource, GroupVersionKind, ListParams, PostParams};
use kube::core::{Object, Status};
use serde::Deserialize;
use serde::de::IgnoredAny;
use tokio::sync::Semaphore;

use super::pod_filter::{PodName, controller_of, node_of};
use super::quota::is_freed_by_eviction;
use crate::api_error::describe_api_error;
use crate::pods::{bypasses_scheduler, summarize_pods};

/// The maximum number of concurrent dry runs. An admission webhook may take seconds per request.
const MAX_CONCURRENT_DRY_RUNS: usize = 8;
/// The size in JSON above which a pod counts as large. A tenant decides that size.
const LARGE_POD_BYTES: usize = 64 << 10;
/// The maximum number of pods that are large or of unknown size, and in memory at the same time.
const MAX_LARGE_PODS: usize = 2;

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Admission {
    /// One message for each workload whose new pod the API rejects. The message names the policy.
    pub rejected: Vec<String>,
    /// True if the client has no permission for the dry runs.
    pub is_unchecked: bool,
}

enum DryRunOutcome {
    Admitted,
    /// The HTTP status and the message.
    Rejected(u16, String),
    Unchecked,
}

/// Checks whether the API would admit the replacement of each pod that has a controller.
///
/// # Errors
/// Fails if the API is unavailable.
pub async fn check_replacements(client: &Client, pods: &[&Pod]) -> kube::Result<Admission> {
    let workloads: BTreeMap<_, _> = pods
        .iter()
        .filter_map(|pod| Some((controller_of(pod)?, *pod)))
        .filter(|(owner, _)| owner.kind != "Node")
        .map(|(owner, pod)| (&owner.uid, (pod, owner)))
        .collect();
    let large_pods = Semaphore::new(MAX_LARGE_PODS);
    let checks: Vec<_> = workloads
        .into_values()
        .map(|(pod, owner)| check_replacement(client, pod, owner, &large_pods))
        .collect();
    let outcomes = futures::stream::iter(checks).buffered(MAX_CONCURRENT_DRY_RUNS);

    let mut admission = Admission::default();
    for outcome in outcomes.try_collect::<Vec<_>>().await? {
        match outcome {
            DryRunOutcome::Admitted => {}
            DryRunOutcome::Rejected(_, message) => admission.rejected.push(message),
            DryRunOutcome::Unchecked => admission.is_unchecked = true,
        }
    }
    admission.rejected.sort();
    Ok(admission)
}

/// Returns the pods of a faulty node whose replacement a policy denies, each with a message.
///
/// A webhook that fails or hangs denies nothing, because the webhook can run on that node, and only the
/// drain then ends its outage. The dry runs of all but large pods are concurrent, so that such a webhook
/// costs one timeout.
pub async fn denied_replacements(client: &Client, pods: &[Pod]) -> BTreeMap<PodName, String> {
    let large_pods = &Semaphore::new(MAX_LARGE_PODS);
    let mut checks = Vec::new();
    for pod in pods {
        checks.push(async move {
            match check_replacement(client, pod, controller_of(pod)?, large_pods).await {
                Ok(DryRunOutcome::Rejected(..500, message)) => {
                    Some((PodName::of_pod(pod), message))
                }
                Ok(_) => None,
                Err(error) => {
                    let (name, error) = (PodName::of_pod(pod), describe_api_error(&error));
                    tracing::warn!("cannot check the replacement of {name}: {error}");
                    None
                }
            }
        });
    }

    futures::future::join_all(checks)
        .await
        .into_iter()
        .flatten()
        .collect()
}

async fn check_replacement(
    client: &Client,
    pod: &Pod,
    owner: &OwnerReference,
    large_pods: &Semaphore,
) -> kube::Result<DryRunOutcome> {
    let name = PodName::of_pod(pod);
    let permit = large_pods.acquire().await;
    let new = match template_of(client, &name.namespace, owner).await? {
        Some(template) => Some(replacement(pod, owner, Some(template))),
        None => complete_copy(client, pod, owner).await?,
    };
    let Some(new) = new else {
        return Ok(DryRunOutcome::Admitted);
    };
    if serde_json::to_vec(&new).is_ok_and(|json| json.len() <= LARGE_POD_BYTES) {
        drop(permit);
    }

    let dry_run = PostParams {
        dry_run: true,
        ..PostParams::default()
    };

    let pods = Api::<Pod>::namespaced(client.clone(), &name.namespace);
    let status = match pods.create(&dry_run, &new).await {
        Ok(_) => return Ok(DryRunOutcome::Admitted),
        // An unreachable webhook gives the status 500.
        Err(kube::Error::Api(status)) if !matches!(status.code, 401 | 429 | 501..) => status,
        Err(error) => return Err(error),
    };

    Ok(if is_harmless(&status) {
        DryRunOutcome::Admitted
    } else if status.code == 403 && !may_check(client, &name.namespace).await? {
        DryRunOutcome::Unchecked
    } else {
        let message = format!(
            "the API would reject the replacement of {name}: {}. Change the workload or the policy",
            status.message
        );
        DryRunOutcome::Rejected(status.code, message)
    })
}

/// Returns the replacement of a pod without a template, or `None` if the pod is gone. A policy can check the
/// fields that a listed pod lacks, so the pod is read again. The controller may only list pods.
async fn complete_copy(
    client: &Client,
    pod: &Pod,
    owner: &OwnerReference,
) -> kube::Result<Option<Pod>> {
    let PodName { namespace, name } = PodName::of_pod(pod);
    let node = node_of(pod).map(|node| format!(",spec.nodeName={node}"));
    let fields = format!("metadata.name={name}{}", node.unwrap_or_default());

    let api = Api::namespaced(client.clone(), &namespace);
    let copy = |complete: &Pod| Some(replacement(complete, owner, None));
    let mut copies = summarize_pods(api, ListParams::default().fields(&fields), copy).await?;
    Ok(copies.pop())
}

/// Returns true if the real replacement does not meet this error, or is not needed.
fn is_harmless(status: &Status) -> bool {
    let mut causes = status.details.iter().flat_map(|details| &details.causes);
    match status.code {
        404 | 409 => true,
        403 => {
            causes.any(|cause| cause.reason == "NamespaceTerminating")
                || is_freed_by_eviction(&status.message)
        }
        // A policy names no field. The copy of a pod is invalid if a webhook mutates it again.
        422 => causes.any(|cause| !cause.field.is_empty()),
        _ => false,
    }
}

#[derive(Debug, Clone, Deserialize)]
struct WorkloadSpec {
    template: PodTemplateSpec,
}

/// Returns the pod template of a controller, or `None` if the template is not available.
async fn template_of(
    client: &Client,
    namespace: &str,
    owner: &OwnerReference,
) -> kube::Result<Option<PodTemplateSpec>> {
    if owner.api_version != "apps/v1" {
        return Ok(None);
    }

    let resource = ApiResource::from_gvk(&GroupVersionKind::gvk("apps", "v1", &owner.kind));
    let api = Api::<Object<WorkloadSpec, IgnoredAny>>::namespaced_with(
        client.clone(),
        namespace,
        &resource,
    );
    match api.get(&owner.name).await {
        Ok(workload) => Ok(Some(workload.spec.template)),
        Err(kube::Error::Api(status)) if matches!(status.code, 403 | 404) => Ok(None),
        Err(error) => Err(error),
    }
}

/// Returns the pod that `owner` would create instead of `pod`. Without a template, the result is a
/// copy of the pod without the fields that the API sets.
fn replacement(pod: &Pod, owner: &OwnerReference, template: Option<PodTemplateSpec>) -> Pod {
    let current = pod.spec.clone().unwrap_or_default();
    let template = template.and_then(|t| t.metadata.zip(t.spec));
    let (metadata, spec) = if let Some((metadata, mut spec)) = template {
        // A StatefulSet adds the volumes of its claim templates.
        let volumes = spec.volumes.get_or_insert_default();
        let mut claims = current.volumes.unwrap_or_default();
        claims.retain(|claim| {
            claim.persistent_volume_claim.is_some()
                && volumes.iter().all(|volume| volume.name != claim.name)
        });
        volumes.extend(claims);
        (metadata, spec)
    } else {
        let spec = PodSpec {
            node_name: if bypasses_scheduler(pod) {
                current.node_name
            } else {
                None
            },
            ephemeral_containers: None,
            overhead: None,
            preemption_policy: None,
            priority: None,
            ..current
        };
        (pod.metadata.clone(), spec)
    };

    // Setting `blockOwnerDeletion` can require a permission for the owner.
    let owner = OwnerReference {
        block_owner_deletion: None,
        ..owner.clone()
    };
    Pod {
        metadata: ObjectMeta {
            generate_name: Some(format!("{}-", owner.name)),
            labels: metadata.labels,
            annotations: metadata.annotations,
            owner_references: Some(vec![owner]),
            ..ObjectMeta::default()
        },
        spec: Some(spec),
        status: None,
    }
}

/// Returns true if the client may send the dry runs. A kubelet may create pods, but only mirror
/// pods. The second permission tells a kubelet from the controller and from an administrator.
async fn may_check(client: &Client, namespace: &str) -> kube::Result<bool> {
    let reviews = Api::<SelfSubjectAccessReview>::all(client.clone());
    for (verb, group, resource) in [("create", "", "pods"), ("get", "apps", "replicasets")] {
        let attributes = ResourceAttributes {
            verb: Some(verb.into()),
            group: Some(group.into()),
            resource: Some(resource.into()),
            namespace: Some(namespace.into()),
            ..ResourceAttributes::default()
        };
        let review = SelfSubjectAccessReview {
            spec: SelfSubjectAccessReviewSpec {
                resource_attributes: Some(attributes),
                non_resource_attributes: None,
            },
            ..SelfSubjectAccessReview::default()
        };

        let review = reviews.create(&PostParams::default(), &review).await?;
        if !review.status.is_some_and(|status| status.allowed) {
            return Ok(false);
        }
    }
    Ok(true)
}
