//! Runs rounds of probe pods: one pod on the observed node, and one pod on another node. After an
//! unsuccessful round, a third pod repeats the probes between other nodes.

mod manifest;
mod results;
mod round;

use std::time::Duration;

use k8s_openapi::api::core::v1::Node;
use kube::api::{Api, ListParams};
use kube::{Client, ResourceExt as _};
use tokio::time::Instant;
use updates_api::api::Probe;
use updates_api::names;

use self::manifest::{NODE_LABEL, Role, probe_pod};
use self::round::{Rejection, Round, delete_pod};
use crate::compare::{ProbeResult, ProbeResults};
use crate::network_probe::ProbeRequest;
use crate::probe_evidence::{Circumstances, FailureStreaks};
use crate::probe_policy;
use crate::probe_targets::{self, AgentPod};

/// The time after which a successful round is repeated.
const SUCCESS_TTL: Duration = Duration::from_secs(20);
/// The time after which the unsuccessful rounds of a baseline no longer count, if no round has followed.
const FAILURE_TTL: Duration = Duration::from_secs(60);
/// The delay after an unsuccessful round grows by one second per round, up to this limit.
const MAX_RETRY_DELAY: Duration = Duration::from_secs(15);
/// The number of rounds in which a probe must fail before the baseline omits the probe.
const BASELINE_ROUNDS: u32 = 3;
/// The time for which the first round waits until the kubelet reports that the update agent runs. After a boot, the
/// update agent reports first, and a round without its address would have to be repeated.
const AGENT_START_TIMEOUT: Duration = Duration::from_secs(5);
/// The probes that add seconds to a round.
pub(super) const SLOW_PROBES: [Probe; 2] = [Probe::NewService, Probe::PodStop];

/// Creates the probe pods for a node, and collects their results.
pub(super) struct Prober {
    client: Client,
    pub(super) pod_client: Client,
    /// The image for a cluster without the operator.
    fallback_image: Option<String>,
    /// The probes of the next round. Defaults to all probes.
    pub(super) probes: Vec<Probe>,
    /// The nodes to compare with during a watch. Any node serves if the list is empty. `None` outside a watch.
    pub(super) references: Option<Vec<String>>,
    /// The results on another node in the last round.
    pub(super) control: ProbeResults,
    /// The time at which the first round was due.
    first_due_at: Option<Instant>,
    running: Option<Round>,
    failed_rounds: u32,
    streaks: FailureStreaks,
    latest: Option<(Instant, ProbeResults)>,
}

impl Prober {
    pub(super) fn new(client: Client, fallback_image: Option<String>) -> Self {
        Self {
            pod_client: client.clone(),
            client,
            fallback_image,
            probes: Probe::ALL.to_vec(),
            references: None,
            control: ProbeResults::new(),
            first_due_at: None,
            running: None,
            failed_rounds: 0,
            streaks: FailureStreaks::default(),
            latest: None,
        }
    }

    /// Forgets all results. The next round deletes the remaining pods.
    pub(super) fn reset(&mut self) {
        self.running = None;
        self.failed_rounds = 0;
        self.streaks = FailureStreaks::default();
        self.latest = None;
    }

    /// Returns the results for a baseline, or `None` while more rounds are needed. A failure is
    /// retried, so that a transient error does not disable a probe for the whole update.
    pub(super) async fn baseline_results(
        &mut self,
        node: &Node,
    ) -> kube::Result<Option<ProbeResults>> {
        // The caller can have paused for a long download, and an old failure must not disable a probe.
        let is_outdated = self
            .latest
            .as_ref()
            .is_some_and(|(at, _)| at.elapsed() >= FAILURE_TTL);
        if is_outdated && self.running.is_none() {
            self.reset();
        }

        let results = self.latest_results(node).await?;
        let Some(mut results) = results else {
            return Ok(None);
        };

        // An air-gapped cluster lacks no check.
        results.retain(|probe, result| !probe.is_external() || *result == ProbeResult::Passed);
        Ok((all_passed(&results) || self.keeps_failing()).then_some(results))
    }

    /// Returns true if so many rounds were unsuccessful that another round is unlikely to differ.
    pub(super) fn keeps_failing(&self) -> bool {
        self.failed_rounds >= BASELINE_ROUNDS
    }

