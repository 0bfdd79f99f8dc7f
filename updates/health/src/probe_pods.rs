//! Runs rounds of probe pods: one pod on the observed node, and one pod on another node.

use std::time::Duration;

use crate::compare::{ProbeResult, ProbeResults};
use k8s_openapi::api::core::v1::{Node, Pod};
use kube::api::{Api, DeleteParams, ListParams, PostParams};
use kube::{Client, ResourceExt as _};
use serde_json::{Value, json};
use tokio::time::Instant;
use updates_api::api::Probe;
use updates_api::names;

use super::network_probe::ProbeRequest;
use super::probe_targets::{self, AgentPod};

/// The time that a probe pod has to start and finish.
const POD_TIMEOUT: Duration = Duration::from_secs(45);
/// The time after which a successful round is repeated.
const SUCCESS_TTL: Duration = Duration::from_secs(20);
/// The delay after an unsuccessful round grows by one second per round, up to this limit.
const MAX_RETRY_DELAY: Duration = Duration::from_secs(60);
/// The number of rounds in which a probe must fail before the baseline omits the probe.
const BASELINE_ROUNDS: u32 = 3;
/// The label of a probe pod that contains the UID of the observed node.
const NODE_LABEL: &str = "maintenance.virtuozzo.io/probed-node";

/// Creates the probe pods for a node, and collects their results.
pub(super) struct Prober {
    client: Client,
    /// The image for a cluster without the operator.
    fallback_image: Option<String>,
    running: Option<Round>,
    /// The number of consecutive unsuccessful rounds.
    failed_rounds: u32,
    latest: Option<(Instant, ProbeResults)>,
}

struct Round {
    api: Api<Pod>,
    started_at: Instant,
    /// The names of the unfinished pods, each with the probe that the pod must report.
    pods: Vec<(Probe, String)>,
    results: ProbeResults,
    was_dns_down: bool,
    /// The peer whose probe waits for the update agent of the observed node to become ready.
    waiting_peer: Option<AgentPod>,
}

impl Prober {
    pub(super) fn new(client: Client, fallback_image: Option<String>) -> Self {
        Self {
            client,
            fallback_image,
            running: None,
            failed_rounds: 0,
            latest: None,
        }
    }

    /// Forgets all results. The next round deletes the remaining pods.
    pub(super) fn reset(&mut self) {
        self.running = None;
        self.failed_rounds = 0;
        self.latest = None;
    }

    /// Returns the results for a baseline, or `None` while more rounds are needed. A failure is
    /// retried, so that a transient error does not disable a probe for the whole update.
    pub(super) async fn baseline_results(
        &mut self,
        node: &Node,
    ) -> kube::Result<Option<ProbeResults>> {
        let results = self.latest_results(node).await?;
        Ok(results.filter(|results| all_passed(results) || self.failed_rounds >= BASELINE_ROUNDS))
    }

    /// Starts or continues a round, and returns the results of the last finished round.
    pub(super) async fn latest_results(
        &mut self,
        node: &Node,
    ) -> kube::Result<Option<ProbeResults>> {
        let retry_delay = Duration::from_secs(self.failed_rounds.into()).min(MAX_RETRY_DELAY);
        let is_due = self.latest.as_ref().is_none_or(|(at, results)| {
            at.elapsed()
                >= if all_passed(results) {
                    SUCCESS_TTL
                } else {
                    retry_delay
                }
        });
        if is_due && self.running.is_none() {
            // An expired success is no evidence, but a failure stays visible during the retry.
            self.latest.take_if(|(_, results)| all_passed(results));
            self.running = Some(self.start_round(node).await?);
        }

        if let Some(round) = &mut self.running {
            round.start_waiting_peer(&self.client, node).await?;
            round.collect_results().await?;
        }
        if let Some(round) = self.running.take_if(|round| round.pods.is_empty()) {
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
            for (_, name) in &round.pods {
                delete_pod(&round.api, name).await;
            }
        }
    }

