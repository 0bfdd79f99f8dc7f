//! Evaluates the status of the operator's deployment Job and pods, of the cluster, and of the
//! `UpdateManager`. This module does no I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use config::json::{lenient, lenient_list, status_of};
use k8s_openapi::api::apps::v1::DaemonSet;
use k8s_openapi::api::batch::v1::Job;
use k8s_openapi::api::core::v1::{ContainerStatus, Event, Pod, PodStatus};
use kube::ResourceExt as _;
use kubernetes::{MemberState, NodeInfo};
use serde::Deserialize;
use serde_json::Value;
use updates_api::names;

/// The maximum number of waiting pods that a progress message lists.
const MAX_LISTED_PODS: usize = 3;
/// The reasons for a waiting container that indicate that the image is unavailable.
const IMAGE_ERROR_REASONS: [&str; 4] = [
    "ErrImageNeverPull",
    "ErrImagePull",
    "ImagePullBackOff",
    "InvalidImageName",
];

/// The progress of the Job that deploys the operator: complete, failed or in progress.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum DeploymentStatus {
    /// The deployment Job has the condition `Complete`.
    Complete,
    /// The deployment Job has failed or cannot complete.
    Failed {
        /// The message that explains why the deployment of the operator failed.
        message: String,
        /// The name of the pod whose log may explain the failure, if any.
        pod: Option<String>,
        /// Why a node lacks the image, if that is the cause.
        image: Option<ImageFailure>,
    },
    /// The deployment is in progress. The text contains the number of ready pods and lists waiting
    /// pods.
    InProgress(String),
}

/// The reason why a node lacks the operator's image.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ImageFailure {
    /// The pull policy forbids pulling the image (`ErrImageNeverPull`).
    NotImported,
    NotPulled,
}

/// Returns the status of the deployment, based on the Job, the Job's pods, and the other `pods`
/// that use the manifest's `images`. `warnings` explains why a pod does not start. If `replaced` is
/// set, the deployment is complete only after the rollout of that `DaemonSet`.
pub fn deployment_status(
    job: &Job,
    replaced: Option<&DaemonSet>,
    pods: &[Pod],
    images: &BTreeSet<String>,
    warnings: &Warnings,
) -> DeploymentStatus {
    if true_condition(job, "Complete").is_some() && replaced.is_none_or(is_rolled_out) {
        return DeploymentStatus::Complete;
    }

    let own = own_pods(job, pods);
    if let Some(message) = true_condition(job, "Failed") {
        let last = own
            .iter()
            .max_by_key(|p| p.metadata.creation_timestamp.as_ref().map(|t| t.0));
        return DeploymentStatus::Failed {
            message: format!("the Job failed: {message}"),
            pod: last.map(|p| p.name_any()),
            image: None,
        };
    }

    let operator_pods = pods
        .iter()
        .filter(|p| is_alive(p) && uses_any_image(p, images));
    let image_failure = own
        .iter()
        .copied()
        .chain(operator_pods.clone())
        .find_map(|p| Some((p, image_error(p)?)));
    if let Some((pod, (reason, message))) = image_failure {
        let message = format!("{}: {message}", pod_with_node(pod));
        return DeploymentStatus::Failed {
            message,
            pod: Some(pod.name_any()),
            image: Some(match reason.as_str() {
                "ErrImageNeverPull" => ImageFailure::NotImported,
                _ => ImageFailure::NotPulled,
            }),
        };
    }

    if let Some((pod, message)) = own.iter().find_map(|p| Some((p, unschedulable_reason(p)?))) {
        return DeploymentStatus::Failed {
            message: format!("pod {} is unschedulable: {message}", pod.name_any()),
            pod: None,
            image: None,
        };
    }

    let all: Vec<&Pod> = operator_pods.collect();
    let waiting: Vec<String> = all
        .iter()
        .filter_map(|pod| describe_waiting_pod(pod, warnings))
        .collect();
    let mut text = format!("{} of {} pods ready", all.len() - waiting.len(), all.len());
    for line in waiting.iter().take(MAX_LISTED_PODS) {
        text.push_str("; ");
        text.push_str(line);
    }
    if waiting.len() > MAX_LISTED_PODS {
        text.push_str("; …");
    }

    DeploymentStatus::InProgress(text)
}

/// Returns a line that describes why a pod is not ready, or `None` if the pod is ready or has
/// succeeded.
fn describe_waiting_pod(pod: &Pod, warnings: &Warnings) -> Option<String> {
    let message = warnings
        .get(&pod.name_any())
        .map_or_default(|message| format!(" ({message})"));
    Some(format!(
        "{}: {}{message}",
        pod_with_node(pod),
        waiting_reason(pod)?
    ))
}

