//! Runs the samples of the watched nodes, and stores the planner's conclusions.

use std::collections::BTreeMap;

use futures::StreamExt as _;
use jiff::Timestamp;
use system::Result;
use updates_api::Sample;
use updates_api::api::{Period, UpdateManagerSpec, Watch};
use updates_health::HealthGate;
use updates_health::moves::find_load;
use updates_health::recovery::RecoveryCheck;
use updates_planner::WatchStep;
use updates_runtime::ClusterClients;

use super::api_writes::{self, DecidedNode, WriteResult};
use super::{ExecutionResult, UpdateEvent, run_on_nodes, spec_of, transaction_of};
use crate::controller::observed::ObservedCluster;

/// The samples, by node name.
#[derive(Default)]
pub(super) struct Watches {
    /// Each unfinished sample with its start.
    running: BTreeMap<String, (HealthGate, Timestamp)>,
    latest: BTreeMap<String, Sample>,
}

impl Watches {
    pub(super) fn latest(&self, node: &str) -> Option<&Sample> {
        self.latest.get(node)
    }

    /// Forgets the samples of the nodes that are not watched, not ready or being updated.
    pub(super) fn retain(&mut self, cluster: &ObservedCluster) {
        let is_sampled = |name: &String| {
            watch_of(cluster, name).is_some()
                && transaction_of(cluster, name).is_none()
                && cluster.nodes.get(name).is_some_and(|node| node.ready)
        };

        self.latest.retain(|name, _| is_sampled(name));
        for (name, (gate, started_at)) in std::mem::take(&mut self.running) {
            if is_sampled(&name) {
                self.running.insert(name, (gate, started_at));
            } else {
                tokio::spawn(gate.close());
            }
        }
    }

    /// Executes `steps`. Calls `beat` after each node.
    pub(super) async fn advance(
        &mut self,
        clients: &ClusterClients,
        cluster: &ObservedCluster,
        steps: &BTreeMap<String, WatchStep>,
        executed: &mut ExecutionResult,
        beat: impl Fn(),
    ) {
        let Some(spec) = spec_of(cluster) else { return };

        let mut samples = Vec::new();
        let mut abandoned = std::mem::take(&mut self.running);
        for (name, step) in steps {
            match (step, watch_of(cluster, name)) {
                (WatchStep::Store { watch, period }, _) => {
                    let result =
                        store(clients, cluster, name, watch.clone(), period.as_deref()).await;
                    let event = executed.keep_failure(result).flatten();
                    executed.update_events.extend(event);
                    beat();
                }
                (
                    WatchStep::Sample {
                        references,
                        arrival,
                    },
                    Some(watch),
                ) => {
                    let (mut gate, mut started_at) = abandoned.remove(name).unwrap_or_else(|| {
                        (
                            super::health_checks::new_gate(clients, name),
                            clients.clock.now(),
                        )
                    });
                    // A second sample would have to follow this one.
                    if arrival.is_some_and(|at| started_at < at) && gate.restart_sample() {
                        started_at = clients.clock.now();
                    }
                    let mut running = (gate, started_at);
                    samples.push(async move {
                        let sample =
                            continue_sample(clients, spec, (name, watch), references, &mut running)
                                .await;
                        (name.clone(), running, sample)
                    });
                }
                (WatchStep::Sample { .. }, None) => {}
            }
        }

        let mut samples = run_on_nodes(samples, &beat);
        while let Some((name, running, sample)) = samples.next().await {
            if let Some(sample) = sample {
                self.latest.insert(name.clone(), sample);
                abandoned.insert(name, running);
            } else {
                self.running.insert(name, running);
            }
        }
        for (gate, _) in abandoned.into_values() {
            gate.close().await;
        }
    }
}

pub(super) fn watch_of<'c>(cluster: &'c ObservedCluster, name: &str) -> Option<&'c Watch> {
    cluster.updates.get(name)?.spec.watch.as_deref()
}

/// Returns `None` while the probes run.
async fn continue_sample(
    clients: &ClusterClients,
    spec: &UpdateManagerSpec,
    (node, watch): (&str, &Watch),
    references: &[String],
    (gate, started_at): &mut (HealthGate, Timestamp),
) -> Option<Sample> {
    let result = gate
        .sample(spec, watch.baseline.as_ref()?, references)
        .await?;
    let now = clients.clock.now();
    let mut sample = Sample {
        started_at: *started_at,
        finished_at: now,
        result,
        load: None,
    };

    // A crash leaves no time to list the workloads.
    if sample.has_failed() || watch.outage_at.is_some() {
        match find_load(RecoveryCheck {
            client: &clients.request_client,
            node,
            spec,
            now,
        })
        .await
        {
            Ok(load) => sample.load = load,
            Err(error) => tracing::warn!(
                node,
                "cannot list the workloads: {}",
                kubernetes::describe_api_error(&error)
            ),
        }
    }
    Some(sample)
}

async fn store(
    clients: &ClusterClients,
    cluster: &ObservedCluster,
    name: &str,
    watch: Option<Box<Watch>>,
    period: Option<&Period>,
) -> Result<Option<UpdateEvent>> {
    let Some(node) = DecidedNode::of(cluster, name) else {
        return Ok(None);
    };
    let mut after = node.spec.clone();
    after.watch = watch;
    after.add_evidence(period.cloned());

    let result = api_writes::write_spec(&clients.request_client, node, &after).await?;
    Ok(
        match (result, period.and_then(|period| period.failure.as_ref())) {
            (WriteResult::Written, Some(failure)) => Some(UpdateEvent::warning(
                name,
                "WatchFailed",
                format!(
                    "the node has failed after its update: {:.900}",
                    failure.message
                ),
            )),
            _ => None,
        },
    )
}
