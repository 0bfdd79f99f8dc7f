//! Clients of the API, and the steps that wait until it and the node are ready.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use async_trait::async_trait;
use cluster::{ApiAddress, HEALTH_PORT, Role, TcpPort};
use engine::{Context as _, Error, Host, ProbeResult, Result, Step, StepState};
use k8s_openapi::api::core::v1::Node;
use kube::api::{Api, ListParams};
use kube::config::{KubeConfigOptions, Kubeconfig};
use kube::{Client, Config};
use serde::{Deserialize, Serialize};

use crate::api_error::{api_failure, describe_api_error};
use crate::cni::{has_run_flannel, reports_missing_cni};
use crate::connector::node_client_builder;
use crate::node_attributes::FROM_FILE;
use crate::node_health::missing_evidence;
use crate::paths;
use crate::skew::ComparableVersion;
use crate::startup_watch::StartupWatch;

/// The address at which all nodes reach the Kubernetes API.
#[derive(Debug, Clone)]
pub struct ClusterApi {
    /// The VIP or the endpoint.
    pub address: ApiAddress,
    /// The port on which the servers listen.
    pub server_port: TcpPort,
}

impl ClusterApi {
    /// Returns the URL in the form `https://HOST:PORT`.
    pub fn url(&self) -> String {
        self.address.url(self.server_port)
    }
}

/// Returns a client with the credentials of a kubeconfig on this host. `url` overrides the server
/// in the kubeconfig.
///
/// # Errors
/// When the kubeconfig is not there or cannot be used.
pub async fn api_client(kubeconfig: &Path, url: Option<&str>) -> Result<Client> {
    let what = format!("cannot use {}", kubeconfig.display());
    let mut config = client_config(kubeconfig).await?;
    if let Some(url) = url {
        config.cluster_url = url.parse().context(&what)?;
    }
    config.read_timeout = Some(Duration::from_secs(5));
    config.default_retry = false;
    config.proxy_url = None;
    Ok(node_client_builder(config).context(&what)?.build())
}

/// Configuration of a client from a kubeconfig on this host.
pub(crate) async fn client_config(kubeconfig: &Path) -> Result<Config> {
    let what = format!("cannot use {}", kubeconfig.display());
    let file = Kubeconfig::read_from(kubeconfig).context(&what)?;
    Config::from_custom_kubeconfig(file, &KubeConfigOptions::default())
        .await
        .context(&what)
}

/// A node as `status` shows it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeInfo {
    /// Name.
    pub name: String,
    /// Server or agent.
    pub role: Role,
    /// True for a server that runs etcd alone.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub witness: bool,
    /// `True`, `False` or `Unknown`, as its condition says.
    pub ready: String,
    /// Reason why it is not ready.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
    /// The kubelet's version.
    pub version: String,
    /// Node's own address.
    pub address: String,
    /// True if new pods are kept off it.
    pub cordoned: bool,
    /// True if it has labels or taints that came from a cluster's file.
    #[serde(skip)]
    pub has_file_attributes: bool,
}

impl NodeInfo {
    /// Returns true if the Ready condition is `True`.
    pub fn is_ready(&self) -> bool {
        self.ready == "True"
    }

    /// Returns true if the kubelet runs, but the node is not Ready because it has no CNI plugin.
    pub fn awaits_cni(&self) -> bool {
        reports_missing_cni(&self.ready, self.reason.as_deref())
    }

    /// Returns true if the node is Ready, or only waits for a CNI plugin.
    pub fn is_running(&self) -> bool {
        self.is_ready() || self.awaits_cni()
    }

    fn from_node(node: &Node) -> Self {
        let labels = node.metadata.labels.as_ref();
        let role = labels.map_or(Role::Agent, Role::of_node);
        let status = node.status.as_ref();
        let ready = status.and_then(|s| s.conditions.as_ref()?.iter().find(|c| c.type_ == "Ready"));
        Self {
            name: node.metadata.name.clone().unwrap_or_default(),
            role,
            witness: role == Role::Server && !labels.is_some_and(Role::runs_api),
            ready: ready.map_or_else(|| "Unknown".into(), |c| c.status.clone()),
            reason: ready
                .filter(|c| c.status != "True")
                .and_then(|c| c.message.clone()),
            version: status
                .and_then(|s| s.node_info.as_ref())
                .map(|i| i.kubelet_version.clone())
                .unwrap_or_default(),
            address: status
                .and_then(|s| {
                    s.addresses
                        .as_ref()?
                        .iter()
                        .find(|a| a.type_ == "InternalIP")
                })
                .map(|a| a.address.clone())
                .unwrap_or_default(),
            cordoned: node
                .spec
                .as_ref()
                .and_then(|s| s.unschedulable)
                .unwrap_or(false),
            has_file_attributes: node
                .metadata
                .annotations
                .as_ref()
                .is_some_and(|a| a.contains_key(FROM_FILE)),
        }
    }
}

