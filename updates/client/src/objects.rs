//! The Kubernetes API client for the resources of smart updates.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use host::Membership;
use host::job::cluster::GetServerKubeconfig;
use jiff::Timestamp;
use jiff::fmt::rfc2822::DateTimeParser;
use k8s_openapi::api::coordination::v1::Lease;
use k8s_openapi::api::core::v1::Node;
use kube::api::{
    Api, ApiResource, DynamicObject, ListParams, ObjectList, Patch, PatchParams, Request,
    ValidationDirective,
};
use kube::client::retry::RetryPolicy;
use kube::client::{Body, ClientBuilder};
use kube::config::{KubeConfigOptions, Kubeconfig, KubeconfigError};
use kube::{Client, Config, ResourceExt as _};
use kubernetes::ApiService;
use remote::ssh::{self, SshTunnel};
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use system::{Context as _, Error, ErrorReason, Result};
use tower::buffer::BufferLayer;
use tower::retry::RetryLayer;
use updates_api::api::{NodeUpdate, UpdateManager};
use updates_api::names::{FIELD_MANAGER, GROUP, INSTANCE, NAMESPACE, VERSION};

use super::stored::{StoredManager, StoredUpdate};
use crate::hosts::api_tunnel::{ApiProxy, tunnelled_client};
use crate::hosts::remote::RemoteHosts;
use crate::kubeconfig::fetch_admin_access;

pub const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// The read timeout for a watch. The value exceeds the default duration of a watch request in kube,
/// which is 290s.
pub const WATCH_TIMEOUT: Duration = Duration::from_secs(300);

/// Returns the path of the kubeconfig that k3s writes on a server.
///
/// # Errors
/// Fails if this host is not a k3s server.
pub fn local_kubeconfig() -> Result<PathBuf> {
    let path = Path::new(k3s::paths::KUBECONFIG);
    if path.exists() {
        return Ok(path.to_owned());
    }
    Err(Error::refused(format!(
        "this host is not a k3s server: {} not found",
        path.display()
    ))
    .hint("run the command as root on a server, or pass `-f FILE` or `--kubeconfig PATH`"))
}

/// Returns true if the host of `url` is `127.0.0.1`, `[::1]` or `localhost`.
fn is_loopback(url: &http::Uri) -> bool {
    matches!(url.host(), Some("127.0.0.1" | "[::1]" | "localhost"))
}

/// Describes a kubeconfig context for a confirmation prompt. `context` overrides the current
/// context of the files in `paths`.
///
/// # Errors
/// Fails if a kubeconfig is unreadable, or if no context is selected.
pub fn describe_context(paths: &[PathBuf], context: Option<&str>) -> Result<String> {
    let kubeconfig = read_kubeconfigs(paths, context)?;
    let context = kubeconfig.current_context.unwrap_or_default();
    Ok(format!("context {context} in {}", join_paths(paths)))
}

fn join_paths(paths: &[PathBuf]) -> String {
    let paths: Vec<_> = paths.iter().map(|path| path.to_string_lossy()).collect();
    paths.join(":")
}

/// Merges kubeconfig files like kubectl: the first file that sets a value wins, and missing files
/// are skipped. `context` overrides the current context.
fn read_kubeconfigs(paths: &[PathBuf], context: Option<&str>) -> Result<Kubeconfig> {
    let mut merged = Kubeconfig {
        current_context: context.map(str::to_owned),
        ..Kubeconfig::default()
    };

    let all_missing = !paths.iter().any(|path| path.exists());
    for path in paths.iter().filter(|path| all_missing || path.exists()) {
        let invalid = |error: KubeconfigError| {
            Error::invalid(format!("cannot read kubeconfig {}", path.display())).because(error)
        };
        let mut next = Kubeconfig::read_from(path).map_err(invalid)?;
        next.current_context = next.current_context.filter(|name| !name.is_empty());
        merged = merged.merge(next).map_err(invalid)?;
    }

    if merged.current_context.is_none() {
        let message = format!("kubeconfig {} has no current context", join_paths(paths));
        return Err(Error::invalid(message).hint("pass `--context NAME`"));
    }
    Ok(merged)
}

