//! Access of `smartup updates` to the cluster's API.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Args;
use engine::{Context as _, Error, Result};
use fleet::ssh::{self, SshTunnel};
use jiff::Timestamp;
use jiff::fmt::rfc2822::DateTimeParser;
use k3s::ApiService;
use k8s_openapi::api::coordination::v1::Lease;
use k8s_openapi::api::core::v1::Node;
use kube::api::{Api, DynamicObject, ListParams, ObjectList, Patch, PatchParams, Request};
use kube::client::retry::RetryPolicy;
use kube::client::{Body, ClientBuilder};
use kube::config::{KubeConfigOptions, Kubeconfig, KubeconfigError};
use kube::error::DiscoveryError;
use kube::{Client, Config, ResourceExt as _, discovery};
use lifecycle::Membership;
use serde::de::DeserializeOwned;
use serde_json::Value;
use tower::buffer::BufferLayer;
use tower::retry::RetryLayer;
use updates::names::{FIELD_MANAGER, GROUP, INSTANCE, NAMESPACE};

use crate::api_tunnel::{ApiProxy, tunnelled_client};
use crate::commands::kubeconfig::admin_of_a_server;
use crate::commands::target::{Scope, TARGET_OPTIONS, Target, TargetArgs};
use crate::prompt_target;
use crate::remote::RemoteHosts;

/// The target flags of a command that only needs the Kubernetes API.
#[derive(Debug, Args)]
pub struct ApiReach {
    #[command(flatten)]
    target: TargetArgs,
    #[arg(
        long,
        value_name = "PATH",
        conflicts_with_all = ["file", "local"],
        help = "Path to a kubeconfig file. By default, smartup uses the first that exists of \
            $SMARTUP_CONFIG, $KUBECONFIG, ./cluster.yaml, ~/.kube/config and this server's kubeconfig. \
            `kubectl smartup` skips $SMARTUP_CONFIG and ./cluster.yaml",
        help_heading = TARGET_OPTIONS
    )]
    kubeconfig: Option<PathBuf>,
    /// Name of the kubeconfig context to use [default: the current context]
    #[arg(
        long,
        value_name = "NAME",
        conflicts_with_all = ["file", "local"],
        help_heading = TARGET_OPTIONS
    )]
    context: Option<String>,
    /// If true, patches of the [`UpdateObjects`] are server-side dry runs.
    #[arg(skip)]
    dry_run: bool,
}

/// Time that one question may take.
pub const QUESTION: Duration = Duration::from_secs(10);
/// Longer than a watch lasts at one time: 290 s, by kube's default.
pub const WATCH: Duration = Duration::from_secs(300);

impl ApiReach {
    /// Makes all patches of the [`UpdateObjects`] server-side dry runs if `dry_run` is true.
    pub fn with_dry_run(self, dry_run: bool) -> Self {
        Self { dry_run, ..self }
    }

    /// Finds the objects of smart updates in the cluster. The API is given up when it is silent for
    /// `patience`.
    ///
    /// # Errors
    /// When the cluster cannot be reached, or has no smart updates.
    pub async fn open_objects(&self, patience: Duration) -> Result<UpdateObjects> {
        let route = Box::pin(self.find_route(patience)).await?;
        Box::pin(UpdateObjects::find(route, self.dry_run)).await
    }

    /// Client of the cluster's API, also where it has no smart updates. A question is given up
    /// after `patience`, and asked once.
    ///
    /// # Errors
    /// When the cluster cannot be reached.
    pub async fn open_client(&self, patience: Duration) -> Result<Client> {
        let route = Box::pin(self.find_route(patience)).await?;
        let builder = route
            .client_builder()
            .context("cannot use the kubeconfig")?;
        Ok(builder.build())
    }

    /// Returns the objects of smart updates, and the URL at which other hosts reach the API. On a
    /// server, the URL contains the VIP or the endpoint.
    ///
    /// # Errors
    /// When the cluster cannot be reached, or has no smart updates.
    pub async fn open_shared(&self, patience: Duration) -> Result<(UpdateObjects, String)> {
        let route = Box::pin(self.find_route(patience)).await?;
        let is_here = self.resolve()? == Target::Local || is_loopback(&route.config.cluster_url);
        let membership = if is_here { Membership::load()? } else { None };
        let url = match membership {
            Some(membership) => membership.api_url(),
            None => route.config.cluster_url.to_string(),
        };
        Ok((
            Box::pin(UpdateObjects::find(route, self.dry_run)).await?,
            url,
        ))
    }