/// All nodes, servers first, by name.
///
/// # Errors
/// When the API does not answer or refuses.
pub async fn list_nodes(client: &Client) -> Result<Vec<NodeInfo>> {
    let list = Api::<Node>::all(client.clone())
        .list(&ListParams::default())
        .await;
    let list = list.map_err(|e| api_failure("cannot list the nodes", &e))?;
    let mut nodes: Vec<NodeInfo> = list.items.iter().map(NodeInfo::from_node).collect();
    nodes.sort_by(|a, b| (a.role == Role::Agent, &a.name).cmp(&(b.role == Role::Agent, &b.name)));
    Ok(nodes)
}

/// Returns the k3s version of the API server at `url`. The request uses the credentials of `role`.
///
/// # Errors
/// When it does not answer, or not with a version.
pub async fn server_version(role: Role, url: &str) -> Result<ComparableVersion> {
    let client = api_client(&paths::kubeconfig(role), Some(url)).await?;
    let info = client.apiserver_version().await.map_err(|e| {
        Error::failed(format!(
            "cannot read the version of the API server at {url}: {}",
            describe_api_error(&e)
        ))
    })?;
    info.git_version.parse()
}

/// Checks that the API at `url` is ready, and has a certificate for the host in `url`.
///
/// # Errors
/// Why it does not.
pub async fn check_api(kubeconfig: &Path, url: &str) -> Result<()> {
    let client = api_client(kubeconfig, Some(url)).await?;
    get_ok(&client, "/readyz").await
}

/// Asks one endpoint of the API and takes only 200 for an answer.
async fn get_ok(client: &Client, path: &str) -> Result<()> {
    let request = http::Request::get(path)
        .body(Vec::new())
        .context("cannot build the API request")?;
    client
        .request_text(request)
        .await
        .map(|_| ())
        .map_err(|e| Error::failed(describe_api_error(&e)))
}

/// A server that has just started is ready, not ready and ready again while etcd elects a leader,
/// on a busy host for a while.
const WAITS: usize = 10;
/// Pauses before asking again after a connection that broke off: the VIP moves within these 3 s,
/// whatever happens to its holder.
const PAUSES: [Duration; 4] = [
    Duration::from_millis(100),
    Duration::from_millis(400),
    Duration::from_secs(1),
    Duration::from_millis(1500),
];

/// True if a connection was there and broke, as all do when the VIP moves: whoever asks again may
/// be answered at once.
fn broke_off(error: &kube::Error) -> bool {
    let mut next = std::error::Error::source(error);
    while let Some(error) = next {
        if let Some(io) = error.downcast_ref::<std::io::Error>()
            && matches!(
                io.kind(),
                ErrorKind::ConnectionReset
                    | ErrorKind::UnexpectedEof
                    | ErrorKind::BrokenPipe
                    | ErrorKind::TimedOut
            )
        {
            return true;
        }
        next = error.source();
    }
    false
}

/// Waits until the API is ready, either on this server or through the VIP or the endpoint.
pub(crate) struct ApiStep {
    /// The address to check. `None` selects the API on this server.
    pub(crate) through: Option<ClusterApi>,
    /// True if all servers of the cluster start.
    pub(crate) after_outage: bool,
}

/// This host's node is Ready, in the right version: asked with the administrator's kubeconfig on a
/// server, with the kubelet's on an agent.
pub(crate) struct NodeStep {
    /// Server or agent.
    pub(crate) role: Role,
    /// Version that it must run; None = any.
    pub(crate) version: Option<ComparableVersion>,
    /// True if all servers of the cluster start.
    pub(crate) after_outage: bool,
    /// If k3s restarts after this time, the step also waits until k3s has stayed up. `None` for a
    /// node that joins for the first time, and during an adoption.
    pub(crate) planned_at: Option<Instant>,
    /// If true, the step also accepts a node that waits for a CNI plugin, unless flannel has run on
    /// the node. The kubelet must still have renewed its Lease.
    pub(crate) external_cni: bool,
}

/// True if the node is Ready, or waits for a CNI plugin that k3s does not provide.
fn has_started(node: &Node, external_cni: bool) -> bool {
    let info = NodeInfo::from_node(node);
    info.is_ready() || (external_cni && info.awaits_cni() && !has_run_flannel(node))
}

/// The client in `kept`, or a new one that is kept from now on: a TLS handshake for each look would
/// cost more than k3s's own start.
async fn cached_client<'a>(
    kept: &'a mut Option<Client>,
    kubeconfig: &Path,
    url: Option<&str>,
) -> Result<&'a Client> {
    match kept {
        Some(client) => Ok(client),
        None => Ok(kept.insert(api_client(kubeconfig, url).await?)),
    }
}