    pub(super) fn has_unsuccessful_probe(&self) -> bool {
        let mut running = self.running.iter();
        self.failed_rounds > 0 || running.any(|round| !all_passed(&round.results))
    }

    /// Returns true if a round runs or is due.
    pub(super) fn has_work(&self) -> bool {
        let retry_delay = Duration::from_secs(self.failed_rounds.into()).min(MAX_RETRY_DELAY);
        let is_due = self.latest.as_ref().is_none_or(|(at, results)| {
            at.elapsed()
                >= if all_passed(results) {
                    SUCCESS_TTL
                } else {
                    retry_delay
                }
        });
        is_due || self.running.is_some()
    }

    /// Starts or continues a round, and returns the results of the last finished round.
    pub(super) async fn latest_results(
        &mut self,
        node: &Node,
    ) -> kube::Result<Option<ProbeResults>> {
        if self.running.is_none() && self.has_work() {
            // An expired success is no evidence, but a failure stays visible during the retry.
            self.latest.take_if(|(_, results)| all_passed(results));

            let first_due_at = *self.first_due_at.get_or_insert_with(Instant::now);
            let agent = probe_targets::local_agent(&self.client, &node.name_any()).await?;
            let is_starting = agent
                .as_ref()
                .is_some_and(|agent| agent.running_address().is_none());
            if !is_starting || first_due_at.elapsed() >= AGENT_START_TIMEOUT {
                self.running = Some(self.start_round(node, agent).await?);
            }
        }

        if let Some(round) = &mut self.running {
            round.start_waiting_peer(&self.client, node).await?;
            round.collect_results(self.references.is_some()).await?;
        }
        if let Some(mut round) = self.running.take_if(|round| round.pods.is_empty()) {
            round.delete_services().await;
            round.results.retain(|probe, _| self.probes.contains(probe));

            // A watch has its own rules for a probe that also fails on another node.
            self.control.clone_from(&round.circumstances.control);
            if self.references.is_some() {
                round
                    .circumstances
                    .control
                    .retain(|probe, _| probe.is_external());
            }
            round.circumstances.explain(&mut round.results);
            self.streaks
                .confirm(&mut round.results, round.started_at, Instant::now());
            self.failed_rounds = if all_passed(&round.results) {
                0
            } else {
                self.failed_rounds.saturating_add(1)
            };
            self.latest = Some((Instant::now(), round.results));
        }
        Ok(self.latest.as_ref().map(|(_, results)| results.clone()))
    }

    /// Deletes the pods of an unfinished round.
    pub(super) async fn delete_pods(&mut self) {
        if let Some(round) = self.running.take() {
            for pod in &round.pods {
                delete_pod(&round.api, &pod.name).await;
            }
            round.delete_services().await;
        }
    }

    /// Returns the ready update agents of the reference nodes, or else of any other nodes.
    async fn peers(&self, node: &Node) -> kube::Result<Vec<AgentPod>> {
        let mut peers = Vec::new();
        for reference in self.references.iter().flatten() {
            let agent = probe_targets::local_agent(&self.client, reference).await?;
            peers.extend(agent.filter(|agent| agent.address.is_some()));
        }

        // The comparison of the pod network needs two peers.
        if peers.len() < 2 {
            let mut others = probe_targets::peers(&self.client, &node.name_any()).await?;
            others.retain(|other| peers.iter().all(|peer| peer.node != other.node));
            peers.extend(others);
        }
        Ok(peers)
    }

