//! Releases a pod from its `ReplicaSet`, and returns the pod.
//!
//! A *released* pod lacks the label `pod-template-hash`. The `ReplicaSet` then creates a replacement,
//! while Services still select the released pod. The Deployment does not change, so an autoscaler or a
//! GitOps tool has nothing to revert.
//!
//! All writes use the subresource `pods/status`, which accepts labels and annotations. The
//! permission to patch `pods` would also allow changing the image of a privileged pod.
//!
//! A released pod has no `activeDeadlineSeconds`. The API never allows removing that field, so the
//! kubelet would also stop a pod that an aborted drain has restored, regardless of any PDB.

use std::time::Duration;

use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::apps::v1::ReplicaSet;
use k8s_openapi::api::core::v1::{Pod, PodStatus};
use kube::api::{Api, ListParams, ObjectMeta, Patch, PatchParams};
use kube::{Client, ResourceExt as _};
use serde_json::{Value, json};
use system::{Result, RetryPolicy};

use crate::api_error::{api_failure, is_transient};
use crate::drain::eviction::request_eviction;
use crate::drain::pod_filter::{
    PodName, RELEASED_FROM, controller_of, pod_ready_condition, pod_reports_ready, released_from,
};
use crate::pods::{select_pods, summarize_pods};

/// The label by which the `ReplicaSet` of a Deployment selects its pods.
pub(super) const TEMPLATE_HASH: &str = "pod-template-hash";
/// The annotation with the time after which [`restore_abandoned_pods`] returns a released pod.
const RELEASED_UNTIL: &str = "smartup/released-until";
/// The annotation on a pod whose replacement has not become ready on any node.
pub(super) const REPLACEMENT_FAILED: &str = "smartup/replacement-failed";

/// The time for which a release lasts without a renewal.
const RELEASE_TTL: SignedDuration = SignedDuration::from_mins(15);
/// The age at which a release is renewed. The rest of [`RELEASE_TTL`] covers the post-update hooks.
const RENEW_INTERVAL: SignedDuration = SignedDuration::from_mins(5);
/// The interval at which a long-running process calls [`restore_abandoned_pods`].
pub const ABANDONED_POD_INTERVAL: Duration = Duration::from_mins(10);
/// The time for kube-proxy to drop an endpoint: three times its default `minSyncPeriod`. The delay
/// must stay below the 10 seconds after which the kubelet restores the `Ready` condition.
pub(super) const ENDPOINT_DELAY: Duration = Duration::from_secs(3);
/// The number of attempts to return the released pods of a node if the API is unavailable.
const RESTORE_ATTEMPTS: u32 = 10;
const RESTORE_RETRY_DELAY: Duration = Duration::from_millis(500);

/// The namespace and name of a Deployment.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct DeploymentName {
    pub namespace: String,
    pub name: String,
}

/// The `ReplicaSet` of a Deployment, which is named after the Deployment and the hash of its pod template.
#[derive(Debug, Clone)]
pub struct PodOwner {
    pub deployment: DeploymentName,
    hash: String,
}

impl PodOwner {
    /// Returns the owner of a pod, or the former owner of a released pod. Returns `None` for a pod that
    /// belongs to no Deployment.
    pub fn of(pod: &Pod) -> Option<Self> {
        let (name, hash) = if let Some(replica_set) = released_from(pod) {
            replica_set.rsplit_once('-')?
        } else {
            let owner = controller_of(pod).filter(|owner| owner.kind == "ReplicaSet")?;
            let hash = pod.labels().get(TEMPLATE_HASH)?;
            let name = owner.name.strip_suffix(&format!("-{hash}"))?;
            (name, hash.as_str())
        };

        Some(Self {
            deployment: DeploymentName {
                namespace: PodName::of_pod(pod).namespace,
                name: name.to_owned(),
            },
            hash: hash.to_owned(),
        })
    }

    pub(super) fn name(&self) -> String {
        format!("{}-{}", self.deployment.name, self.hash)
    }

    pub(super) async fn replica_set(&self, client: &Client) -> kube::Result<Option<ReplicaSet>> {
        Api::namespaced(client.clone(), &self.deployment.namespace)
            .get_opt(&self.name())
            .await
    }

    /// Returns the pods of the `ReplicaSet` that are neither released nor terminating.
    pub(super) async fn pods(&self, client: &Client) -> kube::Result<Vec<Pod>> {
        let params = ListParams::default().labels(&format!("{TEMPLATE_HASH}={}", self.hash));
        let api = Api::<Pod>::namespaced(client.clone(), &self.deployment.namespace);
        let name = self.name();

        select_pods(api, params, |pod| {
            controller_of(pod).is_some_and(|owner| owner.name == name)
                && pod.metadata.deletion_timestamp.is_none()
        })
        .await
    }