fn proxy_url(kubeconfig: &Kubeconfig) -> Option<String> {
    let name = kubeconfig.current_context.as_ref()?;
    let context = kubeconfig.contexts.iter().find(|c| c.name == *name)?;
    let name = &context.context.as_ref()?.cluster;
    let cluster = kubeconfig.clusters.iter().find(|c| c.name == *name)?;
    let url = cluster.cluster.as_ref()?.proxy_url.clone();
    url.filter(|url| !url.is_empty())
}

/// Fetches the admin kubeconfig from a server in the cluster config.
///
/// Also returns an SSH tunnel to the API, unless the SSH connection to that server is direct and
/// `always_tunnel` is false. The tunnel uses that server first and fails over to the other servers.
async fn config_of_a_server(
    remote: &RemoteHosts,
    always_tunnel: bool,
) -> Result<(Config, Option<SshTunnel>)> {
    let (admin, server) = fetch_admin_access(remote).await?;
    let config = parse_server_kubeconfig(&admin.expose()?).await?;

    let Some(ssh) = remote.transport.ssh_options() else {
        return Ok((config, None));
    };
    if !always_tunnel && ssh::is_direct(&remote.ssh_target(server), ssh).await? {
        return Ok((config, None));
    }

    let mut targets: Vec<_> = remote.cluster.servers().collect();
    let first = targets.iter().position(|h| h.host == server.host);
    targets.rotate_left(first.unwrap_or_default());
    let targets = targets.into_iter().map(|host| remote.ssh_target(host));
    let tunnel = SshTunnel::new(targets.collect(), ssh.clone());
    Ok((config, Some(tunnel)))
}

async fn parse_server_kubeconfig(text: &str) -> Result<Config> {
    let context = "cannot use the server's kubeconfig";
    let kubeconfig = Kubeconfig::from_yaml(text).context(context)?;
    Config::from_custom_kubeconfig(kubeconfig, &KubeConfigOptions::default())
        .await
        .context(context)
}

/// The client configuration and the transport for the Kubernetes API of a cluster.
pub struct ApiRoute {
    config: Config,
    transport: Transport,
}

/// The way in which connections reach the API server: directly, through an SSH tunnel, or through a
/// proxy.
enum Transport {
    Direct,
    Ssh(SshTunnel),
    Proxy(ApiProxy),
}

impl ApiRoute {
    /// Returns the route to the Kubernetes API of the cluster of `remote`, with the admin
    /// credentials of a server.
    ///
    /// # Errors
    /// Fails if no server provides a valid kubeconfig.
    pub async fn from_hosts(remote: &RemoteHosts) -> Result<Self> {
        Self::from_a_server(remote, false).await
    }

    /// Returns the route to the Kubernetes API of the first server of `remote`, which smartup does
    /// not have to manage. The route is an SSH tunnel, because the kubeconfig of k3s has a loopback
    /// address.
    ///
    /// # Errors
    /// Fails if the host is unreachable, or is not a k3s server.
    pub async fn through_server(remote: &RemoteHosts) -> Result<Self> {
        let server = remote.cluster.servers().next();
        let (Some(server), Some(ssh)) = (server, remote.transport.ssh_options()) else {
            return Err(Error::failed("no server is reachable over SSH"));
        };

        let kubeconfig = remote
            .call(server, &GetServerKubeconfig)
            .await
            .map_err(|e| e.on_host(&server.host))?;
        let tunnel = SshTunnel::new(vec![remote.ssh_target(server)], ssh.clone());
        Ok(Self {
            config: parse_server_kubeconfig(&kubeconfig.0).await?,
            transport: Transport::Ssh(tunnel),
        })
    }

