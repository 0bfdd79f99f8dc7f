//! Reduces Kubernetes objects to the values of a snapshot.

use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::core::v1::{
    Container, ContainerStateTerminated, ContainerStatus, Node, NodeCondition, Pod,
};
use k8s_openapi::api::storage::v1::CSINode;
use kube::ResourceExt as _;
use kubernetes::RESTARTING_OWNERS;
use updates_api::api::WorkloadName;

use super::snapshot::{MIN_READY, NodeState, Placement, PodState, Stability};

/// Time for which a restart or a change of readiness marks a pod as flapping. The kubelet resets
/// its restart backoff after the same time.
const FLAP_TTL: SignedDuration = SignedDuration::from_mins(10);
/// Maximum run time of a container in a crash loop.
const CRASH_LOOP_RUN: SignedDuration = SignedDuration::from_secs(30);
/// Run time below which a container has no meaningful history.
const MIN_RUN: SignedDuration = SignedDuration::from_secs(5);
/// Maximum length of an object name. The API does not limit the fields of an owner reference.
const MAX_NAME_BYTES: usize = 253;
/// Time that the kubelet needs to publish the result of a probe, in seconds.
const STATUS_DELAY_SECONDS: i32 = 2;
const SHARE_MANAGER: &str = "ShareManager.longhorn.io";

/// Returns the state of a node. `csi` is `None` if the node has no `CSINode`.
pub fn node_state(node: &Node, csi: Option<&CSINode>) -> NodeState {
    let taints = node
        .spec
        .iter()
        .flat_map(|s| s.taints.iter().flatten())
        .filter(|t| t.effect != "PreferNoSchedule" && t.key != "node.kubernetes.io/unschedulable")
        .map(|taint| format!("taint/{}", taint.key));

    let status = || node.status.iter();
    let conditions = status()
        .flat_map(|s| s.conditions.iter().flatten())
        .filter(|condition| is_bad(condition))
        .map(|condition| format!("condition/{}", condition.type_));

    let resources = status()
        .flat_map(|s| s.allocatable.iter().flatten())
        .filter(|(name, _)| name.contains('/') || name.starts_with("hugepages-"))
        .filter_map(|(name, amount)| Some((format!("resource/{name}"), whole_amount(&amount.0)?)))
        .filter(|(_, amount)| *amount > 0);
    let drivers = csi.iter().flat_map(|csi| &csi.spec.drivers);
    let drivers = drivers.map(|driver| (format!("csi-driver/{}", driver.name), 1));

    NodeState {
        faults: taints.chain(conditions).collect(),
        capacities: resources.chain(drivers).collect(),
        cordoned: node.spec.as_ref().and_then(|s| s.unschedulable) == Some(true),
    }
}

/// Returns true if a node condition reports a problem. The API does not declare the polarity of a
/// condition. The kubelet and node-problem-detector name a condition after the problem.
fn is_bad(condition: &NodeCondition) -> bool {
    let name = condition.type_.as_str();
    if name.starts_with("Drain") || name.starts_with("Maintenance") {
        return false;
    }

    let positive = ["Ready", "Healthy", "Available", "EtcdIsVoter"];
    let is_positive = positive
        .iter()
        .filter_map(|suffix| name.strip_suffix(suffix))
        .any(|subject| !subject.ends_with("Not"));
    (condition.status == "True") != is_positive
}

/// Parses a whole quantity in the canonical form of the API server, such as `4`, `1k` or `2Gi`.
fn whole_amount(quantity: &str) -> Option<u64> {
    let digits = quantity.trim_end_matches(char::is_alphabetic);
    let suffix = quantity.strip_prefix(digits)?;
    let base: u64 = if suffix.ends_with('i') { 1024 } else { 1000 };
    let (_, exponent) = ["", "K", "M", "G", "T", "P"]
        .into_iter()
        .zip(0..)
        .find(|(prefix, _)| suffix.trim_end_matches('i').eq_ignore_ascii_case(prefix))?;

    digits.parse::<u64>().ok()?.checked_mul(base.pow(exponent))
}