    /// Releases `pod`, or renews its release if that is due. A single patch changes the label and the
    /// annotations, so an interruption cannot separate them.
    pub(super) async fn release(
        &self,
        client: &Client,
        pod: &Pod,
        now: Timestamp,
    ) -> kube::Result<()> {
        let until = now + RELEASE_TTL;
        if released_until(pod).is_some_and(|known| until.duration_since(known) < RENEW_INTERVAL) {
            return Ok(());
        }

        let patch = json!({ "metadata": {
            "labels": { TEMPLATE_HASH: null },
            "annotations": { RELEASED_FROM: self.name(), RELEASED_UNTIL: format!("{until:.0}") },
        } });
        patch_status(client, pod, &patch).await
    }

    /// Returns `pod` to the `ReplicaSet`, which then deletes a surplus pod.
    pub(super) async fn restore(&self, client: &Client, pod: &Pod) -> kube::Result<()> {
        let patch = json!({ "metadata": {
            "labels": { TEMPLATE_HASH: self.hash },
            "annotations": { RELEASED_FROM: null, RELEASED_UNTIL: null },
        } });
        patch_status(client, pod, &patch).await
    }
}

fn released_until(pod: &Pod) -> Option<Timestamp> {
    pod.annotations().get(RELEASED_UNTIL)?.parse().ok()
}

fn is_released(pod: &Pod) -> bool {
    released_from(pod).is_some() && pod.metadata.deletion_timestamp.is_none()
}

/// Returns the number of pods that `set` desires.
pub(super) fn desired_pods(set: &ReplicaSet) -> usize {
    let replicas = set.spec.as_ref().and_then(|spec| spec.replicas);
    usize::try_from(replicas.unwrap_or(1)).unwrap_or(0)
}

/// Removes `pod` from its Services before the pod receives `SIGTERM`. After a plain eviction, a process
/// that exits immediately is gone before kube-proxy has dropped the endpoint.
pub(super) async fn withdraw(client: &Client, pod: &Pod) -> kube::Result<()> {
    let condition = json!({ "type": "Ready", "status": "False", "reason": "Replaced" });
    let patch = json!({ "status": { "conditions": [condition] } });
    patch_status(client, pod, &patch).await
}

async fn patch_status(client: &Client, pod: &Pod, patch: &Value) -> kube::Result<()> {
    let PodName { namespace, name } = PodName::of_pod(pod);
    let pods = Api::<Pod>::namespaced(client.clone(), &namespace);
    let params = PatchParams::default();
    let patch = Patch::Strategic(patch);
    pods.patch_status(&name, &params, &patch).await.map(drop)
}

/// The released pods of one Deployment on one node, which serve while their replacements start.
pub struct ReleasedPods {
    client: Client,
    pods: Vec<(PodOwner, Pod)>,
}

impl ReleasedPods {
    /// # Errors
    /// Fails if the API is unavailable or rejects the request.
    pub async fn find(
        client: &Client,
        node: &str,
        deployment: &DeploymentName,
    ) -> kube::Result<Self> {
        let on_node = ListParams::default().fields(&format!("spec.nodeName={node}"));
        let api = Api::<Pod>::namespaced(client.clone(), &deployment.namespace);
        let pods = select_pods(api, on_node, is_released).await?;

        Ok(Self {
            client: client.clone(),
            pods: pods
                .into_iter()
                .filter_map(|pod| Some((PodOwner::of(&pod)?, pod)))
                .filter(|(owner, _)| owner.deployment == *deployment)
                .collect(),
        })
    }

    pub fn is_serving(&self) -> bool {
        self.pods.iter().any(|(_, pod)| pod_reports_ready(pod))
    }

    /// Keeps [`restore_abandoned_pods`] from returning the pods.
    ///
    /// # Errors
    /// Fails if the API is unavailable or rejects a request.
    pub async fn renew(&self, now: Timestamp) -> kube::Result<()> {
        for (owner, pod) in &self.pods {
            owner.release(&self.client, pod, now).await?;
        }
        Ok(())
    }

    /// Records that no node runs an extra pod, so that the next drain evicts these pods without waiting.
    ///
    /// # Errors
    /// Fails if the API is unavailable or rejects a request.
    pub async fn record_failed_replacement(&self) -> kube::Result<()> {
        let patch = json!({ "metadata": { "annotations": { REPLACEMENT_FAILED: "true" } } });
        for (_, pod) in &self.pods {
            if !pod.annotations().contains_key(REPLACEMENT_FAILED) {
                patch_status(&self.client, pod, &patch).await?;
            }
        }
        Ok(())
    }
}