    /// Returns a client for single requests to the cluster of `remote`. Set `always_tunnel` for a
    /// workstation that can reach only the SSH port of the hosts.
    pub(crate) async fn client(remote: &RemoteHosts, always_tunnel: bool) -> Result<Client> {
        if remote.transport.ssh_options().is_some() {
            let route = Self::from_a_server(remote, always_tunnel).await?;
            return route.with_timeout(REQUEST_TIMEOUT).into_client();
        }

        let kubeconfig = fetch_admin_access(remote).await?.0.expose()?;
        remote
            .connector
            .kubernetes(&kubeconfig, None, kubernetes::ApiUsage::Requests)
            .await
            .map_err(|e| Error::failed(format!("cannot use the server's kubeconfig: {e}")))
    }

    async fn from_a_server(remote: &RemoteHosts, always_tunnel: bool) -> Result<Self> {
        let (config, tunnel) = config_of_a_server(remote, always_tunnel).await?;
        let transport = tunnel.map_or(Transport::Direct, Transport::Ssh);
        Ok(Self { config, transport })
    }

    /// Returns the route to the Kubernetes API for the current context of the merged kubeconfig
    /// files. `context` overrides the current context.
    ///
    /// # Errors
    /// Fails if a kubeconfig is unreadable or invalid, or if the context does not exist.
    pub async fn from_kubeconfigs(paths: &[PathBuf], context: Option<&str>) -> Result<Self> {
        let kubeconfig = read_kubeconfigs(paths, context)?;
        let proxy = proxy_url(&kubeconfig);
        let message = format!("cannot use kubeconfig {}", join_paths(paths));
        let config = Config::from_custom_kubeconfig(kubeconfig, &KubeConfigOptions::default())
            .await
            .map_err(|e| Error::invalid(message).because(e))?;
        let transport = match proxy {
            Some(url) => Transport::Proxy(ApiProxy::parse(&url, &config.cluster_url)?),
            None => Transport::Direct,
        };
        Ok(Self { config, transport })
    }

    /// Sets the read timeout of each API request to `timeout` and the connect timeout to 5s, and
    /// disables the default retries of kube.
    #[must_use]
    pub fn with_timeout(mut self, timeout: Duration) -> Self {
        self.config.connect_timeout = Some(Duration::from_secs(5));
        self.config.read_timeout = Some(timeout);
        // By default, kube retries for several minutes.
        self.config.default_retry = false;
        self
    }

    /// Returns the URL at which other hosts reach the API. On a server, the URL contains the VIP or
    /// the endpoint. `targets_this_host` is true if the user selected this host as the target.
    ///
    /// # Errors
    /// Fails if the membership record of this host is unreadable.
    pub fn external_url(&self, targets_this_host: bool) -> Result<String> {
        let is_local = targets_this_host || is_loopback(&self.config.cluster_url);
        let membership = if is_local {
            Membership::load(&system::Machine::local())?
        } else {
            None
        };
        Ok(match membership {
            Some(membership) => membership.api_url(),
            None => self.config.cluster_url.to_string(),
        })
    }

    /// Creates a Kubernetes API client, which also works without smart updates.
    ///
    /// # Errors
    /// Fails if the credentials of the route are invalid.
    pub fn into_client(self) -> Result<Client> {
        Ok(self
            .client_builder()
            .context("cannot use the kubeconfig")?
            .build())
    }

    fn client_builder(mut self) -> kube::Result<ClientBuilder<ApiService>> {
        // kube fills this field from `$HTTPS_PROXY`, which is meant for downloads.
        self.config.proxy_url = None;
        match self.transport {
            Transport::Direct => kubernetes::client_builder(self.config),
            Transport::Ssh(tunnel) => tunnelled_client(&self.config, tunnel),
            Transport::Proxy(proxy) => proxy.client(&self.config),
        }
    }
}

/// The API handles for smartup's operator.
pub struct UpdateObjects {
    /// The API for `UpdateManager` objects. The API is untyped, so that an invalid spec can be read.
    pub(super) managers: Api<DynamicObject>,
    pub(super) node_updates: Api<StoredUpdate>,
    pub nodes: Api<Node>,
    /// The API for the Leases in the operator's namespace. A node holds a Lease during an update.
    pub leases: Api<Lease>,
    /// If true, the API server validates patches without storing them.
    pub dry_run: bool,
}

