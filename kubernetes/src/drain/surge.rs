//! Starts the replacement of a pod before a drain or a move evicts the pod.

mod release;
mod rules;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use k8s_openapi::api::core::v1::Pod;
use kube::{Client, ResourceExt as _};
use system::Clock;
use tokio::time::Instant;

pub(super) use self::release::PodOwner;
pub use self::release::{
    ABANDONED_POD_INTERVAL, DeploymentName, ReleasedPods, restore_abandoned_pods, restore_pods,
};
use self::release::{ENDPOINT_DELAY, desired_pods, withdraw};
pub(super) use self::rules::{Surge, deployment_of};
use super::pod_filter::{PodName, node_of, pod_reports_ready, released_from};
use crate::api_error::{describe_api_error, is_transient};

/// The time for a replacement to be created and scheduled. A longer wait rarely helps, because the
/// usual causes are a quota or the lack of another node.
const SCHEDULING_TIMEOUT: Duration = Duration::from_secs(30);
/// The longest wait for a slow start. The author of a pod chooses the time that its probes allow.
const SLOW_START_TIMEOUT: Duration = Duration::from_hours(2);
/// The time for which a replacement without a readiness probe must run, because such a pod is ready
/// until it exits. The kubelet's first restart backoff has the same length.
const UNPROBED_DELAY: Duration = Duration::from_secs(10);
/// The time for which a pod that becomes ready again is withdrawn again: three status
/// synchronizations of the kubelet.
const WITHDRAWAL_TIMEOUT: Duration = Duration::from_secs(30);

/// The state of the pods that replace a released pod.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Replacement {
    Unscheduled,
    Starting,
    /// The `ReplicaSet` has enough ready pods without the released pod, or was deleted.
    Ready,
}

/// A pod that serves requests until its replacement is ready.
#[derive(Debug, Clone)]
struct Release {
    owner: PodOwner,
    at: Instant,
    /// The number of ready pods before the release. `None` if an earlier drain has released the pod.
    ready_pods: Option<usize>,
    /// The time since which the replacement has been ready.
    replaced_at: Option<Instant>,
}

impl Release {
    async fn replacement(&self, client: &Client) -> kube::Result<Replacement> {
        let Some(set) = self.owner.replica_set(client).await? else {
            return Ok(Replacement::Ready);
        };
        let pods = self.owner.pods(client).await?;

        let desired = desired_pods(&set);
        let required = self.ready_pods.map_or(desired, |ready| ready.min(desired));
        let enough = |has_state: fn(&Pod) -> bool| {
            pods.iter().filter(|pod| has_state(pod)).count() >= required
        };
        // The status reflects `minReadySeconds`, but may still count the released pod.
        let available = set.status.and_then(|status| status.available_replicas);
        let is_available = usize::try_from(available.unwrap_or(0)).is_ok_and(|n| n >= required);

        Ok(if enough(pod_reports_ready) && is_available {
            Replacement::Ready
        } else if enough(|pod| node_of(pod).is_some()) {
            Replacement::Starting
        } else {
            Replacement::Unscheduled
        })
    }
}

/// The stage of a pod on the way to its eviction.
#[derive(Debug, Clone)]
enum Stage {
    Released(Release),
    /// The pod was marked as not ready, so that Services stop sending new connections. `since`
    /// is the time of the first attempt, and `at` is the time of the latest attempt.
    Withdrawn {
        since: Instant,
        at: Instant,
    },
    /// The pod needs no further preparation.
    Ended(SurgeStep),
}

/// The next step for a pod that must leave its node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SurgeStep {
    Evict,
    /// The eviction must wait for the given reason.
    Wait(String),
    /// No replacement can start first, for the given reason.
    Unsupported(String),
    /// The replacement did not become ready, for the given reason.
    TimedOut(String),
}

/// The surges of one drain or move. A new value resumes from the annotations of each released pod.
pub struct Surges {
    client: Client,
    clock: Clock,
    /// The time for a replacement to become ready.
    timeout: Duration,
    /// The Deployments whose replacements may exceed `timeout`.
    starting: BTreeSet<DeploymentName>,
    /// The stage of each pod, by UID.
    stages: BTreeMap<String, Stage>,
    /// True if a pod may have been released.
    pub(super) has_released: bool,
}

impl Surges {
    /// Changes nothing until the first call to [`Self::advance`]. `timeout` is the time for a
    /// replacement to become ready.
    pub fn new(client: &Client, clock: &Clock, timeout: Duration) -> Self {
        Self {
            client: client.clone(),
            clock: clock.clone(),
            timeout,
            starting: BTreeSet::new(),
            stages: BTreeMap::new(),
            has_released: false,
        }
    }

    /// Returns the Deployments with a pod that waits for its replacement.
    pub fn waiting(&self) -> BTreeSet<&DeploymentName> {
        self.stages
            .values()
            .filter_map(|stage| match stage {
                Stage::Released(release) => Some(&release.owner.deployment),
                _ => None,
            })
            .collect()
    }

