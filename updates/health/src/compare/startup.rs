//! Reads from the status of a pod how far its start has come.

use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Container, ContainerStatus, Pod, PodSpec, PodStatus};

/// The longest plausible start, in seconds. The API has no history of readiness, so a later transition is
/// a recovery from a failure.
const MAX_START_SECONDS: u32 = 3600;

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Startup {
    /// The work that the scheduler or the kubelet does now.
    pub stage: StartStage,
    /// Number of init containers that have finished or started as a sidecar.
    pub finished_init_containers: usize,
    /// Longest time that the probes of a container allow for its start, in seconds.
    pub allowed_seconds: u32,
    /// Run time of the slowest container until it finished or the pod was ready, in seconds.
    pub duration_seconds: u32,
    /// True if the pod has a persistent volume that is not read-only.
    pub has_writable_volume: bool,
    /// Time since which a scheduled pod cannot start, crashes or has lost its readiness. `None` for a pod
    /// that runs and has never been ready, such as a standby.
    pub failing_since: Option<Timestamp>,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum StartStage {
    /// The scheduler has not decided yet.
    Scheduling,
    /// No node fits the pod, or an image cannot be pulled.
    Unavailable,
    /// The kubelet has not mounted the volumes and created the sandbox yet.
    Preparing,
    /// The kubelet pulls an image, or has reported nothing.
    Pulling,
    CreationFailed,
    /// A container has exited, and was or will be restarted.
    Crashing,
    #[default]
    Running,
}

impl Startup {
    pub(super) fn of(pod: &Pod, spec: &PodSpec, status: &PodStatus) -> Self {
        let init_statuses = status
            .init_container_statuses
            .as_deref()
            .unwrap_or_default();
        let statuses: Vec<_> = init_statuses
            .iter()
            .chain(status.container_statuses.iter().flatten())
            .collect();

        let ready_at = kubernetes::pod_ready_condition(pod)
            .and_then(|condition| condition.last_transition_time.as_ref());
        let durations = statuses.iter().filter_map(|container| {
            let state = container.state.as_ref()?;
            let (start, end) = match &state.terminated {
                Some(exit) => (&exit.started_at, exit.finished_at.as_ref()),
                None => (&state.running.as_ref()?.started_at, ready_at),
            };
            u32::try_from(end?.0.duration_since(start.as_ref()?.0).as_secs()).ok()
        });

        let stage = stage(spec, status, &statuses);
        Self {
            stage,
            failing_since: failing_since(pod, stage, &statuses),
            finished_init_containers: init_statuses
                .iter()
                .filter(|container| container.ready)
                .count(),
            allowed_seconds: spec
                .containers
                .iter()
                .chain(spec.init_containers.iter().flatten())
                .map(allowed_seconds)
                .max()
                .unwrap_or(0),
            duration_seconds: durations
                .filter(|seconds| *seconds <= MAX_START_SECONDS)
                .max()
                .unwrap_or(0),
            has_writable_volume: spec.volumes.iter().flatten().any(|volume| {
                volume.ephemeral.is_some()
                    || volume
                        .persistent_volume_claim
                        .as_ref()
                        .is_some_and(|claim| claim.read_only != Some(true))
            }),
        }
    }
}

fn stage(spec: &PodSpec, status: &PodStatus, containers: &[&ContainerStatus]) -> StartStage {
    let is_false = |name: &str| {
        status
            .conditions
            .iter()
            .flatten()
            .any(|condition| condition.type_ == name && condition.status == "False")
    };
    let current = || {
        containers
            .iter()
            .filter_map(|container| container.state.as_ref())
    };
    let waits_for = |reasons: &[&str]| {
        current()
            .filter_map(|state| state.waiting.as_ref()?.reason.as_deref())
            .any(|reason| reasons.contains(&reason))
    };
    let is_crashing = |container: &&ContainerStatus| {
        container.restart_count > 0
            && !container.ready
            && container
                .state
                .as_ref()
                .is_some_and(|state| state.running.is_none())
    };

    if is_false("PodScheduled")
        || waits_for(&[
            "ErrImagePull",
            "ImagePullBackOff",
            "ErrImageNeverPull",
            "RegistryUnavailable",
        ])
    {
        StartStage::Unavailable
    } else if spec.node_name.is_none() {
        StartStage::Scheduling
    } else if waits_for(&[
        "CreateContainerConfigError",
        "CreateContainerError",
        "RunContainerError",
    ]) {
        StartStage::CreationFailed
    } else if containers.iter().any(is_crashing) {
        StartStage::Crashing
    } else if current().any(|state| state.running.is_some()) {
        StartStage::Running
    } else if is_false("PodReadyToStartContainers") {
        StartStage::Preparing
    } else {
        StartStage::Pulling
    }
}

fn failing_since(
    pod: &Pod,
    stage: StartStage,
    containers: &[&ContainerStatus],
) -> Option<Timestamp> {
    let condition =
        kubernetes::pod_ready_condition(pod).filter(|condition| condition.status != "True")?;
    let since = condition.last_transition_time.as_ref()?.0;

    let is_failing = match stage {
        StartStage::Scheduling | StartStage::Unavailable | StartStage::Pulling => false,
        StartStage::Preparing | StartStage::CreationFailed | StartStage::Crashing => true,
        StartStage::Running => containers
            .iter()
            .filter_map(|container| {
                container
                    .state
                    .as_ref()?
                    .running
                    .as_ref()?
                    .started_at
                    .as_ref()
            })
            .any(|started| started.0 < since),
    };
    is_failing.then_some(since)
}

/// The defaults are those of the Pod API.
fn allowed_seconds(container: &Container) -> u32 {
    let probes = [&container.startup_probe, &container.readiness_probe]
        .into_iter()
        .flatten();
    let seconds = probes.fold(0_i32, |sum, probe| {
        let attempts = probe
            .period_seconds
            .unwrap_or(10)
            .saturating_mul(probe.failure_threshold.unwrap_or(3));
        sum.saturating_add(attempts)
            .saturating_add(probe.initial_delay_seconds.unwrap_or(0))
    });
    seconds.unsigned_abs()
}
