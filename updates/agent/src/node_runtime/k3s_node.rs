//! The software that makes this host a node. This is the only module of the update agent that names
//! the crates `k3s` and `keepalived`.

use std::sync::Arc;

use config::K3sVersion;
use kube::Client;
use system::Result;

pub(crate) use k3s::paths::{data as data_directory, known_units, persistent_directories};
pub(crate) use k3s::{
    K3sHost, RenewableCertificates, may_restart_local_member, quorum_needing_local_member,
    vital_certificates_expiry,
};
pub(crate) use keepalived::paths::UNIT as KEEPALIVED_UNIT;

/// Returns the host with a new connection to systemd, and without a k3s installation.
pub(crate) fn reconnect(host: &K3sHost) -> K3sHost {
    K3sHost::new(host.reconnected(), Arc::clone(host.connector()))
}

/// Connects to the host's systemd again, and detects the k3s installation.
///
/// # Errors
/// Fails if the host's system bus is unreachable.
pub(crate) async fn connect(host: &K3sHost) -> Result<K3sHost> {
    let mut host = reconnect(host);
    host.systemd.check_connection().await?;

    discover_k3s(&mut host).await;
    Ok(host)
}

/// Detects the host's k3s installation again. After an error, the previous result remains in effect.
pub(crate) async fn discover_k3s(host: &mut K3sHost) {
    match Box::pin(k3s::Installation::discover(host)).await {
        Ok(Some(installation)) => *host = host.with_installation(installation),
        Ok(None) => {}
        Err(e) => tracing::warn!("cannot identify the k3s installation: {}", e.chain()),
    }
}

/// Returns the version of the host's k3s binary, or `None` if the version is unknown.
pub(crate) async fn installed_version(host: &K3sHost) -> Option<K3sVersion> {
    k3s::version_of(host, &k3s::paths::binary(host)).await
}

/// Returns a Kubernetes client with the credentials of the host's kubelet.
///
/// # Errors
/// Fails if the kubeconfig of the kubelet is missing or invalid.
pub(crate) async fn kubelet_client(host: &K3sHost) -> Result<Client> {
    k3s::api_client(host, &k3s::paths::kubelet_kubeconfig(host), None).await
}
