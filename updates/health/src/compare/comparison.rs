//! Compares a series of snapshots with the baseline.

use std::time::Duration;

use updates_api::api::{Baseline, Probe, WorkloadBaseline, WorkloadName};
use updates_api::{CheckPattern, Fault, HealthResult};

use super::problem::{self, Problem, Severity};
use super::snapshot::{ProbeResult, Snapshot, Workload};
use super::workloads::{self, PodHistory};

/// Time for which checks must fail before the result is a failure. The caller's timeout can expire
/// during an API outage or a long wait, and a single bad sample must not fail the update then.
/// A network probe reports a failure only after several rounds, and needs no further delay.
const MIN_FAILURE: Duration = Duration::from_secs(30);
/// Time without a failed check after which earlier failures are forgotten. A crashing pod can be
/// ready for a minute between two failures.
const FAILURE_TTL: Duration = Duration::from_secs(90);
/// Time after which the checks that may depend on the uncordon no longer prevent the uncordon.
const DEFERRAL_DELAY: Duration = Duration::from_secs(90);
/// The check that shows a full disk, which is the host's own problem.
const DISK_PRESSURE: &str = "condition/DiskPressure";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Scope {
    /// The checks before the uncordon: probes, taints, conditions, CSI drivers, extended resources
    /// and `DaemonSets`.
    Node,
    /// The checks of `Node` for a `Broken` node, which must show its repair without an uncordon.
    Repair,
    /// The checks after the uncordon: all node checks, and the pods on the node.
    Workloads,
    /// All checks, including the pods on other nodes, which never
    /// give [`HealthResult::Failed`]. For a caller that does not protect them during later disruptions.
    Cluster,
}

/// An uninterrupted comparison with a baseline. Start a new comparison after an API outage or a
/// restart. Starting again only extends the observation.
#[derive(Debug, Clone)]
pub struct Comparison {
    scope: Scope,
    history: PodHistory,
    /// Times of the first and the latest of the recent failures.
    failing: Option<(Duration, Duration)>,
}

impl Comparison {
    /// Starts a comparison. A healthy pod is watched for at most half of `timeout`, so that the
    /// comparison passes before the caller's deadline.
    pub fn new(scope: Scope, timeout: Duration) -> Self {
        Self {
            scope,
            history: PodHistory::new(timeout / 2),
            failing: None,
        }
    }

    /// Declares that the node has rebooted since `baseline`. The pods that the reboot has restarted, such as
    /// static pods, then need no time for their liveness probes.
    pub fn note_reboot(&mut self, baseline: &Baseline) {
        self.history.rebooted_after = Some(baseline.at.0);
    }

    /// Adds a snapshot that was taken `elapsed` after the first snapshot, and returns the result.
    /// Checks that match `excluded` are ignored.
    pub fn observe(
        &mut self,
        baseline: &Baseline,
        snapshot: &Snapshot,
        excluded: &[CheckPattern],
        elapsed: Duration,
    ) -> HealthResult {
        self.history.observe(&snapshot.workloads, elapsed);

        let mut findings = match self.scope {
            Scope::Node | Scope::Repair => before_uncordon(baseline, snapshot, self.scope, elapsed),
            Scope::Workloads | Scope::Cluster => self.after_uncordon(baseline, snapshot, elapsed),
        };
        findings.retain(|finding| !finding.is_excluded(excluded));

        // The kubelet evicts and rejects pods on a full disk, which explains the other findings.
        if findings.iter().any(|f| f.check == DISK_PRESSURE) {
            findings = vec![Problem::unknown(
                DISK_PRESSURE,
                "free disk space on the host",
            )];
        }

        // A node can return to service despite a failed `DaemonSet`, which must therefore hide no other
        // problem. Only a `Broken` node has no deadline, and can also wait for the checks that still run.
        let precedes_daemon_sets = |finding: &Problem| match self.scope {
            Scope::Repair => !finding.is_failed_daemon_set(),
            Scope::Node => finding.severity == Severity::Unknown,
            Scope::Workloads | Scope::Cluster => false,
        };
        if findings.iter().any(precedes_daemon_sets) {
            findings.retain(|finding| !finding.is_failed_daemon_set());
        }

        let Some(severity) = findings.iter().map(|finding| finding.severity).min() else {
            return HealthResult::Passed;
        };
        findings.retain(|finding| finding.severity == severity);
        let checks = problem::failed_checks(&findings);
        match severity {
            Severity::Failed(fault)
                if fault == Fault::Network || self.record_failure(elapsed) >= MIN_FAILURE =>
            {
                HealthResult::Failed(fault, checks)
            }
            Severity::Failed(_) | Severity::Waiting => HealthResult::Waiting(checks.message),
            Severity::Unknown => HealthResult::Unknown(checks),
        }
    }

    /// Records a failed check, and returns the time since the failures started.
    fn record_failure(&mut self, elapsed: Duration) -> Duration {
        let recent = self
            .failing
            .filter(|(_, latest)| elapsed <= *latest + FAILURE_TTL);
        let first = recent.map_or(elapsed, |(first, _)| first);
        self.failing = Some((first, elapsed));
        elapsed.saturating_sub(first)
    }

    fn after_uncordon(
        &self,
        baseline: &Baseline,
        snapshot: &Snapshot,
        elapsed: Duration,
    ) -> Vec<Problem> {
        let mut findings = check_probes(baseline, snapshot);
        findings.extend(check_node(baseline, snapshot));
        findings.extend(check_queries(snapshot, |_| true));

        let workloads = remaining_workloads(baseline, snapshot).filter(|(_, now)| {
            !(snapshot.node.cordoned
                && workloads::is_serving_dns(now)
                && now.local_pods().next().is_none())
        });
        for (before, now) in workloads {
            findings.extend(self.history.check_local_pods(before, now, elapsed));
            if self.scope == Scope::Cluster && !now.name.is_daemon_set() {
                findings.extend(self.history.check_all_pods(before, now, elapsed));
            }
        }
        findings
    }
}

