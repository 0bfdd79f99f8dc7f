//! Starts the replacement of a pod before a drain evicts the pod, if the Deployment has opted in.
//!
//! The drain *releases* the pod by removing the label `pod-template-hash`. The `ReplicaSet` then
//! creates a replacement, while Services still select the released pod. The Deployment does not
//! change, so an autoscaler or a GitOps tool has nothing to revert.
//!
//! All writes use the subresource `pods/status`, which accepts labels and annotations. The
//! permission to patch `pods` would also allow changing the image of a privileged pod.
//!
//! A released pod has no `activeDeadlineSeconds`. The API never allows removing that field, so the
//! kubelet would also stop a pod that an aborted drain has restored, regardless of any PDB.

use std::collections::BTreeMap;
use std::time::Duration;

use k8s_openapi::api::apps::v1::{Deployment, ReplicaSet};
use k8s_openapi::api::core::v1::{PersistentVolumeClaim, Pod};
use kube::api::{Api, EvictParams, ListParams, Patch, PatchParams};
use kube::{Client, ResourceExt as _};
use serde_json::{Value, json};
use system::{Result, RetryPolicy};
use tokio::time::Instant;

use super::pod_filter::{PodName, RELEASED_FROM, controller_of, pod_reports_ready, released_from};
use crate::kubernetes::api_error::{api_failure, describe_api_error, is_transient};

/// The annotation with which a Deployment opts in. The value must be `true`.
const SURGE: &str = "smartup/surge";
/// The label by which the `ReplicaSet` of a Deployment selects its pods.
const TEMPLATE_HASH: &str = "pod-template-hash";
/// The time for a replacement to be created and scheduled. A longer wait rarely helps, because the
/// usual causes are a quota or the lack of another node.
const SCHEDULING_TIMEOUT: Duration = Duration::from_secs(30);
/// The time for kube-proxy to drop an endpoint: three times its default `minSyncPeriod`. The delay
/// must stay below the 10 seconds after which the kubelet restores the `Ready` condition.
const ENDPOINT_DELAY: Duration = Duration::from_secs(3);
/// The time for which a pod that becomes ready again is withdrawn again: three status
/// synchronizations of the kubelet.
const WITHDRAWAL_TIMEOUT: Duration = Duration::from_secs(30);
/// The number of attempts to return the released pods of a node if the API is unavailable.
const RESTORE_ATTEMPTS: u32 = 10;
const RESTORE_RETRY_DELAY: Duration = Duration::from_millis(500);

/// Whether a drain starts the replacement of a pod first.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Surge {
    /// The pod's Deployment has not opted in, or the pod serves no requests.
    Off,
    /// The replacement starts first.
    On,
    /// The Deployment has opted in, but cannot run an additional pod for the given reason.
    Unsupported(String),
}

impl Surge {
    /// Looks up the Deployment and the volumes of `pod`.
    pub(super) async fn of_pod(client: &Client, pod: &Pod) -> kube::Result<Self> {
        if released_from(pod).is_some() {
            return Ok(Self::On);
        }
        if !pod_reports_ready(pod) {
            return Ok(Self::Off);
        }
        let Some(name) = deployment_of(pod) else {
            return Ok(Self::Off);
        };

        let namespace = PodName::of_pod(pod).namespace;
        let deployments = Api::<Deployment>::namespaced(client.clone(), &namespace);
        let deployment = match deployments.get_opt(name).await {
            // An agent node drains itself as the kubelet, which must not read Deployments.
            Err(kube::Error::Api(status)) if status.code == 403 => None,
            found => found?,
        };
        let has_opted_in = |d: &Deployment| d.annotations().get(SURGE).is_some_and(|v| v == "true");
        let Some(deployment) = deployment.filter(has_opted_in) else {
            return Ok(Self::Off);
        };

        let strategy = deployment.spec.and_then(|spec| spec.strategy?.type_);
        if strategy.as_deref() == Some("Recreate") {
            let reason = format!("Deployment {name} has the strategy Recreate");
            return Ok(Self::Unsupported(reason));
        }

        if let Some(name) = exclusive_claim(client, pod).await? {
            let reason = format!("PersistentVolumeClaim {name} cannot be used by two nodes");
            return Ok(Self::Unsupported(reason));
        }
        Ok(Self::On)
    }
}

