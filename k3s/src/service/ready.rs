//! The steps that wait until the API and the node are ready.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::time::Duration;

use async_trait::async_trait;
use config::{HEALTH_PORT, K3sVersion, Role};
use k8s_openapi::api::core::v1::Node;
use kube::{Api, Client};
use kubernetes::{NodeInfo, describe_api_error};
use system::{Host, ProbeResult, Result, RetryPolicy, Step, StepState};
use tokio::time::Instant;

use crate::api::client::{ClusterApi, api_client, get_ok};
use crate::service::node_health::missing_evidence;
use crate::service::startup_watch::StartupWatch;
use crate::settings::cni::has_run_flannel;
use crate::{K3sHost, paths};

/// The maximum number of attempts of a readiness step. The readiness of a newly started server
/// flaps while etcd elects a leader, which can take a while on a busy host.
const MAX_ATTEMPTS: usize = 10;
/// The delays between retries after an interrupted connection. The total of 3 s covers a VIP
/// failover, regardless of how the active server fails.
const RETRY_DELAYS: [Duration; 4] = [
    Duration::from_millis(100),
    Duration::from_millis(400),
    Duration::from_secs(1),
    Duration::from_millis(1500),
];

/// Returns true if an established connection was interrupted, as happens to all connections during
/// a VIP failover. An immediate retry may succeed.
fn is_connection_lost(error: &kube::Error) -> bool {
    kubernetes::io_error_kinds(error).any(|kind| {
        matches!(
            kind,
            ErrorKind::ConnectionReset
                | ErrorKind::UnexpectedEof
                | ErrorKind::BrokenPipe
                | ErrorKind::TimedOut
        )
    })
}

/// The step that waits until the Kubernetes API is ready, either on this server or through the VIP
/// or the endpoint.
pub(crate) struct ApiStep {
    pub(crate) k3s: K3sHost,
    /// The cluster address (the VIP or the endpoint) through which the step checks the API. `None`
    /// selects the API on this server.
    pub(crate) through: Option<ClusterApi>,
    /// True if all servers of the cluster are starting after an outage.
    pub(crate) after_outage: bool,
}

/// The step that waits until this host's node is Ready and runs the expected k3s version. The step
/// queries the API with the administrator's kubeconfig on a server, and with the k3s agent's
/// kubeconfig on an agent node.
pub(crate) struct NodeStep {
    pub(crate) k3s: K3sHost,
    pub(crate) role: Role,
    /// The k3s version that the node must report. `None` accepts any version.
    pub(crate) version: Option<K3sVersion>,
    /// True if all servers of the cluster are starting after an outage.
    pub(crate) after_outage: bool,
    /// The time at which the step was planned. If k3s restarts after this time, the step also waits
    /// until k3s has stayed up. `None` for a node that joins for the first time, and during an
    /// adoption.
    pub(crate) planned_at: Option<Instant>,
    /// If true, the step also accepts a node that waits for a CNI plugin, unless flannel has run on
    /// the node. The kubelet must still have renewed its Lease.
    pub(crate) external_cni: bool,
}

/// Returns true if the node is Ready, or waits for a CNI plugin that k3s does not provide.
fn has_started(node: &Node, external_cni: bool) -> bool {
    let info = NodeInfo::from_node(node);
    info.is_ready() || (external_cni && info.awaits_cni() && !has_run_flannel(node))
}

enum NodeLookup {
    /// The Node of this host was found. Contains the Node and the client that read the Node.
    Found(Box<Node>, Client),
    /// The Node of this host is not available yet. Contains the reason.
    Missing(String),
}

/// Reads a Node with the cached client. Drops the cached client if the request fails.
async fn read_node(
    k3s: &K3sHost,
    cache: &mut Option<Client>,
    kubeconfig: &Path,
    name: &str,
) -> kube::Result<NodeLookup> {
    let Ok(client) = cached_client(k3s, cache, kubeconfig, None).await.cloned() else {
        let reason = format!("the kubeconfig {} is incomplete", kubeconfig.display());
        return Ok(NodeLookup::Missing(reason));
    };
    let found = Api::<Node>::all(client.clone()).get_opt(name).await;
    Ok(match found.inspect_err(|_| *cache = None)? {
        Some(node) => NodeLookup::Found(Box::new(node), client),
        None => NodeLookup::Missing(format!("node {name} is not registered")),
    })
}

