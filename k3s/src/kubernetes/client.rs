//! Creates Kubernetes API clients from the kubeconfigs on this host, and queries the readiness and
//! the version of an API server.

use std::path::Path;
use std::time::Duration;

use cluster::{ApiAddress, K3sVersion, Role, TcpPort};
use engine::{Context as _, Error, Result};
use kube::config::{KubeConfigOptions, Kubeconfig};
use kube::{Client, Config};

use crate::kubernetes::api_error::describe_api_error;
use crate::kubernetes::connector::node_client_builder;
use crate::paths;

/// The address at which all nodes reach the Kubernetes API.
#[derive(Debug, Clone)]
pub struct ClusterApi {
    /// The shared address of the Kubernetes API: the VIP or the endpoint.
    pub address: ApiAddress,
    /// The TCP port on which the servers serve the Kubernetes API.
    pub server_port: TcpPort,
}

impl ClusterApi {
    /// Returns the URL of the Kubernetes API at the VIP or the endpoint, in the form
    /// `https://HOST:PORT`.
    pub fn url(&self) -> String {
        self.address.url(self.server_port)
    }
}

/// Returns a client with the credentials of a kubeconfig on this host. `url` overrides the server
/// in the kubeconfig.
///
/// # Errors
/// Fails if the kubeconfig is missing or invalid.
pub async fn api_client(kubeconfig: &Path, url: Option<&str>) -> Result<Client> {
    let context = format!("cannot use {}", kubeconfig.display());
    let mut config = client_config(kubeconfig).await?;
    if let Some(url) = url {
        config.cluster_url = url.parse().context(&context)?;
    }
    config.read_timeout = Some(Duration::from_secs(5));
    config.default_retry = false;
    config.proxy_url = None;
    Ok(node_client_builder(config).context(&context)?.build())
}

/// Loads a client configuration from a kubeconfig on this host.
pub(crate) async fn client_config(kubeconfig: &Path) -> Result<Config> {
    let context = format!("cannot use {}", kubeconfig.display());
    let file = Kubeconfig::read_from(kubeconfig).context(&context)?;
    Config::from_custom_kubeconfig(file, &KubeConfigOptions::default())
        .await
        .context(&context)
}

/// Returns the k3s version of the API server at `url`. The request uses the credentials of `role`.
///
/// # Errors
/// Fails if the API server does not respond or returns an invalid version.
pub async fn server_version(role: Role, url: &str) -> Result<K3sVersion> {
    let client = api_client(&paths::kubeconfig(role), Some(url)).await?;
    let info = client.apiserver_version().await.map_err(|e| {
        Error::failed(format!(
            "cannot read the version of the API server at {url}: {}",
            describe_api_error(&e)
        ))
    })?;
    Ok(info.git_version.parse()?)
}

/// Checks that the API at `url` is ready, and has a certificate for the host in `url`.
///
/// # Errors
/// Fails if the kubeconfig is invalid, or if the API is unreachable, untrusted or not ready.
pub async fn check_api(kubeconfig: &Path, url: &str) -> Result<()> {
    let client = api_client(kubeconfig, Some(url)).await?;
    get_ok(&client, "/readyz").await
}

/// Sends a GET request for `path` to the API. Fails if the response has an error status.
pub(crate) async fn get_ok(client: &Client, path: &str) -> Result<()> {
    let request = http::Request::get(path)
        .body(Vec::new())
        .context("cannot build the API request")?;
    client
        .request_text(request)
        .await
        .map(|_| ())
        .map_err(|e| Error::failed(describe_api_error(&e)))
}
