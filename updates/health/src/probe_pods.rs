//! Runs rounds of probe pods: one pod on the observed node, and one pod on another node. After an
//! unsuccessful round, a third pod repeats the probes between other nodes.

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
use super::probe_evidence::{Circumstances, FailureStreaks};
use super::probe_policy;
use super::probe_targets::{self, AgentPod};

/// The time that a probe pod has to start and finish.
const POD_TIMEOUT: Duration = Duration::from_secs(45);
/// The time that the API has to create a probe pod. By default, the API server waits 10 s for an
/// admission webhook, and then names the webhook in its response.
const CREATE_TIMEOUT: Duration = Duration::from_secs(15);
/// The time after which a successful round is repeated.
const SUCCESS_TTL: Duration = Duration::from_secs(20);
/// The delay after an unsuccessful round grows by one second per round, up to this limit.
const MAX_RETRY_DELAY: Duration = Duration::from_secs(15);
/// The number of rounds in which a probe must fail before the baseline omits the probe.
const BASELINE_ROUNDS: u32 = 3;
/// The label of a probe pod that contains the UID of the observed node.
const NODE_LABEL: &str = "maintenance.virtuozzo.io/probed-node";

/// Creates the probe pods for a node, and collects their results.
pub(super) struct Prober {
    client: Client,
    /// The client that creates and reads the probe pods.
    pub(super) pod_client: Client,
    /// The image for a cluster without the operator.
    fallback_image: Option<String>,
    running: Option<Round>,
    /// The number of consecutive unsuccessful rounds.
    failed_rounds: u32,
    streaks: FailureStreaks,
    latest: Option<(Instant, ProbeResults)>,
}

/// The task of a pod in a round.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Role {
    /// The pod probes from the observed node.
    Outbound,
    /// The pod probes the observed node from another node.
    Inbound,
    /// The pod probes from another node, without the observed node.
    Control,
}

impl Role {
    /// Returns the probe that has no result if the pod does not run.
    fn probe(self) -> Probe {
        match self {
            Self::Outbound | Self::Control => Probe::PodStart,
            Self::Inbound => Probe::Inbound,
        }
    }
}

struct Round {
    api: Api<Pod>,
    started_at: Instant,
    /// The names of the unfinished pods, each with its role.
    pods: Vec<(Role, String)>,
    results: ProbeResults,
    circumstances: Circumstances,
    /// The peer whose probe waits for the update agent of the observed node to become ready.
    waiting_peer: Option<AgentPod>,
}

impl Prober {
    pub(super) fn new(client: Client, fallback_image: Option<String>) -> Self {
        Self {
            pod_client: client.clone(),
            client,
            fallback_image,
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
        if let Some(mut round) = self.running.take_if(|round| round.pods.is_empty()) {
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
            api: Api::namespaced(self.pod_client.clone(), namespace),
            started_at: Instant::now(),
            pods: Vec::new(),
            results: ProbeResults::new(),
            circumstances: Circumstances {
                control: ProbeResults::new(),
                dns: probe_targets::dns_pods(&self.client, &node.name_any()).await?,
                runs_api: config::Role::runs_api(node.labels()),
            },
            waiting_peer: None,
        };

        if agent.is_some()
            && let Err(error) = probe_policy::allow_probes(&self.client).await
        {
            let error = k3s::describe_api_error(&error);
            tracing::warn!("cannot update the NetworkPolicy for the probes: {error}");
        }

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
        if let Err(error) = round
            .create(Role::Outbound, &probe_pod(node, &local, &request)?)
            .await
        {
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
                let pod = probe_pod(node, peer, &ProbeRequest::Inbound(address))?;
                round.create_inbound(&pod).await;
            }
            (Some((peer, _)), None) => {
                round.waiting_peer = Some(peer.clone());
                let unknown = ProbeResult::Unknown("the update agent pod is not ready".into());
                round.results.insert(Probe::Inbound, unknown);
            }
            (None, _) => {}
        }

        if let Some((peer, _)) =
            peer.filter(|(peer, _)| peer.address.is_some() && self.failed_rounds > 0)
        {
            let others = peers.iter().filter(|other| other.node != peer.node);
            let request = ProbeRequest::Outbound(others.filter_map(|p| p.address).collect());
            // Without this comparison, a failure counts.
            if let Err(error) = round
                .create(Role::Control, &probe_pod(node, peer, &request)?)
                .await
            {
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

impl Round {
    async fn create(&mut self, role: Role, pod: &Pod) -> Result<(), Rejection> {
        let params = PostParams::default();
        let request = tokio::time::timeout(CREATE_TIMEOUT, self.api.create(&params, pod));
        let (cause, is_outage) = match request.await {
            Ok(Ok(pod)) => {
                self.pods.push((role, pod.name_any()));
                return Ok(());
            }
            Ok(Err(error)) => {
                let is_rejected = matches!(&error, kube::Error::Api(status) if !matches!(status.code, 401 | 429 | 502 | 503));
                (k3s::describe_api_error(&error), !is_rejected)
            }
            Err(_) => ("timed out; check the admission webhooks".into(), false),
        };

        Err(Rejection {
            message: format!("cannot create a probe pod: {cause}"),
            is_outage,
        })
    }

    async fn create_inbound(&mut self, pod: &Pod) {
        if let Err(error) = self.create(Role::Inbound, pod).await {
            self.results
                .insert(Probe::Inbound, ProbeResult::Unknown(error.message));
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
            self.create_inbound(&pod).await;
        }
        Ok(())
    }

    /// Records the results of the pods that have finished or timed out, and deletes those pods.
    async fn collect_results(&mut self) -> kube::Result<()> {
        for (role, name) in self.pods.clone() {
            let pod = self.api.get_opt(&name).await?;
            let is_late = self.started_at.elapsed() >= POD_TIMEOUT;
            if let Some(results) = results_of(pod.as_ref(), role.probe(), is_late) {
                match role {
                    Role::Control => self.circumstances.control = results,
                    Role::Outbound | Role::Inbound => self.results.extend(results),
                }
                self.pods.retain(|(_, other)| *other != name);
                delete_pod(&self.api, &name).await;
            }
        }
        Ok(())
    }
}

/// The reason why a probe pod was not created.
struct Rejection {
    message: String,
    /// True if the API server did not process the request. A failed webhook gives the status 500.
    is_outage: bool,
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
            "labels": {
                "app.kubernetes.io/name": "smartup-operator",
                "app.kubernetes.io/component": "probe",
                NODE_LABEL: uid,
            },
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
fn pod_security_context() -> Value {
    json!({
        "runAsNonRoot": true,
        "runAsUser": 65534,
        "seccompProfile": { "type": "RuntimeDefault" },
    })
}

/// Returns the security context of the container in a probe pod.
fn container_security_context() -> Value {
    json!({
        "allowPrivilegeEscalation": false,
        "readOnlyRootFilesystem": true,
        "capabilities": { "drop": ["ALL"] },
    })
}