/// Returns the client in `cache`, and creates the client first if `cache` is empty. A TLS handshake
/// for each poll would cost more than the startup of k3s itself.
async fn cached_client<'a>(
    k3s: &K3sHost,
    cache: &'a mut Option<Client>,
    kubeconfig: &Path,
    url: Option<&str>,
) -> Result<&'a Client> {
    match cache {
        Some(client) => Ok(client),
        None => Ok(cache.insert(api_client(k3s, kubeconfig, url).await?)),
    }
}

/// Returns the path of a kubeconfig that can read this host's Node and Lease, or a message for the
/// user if the file does not exist yet.
fn role_kubeconfig(k3s: &K3sHost, role: Role) -> Result<PathBuf, String> {
    let path = match role {
        Role::Server => paths::kubeconfig(k3s, role),
        // On an agent node, only the kubelet can read the Lease.
        Role::Agent => paths::kubelet_kubeconfig(k3s),
    };
    match k3s.fs.exists(&path) {
        Ok(true) => Ok(path),
        Ok(false) => Err(format!("k3s has not written {} yet", path.display())),
        Err(error) => Err(error.chain()),
    }
}

impl ApiStep {
    /// Returns the two API readiness steps of a server. The first step checks the local API, and
    /// the second step checks the cluster address `api`.
    pub(crate) fn own_then_cluster(
        k3s: &K3sHost,
        api: &ClusterApi,
        after_outage: bool,
    ) -> [Self; 2] {
        [None, Some(api.clone())].map(|through| Self {
            k3s: k3s.clone(),
            through,
            after_outage,
        })
    }

    /// Returns the hint for a timeout, if an external load balancer can be the cause.
    fn load_balancer_hint(&self) -> Option<String> {
        let api = self.through.as_ref()?;
        api.address.vip().is_none().then(|| {
            format!(
                "check that this host can reach {}, and that the load balancer forwards TCP to \
                 port {} of the servers. Its health check must request `/readyz` over HTTP on \
                 port {HEALTH_PORT}. Then run the same command again",
                api.address, api.server_port
            )
        })
    }

    /// Returns a message that explains why the API is not ready, or `None` if the API is ready.
    async fn not_ready_reason(&self, cache: &mut Option<Client>) -> Option<String> {
        let path = match role_kubeconfig(&self.k3s, Role::Server) {
            Ok(path) => path,
            Err(missing) => return Some(missing),
        };

        let url = self.through.as_ref().map(ClusterApi::url);
        let Ok(client) = cached_client(&self.k3s, cache, &path, url.as_deref()).await else {
            return Some(format!("the kubeconfig {} is incomplete", path.display()));
        };

        let error = get_ok(client, "/readyz").await.err()?;
        // k3s may have restarted with different certificates.
        *cache = None;

        Some(match &self.through {
            None => format!("the API on this host is not ready: {error}"),
            Some(api) => format!(
                "the API is unavailable through the {}: {error}",
                api.address.kind()
            ),
        })
    }
}

impl NodeStep {
    /// Returns a message that explains why the node is not ready, or `None` if the node is ready.
    async fn not_ready_reason(&self, cache: &mut Option<Client>) -> Result<Option<String>> {
        let path = match role_kubeconfig(&self.k3s, self.role) {
            Ok(path) => path,
            Err(missing) => return Ok(Some(missing)),
        };

        let name = self.k3s.node_name()?;
        let kubeconfig = path.as_path();
        let node_name = name.as_str();
        let found = RetryPolicy::after_delays(RETRY_DELAYS)
            .run_with_state(
                cache,
                |cache| async move {
                    let result = read_node(&self.k3s, &mut *cache, kubeconfig, node_name).await;
                    (cache, result)
                },
                is_connection_lost,
                |_| {},
            )
            .await;

        let (object, client) = match found {
            Ok(NodeLookup::Found(node, client)) => (*node, client),
            Ok(NodeLookup::Missing(reason)) => return Ok(Some(reason)),
            Err(e) => {
                let cause = describe_api_error(&e);
                return Ok(Some(format!("cannot read node {name}: {cause}")));
            }
        };

        let node = NodeInfo::from_node(&object);
        if let Some(expected) = self.version.as_ref().filter(|v| v.as_str() != node.version) {
            return Ok(Some(format!(
                "node {name} still reports k3s {} instead of {expected}",
                node.version
            )));
        }
        if !has_started(&object, self.external_cni) {
            let reason = node.reason.as_deref().unwrap_or("no reason reported");
            return Ok(Some(format!("node {name} is not Ready: {reason}")));
        }

        missing_evidence(&self.k3s, self.role, &object, client, self.planned_at).await
    }
}

