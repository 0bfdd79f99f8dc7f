//! Selects the pods that a drain evicts. This module does no I/O.

use std::collections::BTreeSet;
use std::time::Duration;

use derive_more::Display;
use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::core::v1::{Pod, PodCondition, Taint, Toleration};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, OwnerReference};
use kube::ResourceExt as _;
use system::Clock;

use crate::pods::{MIRROR_ANNOTATION, bypasses_scheduler};

/// The annotation on a pod that a drain has released from its `ReplicaSet`, so that the replacement
/// starts first. The value is the name of the `ReplicaSet`.
pub(super) const RELEASED_FROM: &str = "smartup/released-from";

/// The namespace and name of a pod, displayed as `namespace/name`.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Display)]
#[display("{namespace}/{name}")]
pub struct PodName {
    pub namespace: String,
    pub name: String,
}

impl PodName {
    /// Returns the name of `pod`. A missing part is empty.
    pub fn of_pod(pod: &Pod) -> Self {
        let m = &pod.metadata;
        Self {
            namespace: m.namespace.clone().unwrap_or_default(),
            name: m.name.clone().unwrap_or_default(),
        }
    }
}

/// The reason why a drain leaves a pod on the node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SkipReason {
    /// The drain skips the pod because the pod belongs to a `DaemonSet`, which would immediately
    /// recreate the pod on the same node.
    DaemonSet,
    /// The pod is a static pod. The kubelet runs the pod from a file, and the API only has a mirror
    /// pod.
    Static,
    /// The pod has succeeded or failed. No container is running, and keeping the pod preserves its
    /// logs.
    Finished,
    /// The pod arrived after the cordon, and every replacement could return to the node as well.
    Returned,
    /// The drain skips the pod because the pod has been terminating for longer than
    /// [`DrainRules::skip_wait_for_delete`].
    TerminatingTooLong,
    /// The drain skips the pod because the pod runs the drain itself and is listed in
    /// [`DrainRules::needed`].
    Needed,
    /// The pod is a health probe of the operator, which deletes the pod itself.
    Probe,
    /// The pod stays because of [`DrainRules::keeps_protected_pods`].
    Protected,
}

/// The rules that determine which pods a drain evicts, and how. The names and meanings follow the
/// flags of `kubectl drain`.
#[derive(Debug, Clone)]
#[expect(clippy::struct_excessive_bools, reason = "mirrors the kubectl flags")]
pub struct DrainRules {
    /// If true, pods without a controller are also evicted and are not recreated. If false (the
    /// default), such pods block the drain.
    pub force: bool,
    /// If true (the default), pods with an emptyDir volume are evicted and the volume's data is
    /// lost. If false, such pods block the drain.
    pub delete_empty_dir_data: bool,
    /// If true, pods are deleted instead of evicted, which bypasses every `PodDisruptionBudget`.
    /// Defaults to false.
    pub disable_eviction: bool,
    /// The termination grace period for the pods that a drain evicts, in seconds. `None` (the
    /// default) uses each pod's own grace period.
    pub grace_period_seconds: Option<u32>,
    /// The time after which the drain stops waiting for a terminating pod. `None` (the default)
    /// waits for all pods.
    pub skip_wait_for_delete: Option<SignedDuration>,
    /// A label selector that limits the drain to matching pods. `None` (the default) selects all
    /// pods.
    pub pod_selector: Option<String>,
    /// Pods that are never evicted, because the drain itself runs in these pods. Empty by default.
    pub needed: Vec<PodName>,
    /// Pods that are evicted only after all other evictions have succeeded. Empty by default.
    pub last: Vec<PodName>,
    /// If true (the default), the pods whose eviction is blocked at the start of the drain leave
    /// first, and the pods that no other node can run leave last. If false, all pods leave at once.
    pub is_ordered: bool,
    /// If true, an ordered drain ends before the pods that leave last, and keeps the running Jobs and the
    /// pods with state in an emptyDir volume. Defaults to false.
    pub only_movable: bool,
    /// If true, the only node of a cluster keeps the pods whose `PodDisruptionBudget` would block
    /// the drain, because no replacement can start. Defaults to false.
    pub keeps_protected_pods: bool,
    /// If true (the default), a pod blocks the drain if the API would reject its replacement.
    pub checks_admission: bool,
    /// Pods whose replacement is not checked. Empty by default.
    pub admission_exempt: Vec<PodName>,
    /// The start of a drain that this session resumes. Defaults to `None`.
    pub started_at: Option<Timestamp>,
    /// The cause of a recent failure of the drain. Defaults to `None`.
    pub recent_failure: Option<DrainFailure>,
    /// The maximum time to wait for running Jobs before the first eviction. Defaults to 5 minutes,
    /// because a person waits for the command that drains the node.
    pub job_timeout: Duration,
    /// The time to wait for a replacement that starts before the eviction. Defaults to 150 seconds, a
    /// quarter of the default drain timeout. With `None`, every pod is evicted first.
    pub surge_timeout: Option<Duration>,
    /// The clock that shows how long a pod has been terminating. Defaults to the system clock.
    pub clock: Clock,
}

