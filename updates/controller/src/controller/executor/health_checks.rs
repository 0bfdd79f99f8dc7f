//! Runs the health gates of the nodes that are being updated, and caches their results.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::StreamExt as _;
use tokio::time::Instant;

use updates_api::api::{Baseline, Probe, UpdateManagerSpec, UpdateTransaction};
use updates_api::api::{Watch, Work};
use updates_api::{FailedChecks, HealthResult};
use updates_health::HealthGate;
use updates_health::compare::Scope;
use updates_runtime::ClusterClients;

/// The time for which the planner may use a result.
const RESULT_TTL: Duration = Duration::from_secs(20);

/// The health checks in progress, by node name.
#[derive(Default)]
pub(super) struct HealthChecks(BTreeMap<String, NodeCheck>);

struct NodeCheck {
    gate: HealthGate,
    at: Instant,
    baseline: Option<Baseline>,
    result: Option<HealthResult>,
}

impl HealthChecks {
    pub(super) fn baseline(&self, node: &str) -> Option<&Baseline> {
        self.fresh(node)?.baseline.as_ref()
    }

    pub(super) fn result(&self, node: &str) -> Option<&HealthResult> {
        self.fresh(node)?.result.as_ref()
    }

    fn fresh(&self, node: &str) -> Option<&NodeCheck> {
        self.0
            .get(node)
            .filter(|check| check.at.elapsed() < RESULT_TTL)
    }

    /// Ends the checks of the nodes for which `keep` returns false.
    pub(super) fn retain(&mut self, keep: impl Fn(&String) -> bool) {
        for (node, check) in std::mem::take(&mut self.0) {
            if keep(&node) {
                self.0.insert(node, check);
            } else {
                tokio::spawn(check.gate.close());
            }
        }
    }

    /// Observes each node once. `first_gate` returns the gate for a node that has none yet. Calls `beat` after
    /// each node. Returns true if a node has a new baseline, or passes its checks and did not pass them before.
    pub(super) async fn observe(
        &mut self,
        mut first_gate: impl FnMut(&str) -> HealthGate,
        spec: &UpdateManagerSpec,
        nodes: Vec<(&str, &UpdateTransaction, Option<&Watch>)>,
        beat: impl Fn(),
    ) -> bool {
        let passed_before = self.passed_nodes();
        let checks = nodes.into_iter().map(|(node, transaction, watch)| {
            let gate = match self.0.remove(node) {
                Some(check) => check.gate,
                None => first_gate(node),
            };
            async move {
                (
                    node.to_owned(),
                    observe_node(gate, spec, transaction, watch).await,
                )
            }
        });

        let checks: Vec<_> = super::run_on_nodes(checks, beat).collect().await;
        self.0.extend(checks);
        !self.passed_nodes().is_subset(&passed_before)
    }

    fn passed_nodes(&self) -> BTreeSet<String> {
        self.0
            .iter()
            .filter(|(_, check)| {
                check.baseline.is_some() || check.result == Some(HealthResult::Passed)
            })
            .map(|(node, _)| node.clone())
            .collect()
    }
}

pub(super) fn new_gate(clients: &ClusterClients, node: &str) -> HealthGate {
    HealthGate::new(
        clients.request_client.clone(),
        clients.clock.clone(),
        node,
        None,
    )
    .with_pod_client(clients.watch_client.clone())
}

async fn observe_node(
    mut gate: HealthGate,
    spec: &UpdateManagerSpec,
    transaction: &UpdateTransaction,
    watch: Option<&Watch>,
) -> NodeCheck {
    let scope = if transaction.phase() == updates_api::api::Phase::Recovering {
        Scope::Workloads
    } else if transaction.is_broken() {
        Scope::Repair
    } else {
        Scope::Node
    };
    // An experiment, and a node that has failed a check, need all probes before the uncordon.
    let is_first_attempt = transaction.work != Work::Trial
        && matches!(transaction.periods.as_slice(), [period] if period.seconds_until_failure.is_none());
    gate.prefer_uncordon(scope == Scope::Node && is_first_attempt && transaction.failure.is_none());
    gate.set_rebooted(
        transaction
            .periods
            .last()
            .is_some_and(|period| period.booted),
    );

    let (baseline, result) = match &transaction.baseline {
        Some(baseline) => (None, Some(gate.compare(spec, baseline, scope).await)),
        None => match record_baseline(&mut gate, spec, transaction, watch).await {
            Ok(baseline) => match pod_start_failure(&baseline, spec, transaction) {
                Some(message) => (
                    None,
                    Some(HealthResult::Unknown(FailedChecks::unnamed(message))),
                ),
                None => (Some(baseline), None),
            },
            Err(checks) => (
                None,
                Some(HealthResult::Unknown(FailedChecks::unnamed(checks))),
            ),
        },
    };

    NodeCheck {
        gate,
        at: Instant::now(),
        baseline,
        result,
    }
}

