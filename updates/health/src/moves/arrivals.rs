//! Follows the replacements of evicted pods.

use std::collections::{BTreeMap, BTreeSet};

use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::core::v1::{Node, PersistentVolume, PersistentVolumeClaim, Pod};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use kube::{Api, Client, ResourceExt as _};
use kubernetes::{DeploymentName, ReleasedPods};
use updates_api::api::{PodMove, WorkloadBaseline, WorkloadName};
use updates_api::{Arrival, ArrivalState};

use super::patience::{Preparation, Progress, Replacement, SCHEDULING_TIMEOUT, StartTimes};
use super::{find_pod, query};
use crate::compare::{PodState, StartStage, Workload};
use crate::recovery::RecoveryCheck;

/// The gap between two observations after which all pods get their time again.
const MAX_GAP: SignedDuration = SignedDuration::from_mins(1);
/// The first minor version whose kubelet reports the sandbox before the image pull (kubernetes#134660).
const REPORTS_SANDBOX_FIRST: u32 = 36;

/// A workload before an eviction, and the name of the node that the pod has left.
pub(crate) type Departure<'a> = (&'a WorkloadBaseline, &'a str);

/// The observations of one drain, or of one set of moves.
#[derive(Debug, Default)]
pub(crate) struct Arrivals {
    times: StartTimes,
    observed_at: Option<Timestamp>,
    /// The time since which no old pod has been left.
    left_at: Option<Timestamp>,
    /// Whether a pod has a volume that only one node can mount, by pod UID.
    exclusive: BTreeMap<String, bool>,
}