/// The workloads that kept a drain from finishing after it had evicted a pod that no other node can
/// run. Each entry is the UID of a controller, or of a pod without a controller.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct DrainFailure {
    /// The workloads with a pod whose eviction was rejected.
    pub rejected: BTreeSet<String>,
    /// The workloads with a pod that did not terminate.
    pub terminating: BTreeSet<String>,
}

impl Default for DrainRules {
    fn default() -> Self {
        Self {
            clock: Clock::default(),
            force: false,
            delete_empty_dir_data: true,
            disable_eviction: false,
            grace_period_seconds: None,
            skip_wait_for_delete: None,
            pod_selector: None,
            needed: Vec::new(),
            last: Vec::new(),
            is_ordered: true,
            only_movable: false,
            keeps_protected_pods: false,
            checks_admission: true,
            admission_exempt: Vec::new(),
            started_at: None,
            recent_failure: None,
            job_timeout: Duration::from_secs(300),
            surge_timeout: Some(Duration::from_secs(150)),
        }
    }
}

impl DrainRules {
    /// Limits the wait for Jobs to half of the drain's `timeout`, and the wait for replacements to
    /// a quarter, so that time remains for the evictions.
    #[must_use]
    pub fn within(mut self, timeout: Duration) -> Self {
        self.job_timeout = self.job_timeout.min(timeout / 2);
        self.surge_timeout = self.surge_timeout.and(Some(timeout / 4));
        self
    }
}

/// The reason why a pod blocks a drain. The rules allow neither to evict nor to skip the pod.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Display)]
pub(super) enum DrainBlocker {
    /// The pod blocks the drain because the pod has no controller, so no replacement would be
    /// created on another node.
    #[display("is not managed by a controller")]
    Unmanaged,
    /// The pod blocks the drain because the pod has an emptyDir volume, whose data would be lost.
    #[display("uses an emptyDir volume")]
    EmptyDir,
}

/// The pods of a node, grouped by how a drain handles each pod.
#[derive(Debug, Default, PartialEq)]
pub(super) struct DrainPlan<'a> {
    pub(super) evict: Vec<&'a Pod>,
    /// The pods that are already terminating. The drain only waits for these pods.
    pub(super) terminating: Vec<&'a Pod>,
    pub(super) skipped: Vec<(PodName, SkipReason)>,
    /// The pods that block the drain, because the rules allow neither to evict nor to skip these
    /// pods.
    pub(super) blocked: Vec<(PodName, DrainBlocker)>,
}

/// The maximum length of the name of an object.
const MAX_NAME_BYTES: usize = 253;
const CORDONED: &str = "node.kubernetes.io/unschedulable";

impl<'a> DrainPlan<'a> {
    /// Classifies pods as `kubectl drain` does (`pkg/drain/filters.go` in kubectl). Unlike kubectl,
    /// this function skips finished pods and also handles pods that arrive during the drain.
    /// `initial_uids` contains the UIDs of the pods and of their controllers at the start of the
    /// drain, and is `None` in the first round.
    pub(super) fn decide(
        pods: &'a [Pod],
        initial_uids: Option<&BTreeSet<String>>,
        rules: &DrainRules,
        now: Timestamp,
    ) -> Self {
        let mut plan = Self::default();
        for pod in pods {
            match skip_reason(pod, initial_uids, rules) {
                Some(reason) => plan.skipped.push((PodName::of_pod(pod), reason)),
                None => match &pod.metadata.deletion_timestamp {
                    Some(since)
                        if rules
                            .skip_wait_for_delete
                            .is_some_and(|timeout| now.duration_since(since.0) > timeout) =>
                    {
                        plan.skipped
                            .push((PodName::of_pod(pod), SkipReason::TerminatingTooLong));
                    }
                    Some(_) => plan.terminating.push(pod),
                    None => match drain_blocker(pod, rules) {
                        Some(reason) => plan.blocked.push((PodName::of_pod(pod), reason)),
                        None => plan.evict.push(pod),
                    },
                },
            }
        }
        plan
    }

