//! The check `system-pods`: the pods in kube-system can start.

use std::net::IpAddr;

use ipnet::IpNet;
use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::core::v1::Pod;
use kube::api::{Api, ListParams};
use kube::{Client, ResourceExt as _};
use kubernetes::NodeInfo;
use system::{Error, Result};
use updates_health::compare::is_pod_ready;

use super::finding::DoctorFinding;

const CHECK: &str = "system-pods";
const NAMESPACE: &str = "kube-system";

/// The waiting reasons of a container that has already failed to start.
const FAILURE_REASONS: [&str; 5] = [
    "ImagePullBackOff",
    "ErrImagePull",
    "ErrImageNeverPull",
    "CrashLoopBackOff",
    "CreateContainerConfigError",
];
/// The time that a pod may take to be scheduled and to pull its images.
const START_TIMEOUT: SignedDuration = SignedDuration::from_mins(5);

/// Lists the pods in kube-system.
///
/// # Errors
/// Fails if the API is unreachable or rejects the request.
pub(super) async fn list_pods(client: &Client) -> Result<Vec<Pod>> {
    let list = Api::<Pod>::namespaced(client.clone(), NAMESPACE)
        .list(&ListParams::default())
        .await;
    list.map(|list| list.items).map_err(|e| {
        Error::failed(format!(
            "cannot list the pods in {NAMESPACE}: {}",
            kubernetes::describe_api_error(&e)
        ))
    })
}

/// Returns a failure for each pod that cannot start. Pods that wait for a CNI plugin on `nodes` are
/// skipped, because the check `nodes` reports the missing plugin.
pub(super) fn check_pods(pods: &[Pod], nodes: &[NodeInfo], now: Timestamp) -> Vec<DoctorFinding> {
    let (skipped, checked): (Vec<&Pod>, Vec<&Pod>) =
        pods.iter().partition(|pod| awaits_cni(pod, nodes));
    let mut found: Vec<DoctorFinding> = checked
        .into_iter()
        .filter(|pod| !is_spare_dns_pod(pod, pods))
        .filter_map(|pod| {
            let problem = start_problem(pod, now)?;
            let name = pod.metadata.name.as_deref().unwrap_or_default();
            Some(DoctorFinding::fail(
                CHECK,
                format!("pod {NAMESPACE}/{name} cannot start: {problem}"),
                format!("run `kubectl -n {NAMESPACE} describe pod {name}` to find the cause"),
            ))
        })
        .collect();

    if !skipped.is_empty() {
        let count = config::pluralize(skipped.len(), "pod");
        let reason = format!("skipped {count} in {NAMESPACE} because the pod network is not ready");
        found.push(DoctorFinding::unknown(CHECK, reason, None));
    }

    if found.is_empty() {
        found.push(DoctorFinding::ok(
            CHECK,
            format!("no pod in {NAMESPACE} is failing to start"),
        ));
    }
    found
}

/// Returns a warning for the first running pod whose address is outside `networks`, which are the
/// pod and service networks. Pods on the host network are skipped.
pub(super) fn check_pod_addresses(pods: &[Pod], networks: &[IpNet]) -> Option<DoctorFinding> {
    pods.iter().find_map(|pod| {
        let status = pod.status.as_ref()?;
        let address: IpAddr = status.pod_ip.as_deref()?.parse().ok()?;

        if pod.spec.as_ref()?.host_network == Some(true)
            || status.phase.as_deref() != Some("Running")
            || networks.iter().any(|network| network.contains(&address))
        {
            return None;
        }
        let name = pod.metadata.name.as_deref()?;
        Some(DoctorFinding::warn(
            CHECK,
            format!(
                "pod {NAMESPACE}/{name} has the address {address} outside `cluster-cidr`, so the \
                 node filter can block pods such as metrics-server from the kubelet"
            ),
            "configure the CNI plugin to assign addresses from `cluster-cidr`, or add \
             `{port: 10250/tcp, from: anywhere}` to `firewall.allow`",
        ))
    })
}