fn before_uncordon(
    baseline: &Baseline,
    snapshot: &Snapshot,
    scope: Scope,
    elapsed: Duration,
) -> Vec<Problem> {
    let workloads = || remaining_workloads(baseline, snapshot);
    let mut findings = check_probes(baseline, snapshot);

    let mut others = check_node(baseline, snapshot);
    let daemon_sets = workloads().filter(|(_, now)| now.name.is_daemon_set());
    others.extend(daemon_sets.filter_map(|(before, now)| workloads::check_ready(before, now)));
    others.extend(check_queries(snapshot, WorkloadName::is_daemon_set));

    // A pod that can only return to this node may provide DNS, an admission webhook, or a service
    // that a DaemonSet needs. All checks run again after the uncordon.
    let has_stranded_pod = snapshot.has_stranded_pod(baseline);
    let may_be_broken = scope == Scope::Repair && snapshot.has_failed_probe();
    if snapshot.node.cordoned && has_stranded_pod && !may_be_broken {
        findings.retain(|finding| finding.severity != Severity::Unknown);
    }
    if snapshot.node.cordoned
        && (has_stranded_pod || snapshot.has_hooks)
        && elapsed >= DEFERRAL_DELAY
    {
        others.retain(|finding| {
            finding.check.starts_with("condition/")
                || scope == Scope::Repair && !finding.is_failed_daemon_set()
        });
    }

    findings.extend(others);
    findings
}

impl Snapshot {
    /// Returns true if an evicted pod waits for the uncordon of the node.
    pub(crate) fn has_stranded_pod(&self, baseline: &Baseline) -> bool {
        remaining_workloads(baseline, self).any(|(before, now)| {
            workloads::has_unscheduled_pod(before, now) && !workloads::is_serving_dns(now)
        })
    }
}

/// Returns the workloads of the baseline that still exist, each with its current state.
pub(super) fn remaining_workloads<'a>(
    baseline: &'a Baseline,
    snapshot: &'a Snapshot,
) -> impl Iterator<Item = (&'a WorkloadBaseline, &'a Workload)> {
    baseline.workloads.iter().filter_map(|before| {
        let now = snapshot.workloads.iter().find(|w| w.name == before.owner)?;
        Some((before, now))
    })
}

fn check_probes(baseline: &Baseline, snapshot: &Snapshot) -> Vec<Problem> {
    let Some(results) = &snapshot.probes else {
        return vec![Problem::probes_running()];
    };

    let has_new_policies = snapshot.may_have_new_policies(baseline);
    // The drain can have evicted the only pod of an admission webhook or of the cluster DNS.
    let has_evicted_service = remaining_workloads(baseline, snapshot)
        .any(|(before, now)| workloads::is_down_after_eviction(before, now));

    baseline
        .probes
        .iter()
        .filter_map(|probe| {
            Some(match results.get(probe)? {
                ProbeResult::Passed => return None,
                ProbeResult::Retrying(error) => Problem::waiting(probe, error),
                ProbeResult::Unknown(error) => Problem::unknown(probe, error),
                ProbeResult::Prevented(error) if probe.is_external() => {
                    Problem::failed(Fault::Probe, probe, error)
                }
                ProbeResult::Prevented(error) if has_evicted_service => {
                    Problem::unknown(probe, error)
                }
                ProbeResult::Prevented(error) => Problem::failed(Fault::Component, probe, error),
                ProbeResult::Failed(error) if *probe == Probe::PodStart => {
                    Problem::failed(Fault::Component, probe, error)
                }
                ProbeResult::Failed(error)
                    if matches!(probe, Probe::SubPath | Probe::PodStop | Probe::HostDns) =>
                {
                    Problem::failed(Fault::Probe, probe, error)
                }
                ProbeResult::Failed(error) if has_new_policies => Problem::unknown(
                    probe,
                    format!("a NetworkPolicy may have changed, and {error}"),
                ),
                ProbeResult::Failed(error)
                    if matches!(probe, Probe::NewService | Probe::UpstreamDns) =>
                {
                    Problem::failed(Fault::Probe, probe, error)
                }
                ProbeResult::Failed(error) => Problem::failed(Fault::Network, probe, error),
            })
        })
        .collect()
}

fn check_queries(snapshot: &Snapshot, includes: fn(&WorkloadName) -> bool) -> Vec<Problem> {
    snapshot
        .failed_queries
        .iter()
        .filter(|query| includes(&query.name))
        .map(|query| Problem::unknown(&query.name, &query.message))
        .collect()
}

pub(super) fn check_node(baseline: &Baseline, snapshot: &Snapshot) -> Vec<Problem> {
    let new_faults = snapshot
        .node
        .faults
        .iter()
        .filter(|fault| !baseline.faults.contains(fault))
        .map(|fault| {
            Problem::failed(
                Fault::Component,
                fault,
                "the node did not report this problem before",
            )
        });

    let losses = baseline.capacities.iter().filter_map(|(check, before)| {
        let detail = match snapshot.node.capacities.get(check) {
            Some(now) if now >= before => return None,
            Some(now) => format!("the node provides {now} instead of {before}"),
            None => "no longer available on the node".into(),
        };
        Some(Problem::failed(Fault::Driver, check, detail))
    });
    new_faults.chain(losses).collect()
}
