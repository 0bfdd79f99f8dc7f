//! Runs the probes of a baseline while the node still waits for its update slot.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::StreamExt as _;
use tokio::time::Instant;
use updates_api::api::UpdateManagerSpec;
use updates_health::HealthGate;
use updates_runtime::ClusterClients;

use super::MAX_CONCURRENT_NODES;
use super::health_checks::new_gate;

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

        let gates: Vec<_> = futures::stream::iter(probes)
            .buffer_unordered(MAX_CONCURRENT_NODES)
            .inspect(|_| beat())
            .collect()
            .await;
        self.0.extend(gates);
    }

    /// Ends the probes of each node whose update has not started in time, or whose watch needs the probes.
    pub(super) fn end_obsolete(&mut self, is_sampled: impl Fn(&str) -> bool) {
        let obsolete = self.0.extract_if(.., |node, (_, used_at)| {
            used_at.elapsed() >= START_TIMEOUT || is_sampled(node)
        });
        for (_, (gate, _)) in obsolete {
            tokio::spawn(gate.close());
        }
    }
}

#[cfg(test)]
mod tests {
    use kubernetes_fake_api::FakeApi;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn the_probes_end_for_a_sample_and_if_no_update_starts() {
        let clients = ClusterClients::for_test(FakeApi::default().client());
        let nodes = ["h1", "h2"].map(str::to_owned).into();
        let mut early = EarlyProbes::default();
        let spec = UpdateManagerSpec::default();
        early.advance(&clients, &spec, &nodes, || ()).await;

        early.end_obsolete(|node| node == "h1");
        assert!(early.0.keys().eq(["h2"]));

        tokio::time::advance(START_TIMEOUT).await;
        early.end_obsolete(|_| false);
        assert!(early.0.is_empty());
    }
}
