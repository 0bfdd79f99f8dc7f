//! The health gate, which every disruption of a node must pass. [`HealthGate`] collects the
//! observations, and [`compare`] decides. [`drain_check`] finds the pods that block a drain.
//! [`recovery`] tracks the workloads and resources that a drain has disrupted.

#![cfg_attr(not(test), warn(clippy::disallowed_methods))]

pub mod compare;
pub mod drain_check;
pub mod interruptions;
mod longhorn;
pub mod moves;
mod name_servers;
mod network_probe;
mod pages;
mod probe_evidence;
mod probe_pods;
mod probe_policy;
mod probe_responder;
mod probe_service;
mod probe_targets;
mod queries;
pub mod recovery;
pub mod resources;
pub mod shutdown;
mod siblings;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::time::Duration;

use crate::compare::{Comparison, ProbeResults, Scope, Snapshot, node_state};
use k8s_openapi::api::core::v1::Node;
use k8s_openapi::api::storage::v1::CSINode;
use kube::{Api, Client};
use system::Clock;
use tokio::time::Instant;
use updates_api::SampleResult;
use updates_api::api::UpdateManagerSpec;
use updates_api::api::{Baseline, Probe};
use updates_api::{FailedChecks, HealthResult};

pub use self::network_probe::{ProbeRequest, run_probe};
use self::probe_pods::Prober;
pub use self::probe_responder::serve_probes;

const SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(30);
/// The minimum interval between two snapshots. The interval grows with the duration of the
/// comparison, up to [`MAX_INTERVAL`], because a node can stay broken for days.
const MIN_INTERVAL: Duration = Duration::from_millis(250);
const MAX_INTERVAL: Duration = Duration::from_secs(5);
/// The minimum interval between two snapshots after the uncordon, per workload. A workload costs up
/// to two requests, so the workloads of a node cause about 20 requests per second.
const INTERVAL_PER_WORKLOAD: Duration = Duration::from_millis(100);
/// The gap between two snapshots after which a comparison starts again.
const MAX_GAP: Duration = Duration::from_secs(60);

/// Observes a node and its workloads before and after a disruption. No method waits for the
/// cluster to change, so call the methods repeatedly. Call [`HealthGate::close`] at the end.
pub struct HealthGate {
    client: Client,
    clock: Clock,
    node: String,
    prober: Prober,
    /// The scope of the last call, or `None` for the baseline.
    scope: Option<Scope>,
    progress: Option<ComparisonProgress>,
    prefers_uncordon: bool,
    has_rebooted: bool,
    stops_early_probes: bool,
}

struct ComparisonProgress {
    comparison: Comparison,
    started_at: Instant,
    observed_at: Instant,
    result: HealthResult,
}

impl HealthGate {
    /// Creates the gate for a node. Probe pods use the image of the node's update agent. If the
    /// operator is not installed, they run `image` in `kube-system`. Without either image, the
    /// probes are skipped.
    pub fn new(client: Client, clock: Clock, node: &str, image: Option<String>) -> Self {
        Self {
            prober: Prober::new(client.clone(), image),
            client,
            clock,
            node: node.to_owned(),
            scope: None,
            progress: None,
            prefers_uncordon: false,
            has_rebooted: false,
            stops_early_probes: false,
        }
    }

    /// Manages the probe pods with `client`, which must have no read timeout below 15 seconds. The
    /// API can then report which admission webhook has rejected a pod.
    #[must_use]
    pub fn with_pod_client(mut self, client: Client) -> Self {
        self.prober.pod_client = client;
        self
    }

    /// If `prefers` is true, a comparison omits the slow probes while a pod waits for the uncordon. The caller
    /// must then compare again after the uncordon.
    pub fn prefer_uncordon(&mut self, prefers: bool) {
        self.prefers_uncordon = prefers;
    }

    /// Sets whether the node has rebooted since its last change. See [`Comparison::note_reboot`].
    pub fn set_rebooted(&mut self, has_rebooted: bool) {
        self.has_rebooted = has_rebooted;
    }

    /// Continues one sample of a watch, and returns its result as soon as that result is known. `references`
    /// names up to three nodes without the update. Use a new gate for each sample.
    pub async fn sample(
        &mut self,
        spec: &UpdateManagerSpec,
        baseline: &Baseline,
        references: &[String],
    ) -> Option<SampleResult> {
        self.enter(Some(Scope::Node));
        self.prober.references = Some(references.to_vec());

        let snapshot = match self.snapshot(spec, Some(baseline)).await {
            Ok(snapshot) => snapshot,
            Err(message) => return Some(SampleResult::Unknown(message)),
        };
        let result = compare::sample_result(
            baseline,
            &snapshot,
            &self.prober.control,
            references.len(),
            &spec.health_checks.excluded,
        )?;
        (matches!(result, SampleResult::Passed(_)) || self.prober.keeps_failing()).then_some(result)
    }