    async fn start_round(&self, node: &Node) -> kube::Result<Round> {
        let agent = probe_targets::local_agent(&self.client, &node.name_any()).await?;
        let peers = probe_targets::peers(&self.client, &node.name_any()).await?;
        let namespace = if agent.is_some() {
            names::PROBE_NAMESPACE
        } else {
            "kube-system"
        };

        let mut round = Round {
            api: Api::namespaced(self.client.clone(), namespace),
            started_at: Instant::now(),
            pods: Vec::new(),
            results: ProbeResults::new(),
            was_dns_down: probe_targets::is_dns_down(&self.client).await?,
            waiting_peer: None,
        };

        let fallback = self.fallback_image.clone().map(|image| AgentPod {
            node: node.name_any(),
            image,
            pull_secrets: None,
            address: None,
        });
        let Some(local) = agent.or(fallback) else {
            let failure = ProbeResult::Failed("the node has no update agent pod".into());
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

        let request = ProbeRequest::Outbound(peers.iter().filter_map(|p| p.address).collect());
        round
            .create(Probe::PodStart, &probe_pod(node, &local, &request)?)
            .await;

        // Each round uses another peer, because a peer can have its own problems.
        let peer = peers.iter().cycle().zip(0..=self.failed_rounds).last();

        match (peer, local.address) {
            // The update of a server can be the reason why all other nodes are unreachable.
            (Some((peer, _)), _) if peer.address.is_none() => {
                let unknown = ProbeResult::Unknown("no other node is ready".into());
                round.results.insert(Probe::Pods, unknown);
            }
            (Some((peer, _)), Some(address)) => {
                let pod = probe_pod(node, peer, &ProbeRequest::Inbound(address))?;
                round.create(Probe::Inbound, &pod).await;
            }
            (Some((peer, _)), None) => {
                round.waiting_peer = Some(peer.clone());
                let unknown = ProbeResult::Unknown("the update agent pod is not ready".into());
                round.results.insert(Probe::Inbound, unknown);
            }
            (None, _) => {}
        }

        Ok(round)
    }
}

impl Round {
    async fn create(&mut self, probe: Probe, pod: &Pod) {
        match self.api.create(&PostParams::default(), pod).await {
            Ok(pod) => self.pods.push((probe, pod.name_any())),
            Err(error) => {
                let error = k3s::describe_api_error(&error);
                let unknown = ProbeResult::Unknown(format!("cannot create a probe pod: {error}"));
                self.results.insert(probe, unknown);
            }
        }
    }

    /// Starts the probe from another node if the update agent has become ready. After a reboot, a
    /// round starts shortly before that time, and would otherwise have to be repeated.
    async fn start_waiting_peer(&mut self, client: &Client, node: &Node) -> kube::Result<()> {
        let Some(peer) = &self.waiting_peer else {
            return Ok(());
        };

        let agent = probe_targets::local_agent(client, &node.name_any()).await?;
        if let Some(address) = agent.and_then(|agent| agent.address) {
            let pod = probe_pod(node, peer, &ProbeRequest::Inbound(address))?;
            self.waiting_peer = None;
            self.create(Probe::Inbound, &pod).await;
        }
        Ok(())
    }