    async fn start_round(&self, node: &Node, agent: Option<AgentPod>) -> kube::Result<Round> {
        let peers = self.peers(node).await?;
        let namespace = if agent.is_some() {
            names::PROBE_NAMESPACE
        } else {
            "kube-system"
        };

        let mut round = Round {
            api: Api::namespaced(self.pod_client.clone(), namespace),
            started_at: Instant::now(),
            probes: self.probes.clone(),
            pods: Vec::new(),
            service_api: Api::namespaced(self.client.clone(), namespace),
            services: Vec::new(),
            results: ProbeResults::new(),
            circumstances: Circumstances {
                control: ProbeResults::new(),
                dns: probe_targets::dns_pods(&self.client, &node.name_any()).await?,
                runs_api: config::Role::runs_api(node.labels()),
                is_watch: self.references.is_some(),
                awaits_control: self.failed_rounds == 0 && !peers.is_empty(),
            },
            waiting_peer: None,
            has_unready_target: false,
        };

        // A slow probe that has just passed must not delay the confirmation of another failure.
        for probe in SLOW_PROBES {
            if self
                .latest
                .as_ref()
                .is_some_and(|(_, results)| results.get(&probe) == Some(&ProbeResult::Passed))
            {
                round.probes.retain(|other| *other != probe);
                round.results.insert(probe, ProbeResult::Passed);
            }
        }

        if agent.is_none() {
            round
                .probes
                .retain(|probe| !probe.is_external() && *probe != Probe::NewService);
        }
        if agent.is_some()
            && let Err(error) = probe_policy::allow_probes(&self.client).await
        {
            let error = kubernetes::describe_api_error(&error);
            tracing::warn!("cannot update the NetworkPolicy for the probes: {error}");
        }

        let fallback = self.fallback_image.clone().map(|image| AgentPod {
            node: node.name_any(),
            image,
            pull_secrets: None,
            address: None,
            pod_ip: None,
            is_running: false,
        });
        let Some(local) = agent.or(fallback) else {
            let message = "the node has no update agent pod".into();
            let failure = if self.references.is_some() {
                ProbeResult::Unknown(message)
            } else {
                ProbeResult::Failed(message)
            };
            round.results.insert(Probe::PodStart, failure);
            return Ok(round);
        };

        // An interrupted process can leave pods behind.
        let selector = format!("{NODE_LABEL}={}", node.uid().unwrap_or_default());
        for pod in round
            .api
            .list(&ListParams::default().labels(&selector))
            .await?
        {
            delete_pod(&round.api, &pod.name_any()).await;
        }

        let targets = peers.iter().filter_map(|p| p.address).collect();
        let pod = round
            .outbound_pod(Role::Outbound, node, &local, targets)
            .await?;
        if let Err(error) = round.create(Role::Outbound, &pod).await {
            let result = self.explain_rejection(node, error).await?;
            round.results.insert(Probe::PodStart, result);
            return Ok(round);
        }

        // Each round uses another peer, because a peer can have its own problems.
        let peer = peers.iter().cycle().zip(0..=self.failed_rounds).last();

        match (peer, local.address) {
            // The update of a server can be the reason why all other nodes are unreachable.
            (Some((peer, _)), _) if peer.address.is_none() => {
                let unknown = ProbeResult::Unknown("no other node is ready".into());
                round.results.insert(Probe::Pods, unknown);
            }
            (Some((peer, _)), Some(address)) => {
                let pod = probe_pod(Role::Inbound, node, peer, &ProbeRequest::Inbound(address))?;
                round.create_inbound(&pod).await;
            }
            (Some((peer, _)), None) => {
                round.waiting_peer = Some(peer.clone());
                let unknown = ProbeResult::Unknown("the update agent pod is not ready".into());
                round.results.insert(Probe::Inbound, unknown);
            }
            (None, _) => {}
        }

        let control = match self.references.as_deref() {
            Some([_]) => peers.first(),
            _ => peer.map(|(peer, _)| peer),
        };
        if let Some(peer) = control
            && peer.address.is_some()
            && self.failed_rounds > 0
        {
            let others = peers.iter().filter(|other| other.node != peer.node);
            let targets = others.filter_map(|p| p.address).collect();
            let pod = round
                .outbound_pod(Role::Control, node, peer, targets)
                .await?;
            // Without this comparison, a failure counts.
            if let Err(error) = round.create(Role::Control, &pod).await {
                tracing::debug!("{}", error.message);
            }
        }
        Ok(round)
    }

    /// Returns the result for a probe pod that was not created. Fails during an outage of the API,
    /// which also rejects pods.
    async fn explain_rejection(&self, node: &Node, error: Rejection) -> kube::Result<ProbeResult> {
        Api::<Node>::all(self.client.clone())
            .get(&node.name_any())
            .await?;
        Ok(if error.is_outage {
            ProbeResult::Unknown(error.message)
        } else {
            ProbeResult::Prevented(error.message)
        })
    }
}

fn all_passed(results: &ProbeResults) -> bool {
    results
        .values()
        .all(|result| *result == ProbeResult::Passed)
}