    /// Starts the sample again, and returns true. Returns false and changes nothing if a probe has not passed,
    /// because the sample must then confirm or refute that result.
    pub fn restart_sample(&mut self) -> bool {
        let is_clean = !self.prober.has_unsuccessful_probe();
        if is_clean {
            self.prober.reset();
        }
        is_clean
    }

    /// Starts or continues the probes of a later [`Self::record_baseline`]. Stops after an error or an unsuccessful
    /// probe, because the update of another node can be the cause. The baseline then runs its own probes.
    pub async fn probe_early(&mut self, spec: &UpdateManagerSpec) {
        if self.stops_early_probes || excludes_probes(spec) || !self.prober.has_work() {
            return;
        }

        let round = async {
            let node = Api::<Node>::all(self.client.clone())
                .get(&self.node)
                .await?;
            self.prober.latest_results(&node).await
        };
        let result = with_timeout(Box::pin(round)).await;
        if let Err(message) = &result {
            tracing::debug!(node = self.node, "cannot run the probes: {message}");
        }
        if result.is_err() || self.prober.has_unsuccessful_probe() {
            self.prober.delete_pods().await;
            self.prober.reset();
            self.stops_early_probes = true;
        }
    }

    /// Returns the current state of the node and its workloads as a baseline.
    ///
    /// # Errors
    /// Returns a description of the missing result while a probe runs or a query fails.
    pub async fn record_baseline(&mut self, spec: &UpdateManagerSpec) -> Result<Baseline, String> {
        self.enter(None);

        let now = self.clock.now();
        let snapshot = self.snapshot(spec, None).await?;
        snapshot.to_baseline(&spec.health_checks.excluded, now)
    }

    /// Works like [`Self::record_baseline`] for a node that fails its probes now. The probes of `earlier` must
    /// pass again.
    ///
    /// # Errors
    /// Returns a description of the missing result while a query fails.
    pub async fn renew_baseline(
        &mut self,
        spec: &UpdateManagerSpec,
        earlier: &Baseline,
    ) -> Result<Baseline, String> {
        self.prober.probes.clear();
        Ok(Baseline {
            probes: earlier.probes.clone(),
            ..self.record_baseline(spec).await?
        })
    }

    /// Compares the current state with `baseline`. A failed query gives [`HealthResult::Unknown`].
    pub async fn compare(
        &mut self,
        spec: &UpdateManagerSpec,
        baseline: &Baseline,
        scope: Scope,
    ) -> HealthResult {
        self.enter(Some(scope));
        if self
            .progress
            .take_if(|last| last.observed_at.elapsed() >= MAX_GAP)
            .is_some()
        {
            self.prober.reset();
        }
        if let Some(last) = &self.progress {
            let workloads = match scope {
                Scope::Node | Scope::Repair => 0,
                Scope::Workloads | Scope::Cluster => {
                    u32::try_from(baseline.workloads.len()).unwrap_or(u32::MAX)
                }
            };
            let interval = (last.started_at.elapsed() / 120)
                .max(INTERVAL_PER_WORKLOAD.saturating_mul(workloads))
                .clamp(MIN_INTERVAL, MAX_INTERVAL);
            if last.observed_at.elapsed() < interval {
                return last.result.clone();
            }
        }

        let snapshot = match self.snapshot(spec, Some(baseline)).await {
            Ok(snapshot) => snapshot,
            Err(message) => return HealthResult::Unknown(FailedChecks::unnamed(message)),
        };

        let now = Instant::now();
        let (mut comparison, started_at) = match self.progress.take() {
            Some(last) => (last.comparison, last.started_at),
            None => (
                Comparison::new(scope, spec.timeouts.workloads.get().unsigned_abs()),
                now,
            ),
        };
        if self.has_rebooted {
            comparison.note_reboot(baseline);
        }

        let elapsed = now - started_at;
        let result = comparison.observe(baseline, &snapshot, &spec.health_checks.excluded, elapsed);
        self.progress = Some(ComparisonProgress {
            comparison,
            started_at,
            observed_at: now,
            result: result.clone(),
        });
        result
    }

    /// Deletes the probe pods that still exist. Errors are only logged.
    pub async fn close(mut self) {
        self.prober.delete_pods().await;
    }

    /// Discards all evidence if the scope changes.
    fn enter(&mut self, scope: Option<Scope>) {
        if std::mem::replace(&mut self.scope, scope) != scope {
            self.progress = None;
            self.prober.reset();
        }
    }