    /// Loads the hosts of the cluster config, for a command that needs SSH.
    ///
    /// # Errors
    /// Fails if the target is not a cluster config, or if the config is unreadable or invalid.
    pub fn load_hosts(&self) -> Result<RemoteHosts> {
        let has_kubeconfig_flag = self.kubeconfig.is_some() || self.context.is_some();
        let remote = if has_kubeconfig_flag {
            None
        } else {
            self.target.load_remote_in(Scope::Config, false)?
        };
        remote.ok_or_else(|| {
            Error::invalid("running a command over SSH requires a cluster config")
                .hint("pass `-f FILE` instead of `--local`, `--kubeconfig` or `--context`")
        })
    }

    /// Describes the target for a confirmation prompt.
    ///
    /// # Errors
    /// Fails if there is no target, or if the kubeconfig is unreadable.
    pub fn describe_target(&self) -> Result<String> {
        Ok(match self.resolve()? {
            Target::Config(file) => prompt_target::config(&file),
            Target::Local => prompt_target::cluster(None),
            Target::Kubeconfig(paths) => {
                let kubeconfig = read_kubeconfigs(&paths, self.context.as_deref())?;
                let context = kubeconfig.current_context.unwrap_or_default();
                format!("context {context} in {}", join_paths(&paths))
            }
        })
    }

    fn resolve(&self) -> Result<Target> {
        let scope = match self.context {
            Some(_) => Scope::Kubeconfig,
            None => Scope::Api,
        };
        self.target.resolve(scope, self.kubeconfig.as_deref())
    }

    async fn find_route(&self, patience: Duration) -> Result<ApiRoute> {
        let mut route = match self.resolve()? {
            Target::Config(file) => {
                let remote = RemoteHosts::load(&file, &self.target.connect(), false)?;
                let (config, tunnel) = config_of_a_server(&remote).await?;
                let transport = tunnel.map_or(Transport::Direct, Transport::Ssh);
                ApiRoute { config, transport }
            }
            Target::Kubeconfig(paths) => {
                ApiRoute::from_kubeconfigs(&paths, self.context.as_deref()).await?
            }
            Target::Local => ApiRoute::from_kubeconfigs(&[local_kubeconfig()?], None).await?,
        };
        route.config.connect_timeout = Some(Duration::from_secs(5));
        route.config.read_timeout = Some(patience);
        // By default, kube retries for several minutes.
        route.config.default_retry = false;
        Ok(route)
    }
}

