//! Finds the route to the Kubernetes API through the hosts of a cluster.

use std::path::{Path, PathBuf};

use host::Membership;
use host::distribution::admin_kubeconfig;
use host::job::cluster::GetServerKubeconfig;
use http::Uri;
use hyper_util::rt::TokioIo;
use kube::client::ClientBuilder;
use kube::config::{KubeConfigOptions, Kubeconfig};
use kube::{Client, Config};
use kubernetes::route::{ApiRoute, REQUEST_TIMEOUT};
use kubernetes::{ApiService, BoxError, client_with_connector};
use remote::ssh::{self, SshTunnel};
use system::{Context as _, Error, Result};

use crate::hosts::remote::RemoteHosts;
use crate::kubeconfig::fetch_admin_access;

/// Returns the route to the Kubernetes API of the cluster of `remote`, with the admin
/// credentials of a server.
///
/// # Errors
/// Fails if no server provides a valid kubeconfig.
pub async fn from_hosts(remote: &RemoteHosts) -> Result<ApiRoute> {
    from_a_server(remote, false).await
}

/// Returns the route to the Kubernetes API of the first server of `remote`, which smartup does
/// not have to manage. The route is an SSH tunnel, because the server's kubeconfig can have a
/// loopback address.
///
/// # Errors
/// Fails if the host is unreachable, or is not a control plane node.
pub async fn through_server(remote: &RemoteHosts) -> Result<ApiRoute> {
    let server = remote.cluster.servers().next();
    let (Some(server), Some(ssh)) = (server, remote.transport.ssh_options()) else {
        return Err(Error::failed("no server is reachable over SSH"));
    };

    let kubeconfig = remote
        .call(server, &GetServerKubeconfig)
        .await
        .map_err(|e| e.on_host(&server.host))?;
    let tunnel = SshTunnel::new(vec![remote.ssh_target(server)], ssh.clone());
    Ok(tunnelled_route(
        parse_server_kubeconfig(&kubeconfig.0).await?,
        tunnel,
    ))
}

/// Returns a client for single requests to the cluster of `remote`. Set `always_tunnel` for a
/// workstation that can reach only the SSH port of the hosts.
pub(crate) async fn client(remote: &RemoteHosts, always_tunnel: bool) -> Result<Client> {
    if remote.transport.ssh_options().is_some() {
        let route = from_a_server(remote, always_tunnel).await?;
        return route.with_timeout(REQUEST_TIMEOUT).into_client();
    }

    let kubeconfig = fetch_admin_access(remote).await?.0.expose()?;
    remote
        .connector
        .kubernetes(&kubeconfig, None, kubernetes::ApiUsage::Requests)
        .await
        .map_err(|e| Error::failed(format!("cannot use the server's kubeconfig: {e}")))
}

async fn from_a_server(remote: &RemoteHosts, always_tunnel: bool) -> Result<ApiRoute> {
    let (config, tunnel) = config_of_a_server(remote, always_tunnel).await?;
    Ok(match tunnel {
        Some(tunnel) => tunnelled_route(config, tunnel),
        None => ApiRoute::direct(config),
    })
}

/// Returns the URL at which other hosts reach the API. On a server, the URL contains the VIP or
/// the endpoint. `targets_this_host` is true if the user selected this host as the target.
///
/// # Errors
/// Fails if the membership record of this host is unreadable.
pub fn external_url(route: &ApiRoute, targets_this_host: bool) -> Result<String> {
    let is_local = targets_this_host || is_loopback(route.url());
    let membership = if is_local {
        Membership::load(&system::Machine::local())?
    } else {
        None
    };
    Ok(match membership {
        Some(membership) => membership.api_url(),
        None => route.url().to_string(),
    })
}

/// Returns the path of the administrator's kubeconfig on this host.
///
/// # Errors
/// Fails if this host is not a control plane node.
pub fn local_kubeconfig() -> Result<PathBuf> {
    admin_kubeconfig(&k3s::K3sHost::at("/")).map(Path::to_owned)
}

/// Returns true if the host of `url` is `127.0.0.1`, `[::1]` or `localhost`.
fn is_loopback(url: &http::Uri) -> bool {
    matches!(url.host(), Some("127.0.0.1" | "[::1]" | "localhost"))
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

fn tunnelled_route(config: Config, tunnel: SshTunnel) -> ApiRoute {
    ApiRoute::tunnelled(config, |config| tunnelled_client(config, tunnel))
}

/// Creates a client like `ClientBuilder::try_from`, but connects through the SSH tunnel. TLS
/// terminates at the API server.
///
/// # Errors
/// Fails if the certificates in `config` are invalid.
fn tunnelled_client(config: &Config, tunnel: SshTunnel) -> kube::Result<ClientBuilder<ApiService>> {
    let connector = tower::service_fn(move |uri: Uri| {
        let tunnel = tunnel.clone();
        async move {
            // The brackets around an IPv6 address are URL syntax and not part of the address.
            let host = uri.host().unwrap_or_default().trim_matches(['[', ']']);
            tunnel
                .open_stream(host, uri.port_u16().unwrap_or(443))
                .await
                .map(TokioIo::new)
                .map_err(|e| BoxError::from(e.chain()))
        }
    });
    client_with_connector(config, connector)
}