/// Returns true for a pod of the cluster DNS that is not terminating.
pub(super) fn is_dns_pod(pod: &Pod) -> bool {
    pod.labels().get("k8s-app").is_some_and(|v| v == "kube-dns")
        && pod.metadata.deletion_timestamp.is_none()
}

/// Returns true for an unscheduled DNS pod while another DNS pod is ready. k3s spreads these pods
/// evenly, so the replica of a cordoned or failed node stays Pending until the node returns.
fn is_spare_dns_pod(pod: &Pod, pods: &[Pod]) -> bool {
    is_dns_pod(pod)
        && pod.spec.as_ref().is_some_and(|s| s.node_name.is_none())
        && pods.iter().any(|p| is_dns_pod(p) && is_pod_ready(p))
}

/// True if the pod needs the pod network, and its node has no CNI plugin. An unscheduled pod waits
/// for the plugin only if no node is Ready.
fn awaits_cni(pod: &Pod, nodes: &[NodeInfo]) -> bool {
    let spec = pod.spec.as_ref();
    if spec.is_some_and(|spec| spec.host_network == Some(true)) {
        return false;
    }
    match spec.and_then(|spec| spec.node_name.as_deref()) {
        Some(name) => nodes.iter().any(|n| n.name == name && n.awaits_cni()),
        None => nodes.iter().any(NodeInfo::awaits_cni) && !nodes.iter().any(NodeInfo::is_ready),
    }
}