    async fn snapshot(
        &mut self,
        spec: &UpdateManagerSpec,
        baseline: Option<&Baseline>,
    ) -> Result<Snapshot, String> {
        with_timeout(Box::pin(self.query(spec, baseline)))
            .await
            .map_err(|error| format!("cannot query the node and its workloads: {error}"))
    }

    async fn query(
        &mut self,
        spec: &UpdateManagerSpec,
        baseline: Option<&Baseline>,
    ) -> kube::Result<Snapshot> {
        let client = &self.client;
        let node = Api::<Node>::all(client.clone()).get(&self.node).await?;

        if let Some(baseline) = baseline {
            self.prober.probes.clone_from(&baseline.probes);
            if self.prober.references.is_some() {
                self.prober.probes.extend(&baseline.failed_probes);
            }
        }
        let skips_probes = excludes_probes(spec) || self.prober.probes.is_empty();

        // While the probes of a baseline or a sample run, the other results would be discarded.
        let is_comparison = baseline.is_some() && self.prober.references.is_none();

        let probes = match baseline {
            _ if skips_probes || is_comparison => Some(ProbeResults::new()),
            Some(_) => self.prober.latest_results(&node).await?,
            None => self.prober.baseline_results(&node).await?,
        };
        if probes.is_none() {
            return Ok(Snapshot::default());
        }

        // A node can only lose the drivers that it had.
        let csi = if baseline.is_some_and(|baseline| baseline.capacities.is_empty()) {
            None
        } else {
            Api::<CSINode>::all(client.clone())
                .get_opt(&self.node)
                .await?
        };
        let (now, excluded) = (self.clock.now(), &spec.health_checks.excluded);
        let local = queries::local_pods(client, &self.node, excluded, now).await?;

        let mut owners: BTreeSet<_> = match baseline {
            Some(baseline) => baseline.workloads.iter().map(|w| w.owner.clone()).collect(),
            None => local.iter().map(|(owner, _)| owner.clone()).collect(),
        };
        if let (Some(baseline), false) = (baseline, is_comparison) {
            let unready = local.iter().filter(|(_, pod)| pod.unready.is_some());
            owners.extend(unready.map(|(owner, _)| owner.clone()));
            owners.extend(baseline.applications.iter().cloned());
        }
        owners.retain(|owner| !queries::is_excluded(owner, excluded));
        let (workloads, failed_queries) =
            queries::workloads(client, &self.node, owners, &local, now).await;

        let timeout = spec.timeouts.workloads.get();
        let failing_pods = compare::failing_pods(local, &workloads, timeout, now);
        let outages = compare::outages(&workloads, timeout, now);

        let mut snapshot = Snapshot {
            node: node_state(&node, csi.as_ref()),
            probes,
            has_hooks: spec.hooks.post_update_job.is_some()
                || spec.host.post_update_command.is_some()
                || !spec.hooks.node_metadata.during.is_empty(),
            network_policies: None,
            workloads,
            failing_pods,
            outages,
            failed_queries,
        };

        if let Some(baseline) = baseline
            && is_comparison
            && !skips_probes
        {
            if self.prefers_uncordon && snapshot.has_stranded_pod(baseline) {
                self.prober
                    .probes
                    .retain(|probe| !probe_pods::SLOW_PROBES.contains(probe));
            }
            snapshot.probes = self.prober.latest_results(&node).await?;
        }

        if baseline.is_none() {
            snapshot.network_policies = Some(queries::network_policies(client).await?);
        } else if snapshot.has_failed_probe() {
            // Without a digest, the probe is unknown. An error would also restart the probes.
            snapshot.network_policies = queries::network_policies(client)
                .await
                .inspect_err(|error| {
                    tracing::warn!(
                        "cannot list the NetworkPolicies: {}",
                        kubernetes::describe_api_error(error)
                    );
                })
                .ok();
        }
        Ok(snapshot)
    }
}

/// Returns true if `spec` excludes `pod-start`, which turns off all probes.
pub fn excludes_probes(spec: &UpdateManagerSpec) -> bool {
    let mut patterns = spec.health_checks.excluded.iter();
    patterns.any(|pattern| pattern.matches(Probe::PodStart.as_str()))
}

/// Returns the result of `query`, or the description of its error.
async fn with_timeout<T>(query: impl Future<Output = kube::Result<T>>) -> Result<T, String> {
    match tokio::time::timeout(SNAPSHOT_TIMEOUT, query).await {
        Ok(result) => result.map_err(|error| kubernetes::describe_api_error(&error)),
        Err(timeout) => Err(timeout.to_string()),
    }
}