/// The message of the latest Warning Event of each pod, by pod name.
pub type Warnings = BTreeMap<String, String>;

/// Returns the message of the latest of `events` for each pod, by pod name.
pub fn last_warnings(mut events: Vec<Event>) -> Warnings {
    events.sort_by_key(event_time);
    events
        .into_iter()
        .filter_map(|e| Some((e.involved_object.name?, e.message?)))
        .collect()
}

/// Returns the time at which an Event last occurred.
fn event_time(event: &Event) -> Option<jiff::Timestamp> {
    event
        .last_timestamp
        .as_ref()
        .map(|t| t.0)
        .or(event.event_time.as_ref().map(|t| t.0))
}

/// Returns true if an existing deployment Job must be recreated, because the pod template of a Job
/// is immutable. The result is true if the Job has failed, uses an image that is not in `images`,
/// or is incomplete and has a pod that is unschedulable or cannot get its image.
pub fn must_recreate_job(job: &Job, pods: &[Pod], images: &BTreeSet<String>) -> bool {
    let containers = job
        .spec
        .iter()
        .filter_map(|spec| spec.template.spec.as_ref())
        .flat_map(|pod| &pod.containers);
    if containers
        .filter_map(|container| container.image.as_ref())
        .any(|image| !images.contains(image))
    {
        return true;
    }
    true_condition(job, "Complete").is_none()
        && (true_condition(job, "Failed").is_some()
            || own_pods(job, pods)
                .iter()
                .any(|p| image_error(p).is_some() || unschedulable_reason(p).is_some()))
}

/// Returns the pods that use any of `images` and cannot start because an image is unavailable.
pub fn pods_without_image<'a>(pods: &'a [Pod], images: &BTreeSet<String>) -> Vec<&'a Pod> {
    pods.iter()
        .filter(|p| is_alive(p) && uses_any_image(p, images) && image_error(p).is_some())
        .collect()
}

/// Returns true if the pod of an update agent has none of `images`, or cannot get its image.
pub fn has_agent_to_replace(pods: &[Pod], images: &BTreeSet<String>) -> bool {
    let is_agent = |pod: &&Pod| {
        let owners = pod.owner_references();
        is_alive(pod) && owners.iter().any(|o| o.name == names::AGENT_DAEMON_SET)
    };
    pods.iter()
        .filter(is_agent)
        .any(|pod| !uses_any_image(pod, images) || image_error(pod).is_some())
}

/// Applies the rule of `kubectl rollout status`.
fn is_rolled_out(daemon_set: &DaemonSet) -> bool {
    daemon_set.status.as_ref().is_some_and(|status| {
        // The API omits a count of 0.
        let has_all = |count: Option<i32>| count.unwrap_or(0) >= status.desired_number_scheduled;
        status.observed_generation >= daemon_set.metadata.generation
            && has_all(status.updated_number_scheduled)
            && has_all(status.number_available)
    })
}

fn true_condition(job: &Job, kind: &str) -> Option<String> {
    let conditions = job.status.as_ref()?.conditions.as_ref()?;
    let found = conditions
        .iter()
        .find(|c| c.type_ == kind && c.status == "True")?;
    let parts: Vec<&str> = [&found.reason, &found.message]
        .into_iter()
        .flatten()
        .map(String::as_str)
        .filter(|w| !w.is_empty())
        .collect();
    Some(parts.join(": "))
}

fn own_pods<'a>(job: &Job, pods: &'a [Pod]) -> Vec<&'a Pod> {
    let uid = job.uid().unwrap_or_default();
    pods.iter()
        .filter(|p| is_alive(p) && p.owner_references().iter().any(|o| o.uid == uid))
        .collect()
}

fn is_alive(pod: &Pod) -> bool {
    // The pods that a graceful node shutdown has stopped or rejected remain in the API.
    let reason = pod.status.as_ref().and_then(|s| s.reason.as_deref());
    pod.metadata.deletion_timestamp.is_none()
        && !matches!(reason, Some("Terminated" | "NodeShutdown"))
}

fn uses_any_image(pod: &Pod, images: &BTreeSet<String>) -> bool {
    pod.spec.as_ref().is_some_and(|s| {
        s.containers
            .iter()
            .any(|c| c.image.as_ref().is_some_and(|i| images.contains(i)))
    })
}

fn container_statuses(status: &PodStatus) -> impl Iterator<Item = &ContainerStatus> {
    [&status.init_container_statuses, &status.container_statuses]
        .into_iter()
        .flatten()
        .flatten()
}