/// Returns true if `workload` is the NFS server of a `ReadWriteMany` volume of Longhorn.
pub(crate) fn is_share_manager(workload: &WorkloadName) -> bool {
    workload.kind == SHARE_MANAGER
}

/// Returns the workload of a pod, or `None` for a pod that runs to completion, as in a Job.
pub fn workload_of(pod: &Pod) -> Option<WorkloadName> {
    let owner = pod
        .owner_references()
        .iter()
        .find(|owner| owner.controller == Some(true) && owner.kind != "Node");
    let (kind, name) = match owner {
        None => ("Pod".into(), pod.name_any()),
        Some(owner) => {
            // A Deployment names its ReplicaSets after the hash of the pod template.
            let deployment = match pod.labels().get("pod-template-hash") {
                Some(hash) if owner.kind == "ReplicaSet" => {
                    owner.name.strip_suffix(&format!("-{hash}"))
                }
                _ => None,
            };
            match (deployment, owner.api_version.split_once('/')) {
                (Some(name), _) => ("Deployment".into(), name.into()),
                (None, None | Some(("apps", _))) => (owner.kind.clone(), owner.name.clone()),
                (None, Some((group, _))) => (format!("{}.{group}", owner.kind), owner.name.clone()),
            }
        }
    };

    let keeps_running = pod.spec.is_some() && !kubernetes::runs_to_completion(pod);
    if !keeps_running || kind.len().max(name.len()) > MAX_NAME_BYTES {
        return None;
    }
    Some(WorkloadName {
        kind,
        namespace: pod.namespace()?,
        name,
    })
}

/// Returns true if a pod is ready and not terminating.
pub fn is_pod_ready(pod: &Pod) -> bool {
    pod.metadata.deletion_timestamp.is_none() && kubernetes::pod_reports_ready(pod)
}

/// Returns the state of a pod relative to `node`, or `None` if the pod is finished or terminating.
pub fn pod_state(pod: &Pod, node: &str, now: Timestamp) -> Option<PodState> {
    if kubernetes::is_pod_finished(pod) {
        return None;
    }
    state_of(pod, node, now)
}

/// Returns the state of a pod that has failed where another pod would be in a crash loop. Returns `None`
/// for any other pod.
pub(crate) fn failed_pod_state(pod: &Pod, node: &str, now: Timestamp) -> Option<PodState> {
    let status = pod.status.as_ref()?;
    // The kubelet gives a reason if it has ended the pod itself, for example for a shutdown.
    let has_crashed = status.phase.as_deref() == Some("Failed") && status.reason.is_none();
    if !has_crashed || !RESTARTING_OWNERS.contains(&workload_of(pod)?.kind.as_str()) {
        return None;
    }
    state_of(pod, node, now)
}