    /// Returns one message for each pod that blocks the drain.
    pub(super) fn describe_blocked(&self) -> Vec<String> {
        self.blocked
            .iter()
            .map(|(pod, reason)| format!("{pod} {reason}"))
            .collect()
    }

    /// Returns the number of ready pods that the drain must remove. A blocking pod counts as ready.
    pub(super) fn ready_pods(&self) -> usize {
        self.evict
            .iter()
            .chain(&self.terminating)
            .filter(|pod| pod_reports_ready(pod))
            .count()
            + self.blocked.len()
    }
}

fn drain_blocker(pod: &Pod, rules: &DrainRules) -> Option<DrainBlocker> {
    if controller_kind(pod).is_none() && released_from(pod).is_none() && !rules.force {
        Some(DrainBlocker::Unmanaged)
    } else if loses_data(pod) && !rules.delete_empty_dir_data {
        Some(DrainBlocker::EmptyDir)
    } else {
        None
    }
}

fn skip_reason(
    pod: &Pod,
    initial_uids: Option<&BTreeSet<String>>,
    rules: &DrainRules,
) -> Option<SkipReason> {
    let annotations = pod.metadata.annotations.as_ref();
    let is_initial = |uid: &str| initial_uids.is_none_or(|uids| uids.contains(uid));
    let is_late = !is_initial(pod.metadata.uid.as_deref().unwrap_or_default());
    let created_at = pod.creation_timestamp();
    let is_new = rules
        .started_at
        .zip(created_at)
        .is_some_and(|(start, at)| at.0 > start);

    let can_return = bypasses_scheduler(pod) || tolerates_cordon(pod);

    if rules.needed.contains(&PodName::of_pod(pod)) {
        Some(SkipReason::Needed)
    } else if is_probe_pod(pod) {
        Some(SkipReason::Probe)
    } else if annotations.is_some_and(|a| a.contains_key(MIRROR_ANNOTATION)) {
        Some(SkipReason::Static)
    } else if controller_kind(pod) == Some("DaemonSet") {
        Some(SkipReason::DaemonSet)
    } else if is_pod_finished(pod) {
        Some(SkipReason::Finished)
    } else if is_late && is_initial(workload_uid(pod)) || (is_late || is_new) && can_return {
        Some(SkipReason::Returned)
    } else {
        None
    }
}

/// Returns true if the pod has succeeded or failed. No container of such a pod starts again.
pub fn is_pod_finished(pod: &Pod) -> bool {
    let phase = pod.status.as_ref().and_then(|s| s.phase.as_deref());
    matches!(phase, Some("Succeeded" | "Failed"))
}

pub fn controller_of(pod: &Pod) -> Option<&OwnerReference> {
    pod.owner_references()
        .iter()
        .find(|owner| owner.controller == Some(true))
}

/// Returns an owner of `pod` as `KIND NAMESPACE/NAME`. The API accepts any text in an owner reference.
pub(super) fn describe_owner(pod: &Pod, kind: &str, name: &str) -> String {
    let namespace = PodName::of_pod(pod).namespace;
    format!("{kind:.63} {namespace}/{name:.253}").replace(char::is_control, " ")
}

fn controller_kind(pod: &Pod) -> Option<&str> {
    Some(&controller_of(pod)?.kind)
}

/// Returns the UID of the pod's controller, or of the pod itself if it has no controller.
pub(super) fn workload_uid(pod: &Pod) -> &str {
    let own = pod.metadata.uid.as_deref().unwrap_or_default();
    controller_of(pod).map_or(own, |owner| &owner.uid)
}

/// Returns the name of the `ReplicaSet` from which a drain has released `pod`.
pub(super) fn released_from(pod: &Pod) -> Option<&str> {
    // Anyone who can create a pod can set the annotation.
    let name = pod.annotations().get(RELEASED_FROM)?;
    let is_valid = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || "-.".contains(c);
    (name.len() <= MAX_NAME_BYTES && name.contains('-') && name.chars().all(is_valid))
        .then_some(name)
}

