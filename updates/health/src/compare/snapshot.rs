//! The state of a node and its workloads at one point in time.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use updates_api::api::{Baseline, Probe, WorkloadName};

/// Time for which a pod must stay ready. A container without a readiness probe is ready until it
/// exits. The kubelet's first restart backoff is also 10 s.
pub(super) const MIN_READY: Duration = Duration::from_secs(10);

/// One observation of a node and of the workloads that use the node.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Snapshot {
    pub node: NodeState,
    /// Results of the latest probe pods. `None` until the first probe pods have finished.
    pub probes: Option<ProbeResults>,
    /// Digest of the `NetworkPolicies` that can affect the probes. A changed policy only explains a
    /// failed probe, so the digest is `None` unless a probe has failed or the snapshot is a baseline.
    /// The digest is also `None` if the policies are unreadable.
    pub network_policies: Option<String>,
    /// Workloads that have pods on the node, or had pods there in the baseline. A deleted workload
    /// is absent.
    pub workloads: Vec<Workload>,
    /// Pods on the node that have failed for longer than `timeouts.workloads`, each with its workload.
    pub failing_pods: Vec<(WorkloadName, PodState)>,
    /// Workloads without a ready pod on any node, apart from slow starts and from recent failures.
    pub outages: Vec<WorkloadName>,
    /// Workloads whose state is unknown.
    pub failed_queries: Vec<FailedQuery>,
    /// True if the update changes the node in ways that are reverted only with the uncordon:
    /// through hooks or `hooks.nodeMetadata.during`.
    pub has_hooks: bool,
}

impl Snapshot {
    pub(crate) fn has_failed_probe(&self) -> bool {
        let mut results = self.probes.iter().flat_map(BTreeMap::values);
        results.any(|result| matches!(result, ProbeResult::Failed(_)))
    }

    /// Returns true unless the `NetworkPolicies` are known to equal those of `baseline`.
    pub(crate) fn may_have_new_policies(&self, baseline: &Baseline) -> bool {
        self.network_policies.as_ref() != Some(&baseline.network_policies)
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FailedQuery {
    pub name: WorkloadName,
    pub message: String,
    /// True if a later query can succeed.
    pub is_transient: bool,
}

/// The properties of a node that pods depend on. The keys are check names.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct NodeState {
    /// Taints (`taint/KEY`) and bad conditions (`condition/TYPE`).
    pub faults: BTreeSet<String>,
    /// Allocatable extended resources (`resource/NAME`), and CSI drivers (`csi-driver/NAME`) with
    /// the amount 1.
    pub capacities: BTreeMap<String, u64>,
    pub cordoned: bool,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum ProbeResult {
    Passed,
    Failed(String),
    /// The probe failed with this error, but not yet in enough consecutive rounds.
    Retrying(String),
    /// The probe could not run, because a component that the probe needs has failed with this error.
    Prevented(String),
    /// The probe proves nothing about the node, for this reason.
    Unknown(String),
}

/// Results of one round of probes. A probe without a target, such as a ready peer, is absent.
pub type ProbeResults = BTreeMap<Probe, ProbeResult>;

/// A workload with its pods. For a `DaemonSet`, only the observed node counts.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Workload {
    pub name: WorkloadName,
    /// Desired state. `None` if the owner is a custom resource, whose schema is unknown.
    pub spec: Option<WorkloadSpec>,
    /// Pods that are neither finished nor terminating.
    pub pods: Vec<PodState>,
}

impl Workload {
    /// Returns the desired number of pods, or the current number for a custom owner.
    pub(crate) fn replicas(&self) -> usize {
        self.spec.as_ref().map_or(self.pods.len(), |s| s.replicas)
    }

    /// Returns the digest of the pod template, or `None` for a custom owner.
    pub(crate) fn revision(&self) -> Option<&String> {
        self.spec.as_ref().map(|spec| &spec.revision)
    }

    pub(crate) fn local_pods(&self) -> impl Iterator<Item = &PodState> {
        self.pods.iter().filter(|p| p.placement == Placement::Local)
    }

    pub(crate) fn working_pods(&self) -> usize {
        self.pods.iter().filter(|pod| pod.works()).count()
    }

    /// Describes the missing pods if fewer than `before` pods have settled. A workload needs no more
    /// pods than it desires.
    pub(crate) fn shortfall(&self, before: usize) -> Option<String> {
        let required = before.min(self.spec.as_ref().map_or(usize::MAX, |s| s.replicas));
        let (settled, others): (Vec<_>, Vec<_>) =
            self.pods.iter().partition(|p| p.works() && p.is_settled);
        if settled.len() >= required {
            return None;
        }

        let newest = others.into_iter().max_by_key(|pod| pod.created);
        let cause = newest.map_or("a pod has not been replaced".into(), PodState::describe);
        Some(format!(
            "{} of {required} pods are ready, and {cause}",
            settled.len()
        ))
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WorkloadSpec {
    pub replicas: usize,
    /// Opaque value that changes if the workload is redeployed or recreated.
    pub revision: String,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PodState {
    pub name: String,
    pub uid: String,
    /// Creation time, by the clock of the API server.
    pub created: Timestamp,
    /// Location of the pod relative to the observed node.
    pub placement: Placement,
    /// Name of the pod's node, or `None` if the pod is not scheduled.
    pub node: Option<String>,
    /// Reason why the pod is not ready, e.g. `CrashLoopBackOff`. `None` if the pod is ready.
    pub unready: Option<String>,
    /// True if a container is still within the time that its startup probe allows.
    pub is_starting: bool,
    /// True if the readiness of the pod has not changed for 10 seconds.
    pub is_settled: bool,
    pub restarts: i32,
    /// Start of the container that has run for the longest time, by the clock of the node.
    pub running_since: Option<Timestamp>,
    pub stability: Stability,
    /// Time that the pod's probes need to detect a failure, in seconds.
    pub detection_seconds: u32,
    /// The same time for the readiness probes alone.
    pub readiness_seconds: u32,
    pub startup: super::Startup,
}

impl PodState {
    /// Returns true if the pod is ready, and is not in a crash loop.
    pub(crate) fn works(&self) -> bool {
        self.unready.is_none() && self.stability != Stability::CrashLooping
    }

    /// Describes why the pod does not count as ready.
    pub(crate) fn describe(&self) -> String {
        let name = &self.name;
        match &self.unready {
            Some(reason) => format!("pod {name} is not ready ({reason})"),
            None if self.works() => {
                let seconds = MIN_READY.as_secs();
                format!("pod {name} has been ready for less than {seconds} s")
            }
            None => format!("pod {name} is not ready (restarting)"),
        }
    }
}

/// Location of a pod relative to the observed node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Placement {
    Local,
    Remote,
    Unscheduled,
}

/// Recent history of a pod, ordered from best to worst.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Stability {
    /// The pod shows no sign of a recent failure.
    Steady,
    /// The pod has recently restarted or changed its readiness.
    Flapping,
    /// A container exits repeatedly soon after its start.
    CrashLooping,
}
