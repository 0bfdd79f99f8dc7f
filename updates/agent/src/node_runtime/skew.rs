//! Compares a kubelet with the API servers, because a kubelet must not be newer than any of them.

use std::net::SocketAddr;
use std::time::Duration;

use k8s_openapi::api::core::v1::Endpoints;
use kube::Api;
use system::{Context as _, Error, Result};
use updates_boot::check::BootProblem;

use super::k3s_node::{K3sHost, kubelet_client};
use super::process::Process;
use super::value::NodeRuntime;

const VERSION_TIMEOUT: Duration = Duration::from_secs(20);

/// The major and the minor version of Kubernetes.
pub(super) type Minor = (u64, u64);

/// Finds a kubelet that someone else has installed, and that the next boot would start too early.
///
/// # Errors
/// Fails if the binary of the running kubelet was replaced, and a version is unknown.
pub(super) async fn pending_kubelet(
    host: &K3sHost,
    runtime: &NodeRuntime,
) -> Result<Option<BootProblem>> {
    let processes = Process::on_host_network(host)?;
    let replaced = processes.iter().find(|process| {
        process.name == "kubelet" && !process.is_in_container(host) && process.is_replaced(host)
    });
    let Some(binary) = replaced.and_then(|process| process.binary(host)) else {
        return Ok(None);
    };

    let output = host.run(&binary, &["--version"], VERSION_TIMEOUT).await?;
    let version = output.stdout.trim().trim_start_matches("Kubernetes ");
    let installed = parse(version).context(format!("cannot read the version of {binary}"))?;
    Ok(lead(installed, oldest_api_server(host, runtime).await?))
}

fn lead(kubelet: Minor, api: Minor) -> Option<BootProblem> {
    (kubelet > api).then(|| BootProblem {
        problem: format!(
            "the next boot would start kubelet {}.{}, but an API server runs {}.{}",
            kubelet.0, kubelet.1, api.0, api.1
        ),
        remedy: "upgrade the control plane first".into(),
    })
}

fn parse(version: &str) -> Result<Minor> {
    kubernetes::minor_version(version)
        .ok_or_else(|| Error::failed(format!("invalid Kubernetes version '{version:.64}'")))
}

/// Queries each API server, because a load balancer hides the oldest version during an upgrade.
pub(super) async fn oldest_api_server(host: &K3sHost, runtime: &NodeRuntime) -> Result<Minor> {
    let client = kubelet_client(host, runtime, None).await?;
    let endpoints = Api::<Endpoints>::namespaced(client.clone(), "default");
    let endpoints = endpoints.get("kubernetes").await;
    let endpoints = endpoints.context("cannot list the API servers")?;

    let mut clients = vec![client];
    for subset in endpoints.subsets.into_iter().flatten() {
        let port = subset.ports.iter().flatten().next().map(|own| own.port);
        let port = port.and_then(|port| u16::try_from(port).ok());
        for address in subset.addresses.into_iter().flatten() {
            if let (Ok(ip), Some(port)) = (address.ip.parse(), port) {
                let url = format!("https://{}", SocketAddr::new(ip, port));
                clients.push(kubelet_client(host, runtime, Some(&url)).await?);
            }
        }
    }

    let mut oldest = (u64::MAX, 0);
    for client in clients {
        let version = client.apiserver_version().await;
        let version = version.context("cannot query an API server")?.git_version;
        oldest = oldest.min(parse(&version)?);
    }
    Ok(oldest)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_newer_minor_version_blocks_the_boot() {
        let leads = |kubelet| lead(parse(kubelet).unwrap(), (1, 34)).is_some();
        assert!(leads("v1.35.0") && !leads("v1.34.9") && !leads("v1.33.1"));
        assert!(parse("unknown flag").is_err());
    }
}