pub fn missing_manager() -> Error {
    Error::failed("smart updates are not enabled in this cluster: UpdateManager not found")
        .hint("run `smartup enable-updates`. With Helm, set `updateManager.create` instead")
        .with_reason(ErrorReason::UpdatesNotEnabled)
}

/// Creates a client that retries a request up to three times, with at most 1s between attempts, if
/// the API server is temporarily unable to respond.
///
/// Right after `enable-updates`, the API server returns status 429 because the watch cache for the
/// new resources is still empty.
fn retrying_client(route: ApiRoute) -> kube::Result<Client> {
    let policy = RetryPolicy::new(Duration::from_millis(100), Duration::from_secs(1), 3, true)
        .map_err(|e| kube::Error::Service(e.into()))?;
    // The retry layer must clone the service, which the buffer layer makes possible.
    Ok(route
        .client_builder()?
        .with_layer(&BufferLayer::new(16))
        .with_layer(&RetryLayer::new(policy))
        .build())
}

/// Checks that the cluster serves the API of smartup's operator. `context` starts the message if a
/// request fails.
async fn require_operator(client: &Client, context: &str) -> Result<()> {
    let groups = client
        .list_api_groups()
        .await
        .map_err(|e| api_error(context, e))?
        .groups;
    let group = groups.iter().find(|group| group.name == GROUP);
    let versions = &group.ok_or_else(missing_manager)?.versions;

    if let Some(served) = versions.iter().find(|served| served.version == VERSION) {
        let resources = client
            .list_api_group_resources(&served.group_version)
            .await
            .map_err(|e| api_error(context, e))?
            .resources;
        if resources.iter().any(|served| served.kind == "NodeUpdate") {
            return Ok(());
        }
    }

    Err(Error::failed(
        "this command requires smartup's operator, but the cluster runs another operator",
    )
    .hint(format!(
        "run `kubectl -n {NAMESPACE} edit updatemanagers {INSTANCE}` to manage that operator"
    )))
}

/// Converts an `UpdateManager` from the API. Like kubectl, omits the managed fields.
pub(super) fn stored_manager(mut object: DynamicObject) -> StoredManager {
    object.metadata.managed_fields = None;
    StoredManager::parse(json!(object))
}

impl UpdateObjects {
    /// Connects to the API of smartup's operator.
    ///
    /// # Errors
    /// Fails if the cluster is unreachable, if smart updates are not enabled, or if the cluster runs
    /// another operator.
    pub async fn find(route: ApiRoute, dry_run: bool) -> Result<Self> {
        let context = format!(
            "cannot query the Kubernetes API at {}",
            route.config.cluster_url.to_string().trim_end_matches('/')
        );
        let client = retrying_client(route).context("cannot use the kubeconfig")?;
        require_operator(&client, &context).await?;

        let manager = ApiResource::erase::<UpdateManager>(&());
        Ok(Self {
            managers: Api::namespaced_with(client.clone(), NAMESPACE, &manager),
            node_updates: Api::namespaced(client.clone(), NAMESPACE),
            nodes: Api::all(client.clone()),
            leases: Api::namespaced(client, NAMESPACE),
            dry_run,
        })
    }

    /// Reads the cluster's single `UpdateManager`.
    ///
    /// # Errors
    /// Fails if the `UpdateManager` does not exist, or if the API request fails.
    pub async fn read_manager(&self) -> Result<StoredManager> {
        self.get_manager().await.map(stored_manager)
    }

    /// Reads the `UpdateManager` with its managed fields.
    pub(super) async fn get_manager(&self) -> Result<DynamicObject> {
        let found = self
            .managers
            .get_opt(INSTANCE)
            .await
            .map_err(|e| api_error("cannot read the UpdateManager", e))?;
        found.ok_or_else(missing_manager)
    }