fn has_label(pod: &Pod, key: &str, value: &str) -> bool {
    pod.labels().get(key).is_some_and(|found| found == value)
}

pub(super) fn is_operator_pod(pod: &Pod) -> bool {
    has_label(pod, "app.kubernetes.io/name", "smartup-operator")
}

/// Returns true if a label selector of the user can block a drain with this pod. smartup's own pods
/// are exempt, because the update agent has the label that blocks kured.
pub fn can_block_drain(pod: &Pod) -> bool {
    !is_pod_finished(pod) && !is_probe_pod(pod) && !is_operator_pod(pod)
}

/// Returns true if the pod is a health probe of smartup's operator. A probe never blocks a drain.
/// A pod of a workload is not a probe, even with the same label.
fn is_probe_pod(pod: &Pod) -> bool {
    has_label(pod, "app.kubernetes.io/component", "probe")
        && matches!(controller_kind(pod), None | Some("Node"))
}

/// Returns true if an operator may protect `pod` until the other pods have left the node.
///
/// Longhorn does so for its instance managers, which belong to a custom resource. A pod that claims a
/// volume itself, such as a database instance, does not serve the volumes of other pods. The exception
/// is a hotplug pod of `KubeVirt`, which belongs to the pod whose volumes it claims.
pub(super) fn may_serve_other_pods(pod: &Pod) -> bool {
    let mut volumes = pod.spec.iter().flat_map(|s| s.volumes.iter().flatten());

    controller_kind(pod) == Some("Pod")
        || has_custom_owner(&pod.metadata) && volumes.all(|v| v.persistent_volume_claim.is_none())
}

/// Returns true if an object belongs to a custom resource, whose API group must contain a dot.
pub(super) fn has_custom_owner(object: &ObjectMeta) -> bool {
    object
        .owner_references
        .iter()
        .flatten()
        .any(|owner| owner.api_version.contains('.'))
}

/// Returns the name of the pod's node, or `None` if the pod is not scheduled.
pub(super) fn node_of(pod: &Pod) -> Option<&str> {
    pod.spec.as_ref()?.node_name.as_deref()
}

pub fn pod_reports_ready(pod: &Pod) -> bool {
    pod_ready_condition(pod).is_some_and(|condition| condition.status == "True")
}

pub fn pod_ready_condition(pod: &Pod) -> Option<&PodCondition> {
    let conditions = pod.status.as_ref()?.conditions.as_ref()?;
    conditions.iter().find(|c| c.type_ == "Ready")
}

pub(super) fn tolerates_cordon(pod: &Pod) -> bool {
    let cordon = Taint {
        key: CORDONED.into(),
        effect: "NoSchedule".into(),
        ..Taint::default()
    };
    pod.spec
        .iter()
        .flat_map(|spec| spec.tolerations.iter().flatten())
        .any(|toleration| tolerates(toleration, &cordon))
}

pub(super) fn tolerates(t: &Toleration, taint: &Taint) -> bool {
    let [key, value, effect, taint_value] =
        [&t.key, &t.value, &t.effect, &taint.value].map(|s| s.as_deref().unwrap_or_default());
    let matches = match t.operator.as_deref() {
        Some("Exists") => key.is_empty() || key == taint.key,
        _ => key == taint.key && value == taint_value,
    };
    matches && (effect.is_empty() || effect == taint.effect)
}

/// Returns true if the pod has an emptyDir volume, whose data is deleted with the pod.
pub fn loses_data(pod: &Pod) -> bool {
    pod.spec
        .iter()
        .flat_map(|s| s.volumes.iter().flatten())
        .any(|v| v.empty_dir.is_some())
}

/// Returns a message with the likely reason why a terminating pod still exists: its finalizers or
/// its grace period.
pub(super) fn termination_reason(pod: &Pod) -> String {
    let name = PodName::of_pod(pod);
    let grace = pod
        .metadata
        .deletion_grace_period_seconds
        .unwrap_or_default();
    match pod.metadata.finalizers.as_deref() {
        Some(finalizers @ [_, ..]) => format!(
            "{name} is terminating (finalizers: {})",
            finalizers.join(", ")
        ),
        _ => format!("{name} is terminating (grace period {grace}s)"),
    }
}

#[cfg(test)]
pub(super) mod tests;
