//! The record of what worked before a node was disrupted.

use std::collections::BTreeMap;

use jiff::Timestamp;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::finding::{self, Finding};
use super::snapshot::{
    Placement, PodState, Probe, ProbeResult, ResourceFinding, Snapshot, Stability, Workload,
    WorkloadName,
};
use crate::CheckPattern;
use crate::api::schema;

/// State of a node and its workloads before an update.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct Baseline {
    /// Time when the baseline was recorded.
    #[schemars(schema_with = "schema::time_schema")]
    pub at: Time,
    /// Probes that passed.
    pub probes: Vec<Probe>,
    /// Probes that already failed, with their errors. These probes do not verify the update.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub skipped_probes: Option<String>,
    /// Digest of the `NetworkPolicies` that can affect the probes.
    pub network_policies: String,
    /// Taints, bad node conditions and unhealthy resources that already existed.
    pub faults: Vec<String>,
    /// CSI drivers and allocatable extended resources of the node.
    pub capacities: BTreeMap<String, u64>,
    /// Workloads that had ready pods on the node.
    pub workloads: Vec<WorkloadBaseline>,
}

/// State of a workload before an update.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct WorkloadBaseline {
    /// Owner of the pods.
    pub owner: WorkloadName,
    /// Digest of the pod template. Unset if the owner is a custom resource.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub revision: Option<String>,
    /// Names of the ready pods on the node.
    pub pods: Vec<String>,
    /// Desired number of pods.
    pub replicas: usize,
    /// Number of pods on any node that were not ready.
    pub unready: usize,
    /// Creation time of the newest pod. Newer pods count as replacements.
    #[schemars(schema_with = "schema::time_schema")]
    pub newest_pod: Time,
    /// True if a pod had recently restarted or changed its readiness.
    pub flapping: bool,
    /// True if a pod uses a `PersistentVolumeClaim`.
    pub stateful: bool,
}

impl Baseline {
    /// Returns a baseline in which nothing is known to work or to be broken.
    pub fn empty(now: Timestamp) -> Self {
        Self {
            at: Time(now),
            probes: Vec::new(),
            skipped_probes: None,
            network_policies: String::new(),
            faults: Vec::new(),
            capacities: BTreeMap::new(),
            workloads: Vec::new(),
        }
    }

    /// Records what works in `snapshot`.
    ///
    /// # Errors
    /// Returns a description of the checks that have no result, unless `excluded` matches them.
    pub fn record(
        snapshot: &Snapshot,
        excluded: &[CheckPattern],
        now: Timestamp,
    ) -> Result<Self, String> {
        let results = snapshot.probes.as_ref();
        let results = results.ok_or_else(|| Finding::probes_running().to_string())?;

        let mut probes = Vec::new();
        let mut skipped = Vec::new();
        let mut unknown = Vec::new();
        for (probe, result) in results {
            match result {
                ProbeResult::Passed => probes.push(*probe),
                ProbeResult::Unknown(error) if *probe == Probe::PodStart => {
                    unknown.push(Finding::unknown(probe, error));
                }
                // Any other unknown result means that the target of the probe is already down.
                ProbeResult::Failed(error) | ProbeResult::Unknown(error) => {
                    skipped.push(Finding::failed(probe, error));
                }
            }
        }

        let mut faults: Vec<_> = snapshot.node.faults.iter().cloned().collect();
        for resource in &snapshot.resources {
            match resource {
                ResourceFinding::Unhealthy { check, .. } => faults.push(check.clone()),
                ResourceFinding::Unknown { check, message } => {
                    unknown.push(Finding::unknown(check, message));
                }
            }
        }

        unknown.retain(|finding| !finding.is_excluded(excluded));
        skipped.retain(|finding| !finding.is_excluded(excluded));
        if !unknown.is_empty() {
            return Err(finding::describe(&unknown));
        }

        let workloads = snapshot.workloads.iter();
        Ok(Self {
            at: Time(now),
            probes,
            skipped_probes: (!skipped.is_empty()).then(|| finding::describe(&skipped)),
            network_policies: snapshot.network_policies.clone(),
            faults,
            capacities: snapshot.node.capacities.clone(),
            workloads: workloads.filter_map(WorkloadBaseline::record).collect(),
        })
    }

    /// Adds the workloads that have arrived on the node or were redeployed since the baseline was
    /// recorded. The other workloads keep their earlier state, which an installation cannot have
    /// affected.
    pub fn add_workloads(&mut self, workloads: &[Workload]) {
        for current in workloads.iter().filter_map(WorkloadBaseline::record) {
            match self.workloads.iter_mut().find(|w| w.owner == current.owner) {
                Some(known) if known.revision == current.revision => {}
                Some(known) => *known = current,
                None => self.workloads.push(current),
            }
        }
    }
}

impl WorkloadBaseline {
    /// Returns `None` if the workload has no working pod on the node.
    fn record(workload: &Workload) -> Option<Self> {
        let works =
            |pod: &&PodState| pod.unready.is_none() && pod.stability != Stability::CrashLooping;
        let all = || workload.pods.iter();
        let local = all().filter(|pod| pod.placement == Placement::Local);
        let pods: Vec<_> = local.filter(works).map(|pod| pod.name.clone()).collect();
        if pods.is_empty() {
            return None;
        }

        Some(Self {
            owner: workload.name.clone(),
            revision: workload.spec.as_ref().map(|spec| spec.revision.clone()),
            pods,
            replicas: workload.replicas(),
            unready: all().filter(|pod| !works(pod)).count(),
            newest_pod: Time(all().map(|pod| pod.created).max()?),
            stateful: all().any(|pod| pod.has_volume_claim),
            flapping: all().any(|pod| pod.stability != Stability::Steady),
        })
    }
}