fn replica_set_of(pod: &Pod) -> Option<&str> {
    let owner = controller_of(pod).filter(|owner| owner.kind == "ReplicaSet")?;
    Some(&owner.name)
}

/// Returns the name of the Deployment of `pod`. A Deployment names each `ReplicaSet` after itself
/// and the hash of the pod template.
pub(super) fn deployment_of(pod: &Pod) -> Option<&str> {
    let (name, hash) = replica_set_of(pod)?.rsplit_once('-')?;
    (pod.labels().get(TEMPLATE_HASH)? == hash).then_some(name)
}

fn template_hash(replica_set: &str) -> &str {
    replica_set.rsplit('-').next().unwrap_or(replica_set)
}

pub(super) fn claim_names(pod: &Pod) -> Vec<&str> {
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

/// The state of the pods that replace a released pod.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Replacement {
    Unscheduled,
    Starting,
    /// The `ReplicaSet` has all its replicas without the released pod, or was deleted.
    Ready,
}

impl Replacement {
    async fn observe(client: &Client, namespace: &str, name: &str) -> kube::Result<Self> {
        let sets = Api::<ReplicaSet>::namespaced(client.clone(), namespace);
        let Some(set) = sets.get_opt(name).await? else {
            return Ok(Self::Ready);
        };

        let selector = format!("{TEMPLATE_HASH}={}", template_hash(name));
        let params = ListParams::default().labels(&selector);
        let pods = Api::<Pod>::namespaced(client.clone(), namespace);
        let mut pods = pods.list(&params).await?.items;
        pods.retain(|p| replica_set_of(p) == Some(name) && p.metadata.deletion_timestamp.is_none());
        Ok(Self::of(&set, &pods))
    }

    /// The status of `set` reflects `minReadySeconds`, but may still count the released pod. The
    /// `pods` must therefore confirm the status.
    fn of(set: &ReplicaSet, pods: &[Pod]) -> Self {
        let desired = set.spec.as_ref().and_then(|s| s.replicas).unwrap_or(1);
        let available = set.status.as_ref().and_then(|s| s.available_replicas);
        let all = |has_state: fn(&Pod) -> bool| {
            let count = pods.iter().filter(|pod| has_state(pod)).count();
            i32::try_from(count).unwrap_or(i32::MAX) >= desired
        };

        if all(pod_reports_ready) && available.unwrap_or(0) >= desired {
            Self::Ready
        } else if all(|pod| pod.spec.as_ref().is_some_and(|s| s.node_name.is_some())) {
            Self::Starting
        } else {
            Self::Unscheduled
        }
    }
}

/// The stage of a pod on the way to its eviction.
#[derive(Debug, Clone)]
enum Stage {
    /// The pod was released from `replica_set`, and serves requests until the replacement is ready.
    Released { replica_set: String, at: Instant },
    /// The pod was marked as not ready, so that Services stop sending new connections. `since`
    /// is the time of the first attempt, and `at` is the time of the latest attempt.
    Withdrawn { since: Instant, at: Instant },
    /// The pod needs no further preparation.
    Evictable,
}

/// The next step for a pod that a drain must evict.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum SurgeStep {
    Evict,
    /// The eviction must wait for the given reason.
    Wait(String),
    /// The pod is evicted without a ready replacement, for the given reason.
    Skip(String),
}

/// The surges of one drain. A new drain resumes from the annotation of each released pod.
pub(super) struct Surges {
    client: Client,
    /// The time for a replacement to become ready.
    timeout: Duration,
    /// The stage of each pod, by UID.
    stages: BTreeMap<String, Stage>,
    /// True if the drain may have released a pod.
    pub(super) has_released: bool,
}