/// Returns each released pod on `node` to its `ReplicaSet`, which then deletes the extra pod.
///
/// # Errors
/// Fails if the API is unavailable for several seconds or rejects a request.
pub async fn restore_pods(client: &Client, node: &str) -> Result<()> {
    let attempt = || async {
        let on_node = ListParams::default().fields(&format!("spec.nodeName={node}"));
        let pods = summarize_pods(Api::all(client.clone()), on_node, to_restore).await?;
        restore_all(client, pods).await
    };

    let action = format!("cannot return the pods on {node} to their ReplicaSets");
    RetryPolicy::attempts(RESTORE_ATTEMPTS, RESTORE_RETRY_DELAY)
        .run(attempt, is_transient)
        .await
        .map_err(|e| api_failure(&action, &e))
}

/// Returns the pods whose release has expired at `now`, for example after a killed command.
///
/// # Errors
/// Fails if the API is unavailable or rejects a request.
pub async fn restore_abandoned_pods(client: &Client, now: Timestamp) -> Result<()> {
    // The selector omits the pods of Deployments, StatefulSets, DaemonSets and Jobs.
    let selector =
        format!("!{TEMPLATE_HASH},!controller-revision-hash,!batch.kubernetes.io/job-name");
    let params = ListParams::default().labels(&selector);
    let abandoned = |pod: &Pod| match released_until(pod) {
        Some(until) if now < until => None,
        _ => to_restore(pod),
    };
    let failure = |e| api_failure("cannot return abandoned pods to their ReplicaSets", &e);

    let pods = summarize_pods(Api::all(client.clone()), params, abandoned).await;
    restore_all(client, pods.map_err(failure)?)
        .await
        .map_err(failure)
}

/// Returns the few fields of a released pod that [`restore_pod`] reads, so that no pod is too large to be
/// returned. Returns `None` for any other pod.
fn to_restore(pod: &Pod) -> Option<Pod> {
    if !is_released(pod) {
        return None;
    }

    Some(Pod {
        metadata: ObjectMeta {
            name: pod.metadata.name.clone(),
            namespace: pod.namespace(),
            uid: pod.uid(),
            annotations: Some([(RELEASED_FROM.into(), released_from(pod)?.into())].into()),
            ..ObjectMeta::default()
        },
        spec: None,
        status: Some(PodStatus {
            conditions: pod_ready_condition(pod).map(|ready| vec![ready.clone()]),
            ..PodStatus::default()
        }),
    })
}

async fn restore_all(client: &Client, pods: Vec<Pod>) -> kube::Result<()> {
    let requests: Vec<_> = pods.iter().map(|pod| restore_pod(client, pod)).collect();
    for (pod, result) in pods.iter().zip(futures::future::join_all(requests).await) {
        match result {
            Err(kube::Error::Api(status)) if status.code == 404 => {}
            // A single pod must not keep the node cordoned.
            Err(kube::Error::Api(status)) if status.code != 429 && status.code < 500 => {
                let (name, cause) = (PodName::of_pod(pod), &status.message);
                tracing::warn!("cannot return pod {name} to its ReplicaSet: {cause}");
            }
            restored => restored?,
        }
    }
    Ok(())
}

async fn restore_pod(client: &Client, pod: &Pod) -> kube::Result<()> {
    let Some(owner) = PodOwner::of(pod) else {
        return Ok(());
    };

    // The garbage collector ignores a pod without an owner. If a PDB refuses the eviction, the release
    // expires, and the eviction is repeated.
    let Some(set) = owner.replica_set(client).await? else {
        if let Err(cause) = request_eviction(client, pod).await {
            let name = PodName::of_pod(pod);
            tracing::warn!("cannot evict pod {name} of a deleted Deployment: {cause}");
        }
        return Ok(());
    };

    // The ReplicaSet deletes a pod that is not ready first.
    let mut serving = owner.pods(client).await?;
    serving.retain(pod_reports_ready);
    if pod_reports_ready(pod)
        && serving.len() >= desired_pods(&set)
        && let Some(extra) = serving.iter().max_by_key(|pod| pod.creation_timestamp())
    {
        match withdraw(client, extra).await {
            Err(kube::Error::Api(status)) if status.code == 404 => {}
            result => result?,
        }
        tokio::time::sleep(ENDPOINT_DELAY).await;
    }

    owner.restore(client, pod).await
}
