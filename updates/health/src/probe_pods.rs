//! Runs rounds of probe pods: one pod on the observed node, and one pod on another node. After an
//! unsuccessful round, a third pod repeats the probes between other nodes.

use std::net::IpAddr;
use std::time::Duration;

use crate::compare::{ProbeResult, ProbeResults};
use k8s_openapi::api::core::v1::{ContainerState, Node, Pod, Service};
use kube::api::{Api, DeleteParams, ListParams, PostParams};
use kube::{Client, ResourceExt as _};
use serde_json::{Value, json};
use tokio::time::Instant;
use updates_api::api::Probe;
use updates_api::names;

use super::network_probe::ProbeRequest;
use super::probe_evidence::{Circumstances, FailureStreaks};
use super::probe_targets::{self, AgentPod};
use super::{probe_policy, probe_service};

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
/// The probes that add seconds to a round.
pub(super) const SLOW_PROBES: [Probe; 2] = [Probe::NewService, Probe::PodStop];
/// The label of a probe pod that contains the UID of the observed node.
const NODE_LABEL: &str = "maintenance.virtuozzo.io/probed-node";
/// The label that distinguishes the pods of one round.
const ROLE_LABEL: &str = "maintenance.virtuozzo.io/probe-role";
/// The container that mounts a `subPath`, and still runs when its pod is deleted.
const IDLE_CONTAINER: &str = "subpath";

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
    running: Option<Round>,
    failed_rounds: u32,
    streaks: FailureStreaks,
    latest: Option<(Instant, ProbeResults)>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, derive_more::Display)]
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

#[derive(Clone)]
struct ProbePod {
    role: Role,
    name: String,
    deleted_at: Option<Instant>,
}

struct Round {
    api: Api<Pod>,
    started_at: Instant,
    probes: Vec<Probe>,
    pods: Vec<ProbePod>,
    service_api: Api<Service>,
    services: Vec<String>,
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
            probes: Probe::ALL.to_vec(),
            references: None,
            control: ProbeResults::new(),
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

