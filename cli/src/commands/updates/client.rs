//! Access of `smartup updates` to the cluster's API.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Args;
use engine::{Context as _, Error, Result};
use fleet::ssh::{self, SshTunnel};
use jiff::Timestamp;
use jiff::fmt::rfc2822::DateTimeParser;
use k8s_openapi::api::coordination::v1::Lease;
use k8s_openapi::api::core::v1::Node;
use kube::api::{Api, DynamicObject, ListParams, ObjectList, Patch, PatchParams, Request};
use kube::client::retry::RetryPolicy;
use kube::client::{Body, ClientBuilder};
use kube::config::{KubeConfigOptions, Kubeconfig};
use kube::error::DiscoveryError;
use kube::{Client, Config, ResourceExt as _, discovery};
use lifecycle::Membership;
use serde::de::DeserializeOwned;
use serde_json::Value;
use tower::buffer::BufferLayer;
use tower::retry::RetryLayer;
use updates::names::{FIELD_MANAGER, GROUP, INSTANCE, NAMESPACE};

use crate::api_tunnel::{ApiService, tunnelled_client};
use crate::commands::kubeconfig::admin_of_a_server;
use crate::remote::{ConnectArgs, RemoteHosts};

/// Options for how a command gets to the cluster's API.
#[derive(Debug, Args)]
pub struct ApiReach {
    /// Ask a server of this file for access, over SSH; then the API is spoken to through the
    /// floating address, and through that server where only a jump host leads to it
    #[arg(short, long, value_name = "FILE", conflicts_with = "kubeconfig")]
    file: Option<PathBuf>,
    /// Use the current context of this kubeconfig [default: that of k3s, on a server; as
    /// `kubectl smartup`, kubectl's]
    #[arg(long, value_name = "PATH")]
    kubeconfig: Option<PathBuf>,
    #[command(flatten)]
    connect: Option<ConnectArgs>,
}

/// Time that one question may take.
pub const QUESTION: Duration = Duration::from_secs(10);
/// Longer than a watch lasts at one time: 290 s, by kube's default.
pub const WATCH: Duration = Duration::from_secs(300);