/// The kubeconfig of a role, or why there is none yet.
fn role_kubeconfig(role: Role) -> Result<PathBuf, String> {
    let path = paths::kubeconfig(role);
    if path.exists() {
        Ok(path)
    } else {
        Err(format!("k3s has not written {} yet", path.display()))
    }
}

impl ApiStep {
    /// Returns the two steps of a server: its own API, then `api`.
    pub(crate) fn own_then_cluster(api: &ClusterApi, after_outage: bool) -> [Self; 2] {
        [None, Some(api.clone())].map(|through| Self {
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

    /// Text for the user: what is missing; None when nothing is.
    async fn missing_part(&self, kept: &mut Option<Client>) -> Option<String> {
        let path = match role_kubeconfig(Role::Server) {
            Ok(path) => path,
            Err(missing) => return Some(missing),
        };
        let url = self.through.as_ref().map(ClusterApi::url);
        let Ok(client) = cached_client(kept, &path, url.as_deref()).await else {
            return Some(format!("the kubeconfig {} is incomplete", path.display()));
        };
        let error = get_ok(client, "/readyz").await.err()?;
        // k3s may have been started anew, with other certificates
        *kept = None;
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
    /// Text for the user: what is missing; None when nothing is.
    async fn missing_part(&self, host: &Host, kept: &mut Option<Client>) -> Result<Option<String>> {
        let path = match role_kubeconfig(self.role) {
            Ok(path) => path,
            Err(missing) => return Ok(Some(missing)),
        };
        let name = crate::node_name(&host.facts)?;
        let mut pauses = PAUSES.into_iter();
        let (object, client) = loop {
            let Ok(client) = cached_client(kept, &path, None).await else {
                return Ok(Some(format!(
                    "the kubeconfig {} is incomplete",
                    path.display()
                )));
            };
            match Api::<Node>::all(client.clone())
                .get_opt(name.as_str())
                .await
            {
                Ok(Some(node)) => break (node, client.clone()),
                Ok(None) => return Ok(Some(format!("node {name} is not registered"))),
                Err(e) => {
                    *kept = None;
                    match pauses.next().filter(|_| broke_off(&e)) {
                        Some(pause) => tokio::time::sleep(pause).await,
                        None => {
                            return Ok(Some(format!(
                                "cannot read node {name}: {}",
                                describe_api_error(&e)
                            )));
                        }
                    }
                }
            }
        };
        let node = NodeInfo::from_node(&object);
        if let Some(wanted) = self.version.as_ref().filter(|v| v.as_str() != node.version) {
            return Ok(Some(format!(
                "node {name} still reports k3s {} instead of {wanted}",
                node.version
            )));
        }
        if !has_started(&object, self.external_cni) {
            let why = node.reason.as_deref().unwrap_or("no reason reported");
            return Ok(Some(format!("node {name} is not Ready: {why}")));
        }
        missing_evidence(host, self.role, client, self.planned_at).await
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
            .missing_part(&mut None)
            .await
            .map_or(StepState::InSync, |m| {
                StepState::drifted(format!("wait until ready: {m}"))
            }))
    }

    async fn apply(&self, host: &Host) -> Result<()> {
        let mut kept = None;
        StartupWatch::new(host, Role::Server)
            .after_outage(self.after_outage)
            .wait_for(&self.name(), "the API to become ready", async || {
                Ok(self
                    .missing_part(&mut kept)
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
        WAITS
    }
}

#[async_trait(?Send)]
impl Step for NodeStep {
    fn name(&self) -> String {
        "node readiness".into()
    }

    async fn check(&self, host: &Host) -> Result<StepState> {
        Ok(self
            .missing_part(host, &mut None)
            .await?
            .map_or(StepState::InSync, |m| {
                StepState::drifted(format!("wait until ready: {m}"))
            }))
    }

    async fn apply(&self, host: &Host) -> Result<()> {
        let mut kept = None;
        StartupWatch::new(host, self.role)
            .after_outage(self.after_outage)
            .wait_for(&self.name(), "the node to become Ready", async || {
                Ok(self
                    .missing_part(host, &mut kept)
                    .await?
                    .map_or(ProbeResult::Done(()), ProbeResult::Missing))
            })
            .await
    }

    fn max_attempts(&self) -> usize {
        WAITS
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_endpoint_has_a_hint_about_the_load_balancer() {
        let steps = |address| {
            let api = ClusterApi {
                address,
                server_port: TcpPort::API,
            };
            ApiStep::own_then_cluster(&api, false)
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
    fn a_connection_that_broke_is_told_from_one_that_was_refused() {
        let error =
            |kind: ErrorKind| kube::Error::Service(Box::new(std::io::Error::new(kind, "x")));
        assert!(
            broke_off(&error(ErrorKind::ConnectionReset))
                && !broke_off(&error(ErrorKind::ConnectionRefused))
        );
    }
}