    async fn start_round(&self, node: &Node) -> kube::Result<Round> {
        let agent = probe_targets::local_agent(&self.client, &node.name_any()).await?;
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
                awaits_control: self.failed_rounds == 0 && !peers.is_empty(),
            },
            waiting_peer: None,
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
            let error = k3s::describe_api_error(&error);
            tracing::warn!("cannot update the NetworkPolicy for the probes: {error}");
        }

        let fallback = self.fallback_image.clone().map(|image| AgentPod {
            node: node.name_any(),
            image,
            pull_secrets: None,
            address: None,
            pod_ip: None,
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

impl Round {
    async fn outbound_pod(
        &mut self,
        role: Role,
        observed: &Node,
        host: &AgentPod,
        peers: Vec<IpAddr>,
    ) -> kube::Result<Pod> {
        let mut service = None;
        if self.probes.contains(&Probe::NewService) {
            let name = format!("{role}-{}", observed.uid().unwrap_or_default()).to_lowercase();
            let selected = probe_pod(role, observed, host, &ProbeRequest::Idle)?;
            match probe_service::create(&self.service_api, &name, &selected).await {
                Ok(address) => service = address,
                Err(error) => {
                    let message = format!(
                        "cannot create a Service: {}",
                        k3s::describe_api_error(&error)
                    );
                    self.results_of(role)
                        .insert(Probe::NewService, ProbeResult::Unknown(message));
                }
            }
            if service.is_some() {
                self.services.push(name);
            }
        }

        let mut agent = None;
        if self.probes.iter().any(|probe| probe.is_external()) {
            agent = host.pod_ip;
            if agent.is_none() {
                self.results_of(role).insert(
                    Probe::HostDns,
                    ProbeResult::Unknown("the update agent pod has no address".into()),
                );
            }
        }
        probe_pod(
            role,
            observed,
            host,
            &ProbeRequest::Outbound {
                peers,
                service,
                agent,
            },
        )
    }

    fn results_of(&mut self, role: Role) -> &mut ProbeResults {
        match role {
            Role::Control => &mut self.circumstances.control,
            Role::Outbound | Role::Inbound => &mut self.results,
        }
    }

    async fn delete_services(&self) {
        for name in &self.services {
            probe_service::delete(&self.service_api, name).await;
        }
    }

    async fn create(&mut self, role: Role, pod: &Pod) -> Result<(), Rejection> {
        let params = PostParams::default();
        let request = tokio::time::timeout(CREATE_TIMEOUT, self.api.create(&params, pod));
        let (cause, is_outage) = match request.await {
            Ok(Ok(pod)) => {
                self.pods.push(ProbePod {
                    role,
                    name: pod.name_any(),
                    deleted_at: None,
                });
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
            let pod = probe_pod(Role::Inbound, node, peer, &ProbeRequest::Inbound(address))?;
            self.waiting_peer = None;
            self.create_inbound(&pod).await;
        }
        Ok(())
    }

    /// Records the results of the pods that have finished or timed out, and deletes those pods.
    async fn collect_results(&mut self, is_watch: bool) -> kube::Result<()> {
        for ProbePod {
            role,
            name,
            deleted_at,
        } in self.pods.clone()
        {
            let pod = self.api.get_opt(&name).await?;
            let is_late = deleted_at.unwrap_or(self.started_at).elapsed() >= POD_TIMEOUT;
            let results = match deleted_at {
                Some(_) => termination_results(pod.as_ref(), is_late),
                None => results_of(pod.as_ref(), role.probe(), is_late, is_watch),
            };
            let Some(results) = results else { continue };

            let is_running = results.get(&Probe::SubPath) == Some(&ProbeResult::Passed);
            let awaits_termination = is_running && self.probes.contains(&Probe::PodStop);
            if awaits_termination {
                self.api.delete(&name, &DeleteParams::default()).await?;
            } else if pod.is_some() {
                delete_pod(&self.api, &name).await;
            }

            self.results_of(role).extend(results);
            self.pods.retain(|other| other.name != name);
            if awaits_termination {
                self.pods.push(ProbePod {
                    role,
                    name,
                    deleted_at: Some(Instant::now()),
                });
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
fn results_of(
    pod: Option<&Pod>,
    probe: Probe,
    is_late: bool,
    is_watch: bool,
) -> Option<ProbeResults> {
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
        if let Some(idle) = idle_container(pod) {
            results.insert(Probe::SubPath, subpath_result(idle, is_late)?);
        }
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
    } else if is_watch && (rejection.is_some() || waiting == Some("ErrImageNeverPull")) {
        // A node that serves can be full, or can still be pulling a new version of the operator.
        ProbeResult::Unknown(error)
    } else {
        ProbeResult::Failed(error)
    };
    Some([(probe, result)].into())
}

fn idle_container(pod: &Pod) -> Option<&ContainerState> {
    let statuses = pod.status.as_ref()?.container_statuses.as_ref()?;
    statuses
        .iter()
        .find(|status| status.name == IDLE_CONTAINER)?
        .state
        .as_ref()
}

/// Returns `None` if the container still has time to start.
fn subpath_result(state: &ContainerState, is_late: bool) -> Option<ProbeResult> {
    let reason = match (&state.waiting, &state.terminated) {
        (Some(waiting), _) => waiting.reason.as_deref(),
        (None, Some(exit)) if exit.exit_code != 0 => exit.reason.as_deref(),
        (None, _) => return Some(ProbeResult::Passed),
    };

    let reason = reason.unwrap_or("ContainerCreating");
    (is_late || reason != "ContainerCreating").then(|| {
        ProbeResult::Failed(format!(
            "a container with a subPath mount does not start ({reason})"
        ))
    })
}

/// Returns `None` if a deleted pod still has time to terminate.
fn termination_results(pod: Option<&Pod>, is_late: bool) -> Option<ProbeResults> {
    // The kubelet sets the grace period to 0 after its cleanup. A finalizer can keep the object.
    let result = if pod.is_none_or(|pod| pod.metadata.deletion_grace_period_seconds == Some(0)) {
        ProbeResult::Passed
    } else if is_late {
        ProbeResult::Failed("a deleted pod does not terminate".into())
    } else {
        return None;
    };
    Some([(Probe::PodStop, result)].into())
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
fn probe_pod(
    role: Role,
    observed: &Node,
    host: &AgentPod,
    request: &ProbeRequest,
) -> kube::Result<Pod> {
    let name = observed.name_any();
    let uid = observed.uid();

    let mut containers = vec![container("probe", host, request, &json!([]))];
    if role != Role::Inbound {
        let mounts = json!([{ "name": "empty", "mountPath": "/tmp", "subPath": "directory" }]);
        containers.push(container(
            IDLE_CONTAINER,
            host,
            &ProbeRequest::Idle,
            &mounts,
        ));
    }

    let pod = json!({
        "metadata": {
            "generateName": "smartup-probe-",
            "labels": {
                "app.kubernetes.io/name": "smartup-operator",
                "app.kubernetes.io/component": "probe",
                NODE_LABEL: uid,
                ROLE_LABEL: role.to_string(),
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
            "volumes": [{ "name": "empty", "emptyDir": {} }],
            "containers": containers,
        },
    });
    serde_json::from_value(pod).map_err(kube::Error::SerdeError)
}

fn container(name: &str, host: &AgentPod, request: &ProbeRequest, mounts: &Value) -> Value {
    json!({
        "name": name,
        "image": host.image,
        "imagePullPolicy": "Never",
        "args": ["operator", "probe", json!(request).to_string()],
        "terminationMessagePolicy": "FallbackToLogsOnError",
        "resources": {
            "requests": { "cpu": "0", "memory": "0" },
            "limits": { "cpu": "1", "memory": "256Mi" },
        },
        "securityContext": container_security_context(),
        "volumeMounts": mounts,
    })
}

/// Returns the security context of a probe pod, for the Pod Security Standard `restricted`.
fn pod_security_context() -> Value {
    json!({
        "runAsNonRoot": true,
        "runAsUser": 65534,
        "seccompProfile": { "type": "RuntimeDefault" },
    })
}

fn container_security_context() -> Value {
    json!({
        "allowPrivilegeEscalation": false,
        "readOnlyRootFilesystem": true,
        "capabilities": { "drop": ["ALL"] },
    })
}
