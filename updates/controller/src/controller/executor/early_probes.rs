//! Runs the probes of a baseline while the node still waits for its update slot.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::StreamExt as _;
use tokio::time::Instant;
use updates_api::api::UpdateManagerSpec;
use updates_health::HealthGate;
use updates_runtime::ClusterClients;

use super::health_checks::new_gate;
use super::run_on_nodes;

/// The time for which a gate waits for the start of the update, after the planner has last expected that start.
const START_TIMEOUT: Duration = Duration::from_secs(20);

/// The gates, each with the time of its last use, by node name.
#[derive(Default)]
pub(super) struct EarlyProbes(BTreeMap<String, (HealthGate, Instant)>);

impl EarlyProbes {
    /// Returns the gate that has run the probes of `node`, or else a new gate.
    pub(super) fn take_gate(&mut self, clients: &ClusterClients, node: &str) -> HealthGate {
        match self.0.remove(node) {
            Some((gate, _)) => gate,
            None => new_gate(clients, node),
        }
    }

    /// Starts or continues the probes of `nodes`. Calls `beat` after each node.
    pub(super) async fn advance(
        &mut self,
        clients: &ClusterClients,
        spec: &UpdateManagerSpec,
        nodes: &BTreeSet<String>,
        beat: impl Fn(),
    ) {
        let probes = nodes.iter().map(|node| {
            let mut gate = self.take_gate(clients, node);
            async move {
                gate.probe_early(spec).await;
                (node.clone(), (gate, Instant::now()))
            }
        });

        let gates: Vec<_> = run_on_nodes(probes, beat).collect().await;
        self.0.extend(gates);
    }

    #[cfg(test)]
    pub(super) fn nodes(&self) -> Vec<&str> {
        self.0.keys().map(String::as_str).collect()
    }

    /// Ends the probes of each node whose update has not started in time, or whose watch needs the probes.
    pub(super) async fn end_obsolete(&mut self, is_sampled: impl Fn(&str) -> bool) {
        let obsolete = self.0.extract_if(.., |node, (_, used_at)| {
            used_at.elapsed() >= START_TIMEOUT || is_sampled(node)
        });
        // The next gate of the node creates a Service with the same name.
        let closing: Vec<_> = obsolete.map(|(_, (gate, _))| gate.close()).collect();
        futures::future::join_all(closing).await;
    }
}
