//! Records what works before a node is disrupted.

use jiff::Timestamp;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use updates_api::CheckPattern;
use updates_api::api::{Baseline, Probe, WorkloadBaseline};

use super::problem::{self, Problem};
use super::snapshot::{ProbeResult, Snapshot, Stability, Workload};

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
        let (Some(results), Some(network_policies)) = (&self.probes, &self.network_policies) else {
            return Err(Problem::probes_running().to_string());
        };

        let mut probes = Vec::new();
        let mut skipped = Vec::new();
        let mut unknown = Vec::new();
        for (probe, result) in results {
            match result {
                ProbeResult::Passed => probes.push(*probe),
                ProbeResult::Unknown(error) | ProbeResult::Prevented(error)
                    if *probe == Probe::PodStart =>
                {
                    unknown.push(Problem::unknown(probe, error));
                }
                ProbeResult::Retrying(error) => unknown.push(Problem::unknown(probe, error)),
                // Any other unknown result means that the target of the probe is already down.
                ProbeResult::Failed(error)
                | ProbeResult::Prevented(error)
                | ProbeResult::Unknown(error) => {
                    skipped.push(Problem::unknown(probe, error));
                }
            }
        }

        // The author of a pod chooses the owner's name, and must not be able to prevent a baseline.
        for query in &self.failed_queries {
            let findings = if query.is_transient {
                &mut unknown
            } else {
                &mut skipped
            };
            findings.push(Problem::unknown(&query.name, &query.message));
        }

        unknown.retain(|finding| !finding.is_excluded(excluded));
        skipped.retain(|finding| !finding.is_excluded(excluded));
        if !unknown.is_empty() {
            return Err(problem::describe(&unknown));
        }

        let probes_with = |has_result: fn(&ProbeResult) -> bool| {
            results
                .iter()
                .filter(|(probe, result)| {
                    has_result(result)
                        && !excluded
                            .iter()
                            .any(|pattern| pattern.matches(probe.as_str()))
                })
                .map(|(probe, _)| *probe)
                .collect()
        };
        Ok(Baseline {
            at: Time(now),
            probes,
            failed_probes: probes_with(|result| matches!(result, ProbeResult::Failed(_))),
            skipped_probes: probes_with(|result| {
                matches!(result, ProbeResult::Prevented(_) | ProbeResult::Unknown(_))
            }),
            skipped_checks: (!skipped.is_empty()).then(|| problem::describe(&skipped)),
            network_policies: network_policies.clone(),
            faults: self.node.faults.iter().cloned().collect(),
            reboot_blocked: false,
            capacities: self.node.capacities.clone(),
            workloads: self
                .workloads
                .iter()
                .filter_map(record_workload)
                .filter(|workload| !workload.pods.is_empty())
                .collect(),
            applications: self
                .workloads
                .iter()
                .filter(|workload| super::workloads::is_down(workload))
                .map(|workload| workload.name.clone())
                .filter(|name| self.failing_pods.iter().any(|(owner, _)| owner == name))
                .collect(),
        })
    }
}

/// Returns `None` if the workload has no pod.
pub(crate) fn record_workload(workload: &Workload) -> Option<WorkloadBaseline> {
    let (working, broken): (Vec<_>, Vec<_>) = workload.local_pods().partition(|pod| pod.works());

    let all = || workload.pods.iter();
    Some(WorkloadBaseline {
        owner: workload.name.clone(),
        revision: workload.revision().cloned(),
        pods: working.iter().map(|pod| pod.name.clone()).collect(),
        replicas: workload.replicas(),
        unready: workload.replicas().saturating_sub(workload.working_pods()),
        local_unready: broken.len(),
        newest_pod: Time(all().map(|pod| pod.created).max()?),
        startup_seconds: all()
            .filter(|pod| pod.works())
            .map(|pod| pod.startup.duration_seconds)
            .max()
            .unwrap_or(0),
        has_volume: all().any(|pod| pod.startup.has_writable_volume),
        flapping: all().any(|pod| pod.stability != Stability::Steady),
    })
}
