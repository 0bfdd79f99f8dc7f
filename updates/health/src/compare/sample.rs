//! Decides what one sample of a watch shows. A node that serves changes for many reasons, so only the
//! probes count against its update.

use updates_api::api::{Baseline, Probe};
use updates_api::{CheckPattern, SampleResult};

use super::comparison::{check_node, remaining_workloads};
use super::problem::{self, Problem};
use super::{ProbeResult, ProbeResults, Snapshot, workloads};

/// The conditions under which the kubelet rejects, evicts or starves a probe pod.
const PRESSURES: [&str; 3] = [
    "condition/DiskPressure",
    "condition/MemoryPressure",
    "condition/PIDPressure",
];

/// Returns `None` while a failure needs more rounds. `control` has the results of another node, and
/// `references` is the number of known nodes without the update.
pub(crate) fn sample_result(
    baseline: &Baseline,
    snapshot: &Snapshot,
    control: &ProbeResults,
    references: usize,
    excluded: &[CheckPattern],
) -> Option<SampleResult> {
    let is_explained = |probe: Probe| {
        let uses_network = !matches!(
            probe,
            Probe::PodStart | Probe::PodStop | Probe::SubPath | Probe::HostDns
        );
        uses_network && snapshot.may_have_new_policies(baseline)
            || PRESSURES
                .iter()
                .any(|condition| snapshot.node.faults.contains(*condition))
    };

    // An updated node without a pod network is no comparison, because only that node reaches its own DNS pod.
    let probes = snapshot.probes.as_ref()?;
    let pods = control.get(&Probe::Pods).or(probes.get(&Probe::Pods));
    let is_split = references == 0
        && matches!(
            pods,
            Some(ProbeResult::Failed(_) | ProbeResult::Retrying(_))
        );

    let (mut failed, mut uncompared, mut unknown) = (Vec::new(), Vec::new(), Vec::new());
    let (mut earlier, mut is_retrying) = (Vec::new(), false);
    for (probe, result) in probes {
        // The pod network between other nodes involves two of them.
        let (other, required) = match probe {
            Probe::Pods | Probe::Inbound => (control.get(&Probe::Pods), 2),
            _ => (control.get(probe), 1),
        };
        let passes_elsewhere = other == Some(&ProbeResult::Passed) && !is_split;

        let (findings, error) = match result {
            ProbeResult::Passed => continue,
            ProbeResult::Retrying(_) => {
                is_retrying = true;
                continue;
            }
            // Such a failure says nothing about the update.
            ProbeResult::Failed(error)
            | ProbeResult::Prevented(error)
            | ProbeResult::Unknown(error)
                if baseline.failed_probes.contains(probe) =>
            {
                earlier.push(Problem::unknown(
                    probe,
                    format!("{error}, as before the update"),
                ));
                continue;
            }
            ProbeResult::Failed(error) if is_explained(*probe) => (&mut unknown, error),
            ProbeResult::Failed(error) if passes_elsewhere => (&mut failed, error),
            ProbeResult::Prevented(error) if passes_elsewhere && probe.is_external() => {
                (&mut failed, error)
            }
            // The name servers are outside the cluster, so their failure on all nodes only calls a person.
            ProbeResult::Failed(error) if references < required && !probe.is_external() => {
                (&mut uncompared, error)
            }
            ProbeResult::Failed(error)
            | ProbeResult::Prevented(error)
            | ProbeResult::Unknown(error) => (&mut unknown, error),
        };
        findings.push(Problem::unknown(probe, error));
    }

    let describe = |mut findings: Vec<Problem>| {
        findings.retain(|finding| !finding.is_excluded(excluded));
        (!findings.is_empty()).then(|| problem::failed_checks(&findings))
    };
    Some(
        match (describe(failed), describe(uncompared), describe(unknown)) {
            (Some(checks), ..) => SampleResult::Failed(checks),
            (None, Some(checks), _) => SampleResult::Uncompared(checks),
            _ if is_retrying => return None,
            (None, None, Some(checks)) => SampleResult::Unknown(checks.message),
            (None, None, None) => {
                earlier.extend(other_findings(baseline, snapshot));
                SampleResult::Passed(describe(earlier).map(|checks| checks.message))
            }
        },
    )
}

/// Returns the failures that are only reported: those of the Node, its `DaemonSets` and its applications.
fn other_findings(baseline: &Baseline, snapshot: &Snapshot) -> Vec<Problem> {
    let mut findings = check_node(baseline, snapshot);
    findings.extend(
        remaining_workloads(baseline, snapshot)
            .filter_map(|(before, now)| workloads::check_ready(before, now)),
    );

    let failing = snapshot.failing_pods.iter().filter(|(owner, pod)| {
        !owner.is_daemon_set() && pod.startup.failing_since >= Some(baseline.at.0)
    });
    for (owner, pod) in failing.clone() {
        findings.push(Problem::unknown(owner, pod.describe()));
    }

    // A drain can have moved a workload to a node that is not watched.
    for name in &snapshot.outages {
        if baseline.applications.contains(name) && failing.clone().all(|(owner, _)| owner != name) {
            findings.push(Problem::unknown(name, "no pod is ready"));
        }
    }
    findings
}