impl Surges {
    pub(super) fn new(client: &Client, timeout: Duration) -> Self {
        Self {
            client: client.clone(),
            timeout,
            stages: BTreeMap::new(),
            has_released: false,
        }
    }

    /// Prepares the eviction of `pod`. Call this method in every round until the pod is evicted.
    pub(super) async fn advance(&mut self, pod: &Pod) -> SurgeStep {
        let uid = pod.uid().unwrap_or_default();
        let next = match self.stages.get(&uid).cloned() {
            None => self.release(pod).await,
            Some(Stage::Released { replica_set, at }) => {
                self.await_replacement(pod, replica_set, at).await
            }
            // The kubelet has restored the condition, so Services use the pod again.
            Some(Stage::Withdrawn { since, .. })
                if pod_reports_ready(pod) && since.elapsed() < WITHDRAWAL_TIMEOUT =>
            {
                self.withdraw(pod, since).await
            }
            Some(Stage::Withdrawn { at, .. }) if at.elapsed() < ENDPOINT_DELAY => {
                return await_endpoints(pod);
            }
            Some(Stage::Withdrawn { .. } | Stage::Evictable) => return SurgeStep::Evict,
        };

        let (stage, step) = match next {
            Ok(next) => next,
            Err(e) if is_transient(&e) => {
                let cause = describe_api_error(&e);
                return SurgeStep::Wait(format!("the API is unavailable: {cause}"));
            }
            Err(kube::Error::Api(status)) if status.code == 404 => {
                (Stage::Evictable, SurgeStep::Evict)
            }
            Err(e) => (Stage::Evictable, SurgeStep::Skip(describe_api_error(&e))),
        };

        self.stages.insert(uid, stage);
        step
    }

    async fn release(&mut self, pod: &Pod) -> kube::Result<(Stage, SurgeStep)> {
        let owner = released_from(pod).or_else(|| replica_set_of(pod));
        let replica_set = match (Surge::of_pod(&self.client, pod).await?, owner) {
            (Surge::On, Some(owner)) => owner,
            (Surge::Unsupported(reason), _) => {
                return Ok((Stage::Evictable, SurgeStep::Skip(reason)));
            }
            _ => return Ok((Stage::Evictable, SurgeStep::Evict)),
        };

        self.has_released = true;
        patch_status(&self.client, pod, &owner_patch(None, Some(replica_set))).await?;
        let stage = Stage::Released {
            replica_set: replica_set.to_owned(),
            at: Instant::now(),
        };
        Ok((stage, await_replacement(pod)))
    }

    async fn await_replacement(
        &self,
        pod: &Pod,
        replica_set: String,
        at: Instant,
    ) -> kube::Result<(Stage, SurgeStep)> {
        let namespace = PodName::of_pod(pod).namespace;
        let replacement = Replacement::observe(&self.client, &namespace, &replica_set).await?;
        let (state, timeout) = match replacement {
            Replacement::Ready => return self.withdraw(pod, Instant::now()).await,
            Replacement::Starting => ("ready", self.timeout),
            Replacement::Unscheduled => ("scheduled", self.timeout.min(SCHEDULING_TIMEOUT)),
        };
        if at.elapsed() < timeout {
            return Ok((Stage::Released { replica_set, at }, await_replacement(pod)));
        }

        // A PDB may admit the eviction only if the pod counts as a replica again.
        if replacement == Replacement::Unscheduled {
            let patch = owner_patch(Some(template_hash(&replica_set)), None);
            patch_status(&self.client, pod, &patch).await?;
        }

        let seconds = timeout.as_secs();
        let reason =
            format!("the pods of ReplicaSet {replica_set} were not {state} within {seconds}s");
        Ok((Stage::Evictable, SurgeStep::Skip(reason)))
    }