/// Returns the reason of a container whose image is unavailable, and a message that names the
/// image. Returns `None` if the pod has no such container.
fn image_error(pod: &Pod) -> Option<(String, String)> {
    container_statuses(pod.status.as_ref()?).find_map(|c| {
        let waiting = c.state.as_ref()?.waiting.as_ref()?;
        let reason = waiting
            .reason
            .clone()
            .filter(|r| IMAGE_ERROR_REASONS.contains(&r.as_str()))?;
        let message = waiting
            .message
            .as_ref()
            .map_or_default(|m| format!(": {m}"));
        Some((reason.clone(), format!("{reason} for {}{message}", c.image)))
    })
}

fn unschedulable_reason(pod: &Pod) -> Option<String> {
    let conditions = pod.status.as_ref()?.conditions.as_ref()?;
    let found = conditions.iter().find(|c| {
        c.type_ == "PodScheduled"
            && c.status == "False"
            && c.reason.as_deref() == Some("Unschedulable")
    })?;
    Some(
        found
            .message
            .clone()
            .unwrap_or_else(|| "Unschedulable".into()),
    )
}

/// Returns the reason why a pod is not ready, or `None` if the pod is ready or has succeeded.
fn waiting_reason(pod: &Pod) -> Option<String> {
    let status = pod.status.clone().unwrap_or_default();
    let phase = status.phase.clone().unwrap_or_else(|| "Pending".into());
    if phase == "Succeeded" {
        return None;
    }
    let waiting = container_statuses(&status)
        .find_map(|c| c.state.as_ref()?.waiting.as_ref()?.reason.clone());
    unschedulable_reason(pod)
        .or(waiting)
        .or_else(|| (phase != "Running").then_some(phase))
        .or_else(|| unready_reason(&status))
}

/// Returns the text "not ready" if any container of a pod is not ready.
fn unready_reason(status: &PodStatus) -> Option<String> {
    container_statuses(status)
        .any(|c| !c.ready)
        .then(|| "not ready".to_owned())
}

fn pod_with_node(pod: &Pod) -> String {
    match pod.spec.as_ref().and_then(|s| s.node_name.as_ref()) {
        Some(node) => format!("{} on {node}", pod.name_any()),
        None => pod.name_any(),
    }
}

/// Formats the time until a timeout in whole minutes.
pub fn format_time_left(time: Duration) -> String {
    match time.as_secs() {
        s if s >= 120 => format!("timeout in {}m", s / 60),
        _ => "timeout in less than 2m".into(),
    }
}

/// Returns a description of each node that is not Ready and of each unhealthy etcd member.
pub fn cluster_problems(nodes: &[NodeInfo], members: &[MemberState]) -> Vec<String> {
    let unready = nodes.iter().filter(|n| !n.is_ready()).map(|n| {
        format!(
            "node {} is NotReady: {}",
            n.name,
            n.reason.as_deref().unwrap_or("no reason reported")
        )
    });
    let unhealthy = members.iter().filter(|m| !m.is_healthy());
    unready
        .chain(
            unhealthy.map(|m| format!("etcd member {} ({}) is {}", m.name, m.address, m.health())),
        )
        .collect()
}

/// The nodes in the status of an `UpdateManager`, which a vendor's operator may have written.
#[derive(Default, Deserialize)]
#[serde(default)]
struct ManagerStatus {
    #[serde(deserialize_with = "lenient_list")]
    nodes: Vec<ReportedNode>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct ReportedNode {
    #[serde(deserialize_with = "lenient")]
    id: Option<String>,
}

/// Returns a message that lists the nodes that are missing from the status of an `UpdateManager`.
/// Returns `None` if all nodes have reported.
pub fn unreported_nodes(manager: &Value, nodes: &[String]) -> Option<String> {
    let status: ManagerStatus = status_of(manager);
    let reported: BTreeSet<&str> = status
        .nodes
        .iter()
        .filter_map(|n| n.id.as_deref())
        .collect();

    let missing: Vec<&str> = nodes
        .iter()
        .map(String::as_str)
        .filter(|n| !reported.contains(n))
        .collect();
    // A vendor's operator may use other IDs than the node names, so a matching count is sufficient.
    if missing.is_empty() || reported.len() >= nodes.len() {
        return None;
    }

    Some(format!(
        "{} of {} reported, missing: {}",
        reported.len(),
        config::pluralize(nodes.len(), "node"),
        missing.join(", ")
    ))
}

#[cfg(test)]
mod tests;