    /// Lists the valid `NodeUpdate` objects. Treat a node without an entry as unknown.
    ///
    /// # Errors
    /// Fails if the API request fails.
    pub async fn read_node_updates(&self) -> Result<Vec<NodeUpdate>> {
        let stored: Vec<StoredUpdate> = self.list_node_updates().await?;
        Ok(stored.into_iter().filter_map(|u| u.0.ok()).collect())
    }

    /// Lists all `NodeUpdate` objects from the cache of the API server, and parses each one as `T`.
    pub(super) async fn list_node_updates<T: Clone + DeserializeOwned>(&self) -> Result<Vec<T>> {
        let api = &self.node_updates;
        let request = Request::new(api.resource_url())
            .list(&ListParams::default().match_any())
            .map_err(kube::Error::BuildRequest);
        let list = async || {
            api.clone()
                .into_client()
                .request::<ObjectList<T>>(request?)
                .await
        };
        Ok(list()
            .await
            .map_err(|e| api_error("cannot list the NodeUpdates", e))?
            .items)
    }

    /// Returns the current time on the API server, with a precision of one second. The operator
    /// compares timestamps in annotations with the cluster's clock, which can differ from the local
    /// clock.
    ///
    /// # Errors
    /// Fails if the API request fails, or if the response has no valid `Date` header.
    pub async fn api_time(&self) -> Result<Timestamp> {
        let context = "cannot get the current time from the API server";
        let request = http::Request::get("/version")
            .body(Body::empty())
            .context(context)?;
        let response = self
            .nodes
            .clone()
            .into_client()
            .send(request)
            .await
            .map_err(|e| api_error(context, e))?;
        response_date(response.headers()).ok_or_else(|| {
            Error::failed(
                "cannot get the current time from the API server: the response has no valid Date \
                 header",
            )
        })
    }

    /// Returns the labels of all nodes, by node name.
    ///
    /// # Errors
    /// Fails if the API request fails.
    pub async fn node_labels(&self) -> Result<BTreeMap<String, BTreeMap<String, String>>> {
        let nodes = self
            .nodes
            .list_metadata(&ListParams::default())
            .await
            .map_err(|e| api_error("cannot list the nodes", e))?;
        Ok(nodes
            .items
            .into_iter()
            .map(|n| (n.name_any(), n.metadata.labels.unwrap_or_default()))
            .collect())
    }

    /// Applies a JSON merge patch to the object `name`, and returns the patched object. Returns
    /// `None` if the patch conflicts with a concurrent change.
    ///
    /// # Errors
    /// Fails if the API rejects the patch or is unavailable.
    pub async fn patch<K>(&self, api: &Api<K>, name: &str, patch: &Value) -> Result<Option<K>>
    where
        K: Clone + DeserializeOwned + std::fmt::Debug,
    {
        let params = PatchParams {
            field_manager: Some(FIELD_MANAGER.into()),
            dry_run: self.dry_run,
            // Otherwise, the API server silently drops a field that an older CRD lacks.
            field_validation: Some(ValidationDirective::Strict),
            ..PatchParams::default()
        };
        match api.patch(name, &params, &Patch::Merge(patch)).await {
            Ok(after) => Ok(Some(after)),
            Err(kube::Error::Api(status)) if status.code == 409 => Ok(None),
            Err(e) => Err(api_error(format!("cannot update {name}"), e)),
        }
    }

    /// Returns the description of a change. In a dry run, appends `(dry run)` like kubectl.
    pub(super) fn describe_change(&self, change: &str) -> String {
        let suffix = if self.dry_run { " (dry run)" } else { "" };
        format!("{change}{suffix}")
    }
}

/// Parses the `Date` header of an HTTP response (RFC 9110, section 6.6.1).
fn response_date(headers: &http::HeaderMap) -> Option<Timestamp> {
    DateTimeParser::new()
        .parse_timestamp(headers.get(http::header::DATE)?.to_str().ok()?)
        .ok()
}