    /// Removes `pod` from its Services before the pod receives `SIGTERM`. After a plain eviction,
    /// a process that exits immediately is gone before kube-proxy has dropped the endpoint.
    async fn withdraw(&self, pod: &Pod, since: Instant) -> kube::Result<(Stage, SurgeStep)> {
        let condition = json!({ "type": "Ready", "status": "False", "reason": "Replaced" });
        let patch = json!({ "status": { "conditions": [condition] } });
        patch_status(&self.client, pod, &patch).await?;

        let at = Instant::now();
        Ok((Stage::Withdrawn { since, at }, await_endpoints(pod)))
    }
}

fn await_replacement(pod: &Pod) -> SurgeStep {
    let name = PodName::of_pod(pod);
    SurgeStep::Wait(format!("the replacement of {name} is starting"))
}

fn await_endpoints(pod: &Pod) -> SurgeStep {
    let name = PodName::of_pod(pod);
    SurgeStep::Wait(format!("{name} is being removed from its Services"))
}

/// Returns the patch that releases a pod or returns a pod to its `ReplicaSet`. A single patch
/// changes the label and the annotation, so an interruption cannot separate the two.
fn owner_patch(hash: Option<&str>, released_from: Option<&str>) -> Value {
    json!({ "metadata": {
        "labels": { TEMPLATE_HASH: hash },
        "annotations": { RELEASED_FROM: released_from },
    } })
}

async fn patch_status(client: &Client, pod: &Pod, patch: &Value) -> kube::Result<()> {
    let PodName { namespace, name } = PodName::of_pod(pod);
    let pods = Api::<Pod>::namespaced(client.clone(), &namespace);
    let params = PatchParams::default();
    let patch = Patch::Strategic(patch);
    pods.patch_status(&name, &params, &patch).await.map(drop)
}

/// Returns each released pod on `node` to its `ReplicaSet`, which then deletes the surplus pod.
///
/// # Errors
/// Fails if the API is unavailable for several seconds or rejects a request.
pub(super) async fn restore_pods(client: &Client, node: &str) -> Result<()> {
    let attempt = || async {
        let params = ListParams::default().fields(&format!("spec.nodeName={node}"));
        let pods = Api::<Pod>::all(client.clone()).list(&params).await?.items;
        for pod in &pods {
            match restore_pod(client, pod).await {
                Err(kube::Error::Api(status)) if status.code == 404 => {}
                // A single pod must not keep the node cordoned.
                Err(kube::Error::Api(status)) if status.code != 429 && status.code < 500 => {
                    let name = PodName::of_pod(pod);
                    let cause = &status.message;
                    tracing::warn!("cannot return pod {name} to its ReplicaSet: {cause}");
                }
                restored => restored?,
            }
        }

        Ok::<(), kube::Error>(())
    };

    let action = format!("cannot return the pods on {node} to their ReplicaSets");
    RetryPolicy::attempts(RESTORE_ATTEMPTS, RESTORE_RETRY_DELAY)
        .run(attempt, is_transient)
        .await
        .map_err(|e| api_failure(&action, &e))
}

async fn restore_pod(client: &Client, pod: &Pod) -> kube::Result<()> {
    if pod.metadata.deletion_timestamp.is_some() {
        return Ok(());
    }
    let Some(replica_set) = released_from(pod) else {
        return Ok(());
    };

    let PodName { namespace, name } = PodName::of_pod(pod);
    let sets = Api::<ReplicaSet>::namespaced(client.clone(), &namespace);
    if sets.get_opt(replica_set).await?.is_some() {
        let patch = owner_patch(Some(template_hash(replica_set)), None);
        return patch_status(client, pod, &patch).await;
    }

    // The Deployment was deleted, and the garbage collector ignores a pod without an owner.
    let pods = Api::<Pod>::namespaced(client.clone(), &namespace);
    match pods.evict(&name, &EvictParams::default()).await {
        // A PDB must not keep the update from finishing. The next drain evicts the pod.
        Err(kube::Error::Api(status)) if matches!(status.code, 429 | 500) => {
            let cause = &status.message;
            tracing::warn!("cannot evict pod {namespace}/{name} of a deleted Deployment: {cause}");
            Ok(())
        }
        evicted => evicted.map(drop),
    }
}