fn state_of(pod: &Pod, node: &str, now: Timestamp) -> Option<PodState> {
    let spec = pod.spec.as_ref()?;
    let status = pod.status.as_ref()?;
    if pod.metadata.deletion_timestamp.is_some() {
        return None;
    }

    let placement = match spec.node_name.as_deref() {
        None => Placement::Unscheduled,
        Some(name) if name == node => Placement::Local,
        Some(_) => Placement::Remote,
    };

    let statuses = || status.container_statuses.iter().flatten();
    let waiting = statuses().find_map(|c| c.state.as_ref()?.waiting.as_ref()?.reason.as_deref());
    let is_starting = statuses()
        .any(|c| c.started == Some(false) && started_at(c).is_some() && last_exit(c).is_none());
    let reason = match placement {
        Placement::Unscheduled => "not scheduled",
        _ if is_starting => "startup probe",
        _ if statuses().any(|c| started_at(c).is_some() && !c.ready) => "readiness probe",
        _ => waiting.unwrap_or("not running"),
    };

    let containers = spec
        .containers
        .iter()
        .chain(spec.init_containers.iter().flatten());
    let with_readiness = containers.clone().filter(|c| c.readiness_probe.is_some());
    let readiness_seconds = with_readiness
        .filter_map(detection_seconds)
        .max()
        .unwrap_or(0);
    let detection_seconds = containers.filter_map(detection_seconds).max().unwrap_or(0);

    // The API has no history of readiness. A late transition is a flap or a slow start.
    let changed_at =
        kubernetes::pod_ready_condition(pod).and_then(|c| c.last_transition_time.as_ref());
    let startup = SignedDuration::from_secs(detection_seconds.into()).max(MIN_RUN);
    let has_flapped = changed_at
        .zip(statuses().filter_map(started_at).max())
        .is_some_and(|(changed, started)| {
            now.duration_since(changed.0) < FLAP_TTL && changed.0.duration_since(started) > startup
        });
    let stabilities = statuses().map(|container| stability(container, now));
    let stabilities = stabilities.chain(has_flapped.then_some(Stability::Flapping));

    Some(PodState {
        name: pod.name_any(),
        uid: pod.uid()?,
        created: pod.creation_timestamp()?.0,
        placement,
        unready: (!is_pod_ready(pod)).then(|| reason.to_owned()),
        node: spec.node_name.clone(),
        is_starting,
        // The clock of the node can be ahead.
        is_settled: changed_at
            .is_none_or(|at| now.duration_since(at.0).unsigned_abs() >= MIN_READY),
        restarts: statuses().fold(0, |sum, c| sum.saturating_add(c.restart_count)),
        running_since: statuses()
            .chain(status.init_container_statuses.iter().flatten())
            .filter_map(started_at)
            .min(),
        stability: stabilities.max().unwrap_or(Stability::Steady),
        detection_seconds,
        readiness_seconds,
        startup: super::Startup::of(pod, spec, status),
    })
}

fn started_at(container: &ContainerStatus) -> Option<Timestamp> {
    let running = container.state.as_ref()?.running.as_ref()?;
    Some(running.started_at.as_ref()?.0)
}

/// Returns the last exit of a container. The reason `Unknown` means that the host rebooted.
fn last_exit(container: &ContainerStatus) -> Option<&ContainerStateTerminated> {
    let exit = container.last_state.as_ref()?.terminated.as_ref();
    exit.filter(|exit| exit.reason.as_deref() != Some("Unknown"))
}

fn stability(container: &ContainerStatus, now: Timestamp) -> Stability {
    let current_run = started_at(container).map(|at| now.duration_since(at));

    let last_run = last_exit(container)
        .and_then(|exit| Some((exit.started_at.as_ref()?.0, exit.finished_at.as_ref()?.0)))
        .filter(|(_, finished)| now.duration_since(*finished) < FLAP_TTL)
        .map(|(started, finished)| finished.duration_since(started));

    match last_run {
        Some(_) if last_run.max(current_run) < Some(CRASH_LOOP_RUN) => Stability::CrashLooping,
        Some(_) => Stability::Flapping,
        None if current_run.is_some_and(|run| run < MIN_RUN) => Stability::Flapping,
        None => Stability::Steady,
    }
}

/// Returns the longest time until the readiness probe of a container, or otherwise its liveness
/// probe, reports a failure. The defaults are those of the Pod API.
fn detection_seconds(container: &Container) -> Option<u32> {
    let probe = container.readiness_probe.as_ref();
    let probe = probe.or(container.liveness_probe.as_ref())?;

    let timeout = probe.timeout_seconds.unwrap_or(1);
    let interval = probe.period_seconds.unwrap_or(10).max(timeout);
    let seconds = interval
        .saturating_mul(probe.failure_threshold.unwrap_or(3))
        .saturating_add(timeout)
        .saturating_add(STATUS_DELAY_SECONDS);
    u32::try_from(seconds).ok()
}
