//! Creates Kubernetes API clients from the kubeconfigs on this host, and queries the readiness and
//! the version of an API server.

use std::path::Path;

use config::{ApiAddress, K3sVersion, Role, TcpPort};
use kube::Client;
use kubernetes::{ApiUsage, describe_api_error};
use system::{Context as _, Error, Result};

use crate::{K3sHost, paths};

/// The address at which all nodes reach the Kubernetes API.
#[derive(Debug, Clone)]
pub struct ClusterApi {
    /// The shared address of the Kubernetes API: the VIP or the endpoint.
    pub address: ApiAddress,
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
pub async fn api_client(k3s: &K3sHost, kubeconfig: &Path, url: Option<&str>) -> Result<Client> {
    connect(k3s, kubeconfig, url, ApiUsage::Requests).await
}

/// Returns a client without the short read timeout of [`api_client`], which would end a watch.
pub(crate) async fn watch_client(k3s: &K3sHost, kubeconfig: &Path) -> Result<Client> {
    connect(k3s, kubeconfig, None, ApiUsage::Watches).await
}

async fn connect(
    k3s: &K3sHost,
    kubeconfig: &Path,
    url: Option<&str>,
    usage: ApiUsage,
) -> Result<Client> {
    let context = format!("cannot use {}", kubeconfig.display());
    let text = k3s.fs.read_to_string(kubeconfig).context(&context)?;
    k3s.connector()
        .kubernetes(&text, url, usage)
        .await
        .context(&context)
}

/// Returns the k3s version of the API server at `url`. The request uses the credentials of `role`.
///
/// # Errors
/// Fails if the API server does not respond or returns an invalid version.
pub async fn server_version(k3s: &K3sHost, role: Role, url: &str) -> Result<K3sVersion> {
    let client = api_client(k3s, &paths::kubeconfig(k3s, role), Some(url)).await?;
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
pub async fn check_api(k3s: &K3sHost, kubeconfig: &Path, url: &str) -> Result<()> {
    let client = api_client(k3s, kubeconfig, Some(url)).await?;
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