/// Converts a kube error into an error whose message starts with `context`. The message continues
/// with the API server's status message, or with the reason why the request failed.
pub fn api_error(context: impl Into<String>, error: kube::Error) -> Error {
    let context = context.into();
    match error {
        kube::Error::Api(status) => {
            let message = format!("{context}: {}", status.message);
            if status.code == 422 {
                Error::invalid(message)
            } else {
                Error::failed(message)
            }
        }
        e => {
            let error = Error::failed(format!("{context}: {}", kubernetes::describe_api_error(&e)));
            if kubernetes::is_transient(&e) {
                error.hint("run `smartup status --local` on a server to check the Kubernetes API")
            } else {
                error
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use http::header::{DATE, HeaderMap, HeaderValue};
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::{TcpListener, TcpStream};

    use super::*;

    /// Writes a kubeconfig whose only context and cluster are both called `name`.
    fn write_kubeconfig(path: &Path, current: &str, name: &str, cluster: &str) {
        let text = format!(
            "current-context: '{current}'\n\
             contexts: [{{name: {name}, context: {{cluster: {name}}}}}]\n\
             clusters: [{{name: {name}, cluster: {{{cluster}}}}}]\n"
        );
        std::fs::write(path, text).unwrap();
    }

    #[tokio::test]
    async fn kubeconfigs_are_merged_like_kubectl() {
        let directory = tempfile::tempdir().unwrap();
        let paths = ["missing", "a", "b", "c"].map(|name| directory.path().join(name));
        write_kubeconfig(&paths[1], "", "one", "server: 'https://first'");
        write_kubeconfig(&paths[2], "two", "two", "server: 'https://second'");
        write_kubeconfig(&paths[3], "one", "one", "server: 'https://third'");
        for (context, host) in [(None, "second"), (Some("one"), "first")] {
            let route = ApiRoute::from_kubeconfigs(&paths, context).await.unwrap();
            assert_eq!(route.config.cluster_url.host(), Some(host));
        }
        for (paths, context) in [
            (&paths[..], Some("unknown")),
            (&paths[..1], None),
            (&paths[..2], None),
        ] {
            let route = ApiRoute::from_kubeconfigs(paths, context).await;
            assert_eq!(route.err().unwrap().kind, system::ErrorKind::Invalid);
        }
    }

    async fn route_through(proxy: &str) -> Result<ApiRoute> {
        kubernetes::install_tls_provider();
        let file = tempfile::NamedTempFile::new().unwrap();
        let cluster = format!("server: 'http://api.invalid:6443', proxy-url: '{proxy}'");
        write_kubeconfig(file.path(), "test", "test", &cluster);
        ApiRoute::from_kubeconfigs(&[file.path().to_owned()], None).await
    }

    async fn read_headers(stream: &mut TcpStream) -> String {
        let mut headers = String::new();
        while !headers.ends_with("\r\n\r\n") {
            headers.push(stream.read_u8().await.unwrap().into());
        }
        headers
    }

    /// Sends a request through a proxy on the loopback interface. `handshake` performs the proxy
    /// side of the handshake.
    async fn request_through(prefix: &str, handshake: impl AsyncFnOnce(&mut TcpStream)) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("{prefix}{}", listener.local_addr().unwrap());
        let route = route_through(&url).await.unwrap();
        let client = route.client_builder().unwrap().build();
        let proxy = async {
            let (mut stream, _) = listener.accept().await.unwrap();
            handshake(&mut stream).await;
            assert!(read_headers(&mut stream).await.starts_with("GET /livez "));
            let response = b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok";
            stream.write_all(response).await.unwrap();
        };
        let request = async {
            let request = http::Request::get("/livez").body(Vec::new()).unwrap();
            assert_eq!(client.request_text(request).await.unwrap(), "ok");
        };
        tokio::join!(proxy, request);
    }

    #[tokio::test]
    async fn requests_use_an_http_proxy() {
        request_through("http://user:p%40ss@", async |stream: &mut TcpStream| {
            let headers = read_headers(stream).await;
            assert!(headers.starts_with("CONNECT api.invalid:6443 "));
            assert!(headers.contains("Proxy-Authorization: Basic dXNlcjpwQHNz\r\n"));
            stream.write_all(b"HTTP/1.1 200 OK\r\n\r\n").await.unwrap();
        })
        .await;
    }

    #[tokio::test]
    async fn requests_use_a_socks5_proxy() {
        // The greeting and the CONNECT request of RFC 1928, each with its reply.
        let exchanges: [(&[u8], &[u8]); 2] = [
            (b"\x05\x01\x00", b"\x05\x00"),
            (
                b"\x05\x01\x00\x03\x0bapi.invalid\x19\x2b",
                b"\x05\x00\x00\x01\x00\x00\x00\x00\x00\x00",
            ),
        ];
        request_through("socks5://", async |stream: &mut TcpStream| {
            for (expected, reply) in exchanges {
                let mut received = vec![0; expected.len()];
                stream.read_exact(&mut received).await.unwrap();
                assert_eq!(received, expected);
                stream.write_all(reply).await.unwrap();
            }
        })
        .await;
    }

    #[tokio::test]
    async fn an_unsupported_proxy_is_an_error() {
        let error = route_through("ftp://user:secret@proxy")
            .await
            .err()
            .unwrap();
        assert_eq!(error.kind, system::ErrorKind::Invalid);
        assert!(!error.chain().contains("secret"));
    }

    #[tokio::test]
    async fn reports_an_unreachable_api_with_a_hint() {
        kubernetes::install_tls_provider();
        let not_listening = tokio::net::TcpSocket::new_v4().unwrap();
        not_listening.bind(([127, 0, 0, 1], 0).into()).unwrap();
        let address = not_listening.local_addr().unwrap();
        let route = ApiRoute {
            config: Config::new(format!("http://{address}").parse().unwrap()),
            transport: Transport::Direct,
        };
        let error = UpdateObjects::find(route, false).await.err().unwrap();
        let message = format!(
            "{}\nhint: {}",
            error.chain(),
            error.hint.unwrap_or_default()
        )
        .replace(&address.to_string(), "10.0.0.10:9443");
        insta::assert_snapshot!(message, @"
        cannot query the Kubernetes API at http://10.0.0.10:9443: Connection refused (os error 111)
        hint: run `smartup status --local` on a server to check the Kubernetes API
        ");
    }

    #[tokio::test]
    async fn only_smartups_operator_is_accepted() {
        let check = async |version: Option<&'static str>, kind: &'static str| {
            let api = kubernetes_fake_api::FakeApi::default();
            api.on(move |_, request| {
                let group = version.map(|version| {
                    let served = json!({ "groupVersion": format!("{GROUP}/{version}"), "version": version });
                    json!({ "name": GROUP, "versions": [served] })
                });
                let resource = json!({ "kind": kind, "name": "", "singularName": "", "namespaced": true, "verbs": [] });
                let body = match request.path.as_str() {
                    "/apis" => json!({ "groups": Vec::from_iter(group) }),
                    _ => json!({ "groupVersion": "", "resources": [resource] }),
                };
                Some((200, body))
            });
            require_operator(&api.client(), "").await
        };

        check(Some("v1"), "NodeUpdate").await.unwrap();
        let error = check(None, "").await.unwrap_err();
        assert!(error.is(ErrorReason::UpdatesNotEnabled));
        for (version, kind) in [("v1", "UpdateManager"), ("v1beta2", "NodeUpdate")] {
            let error = check(Some(version), kind).await.unwrap_err();
            assert!(error.hint.unwrap().contains("kubectl"));
        }
    }

    #[test]
    fn parses_the_date_header() {
        let parse_date = |text| {
            response_date(&HeaderMap::from_iter([(
                DATE,
                HeaderValue::from_static(text),
            )]))
        };
        assert_eq!(
            parse_date("Sat, 21 Nov 2026 18:52:49 GMT"),
            "2026-11-21T18:52:49Z".parse().ok()
        );
        assert_eq!(
            (parse_date("now"), response_date(&HeaderMap::new())),
            (None, None)
        );
    }
}