    /// Lets the replacements of `deployments` take up to 2 hours, until the next call.
    pub fn allow_slow_start(&mut self, deployments: BTreeSet<DeploymentName>) {
        self.starting = deployments;
    }

    /// Forgets the pods other than `pods`, which have left without an eviction.
    pub(super) fn retain(&mut self, pods: &[&Pod]) {
        self.stages.retain(|uid, _| {
            pods.iter()
                .any(|pod| pod.metadata.uid.as_ref() == Some(uid))
        });
    }

    /// Prepares the eviction of `pod`. Call this method in every round until the pod is evicted.
    pub async fn advance(&mut self, pod: &Pod) -> SurgeStep {
        let uid = pod.uid().unwrap_or_default();
        let next = match self.stages.get(&uid).cloned() {
            None => self.release(pod).await,
            Some(Stage::Released(release)) => self.await_replacement(pod, release).await,
            // The kubelet has restored the condition, so Services use the pod again.
            Some(Stage::Withdrawn { since, .. })
                if pod_reports_ready(pod) && since.elapsed() < WITHDRAWAL_TIMEOUT =>
            {
                self.withdraw(pod, since).await
            }
            Some(Stage::Withdrawn { at, .. }) if at.elapsed() >= ENDPOINT_DELAY => {
                return SurgeStep::Evict;
            }
            Some(stage) => Ok(stage),
        };

        let stage = match next {
            Ok(stage) => stage,
            Err(e) if is_transient(&e) => {
                let cause = describe_api_error(&e);
                return SurgeStep::Wait(format!("the API is unavailable: {cause}"));
            }
            Err(kube::Error::Api(status)) if status.code == 404 => Stage::Ended(SurgeStep::Evict),
            Err(e) => Stage::Ended(SurgeStep::Unsupported(describe_api_error(&e))),
        };

        let name = PodName::of_pod(pod);
        let step = match &stage {
            Stage::Released(_) => SurgeStep::Wait(format!("the replacement of {name} is starting")),
            Stage::Withdrawn { .. } => {
                SurgeStep::Wait(format!("{name} is being removed from its Services"))
            }
            Stage::Ended(step) => step.clone(),
        };
        self.stages.insert(uid, stage);
        step
    }

    async fn release(&mut self, pod: &Pod) -> kube::Result<Stage> {
        let owner = match (Surge::of_pod(&self.client, pod).await?, PodOwner::of(pod)) {
            (Surge::On, Some(owner)) => owner,
            (Surge::Unsupported(reason), _) => {
                return Ok(Stage::Ended(SurgeStep::Unsupported(reason)));
            }
            _ => return Ok(Stage::Ended(SurgeStep::Evict)),
        };

        let pods = owner.pods(&self.client).await?;
        let siblings = pods
            .iter()
            .filter(|other| other.uid() != pod.uid() && pod_reports_ready(other));
        let ready_pods = released_from(pod).is_none().then(|| siblings.count() + 1);

        self.has_released = true;
        owner.release(&self.client, pod, self.clock.now()).await?;
        Ok(Stage::Released(Release {
            owner,
            at: Instant::now(),
            ready_pods,
            replaced_at: None,
        }))
    }

    async fn await_replacement(&self, pod: &Pod, mut release: Release) -> kube::Result<Stage> {
        let (client, owner) = (&self.client, &release.owner);
        owner.release(client, pod, self.clock.now()).await?;

        let replacement = release.replacement(client).await?;
        if replacement == Replacement::Ready {
            let replaced_at = *release.replaced_at.get_or_insert_with(Instant::now);
            if has_readiness_probe(pod) || replaced_at.elapsed() >= UNPROBED_DELAY {
                return self.withdraw(pod, Instant::now()).await;
            }
            return Ok(Stage::Released(release));
        }

        let (state, timeout) = match replacement {
            _ if self.starting.contains(&owner.deployment) => ("ready", SLOW_START_TIMEOUT),
            Replacement::Unscheduled => ("scheduled", self.timeout.min(SCHEDULING_TIMEOUT)),
            _ => ("ready", self.timeout),
        };
        if release.at.elapsed() < timeout {
            release.replaced_at = None;
            return Ok(Stage::Released(release));
        }

        // A PDB may admit the eviction only if the pod counts as a replica again.
        if replacement == Replacement::Unscheduled {
            owner.restore(client, pod).await?;
        }

        let (name, seconds) = (owner.name(), release.at.elapsed().as_secs());
        let reason = format!("the pods of ReplicaSet {name} were not {state} within {seconds}s");
        Ok(Stage::Ended(SurgeStep::TimedOut(reason)))
    }

    async fn withdraw(&self, pod: &Pod, since: Instant) -> kube::Result<Stage> {
        withdraw(&self.client, pod).await?;

        let at = Instant::now();
        Ok(Stage::Withdrawn { since, at })
    }
}

fn has_readiness_probe(pod: &Pod) -> bool {
    pod.spec
        .iter()
        .flat_map(|spec| &spec.containers)
        .any(|container| container.readiness_probe.is_some())
}