/// Returns the path of the kubeconfig that k3s writes on a server.
fn local_kubeconfig() -> Result<PathBuf> {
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

/// Returns true if `url` points to this host.
fn is_loopback(url: &http::Uri) -> bool {
    matches!(url.host(), Some("127.0.0.1" | "[::1]" | "localhost"))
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

/// Returns the `proxy-url` of the current context's cluster.
fn proxy_url(kubeconfig: &Kubeconfig) -> Option<String> {
    let name = kubeconfig.current_context.as_ref()?;
    let context = kubeconfig.contexts.iter().find(|c| c.name == *name)?;
    let name = &context.context.as_ref()?.cluster;
    let cluster = kubeconfig.clusters.iter().find(|c| c.name == *name)?;
    let url = cluster.cluster.as_ref()?.proxy_url.clone();
    url.filter(|url| !url.is_empty())
}

/// Access that a server of the file hands out, and the way to the API: directly, as that server was
/// reached, or else through it, and through the others when it goes.
async fn config_of_a_server(remote: &RemoteHosts) -> Result<(Config, Option<SshTunnel>)> {
    let (admin, server) = admin_of_a_server(remote).await?;
    let what = "cannot use the server's kubeconfig";
    let kubeconfig = Kubeconfig::from_yaml(&admin.expose()).context(what)?;
    let config = Config::from_custom_kubeconfig(kubeconfig, &KubeConfigOptions::default())
        .await
        .context(what)?;
    let ssh = &remote.common.ssh;
    if ssh::is_direct(&remote.ssh_target(server), ssh).await? {
        return Ok((config, None));
    }
    let mut targets: Vec<_> = remote.cluster.servers().collect();
    let first = targets.iter().position(|h| h.host == server.host);
    targets.rotate_left(first.unwrap_or_default());
    let targets = targets.into_iter().map(|host| remote.ssh_target(host));
    let tunnel = SshTunnel::new(targets.collect(), ssh.clone());
    Ok((config, Some(tunnel)))
}

/// The cluster's API, and the way to it.
struct ApiRoute {
    config: Config,
    transport: Transport,
}

/// The way in which connections reach the API server.
enum Transport {
    Direct,
    Ssh(SshTunnel),
    Proxy(ApiProxy),
}

impl ApiRoute {
    async fn from_kubeconfigs(paths: &[PathBuf], context: Option<&str>) -> Result<Self> {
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

    fn client_builder(mut self) -> kube::Result<ClientBuilder<ApiService>> {
        // kube fills this field from `$HTTPS_PROXY`, which is meant for downloads.
        self.config.proxy_url = None;
        match self.transport {
            Transport::Direct => k3s::client_builder(self.config),
            Transport::Ssh(tunnel) => tunnelled_client(&self.config, tunnel),
            Transport::Proxy(proxy) => proxy.client(&self.config),
        }
    }
}

/// The objects of smart updates in a cluster, whoever's operator serves them.
pub struct UpdateObjects {
    /// `UpdateManagers`.
    pub managers: Api<DynamicObject>,
    /// `NodeUpdates`; a vendor's operator has none.
    pub node_updates: Option<Api<DynamicObject>>,
    /// Nodes.
    pub nodes: Api<Node>,
    /// Leases beside them: each node that is being updated has one.
    pub leases: Api<Lease>,
    /// If true, the API server validates patches without storing them.
    pub dry_run: bool,
}

/// There is nothing to be looked at or changed.
pub fn missing_manager() -> Error {
    Error::failed("smart updates are not enabled in this cluster: UpdateManager not found")
        .hint("run `smartup enable-updates` to install the operator")
}

/// Makes a client that asks three times more, for 3 s in all,
/// where the API server says that it cannot answer yet: just after `enable-updates` its memory of
/// the new objects is empty (429).
fn retrying_client(route: ApiRoute) -> kube::Result<Client> {
    let policy = RetryPolicy::new(Duration::from_millis(100), Duration::from_secs(1), 3, true)
        .map_err(|e| kube::Error::Service(e.into()))?;
    // what is asked again has to be cloned, which a buffer in front of the connection allows
    Ok(route
        .client_builder()?
        .with_layer(&BufferLayer::new(16))
        .with_layer(&RetryLayer::new(policy))
        .build())
}

impl UpdateObjects {
    /// The group's version is the one that the API recommends: the reference prints none.
    async fn find(route: ApiRoute, dry_run: bool) -> Result<Self> {
        let what = format!(
            "cannot query the Kubernetes API at {}",
            route.config.cluster_url.to_string().trim_end_matches('/')
        );
        let client = retrying_client(route).context("cannot use the kubeconfig")?;
        let group = match discovery::group(&client, GROUP).await {
            Ok(group) => group,
            Err(kube::Error::Discovery(
                DiscoveryError::MissingApiGroup(_) | DiscoveryError::EmptyApiGroup(_),
            )) => {
                return Err(missing_manager());
            }
            Err(e) => return Err(api_error(what, e)),
        };
        let of = |kind| {
            Some(Api::namespaced_with(
                client.clone(),
                NAMESPACE,
                &group.recommended_kind(kind)?.0,
            ))
        };
        let managers = of("UpdateManager").ok_or_else(missing_manager)?;
        Ok(Self {
            managers,
            node_updates: of("NodeUpdate"),
            nodes: Api::all(client.clone()),
            leases: Api::namespaced(client, NAMESPACE),
            dry_run,
        })
    }

    /// The one `UpdateManager`.
    ///
    /// # Errors
    /// When there is none, or the API does not answer.
    pub async fn read_manager(&self) -> Result<DynamicObject> {
        let found = self
            .managers
            .get_opt(INSTANCE)
            .await
            .map_err(|e| api_error("cannot read the UpdateManager", e))?;
        found.ok_or_else(missing_manager)
    }

    /// All `NodeUpdates`, as the API server has them in memory; none with a vendor's operator. Of
    /// each only what `T` holds is kept: all of thousands is hundreds of megabytes.
    ///
    /// # Errors
    /// When the API does not answer.
    pub async fn read_node_updates<T: Clone + DeserializeOwned>(&self) -> Result<Vec<T>> {
        let Some(api) = &self.node_updates else {
            return Ok(Vec::new());
        };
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

    /// Time on the API server's clock, to the second: annotations with a time are good by the
    /// operator's, not by this host's.
    ///
    /// # Errors
    /// When the API does not answer.
    pub async fn api_time(&self) -> Result<Timestamp> {
        let what = "cannot get the current time from the API server";
        let request = http::Request::get("/version")
            .body(Body::empty())
            .context(what)?;
        let answer = self
            .nodes
            .clone()
            .into_client()
            .send(request)
            .await
            .map_err(|e| api_error(what, e))?;
        response_date(answer.headers()).ok_or_else(|| {
            Error::failed(
                "cannot get the current time from the API server: the response has no valid Date \
                 header",
            )
        })
    }

    /// The nodes' labels, by name.
    ///
    /// # Errors
    /// When the API does not answer.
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

    /// Applies a merge patch. Returns `None` if the patch conflicts with a concurrent change.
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
            ..PatchParams::default()
        };
        match api.patch(name, &params, &Patch::Merge(patch)).await {
            Ok(after) => Ok(Some(after)),
            Err(kube::Error::Api(status)) if status.code == 409 => Ok(None),
            Err(e) => Err(api_error(format!("cannot update {name}"), e)),
        }
    }

    /// Prints the result of a patch. In a dry run, the line has the same suffix as in kubectl.
    pub fn print_change(&self, change: &str) {
        let suffix = if self.dry_run { " (dry run)" } else { "" };
        anstream::println!("{change}{suffix}");
    }
}

/// Time at which an answer was made (RFC 9110, 6.6.1).
fn response_date(headers: &http::HeaderMap) -> Option<Timestamp> {
    DateTimeParser::new()
        .parse_timestamp(headers.get(http::header::DATE)?.to_str().ok()?)
        .ok()
}

/// Error with what the API said, without what it said it in; or why it said nothing.
pub fn api_error(what: impl Into<String>, error: kube::Error) -> Error {
    let what = what.into();
    match error {
        kube::Error::Api(status) => {
            let said = format!("{what}: {}", status.message);
            if status.code == 422 {
                Error::invalid(said)
            } else {
                Error::failed(said)
            }
        }
        e => {
            let error = Error::failed(format!("{what}: {}", k3s::describe_api_error(&e)));
            if k3s::is_transient(&e) {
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
            assert_eq!(route.err().unwrap().kind, engine::ErrorKind::Invalid);
        }
    }

    async fn route_through(proxy: &str) -> Result<ApiRoute> {
        let _ = rustls::crypto::ring::default_provider().install_default();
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

    /// Sends a request through a proxy on the loopback interface. `handshake` is the proxy's part.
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
        assert_eq!(error.kind, engine::ErrorKind::Invalid);
        assert!(!error.chain().contains("secret"));
    }

    #[tokio::test]
    async fn nobody_answers() {
        let _ = rustls::crypto::ring::default_provider().install_default();
        let not_listening = tokio::net::TcpSocket::new_v4().unwrap();
        not_listening.bind(([127, 0, 0, 1], 0).into()).unwrap();
        let gone = not_listening.local_addr().unwrap();
        let route = ApiRoute {
            config: Config::new(format!("http://{gone}").parse().unwrap()),
            transport: Transport::Direct,
        };
        let error = UpdateObjects::find(route, false).await.err().unwrap();
        let said = format!(
            "{}\nhint: {}",
            error.chain(),
            error.hint.unwrap_or_default()
        )
        .replace(&gone.to_string(), "10.0.0.10:9443");
        insta::assert_snapshot!(said, @"
        cannot query the Kubernetes API at http://10.0.0.10:9443: Connection refused (os error 111)
        hint: run `smartup status --local` on a server to check the Kubernetes API
        ");
    }

    #[test]
    fn the_time_is_the_answers() {
        let said = |text| {
            response_date(&HeaderMap::from_iter([(
                DATE,
                HeaderValue::from_static(text),
            )]))
        };
        assert_eq!(
            said("Sat, 21 Nov 2026 18:52:49 GMT"),
            "2026-11-21T18:52:49Z".parse().ok()
        );
        assert_eq!(
            (said("now"), response_date(&HeaderMap::new())),
            (None, None)
        );
    }
}
