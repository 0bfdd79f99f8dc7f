//! Reads the results of the probes from the status of a probe pod.

use k8s_openapi::api::core::v1::{ContainerState, Pod};
use updates_api::api::Probe;

use super::manifest::IDLE_CONTAINER;
use crate::compare::{ProbeResult, ProbeResults};

/// The reason of a waiting container for which the kubelet reports no error.
const CREATING: &str = "ContainerCreating";

/// Returns the results of the pod for `probe`, or `None` if the pod still has time to finish.
pub(super) fn results_of(
    pod: Option<&Pod>,
    probe: Probe,
    is_late: bool,
    is_watch: bool,
) -> Option<ProbeResults> {
    let Some(pod) = pod else {
        let unknown = ProbeResult::Unknown("the probe pod was deleted".into());
        return Some([(probe, unknown)].into());
    };

    let status = pod.status.as_ref();
    let state = probe_container(pod);
    let exit = state.and_then(|state| state.terminated.as_ref());
    let report = exit.and_then(|exit| exit.message.as_deref());

    if let Some(Ok(mut results)) = report.map(serde_json::from_str::<ProbeResults>) {
        // A peer must not overwrite the results of the observed node.
        results.retain(|reported, _| (*reported == Probe::Inbound) == (probe == Probe::Inbound));
        if let Some(idle) = idle_container(pod) {
            results.insert(Probe::SubPath, subpath_result(idle, is_late)?);
        }
        return Some(results);
    }

    let rejection = status.and_then(|status| status.reason.as_deref());
    let waiting = state.and_then(|state| state.waiting.as_ref()?.reason.as_deref());
    let error = match (rejection, exit) {
        (Some(reason), _) => {
            let message = status.and_then(|status| status.message.as_deref());
            let details = message.map_or_else(String::new, |text| {
                format!(": {}", text.trim_end_matches([' ', '.']))
            });
            format!("the kubelet rejected a new pod ({reason}){details}")
        }
        (None, Some(exit)) => {
            let output = report.unwrap_or("no output").trim();
            format!("a new pod exited with code {}: {output}", exit.exit_code)
        }
        (None, None) if is_late || waiting == Some("ErrImageNeverPull") => {
            format!(
                "a new pod does not start ({})",
                waiting.unwrap_or("Pending")
            )
        }
        (None, None) => return None,
    };

    let result = if probe == Probe::Inbound {
        ProbeResult::Unknown(format!("cannot probe from another node: {error}"))
    } else if is_watch && (rejection.is_some() || waiting == Some("ErrImageNeverPull")) {
        // A node that serves can be full, or can still be pulling a new version of the operator.
        ProbeResult::Unknown(error)
    } else {
        ProbeResult::Failed(error)
    };
    Some([(probe, result)].into())
}

/// Returns true if the container with the probes is being created or runs, and has no error.
pub(super) fn is_starting(pod: &Pod) -> bool {
    probe_container(pod).is_some_and(|state| match &state.waiting {
        Some(waiting) => waiting.reason.as_deref() == Some(CREATING),
        None => state.running.is_some(),
    })
}

fn probe_container(pod: &Pod) -> Option<&ContainerState> {
    let statuses = pod.status.as_ref()?.container_statuses.as_ref()?;
    statuses.first()?.state.as_ref()
}

fn idle_container(pod: &Pod) -> Option<&ContainerState> {
    let statuses = pod.status.as_ref()?.container_statuses.as_ref()?;
    statuses
        .iter()
        .find(|status| status.name == IDLE_CONTAINER)?
        .state
        .as_ref()
}

/// Returns `None` if the container still has time to start.
fn subpath_result(state: &ContainerState, is_late: bool) -> Option<ProbeResult> {
    let reason = match (&state.waiting, &state.terminated) {
        (Some(waiting), _) => waiting.reason.as_deref(),
        (None, Some(exit)) if exit.exit_code != 0 => exit.reason.as_deref(),
        (None, _) => return Some(ProbeResult::Passed),
    };

    let reason = reason.unwrap_or(CREATING);
    (is_late || reason != CREATING).then(|| {
        ProbeResult::Failed(format!(
            "a container with a subPath mount does not start ({reason})"
        ))
    })
}

/// Returns `None` if a deleted pod still has time to terminate.
pub(super) fn termination_results(pod: Option<&Pod>, is_late: bool) -> Option<ProbeResults> {
    // The kubelet sets the grace period to 0 after its cleanup. A finalizer can keep the object.
    let result = if pod.is_none_or(|pod| pod.metadata.deletion_grace_period_seconds == Some(0)) {
        ProbeResult::Passed
    } else if is_late {
        ProbeResult::Failed("a deleted pod does not terminate".into())
    } else {
        return None;
    };
    Some([(Probe::PodStop, result)].into())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The status is that of Kubernetes 1.36 on a node whose disk is full.
    #[test]
    fn a_rejection_quotes_the_kubelet() {
        let message = "Pod was rejected: The node had condition: [DiskPressure]. ";
        let pod = serde_json::json!({ "status": { "reason": "Evicted", "message": message } });
        let pod = serde_json::from_value(pod).unwrap();

        let results = results_of(Some(&pod), Probe::PodStart, false, false).unwrap();
        let result = &results[&Probe::PodStart];
        assert!(matches!(result, ProbeResult::Failed(text) if text.ends_with("[DiskPressure]")));
    }
}
