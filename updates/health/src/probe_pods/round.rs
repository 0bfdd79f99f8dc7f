//! Creates, follows and deletes the pods and Services of one round of probes.

use std::net::IpAddr;
use std::time::Duration;

use k8s_openapi::api::core::v1::{Node, Pod, Service};
use kube::api::{Api, DeleteParams, PostParams};
use kube::{Client, ResourceExt as _};
use tokio::time::Instant;
use updates_api::api::Probe;

use super::manifest::{Role, probe_pod};
use super::results::{is_starting, results_of, termination_results};
use crate::compare::{ProbeResult, ProbeResults};
use crate::network_probe::ProbeRequest;
use crate::probe_evidence::Circumstances;
use crate::probe_service;
use crate::probe_targets::{self, AgentPod};

/// The time that a probe pod has to start and finish.
const POD_TIMEOUT: Duration = Duration::from_secs(45);

/// The time that a probe pod has while the kubelet reports no error. A busy host with
/// one emulated CPU needs a minute. The failure must then last 30 s, which fits into the two minutes after
/// which `pod-start` fails an update.
const SLOW_START_TIMEOUT: Duration = Duration::from_secs(80);

/// The time that the API has to create a probe pod. By default, the API server waits 10 s for an
/// admission webhook, and then names the webhook in its response.
const CREATE_TIMEOUT: Duration = Duration::from_secs(15);

#[derive(Clone)]
pub(super) struct ProbePod {
    role: Role,
    pub(super) name: String,
    created_at: Instant,
    deleted_at: Option<Instant>,
}

pub(super) struct Round {
    pub(super) api: Api<Pod>,
    pub(super) started_at: Instant,
    pub(super) probes: Vec<Probe>,
    pub(super) pods: Vec<ProbePod>,
    pub(super) service_api: Api<Service>,
    pub(super) services: Vec<String>,
    pub(super) results: ProbeResults,
    pub(super) circumstances: Circumstances,
    /// The peer whose probe waits for the update agent of the observed node to run.
    pub(super) waiting_peer: Option<AgentPod>,
    /// True if the peer probes an update agent that was not ready. Only a success is then a result.
    pub(super) has_unready_target: bool,
}

impl Round {
    pub(super) async fn outbound_pod(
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
                        kubernetes::describe_api_error(&error)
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

    pub(super) async fn delete_services(&self) {
        for name in &self.services {
            probe_service::delete(&self.service_api, name).await;
        }
    }

    pub(super) async fn create(&mut self, role: Role, pod: &Pod) -> Result<(), Rejection> {
        let params = PostParams::default();
        let request = tokio::time::timeout(CREATE_TIMEOUT, self.api.create(&params, pod));
        let (cause, is_outage) = match request.await {
            Ok(Ok(pod)) => {
                self.pods.push(ProbePod {
                    role,
                    name: pod.name_any(),
                    created_at: Instant::now(),
                    deleted_at: None,
                });
                return Ok(());
            }
            Ok(Err(error)) => {
                let is_rejected = matches!(&error, kube::Error::Api(status) if !matches!(status.code, 401 | 429 | 502 | 503));
                (kubernetes::describe_api_error(&error), !is_rejected)
            }
            Err(_) => ("timed out; check the admission webhooks".into(), false),
        };

        Err(Rejection {
            message: format!("cannot create a probe pod: {cause}"),
            is_outage,
        })
    }

    pub(super) async fn create_inbound(&mut self, pod: &Pod) {
        if let Err(error) = self.create(Role::Inbound, pod).await {
            self.results
                .insert(Probe::Inbound, ProbeResult::Unknown(error.message));
        }
    }

    /// Starts the probe from another node if the update agent runs. After a reboot, its readiness probe can
    /// pass only after the round, which would then have to be repeated.
    pub(super) async fn start_waiting_peer(
        &mut self,
        client: &Client,
        node: &Node,
    ) -> kube::Result<()> {
        let Some(peer) = &self.waiting_peer else {
            return Ok(());
        };

        let agent = probe_targets::local_agent(client, &node.name_any()).await?;
        if let Some(agent) = agent
            && let Some(address) = agent.running_address()
        {
            let pod = probe_pod(Role::Inbound, node, peer, &ProbeRequest::Inbound(address))?;
            self.waiting_peer = None;
            self.has_unready_target = agent.address.is_none();
            self.create_inbound(&pod).await;
        }
        Ok(())
    }

    /// Records the results of the pods that have finished or timed out, and deletes those pods.
    pub(super) async fn collect_results(&mut self, is_watch: bool) -> kube::Result<()> {
        for ProbePod {
            role,
            name,
            created_at,
            deleted_at,
        } in self.pods.clone()
        {
            let pod = self.api.get_opt(&name).await?;
            let timeout = match (deleted_at, &pod) {
                (None, Some(pod)) if is_starting(pod) => SLOW_START_TIMEOUT,
                _ => POD_TIMEOUT,
            };
            let is_late = deleted_at.unwrap_or(created_at).elapsed() >= timeout;
            let results = match deleted_at {
                Some(_) => termination_results(pod.as_ref(), is_late),
                None => results_of(pod.as_ref(), role.probe(), is_late, is_watch),
            };
            let Some(mut results) = results else { continue };
            if role == Role::Inbound && self.has_unready_target {
                results.retain(|_, result| *result == ProbeResult::Passed);
            }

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
                    created_at,
                    deleted_at: Some(Instant::now()),
                });
            }
        }
        Ok(())
    }
}

/// The reason why a probe pod was not created.
pub(super) struct Rejection {
    pub(super) message: String,
    /// True if the API server did not process the request. A failed webhook gives the status 500.
    pub(super) is_outage: bool,
}

pub(super) async fn delete_pod(api: &Api<Pod>, name: &str) {
    match api
        .delete(name, &DeleteParams::default().grace_period(0))
        .await
    {
        Ok(_) => {}
        Err(kube::Error::Api(status)) if status.code == 404 => {}
        Err(error) => {
            let error = kubernetes::describe_api_error(&error);
            tracing::warn!("cannot delete the probe pod {name}: {error}");
        }
    }
}