impl Arrivals {
    /// Returns the replacements. `have_left` is false while an old pod exists. A workload that is deleted,
    /// changed or excluded has no entry.
    pub(crate) async fn observe(
        &mut self,
        check: RecoveryCheck<'_>,
        departures: &[Departure<'_>],
        have_left: bool,
    ) -> kube::Result<Vec<Arrival>> {
        let found = query(check, departures.iter().map(|(before, _)| &before.owner)).await?;

        let now = check.now;
        if self
            .observed_at
            .is_some_and(|at| now.duration_since(at) > MAX_GAP)
        {
            *self = Self::default();
        }
        self.observed_at = Some(now);
        self.left_at = have_left.then(|| self.left_at.unwrap_or(now));

        let (mut arrivals, mut replacements, mut origins) = (Vec::new(), Vec::new(), Vec::new());
        for workload in &found {
            let Some(&(before, home)) = departures.iter().find(|(before, _)| {
                before.owner == workload.name && before.revision.as_ref() == workload.revision()
            }) else {
                continue;
            };

            let has_recovered = workload.shortfall(before.ready()).is_none();
            if !has_recovered && workload.pods.len() < before.ready() {
                arrivals.push(self.missing_pod(workload, now));
            }
            // A standby never becomes ready. An additional pod of an autoscaler excuses no other pod.
            let has_standby = has_recovered && before.unready > 0;
            for pod in &workload.pods {
                if pod.created > before.newest_pod.0 && (pod.works() || !has_standby) {
                    let preparation = preparation(check.client, workload, pod, home).await?;
                    replacements.push(Replacement {
                        pod,
                        before,
                        preparation,
                        is_down: workload.working_pods() == 0,
                        has_exclusive_volume: self
                            .has_exclusive_volume(check.client, workload, pod)
                            .await?,
                    });
                    origins.push((workload, home));
                }
            }
        }

        let progress = self
            .times
            .observe(&replacements, check.spec.timeouts.workloads.get(), now);
        for ((replacement, (workload, home)), progress) in
            replacements.iter().zip(origins).zip(progress)
        {
            let pod = replacement.pod;
            let message = format!("{}: {}", workload.name, pod.describe());
            let state = match (progress, &pod.node) {
                (Progress::Starting, _) => ArrivalState::Starting(message),
                (Progress::Ready(at), _) => ArrivalState::Ready(at),
                (Progress::Untested, _) | (Progress::Failed, None) => {
                    ArrivalState::Untested(message)
                }
                (Progress::Failed, Some(node)) => {
                    failure(check.client, workload, replacement, (node, home), message).await?
                }
            };
            arrivals.push(Arrival {
                workload: workload.name.clone(),
                node: pod.node.clone(),
                state,
            });
        }
        Ok(arrivals)
    }

    async fn has_exclusive_volume(
        &mut self,
        client: &Client,
        workload: &Workload,
        pod: &PodState,
    ) -> kube::Result<bool> {
        if let Some(known) = self.exclusive.get(&pod.uid) {
            return Ok(*known);
        }
        let Some(node) = &pod.node else {
            return Ok(false);
        };

        let is_exclusive = match find_pod(client, &workload.name, node, &pod.uid).await? {
            Some(object) => kubernetes::exclusive_claim(client, &object)
                .await?
                .is_some(),
            None => false,
        };
        self.exclusive.insert(pod.uid.clone(), is_exclusive);
        Ok(is_exclusive)
    }

    fn missing_pod(&self, workload: &Workload, now: Timestamp) -> Arrival {
        let message = format!("{}: a pod has not been replaced", workload.name);
        let is_late = self
            .left_at
            .is_some_and(|at| now.duration_since(at) >= SCHEDULING_TIMEOUT);
        Arrival {
            workload: workload.name.clone(),
            node: None,
            state: if is_late {
                ArrivalState::Untested(message)
            } else {
                ArrivalState::Starting(message)
            },
        }
    }
}

/// Returns `None` unless `workload` is a Deployment.
pub(crate) fn as_deployment(workload: &WorkloadName) -> Option<DeploymentName> {
    (workload.kind == "Deployment").then(|| DeploymentName {
        namespace: workload.namespace.clone(),
        name: workload.name.clone(),
    })
}

/// Returns the Deployments with a scheduled replacement that still has time to become ready.
pub(crate) fn starting_deployments(arrivals: &[Arrival]) -> BTreeSet<DeploymentName> {
    arrivals
        .iter()
        .filter(|new| new.node.is_some() && matches!(new.state, ArrivalState::Starting(_)))
        .filter_map(|new| as_deployment(&new.workload))
        .collect()
}

/// Returns the state of a replacement that has failed on `node`, after its predecessor was to leave `home`.
async fn failure(
    client: &Client,
    workload: &Workload,
    replacement: &Replacement<'_>,
    (node, home): (&str, &str),
    message: String,
) -> kube::Result<ArrivalState> {
    let Replacement { pod, before, .. } = replacement;
    let is_extra = match as_deployment(&workload.name) {
        Some(name) => ReleasedPods::find(client, home, &name).await?.is_serving(),
        None => false,
    };
    // A workload with a standby runs no second ready pod on any node.
    if is_extra && before.unready > 0 {
        return Ok(ArrivalState::Untested(message));
    }

    let newest = workload
        .pods
        .iter()
        .map(|pod| pod.created)
        .fold(pod.created, Timestamp::max);
    Ok(ArrivalState::Failed(Box::new(PodMove {
        workload: WorkloadBaseline {
            newest_pod: Time(newest),
            ..(*before).clone()
        },
        uid: pod.uid.clone(),
        from: node.to_owned(),
        to: home.to_owned(),
        has_exclusive_volume: replacement.has_exclusive_volume,
        failure: Some(message),
        is_extra,
    })))
}

/// The kubelet reports the errors of mounts only in Events, which the controller must not read. This function
/// therefore looks for each harmless reason why a pod can lack its sandbox.
async fn preparation(
    client: &Client,
    workload: &Workload,
    pod: &PodState,
    home: &str,
) -> kube::Result<Preparation> {
    let (StartStage::Preparing, Some(node)) = (pod.startup.stage, &pod.node) else {
        return Ok(Preparation::Quick);
    };
    let nodes = Api::<Node>::all(client.clone());
    let (Some(object), Some(node)) = (
        find_pod(client, &workload.name, node, &pod.uid).await?,
        nodes.get_opt(node).await?,
    ) else {
        return Ok(Preparation::Slow);
    };

    if let Some(claim) = kubernetes::exclusive_claim(client, &object).await? {
        let is_detaching = node.name_any() != home
            && is_attached(client, &workload.name.namespace, claim, home).await?;
        return Ok(if is_detaching {
            Preparation::Detaching
        } else {
            Preparation::Slow
        });
    }

    let changes_owner = pod.startup.has_writable_volume
        && object
            .spec
            .as_ref()
            .and_then(|spec| spec.security_context.as_ref()?.fs_group)
            .is_some();
    Ok(if changes_owner || may_be_pulling(&object, &node) {
        Preparation::Slow
    } else {
        Preparation::Quick
    })
}

/// Returns true if the CSI volume of `claim` is attached to `node`.
async fn is_attached(
    client: &Client,
    namespace: &str,
    claim: &str,
    node: &str,
) -> kube::Result<bool> {
    let claim = Api::<PersistentVolumeClaim>::namespaced(client.clone(), namespace)
        .get_opt(claim)
        .await?;
    let Some(volume) = claim.and_then(|claim| claim.spec?.volume_name) else {
        return Ok(false);
    };
    let volume = Api::<PersistentVolume>::all(client.clone())
        .get_opt(&volume)
        .await?;
    let Some(csi) = volume.and_then(|volume| volume.spec?.csi) else {
        return Ok(false);
    };

    let name = format!("kubernetes.io/csi/{}^{}", csi.driver, csi.volume_handle);
    let node = Api::<Node>::all(client.clone()).get_opt(node).await?;
    Ok(node
        .and_then(|node| node.status?.volumes_attached)
        .is_some_and(|volumes| volumes.iter().any(|volume| volume.name == name)))
}

fn may_be_pulling(pod: &Pod, node: &Node) -> bool {
    let (Some(spec), Some(status)) = (&pod.spec, &node.status) else {
        return true;
    };
    let minor = status
        .node_info
        .as_ref()
        .and_then(|info| info.kubelet_version.split('.').nth(1)?.parse::<u32>().ok());
    let is_present = |image: &String| {
        status
            .images
            .iter()
            .flatten()
            .flat_map(|known| known.names.iter().flatten())
            .any(|name| name == image || name.ends_with(&format!("/{image}")))
    };

    minor.is_none_or(|minor| minor < REPORTS_SANDBOX_FIRST)
        && !spec
            .containers
            .iter()
            .chain(spec.init_containers.iter().flatten())
            .all(|container| {
                container.image_pull_policy.as_deref() != Some("Always")
                    && container.image.as_ref().is_none_or(is_present)
            })
}
