//! Records what works before a node is disrupted.

use jiff::Timestamp;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use updates_api::CheckPattern;
use updates_api::api::{Baseline, Probe, WorkloadBaseline};

use super::finding::{self, Finding};
use super::snapshot::{
    Placement, PodState, ProbeResult, ResourceFinding, Snapshot, Stability, Workload,
};

impl Snapshot {
    /// Records what works in this snapshot.
    ///
    /// # Errors
    /// Returns a description of the checks that have no result, unless `excluded` matches them.
    pub fn to_baseline(
        &self,
        excluded: &[CheckPattern],
        now: Timestamp,
    ) -> Result<Baseline, String> {
        let results = self.probes.as_ref();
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
                    skipped.push(Finding::unknown(probe, error));
                }
            }
        }

        let mut faults: Vec<_> = self.node.faults.iter().cloned().collect();
        for resource in &self.resources {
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

        let workloads = self.workloads.iter();
        Ok(Baseline {
            at: Time(now),
            probes,
            skipped_probes: (!skipped.is_empty()).then(|| finding::describe(&skipped)),
            network_policies: self.network_policies.clone(),
            faults,
            capacities: self.node.capacities.clone(),
            workloads: workloads.filter_map(record_workload).collect(),
        })
    }
}

/// Adds the workloads that have arrived on the node or were redeployed since the baseline was
/// recorded. The other workloads keep their earlier state, which an installation cannot have
/// affected.
pub fn add_workloads(baseline: &mut Baseline, workloads: &[Workload]) {
    for current in workloads.iter().filter_map(record_workload) {
        match baseline
            .workloads
            .iter_mut()
            .find(|w| w.owner == current.owner)
        {
            Some(known) if known.revision == current.revision => {}
            Some(known) => *known = current,
            None => baseline.workloads.push(current),
        }
    }
}

/// Returns `None` if the workload has no working pod on the node.
fn record_workload(workload: &Workload) -> Option<WorkloadBaseline> {
    let works = |pod: &&PodState| pod.unready.is_none() && pod.stability != Stability::CrashLooping;
    let all = || workload.pods.iter();
    let local = all().filter(|pod| pod.placement == Placement::Local);
    let pods: Vec<_> = local.filter(works).map(|pod| pod.name.clone()).collect();
    if pods.is_empty() {
        return None;
    }

    Some(WorkloadBaseline {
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