    /// Records the results of the pods that have finished or timed out, and deletes those pods.
    async fn collect_results(&mut self) -> kube::Result<()> {
        for (probe, name) in self.pods.clone() {
            let pod = self.api.get_opt(&name).await?;
            let is_late = self.started_at.elapsed() >= POD_TIMEOUT;
            if let Some(results) = results_of(pod.as_ref(), probe, is_late) {
                self.results.extend(results);
                self.pods.retain(|(_, other)| *other != name);
                delete_pod(&self.api, &name).await;
            }
        }

        if self.was_dns_down
            && let Some(result @ ProbeResult::Failed(_)) = self.results.get_mut(&Probe::Dns)
        {
            *result = ProbeResult::Unknown("no pod of the cluster DNS is ready".into());
        }
        Ok(())
    }
}

fn all_passed(results: &ProbeResults) -> bool {
    results
        .values()
        .all(|result| *result == ProbeResult::Passed)
}

/// Returns the results of the pod for `probe`, or `None` if the pod still has time to finish.
fn results_of(pod: Option<&Pod>, probe: Probe, is_late: bool) -> Option<ProbeResults> {
    let Some(pod) = pod else {
        let unknown = ProbeResult::Unknown("the probe pod was deleted".into());
        return Some([(probe, unknown)].into());
    };

    let status = pod.status.as_ref();
    let state = status.and_then(|s| s.container_statuses.as_ref()?.first()?.state.as_ref());
    let exit = state.and_then(|state| state.terminated.as_ref());
    let report = exit.and_then(|exit| exit.message.as_deref());

    if let Some(Ok(mut results)) = report.map(serde_json::from_str::<ProbeResults>) {
        // A peer must not overwrite the results of the observed node.
        results.retain(|reported, _| (*reported == Probe::Inbound) == (probe == Probe::Inbound));
        return Some(results);
    }

    let rejection = status.and_then(|status| status.reason.as_deref());
    let waiting = state.and_then(|state| state.waiting.as_ref()?.reason.as_deref());
    let error = match (rejection, exit) {
        (Some(reason), _) => format!("the kubelet rejected a new pod ({reason})"),
        (None, Some(exit)) => {
            let output = report.unwrap_or("no output").trim();
            format!("a new pod exited with code {}: {output}", exit.exit_code)
        }
        (None, None) if is_late || waiting == Some("ErrImageNeverPull") => {
            format!(
                "a new pod does not start ({})",
                waiting.unwrap_or("Pending")
            )
        }
        (None, None) => return None,
    };

    let result = if probe == Probe::Inbound {
        ProbeResult::Unknown(format!("cannot probe from another node: {error}"))
    } else {
        ProbeResult::Failed(error)
    };
    Some([(probe, result)].into())
}

async fn delete_pod(api: &Api<Pod>, name: &str) {
    match api
        .delete(name, &DeleteParams::default().grace_period(0))
        .await
    {
        Ok(_) => {}
        Err(kube::Error::Api(status)) if status.code == 404 => {}
        Err(error) => {
            let error = k3s::describe_api_error(&error);
            tracing::warn!("cannot delete the probe pod {name}: {error}");
        }
    }
}

/// Returns a pod that runs `request` on the node of `host`. The pod bypasses the scheduler and
/// requests no resources, so that it also starts on a cordoned or full node.
fn probe_pod(observed: &Node, host: &AgentPod, request: &ProbeRequest) -> kube::Result<Pod> {
    let name = observed.name_any();
    let uid = observed.uid();

    let pod = json!({
        "metadata": {
            "generateName": "smartup-probe-",
            "labels": { "app.kubernetes.io/component": "probe", NODE_LABEL: uid },
            "ownerReferences": [{ "apiVersion": "v1", "kind": "Node", "name": name, "uid": uid }],
        },
        "spec": {
            "nodeName": host.node,
            "restartPolicy": "Never",
            "automountServiceAccountToken": false,
            "terminationGracePeriodSeconds": 1,
            "tolerations": [{ "operator": "Exists" }],
            "imagePullSecrets": host.pull_secrets,
            "securityContext": pod_security_context(),
            "containers": [{
                "name": "probe",
                "image": host.image,
                "imagePullPolicy": "Never",
                "args": ["operator", "probe", json!(request).to_string()],
                "terminationMessagePolicy": "FallbackToLogsOnError",
                "resources": {
                    "requests": { "cpu": "0", "memory": "0" },
                    "limits": { "cpu": "1", "memory": "256Mi" },
                },
                "securityContext": container_security_context(),
            }],
        },
    });
    serde_json::from_value(pod).map_err(kube::Error::SerdeError)
}

/// Returns the security context of a probe pod, for the Pod Security Standard `restricted`.
pub fn pod_security_context() -> Value {
    json!({
        "runAsNonRoot": true,
        "runAsUser": 65534,
        "seccompProfile": { "type": "RuntimeDefault" },
    })
}

/// Returns the security context of the container in a probe pod.
pub fn container_security_context() -> Value {
    json!({
        "allowPrivilegeEscalation": false,
        "readOnlyRootFilesystem": true,
        "capabilities": { "drop": ["ALL"] },
    })
}