/// The response to a failed watch requires the probes that had passed before the update.
async fn record_baseline(
    gate: &mut HealthGate,
    spec: &UpdateManagerSpec,
    transaction: &UpdateTransaction,
    watch: Option<&Watch>,
) -> Result<Baseline, String> {
    match (transaction.work, watch) {
        (
            Work::Rollback | Work::Check,
            Some(Watch {
                has_failed: true,
                baseline: Some(earlier),
                ..
            }),
        ) if transaction.request.is_none() => gate.renew_baseline(spec, earlier).await,
        _ => gate.record_baseline(spec).await,
    }
}

/// Returns the reason why an update must not start if no probe pod starts, because no network check
/// could verify the update. A rollback or an administrator's request may be the repair, and starts anyway.
fn pod_start_failure(
    baseline: &Baseline,
    spec: &UpdateManagerSpec,
    transaction: &UpdateTransaction,
) -> Option<String> {
    let may_start = baseline.probes.contains(&Probe::PodStart)
        || updates_health::excludes_probes(spec)
        || matches!(transaction.work, Work::Rollback | Work::Check)
        || transaction.request.is_some();
    if may_start {
        return None;
    }

    let errors = baseline.skipped_checks.as_ref()?;
    Some(format!(
        "{errors}. Remove that cause. As a last resort, add {} to healthChecks.excluded, which \
         turns off the probes on all nodes",
        Probe::PodStart
    ))
}

#[cfg(test)]
mod tests {
    use jiff::Timestamp;
    use kubernetes_fake_api::FakeApi;
    use serde_json::json;

    use super::*;

    #[test]
    fn an_update_needs_a_probe_pod_unless_the_check_is_excluded() {
        let start = Timestamp::UNIX_EPOCH;
        let transaction = json!({ "id": "0123456789abcdef", "reboot": "never", "phase": "Checking", "since": start, "startedAt": start });
        let transaction = serde_json::from_value(transaction).unwrap();
        let starts = |probes: &[Probe], excluded: &[&str]| {
            let baseline = Baseline {
                probes: probes.into(),
                skipped_checks: Some("an error".into()),
                ..Baseline::empty(start)
            };
            let spec = serde_json::from_value(json!({ "healthChecks": { "excluded": excluded } }))
                .unwrap();
            pod_start_failure(&baseline, &spec, &transaction).is_none()
        };

        assert!(!starts(&[Probe::Inbound], &["network/*"]));
        assert!(starts(&[Probe::PodStart], &[]));
        assert!(starts(&[], &["pod-start"]));
    }

    #[tokio::test]
    async fn a_passed_check_is_new_only_once() {
        let api = FakeApi::default();
        api.put("/api/v1/nodes/h1", json!({ "metadata": { "uid": "u" } }));
        api.put("/api/v1/nodes/h2", json!({ "metadata": { "uid": "v" } }));
        api.fail("GET", "/apis/storage.k8s.io/v1/csinodes/h1", 404);
        api.fail("GET", "/apis/storage.k8s.io/v1/csinodes/h2", 404);

        let start = Timestamp::UNIX_EPOCH;
        let transaction = json!({
            "id": "0123456789abcdef", "reboot": "when-needed", "phase": "Verifying", "since": start, "startedAt": start,
            "baseline": Baseline::empty(start),
        });
        let transaction: UpdateTransaction = serde_json::from_value(transaction).unwrap();

        let (clients, spec) = (
            ClusterClients::for_test(api.client()),
            UpdateManagerSpec::default(),
        );
        let gate = |node: &str| new_gate(&clients, node);
        let mut checks = HealthChecks::default();
        for is_new in [true, false] {
            let nodes = vec![("h1", &transaction, None)];
            assert_eq!(checks.observe(gate, &spec, nodes, || ()).await, is_new);
        }

        // The number of passed checks stays the same, because h1 no longer passes. The new scope
        // discards the cached result of h1.
        let mut recovering = transaction.clone();
        recovering.step = updates_api::api::Step::Recovering;
        api.fail("GET", "/api/v1/nodes/h1", 500);
        let nodes = vec![("h1", &recovering, None), ("h2", &transaction, None)];
        assert!(checks.observe(gate, &spec, nodes, || ()).await);
        assert_ne!(checks.result("h1"), Some(&HealthResult::Passed));
    }
}