impl ApiReach {
    /// Finds the objects of smart updates in the cluster. The API is given up when it is silent for
    /// `patience`.
    ///
    /// # Errors
    /// When the cluster cannot be reached, or has no smart updates.
    pub async fn open_objects(&self, patience: Duration) -> Result<UpdateObjects> {
        let route = Box::pin(self.find_route(patience)).await?;
        Box::pin(UpdateObjects::find(route)).await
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

    /// The objects of smart updates, and the API's address for others: on a server it is the
    /// floating one.
    ///
    /// # Errors
    /// When the cluster cannot be reached, or has no smart updates.
    pub async fn open_shared(&self, patience: Duration) -> Result<(UpdateObjects, String)> {
        let route = Box::pin(self.find_route(patience)).await?;
        let is_here = self.file.is_none() && self.kubeconfig.is_none() && !uses_kubectl_context();
        let membership = if is_here { Membership::load()? } else { None };
        let url = match membership {
            Some(membership) => membership.api_url(),
            None => route.config.cluster_url.to_string(),
        };
        Ok((Box::pin(UpdateObjects::find(route)).await?, url))
    }

    /// The hosts of the file.
    ///
    /// # Errors
    /// When none is named, or it cannot be read.
    pub fn load_hosts(&self) -> Result<RemoteHosts> {
        RemoteHosts::load_optional(self.file.as_deref(), self.connect.as_ref(), false)?.ok_or_else(
            || Error::invalid("no hosts are named").hint("name them with -f cluster.yaml"),
        )
    }

    async fn find_route(&self, patience: Duration) -> Result<ApiRoute> {
        let remote =
            RemoteHosts::load_optional(self.file.as_deref(), self.connect.as_ref(), false)?;
        let (mut config, tunnel) = match remote {
            Some(remote) => config_of_a_server(&remote).await?,
            None => (self.read_config().await?, None),
        };
        config.connect_timeout = Some(Duration::from_secs(5));
        config.read_timeout = Some(patience);
        config.proxy_url = None;
        // by itself kube would ask for minutes
        config.default_retry = false;
        Ok(ApiRoute { config, tunnel })
    }

    async fn read_config(&self) -> Result<Config> {
        if self.kubeconfig.is_none() && uses_kubectl_context() {
            let config = Config::from_kubeconfig(&KubeConfigOptions::default()).await;
            return config.context("cannot use kubectl's current context");
        }
        let path = self
            .kubeconfig
            .as_deref()
            .unwrap_or(Path::new(k3s::paths::KUBECONFIG));
        if self.kubeconfig.is_none() && !path.exists() {
            return Err(
                Error::refused("this host is not a server of a cluster").hint(
                    "run it as root on a server, or with -f cluster.yaml, or with --kubeconfig \
                     ~/.kube/config",
                ),
            );
        }
        let what = format!("cannot use {}", path.display());
        let kubeconfig = Kubeconfig::read_from(path).context(&what)?;
        Config::from_custom_kubeconfig(kubeconfig, &KubeConfigOptions::default())
            .await
            .context(&what)
    }
}

/// True if this runs as kubectl's plugin, and kubectl has a kubeconfig.
fn uses_kubectl_context() -> bool {
    let program = std::env::args_os().next().map(PathBuf::from);
    let has_kubeconfig = std::env::var_os("KUBECONFIG").is_some_and(|paths| !paths.is_empty())
        || std::env::home_dir().is_some_and(|home| home.join(".kube/config").exists());
    program.is_some_and(|path| path.ends_with("kubectl-smartup")) && has_kubeconfig
}

/// Access that a server of the file hands out, and the way to the API: directly, as that server was
/// reached, or else through it, and through the others when it goes.
async fn config_of_a_server(remote: &RemoteHosts) -> Result<(Config, Option<SshTunnel>)> {
    let (admin, server) = admin_of_a_server(remote, None).await?;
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
    /// None = it is dialled.
    tunnel: Option<SshTunnel>,
}

impl ApiRoute {
    fn client_builder(self) -> kube::Result<ClientBuilder<ApiService>> {
        match self.tunnel {
            None => ClientBuilder::try_from(self.config),
            Some(tunnel) => tunnelled_client(&self.config, tunnel),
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
}

/// There is nothing to be looked at or changed.
pub fn missing_manager() -> Error {
    Error::failed("this cluster has no smart updates: it has no UpdateManager")
        .hint("smartup enable-updates")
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
    async fn find(route: ApiRoute) -> Result<Self> {
        let what = format!(
            "cannot ask the cluster at {}",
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
            .map_err(|e| api_error("cannot read the NodeUpdates", e))?
            .items)
    }

    /// Time on the API server's clock, to the second: annotations with a time are good by the
    /// operator's, not by this host's.
    ///
    /// # Errors
    /// When the API does not answer.
    pub async fn api_time(&self) -> Result<Timestamp> {
        let what = "cannot ask the API server for the time";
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
            Error::failed("the API server does not say what time it is: its answer has no Date")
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
            .map_err(|e| api_error("cannot read the nodes", e))?;
        Ok(nodes
            .items
            .into_iter()
            .map(|n| (n.name_any(), n.metadata.labels.unwrap_or_default()))
            .collect())
    }
}

/// Time at which an answer was made (RFC 9110, 6.6.1).
fn response_date(headers: &http::HeaderMap) -> Option<Timestamp> {
    DateTimeParser::new()
        .parse_timestamp(headers.get(http::header::DATE)?.to_str().ok()?)
        .ok()
}

/// Applies a merge patch; None: what it was made from has changed since.
///
/// # Errors
/// When the API refuses it, or does not answer.
pub async fn apply_patch<K>(api: &Api<K>, name: &str, patch: &Value) -> Result<Option<K>>
where
    K: Clone + DeserializeOwned + std::fmt::Debug,
{
    let params = PatchParams {
        field_manager: Some(FIELD_MANAGER.into()),
        ..PatchParams::default()
    };
    match api.patch(name, &params, &Patch::Merge(patch)).await {
        Ok(after) => Ok(Some(after)),
        Err(kube::Error::Api(status)) if status.code == 409 => Ok(None),
        Err(e) => Err(api_error(format!("cannot change {name}"), e)),
    }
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
                error.hint("`smartup status` on a server says whether the API answers")
            } else {
                error
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use http::header::{DATE, HeaderMap, HeaderValue};

    use super::*;

    #[tokio::test]
    async fn nobody_answers() {
        let _ = rustls::crypto::ring::default_provider().install_default();
        let not_listening = tokio::net::TcpSocket::new_v4().unwrap();
        not_listening.bind(([127, 0, 0, 1], 0).into()).unwrap();
        let gone = not_listening.local_addr().unwrap();
        let route = ApiRoute {
            config: Config::new(format!("http://{gone}").parse().unwrap()),
            tunnel: None,
        };
        let error = UpdateObjects::find(route).await.err().unwrap();
        let said = format!(
            "{}\nhint: {}",
            error.chain(),
            error.hint.unwrap_or_default()
        )
        .replace(&gone.to_string(), "10.0.0.10:9443");
        insta::assert_snapshot!(said, @r"
        cannot ask the cluster at http://10.0.0.10:9443: Connection refused (os error 111)
        hint: `smartup status` on a server says whether the API answers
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