#[async_trait(?Send)]
impl Step for ApiStep {
    fn name(&self) -> String {
        match &self.through {
            None => "API readiness".into(),
            Some(api) => format!("API through the {}", api.address.kind()),
        }
    }

    async fn check(&self, _host: &Host) -> Result<StepState> {
        Ok(self
            .not_ready_reason(&mut None)
            .await
            .map_or(StepState::InSync, |m| {
                StepState::waiting("wait until ready", Some(&m))
            }))
    }

    async fn apply(&self, host: &Host) -> Result<()> {
        let mut cache = None;
        StartupWatch::new(&self.k3s, host, Role::Server)
            .after_outage(self.after_outage)
            .wait_for(&self.name(), "the API to become ready", async || {
                Ok(self
                    .not_ready_reason(&mut cache)
                    .await
                    .map_or(ProbeResult::Done(()), ProbeResult::Missing))
            })
            .await
            .map_err(|error| match self.load_balancer_hint() {
                Some(hint) if Instant::now() >= host.deadline => error.hint(hint),
                _ => error,
            })
    }

    fn max_attempts(&self) -> usize {
        MAX_ATTEMPTS
    }
}

#[async_trait(?Send)]
impl Step for NodeStep {
    fn name(&self) -> String {
        "node readiness".into()
    }

    async fn check(&self, _host: &Host) -> Result<StepState> {
        Ok(self
            .not_ready_reason(&mut None)
            .await?
            .map_or(StepState::InSync, |m| {
                StepState::waiting("wait until ready", Some(&m))
            }))
    }

    async fn apply(&self, host: &Host) -> Result<()> {
        let mut cache = None;
        StartupWatch::new(&self.k3s, host, self.role)
            .after_outage(self.after_outage)
            .wait_for(&self.name(), "the node to become Ready", async || {
                Ok(self
                    .not_ready_reason(&mut cache)
                    .await?
                    .map_or(ProbeResult::Done(()), ProbeResult::Missing))
            })
            .await
    }

    fn max_attempts(&self) -> usize {
        MAX_ATTEMPTS
    }
}

#[cfg(test)]
mod tests {
    use config::{ApiAddress, TcpPort};

    use super::*;

    #[test]
    fn only_an_endpoint_has_a_hint_about_the_load_balancer() {
        let steps = |address| {
            let api = ClusterApi {
                address,
                server_port: TcpPort::API,
            };
            ApiStep::own_then_cluster(&K3sHost::at("/"), &api, false)
        };
        let [_, vip] = steps(ApiAddress::Vip("10.0.0.10".parse().unwrap()));
        assert_eq!(vip.name(), "API through the VIP");
        assert_eq!(vip.load_balancer_hint(), None);
        let [own, endpoint] = steps(ApiAddress::Endpoint("lb:6443".parse().unwrap()));
        assert_eq!(own.load_balancer_hint(), None);
        assert_eq!(endpoint.name(), "API through the endpoint");
        assert!(endpoint.load_balancer_hint().unwrap().contains("9440"));
    }

    #[test]
    fn a_missing_cni_is_accepted_only_without_flannel() {
        let node = |status: &str, message: &str, annotation: &str| -> Node {
            serde_json::from_value(serde_json::json!({
                "metadata": { "annotations": { annotation: "" } },
                "status": {
                    "conditions": [{ "type": "Ready", "status": status, "message": message }],
                },
            }))
            .unwrap()
        };
        let (missing, flannel) = (
            "NetworkPluginNotReady",
            "flannel.alpha.coreos.com/public-ip",
        );
        assert!(has_started(&node("True", "", flannel), false));
        assert!(has_started(&node("False", missing, "other"), true));
        assert!(!has_started(&node("False", missing, "other"), false));
        assert!(!has_started(&node("False", missing, flannel), true));
        assert!(!has_started(&node("False", "PLEG", "other"), true));
    }

    #[test]
    fn distinguishes_a_lost_connection_from_a_refused_connection() {
        let error =
            |kind: ErrorKind| kube::Error::Service(Box::new(std::io::Error::new(kind, "x")));
        assert!(
            is_connection_lost(&error(ErrorKind::ConnectionReset))
                && !is_connection_lost(&error(ErrorKind::ConnectionRefused))
        );
    }
}