fn start_problem(pod: &Pod, now: Timestamp) -> Option<String> {
    let status = pod.status.as_ref()?;
    let phase = status.phase.as_deref();
    if pod.metadata.deletion_timestamp.is_some() || kubernetes::is_pod_finished(pod) {
        return None;
    }

    let init_containers = status.init_container_statuses.iter().flatten();
    let reasons: Vec<&str> = init_containers
        .chain(status.container_statuses.iter().flatten())
        .filter_map(|container| {
            container
                .state
                .as_ref()?
                .waiting
                .as_ref()?
                .reason
                .as_deref()
        })
        .collect();
    if let Some(reason) = reasons
        .iter()
        .copied()
        .find(|r| FAILURE_REASONS.contains(r))
    {
        return Some(reason.to_owned());
    }

    let state = if reasons.contains(&"ContainerCreating") {
        "ContainerCreating"
    } else {
        phase.filter(|phase| *phase == "Pending")?
    };

    // After a reboot, the containers of an old pod are created again, so its age does not count.
    let since = kubernetes::pod_ready_condition(pod)
        .and_then(|condition| condition.last_transition_time.as_ref())
        .or(pod.metadata.creation_timestamp.as_ref())?;
    let waited = now.duration_since(since.0);
    (waited > START_TIMEOUT).then(|| format!("{state} for {} minutes", waited.as_mins()))
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::super::DoctorVerdict;
    use super::*;

    fn pod(phase: &str, reason: Option<&str>) -> Value {
        json!({
            "metadata": { "name": "coredns", "creationTimestamp": "2026-01-01T00:00:00Z" },
            "status": { "phase": phase, "containerStatuses": [{
                "name": "c", "image": "i", "imageID": "", "ready": false, "restartCount": 0,
                "state": { "waiting": { "reason": reason } },
            }] },
        })
    }

    /// Returns true if the check fails for a pod that was created `minutes` ago.
    fn fails(pod: Value, minutes: u8) -> bool {
        let now = format!("2026-01-01T00:{minutes:02}:00Z").parse().unwrap();
        let pods: [Pod; 1] = [serde_json::from_value(pod).unwrap()];
        check_pods(&pods, &[], now)[0].verdict == DoctorVerdict::Fail
    }

    #[test]
    fn a_dns_pod_may_wait_for_its_node_while_another_is_ready() {
        let now: Timestamp = "2026-01-01T00:30:00Z".parse().unwrap();
        for (ready, verdict) in [("True", DoctorVerdict::Ok), ("False", DoctorVerdict::Fail)] {
            let mut pods = [pod("Pending", None), pod("Running", None)];
            pods[0]["spec"] = json!({ "containers": [] });
            pods[1]["status"]["conditions"] = json!([{ "type": "Ready", "status": ready }]);
            let pods: [Pod; 2] = pods.map(|mut pod| {
                pod["metadata"]["labels"] = json!({ "k8s-app": "kube-dns" });
                serde_json::from_value(pod).unwrap()
            });
            assert_eq!(check_pods(&pods, &[], now)[0].verdict, verdict);
        }
    }

    #[test]
    fn a_missing_cni_excuses_only_pods_that_need_the_pod_network() {
        let nodes: Vec<NodeInfo> = serde_json::from_value(json!([{
            "name": "h1", "role": "server", "ready": "False", "reason": "NetworkPluginNotReady",
            "version": "", "address": "", "cordoned": false,
        }]))
        .unwrap();
        let now: Timestamp = "2026-01-01T00:30:00Z".parse().unwrap();
        for (node, host_network, verdict) in [
            (None, false, DoctorVerdict::Unknown),
            (Some("h1"), false, DoctorVerdict::Unknown),
            (Some("h1"), true, DoctorVerdict::Fail),
            (Some("h2"), false, DoctorVerdict::Fail),
        ] {
            let mut pending = pod("Pending", None);
            pending["spec"] =
                json!({ "containers": [], "nodeName": node, "hostNetwork": host_network });
            let found = check_pods(&[serde_json::from_value(pending).unwrap()], &nodes, now);
            assert_eq!(found[0].verdict, verdict, "{node:?} {host_network}");
        }
    }

    #[test]
    fn a_running_pod_outside_the_pod_network_is_reported() {
        let networks: [IpNet; 1] = ["10.42.0.0/16".parse().unwrap()];
        for (phase, address, host_network, warns) in [
            ("Running", "10.0.1.5", false, true),
            ("Running", "10.42.1.5", false, false),
            ("Running", "10.0.1.5", true, false),
            ("Succeeded", "10.0.1.5", false, false),
        ] {
            let mut value = pod(phase, None);
            value["spec"] = json!({ "containers": [], "hostNetwork": host_network });
            value["status"]["podIP"] = json!(address);
            let found = check_pod_addresses(&[serde_json::from_value(value).unwrap()], &networks);
            assert_eq!(found.is_some(), warns, "{phase} {address} {host_network}");
        }
    }

    #[test]
    fn a_failed_start_is_reported_immediately() {
        for reason in FAILURE_REASONS {
            assert!(fails(pod("Running", Some(reason)), 0), "{reason}");
        }
        let mut init = pod("Pending", Some("ErrImagePull"));
        let containers = init["status"]["containerStatuses"].take();
        init["status"]["initContainerStatuses"] = containers;
        assert!(fails(init, 0));
    }

    #[test]
    fn a_slow_start_is_reported_after_the_timeout() {
        for slow in [
            pod("Pending", None),
            pod("Running", Some("ContainerCreating")),
        ] {
            assert!(!fails(slow.clone(), 4));
            assert!(fails(slow, 6));
        }
        let mut rebooted = pod("Running", Some("ContainerCreating"));
        rebooted["status"]["conditions"] = json!([
            { "type": "Ready", "status": "False", "lastTransitionTime": "2026-01-01T00:29:00Z" }
        ]);
        assert!(!fails(rebooted, 30));
    }

    #[test]
    fn running_completed_and_terminating_pods_pass() {
        assert!(!fails(pod("Running", None), 30));
        for phase in ["Succeeded", "Failed"] {
            assert!(!fails(pod(phase, Some("CrashLoopBackOff")), 30));
        }
        let mut terminating = pod("Pending", Some("ImagePullBackOff"));
        terminating["metadata"]["deletionTimestamp"] = json!("2026-01-01T00:01:00Z");
        assert!(!fails(terminating, 30));
    }
}
