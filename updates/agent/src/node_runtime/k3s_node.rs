//! Describes a node that runs k3s. This is the only module of the update agent that names
//! the crates `k3s` and `keepalived`.

use std::sync::Arc;

use config::K3sVersion;
use kube::Client;
use kubernetes::EtcdClient;
use system::{Error, Result, UnitFileState};
use updates_api::ServiceName;

pub(crate) use k3s::paths::data as data_directory;
pub(crate) use k3s::{K3sHost, RenewableCertificates, vital_certificates_expiry};
pub(crate) use keepalived::paths::UNIT as KEEPALIVED_UNIT;

use super::value::{Datastore, Kubelet, NodeRuntime};

/// Returns the description of the node, or `None` if the host has no k3s.
///
/// # Errors
/// Fails if the data directory is unreadable.
pub(super) async fn describe(
    host: &K3sHost,
    stored: Option<&NodeRuntime>,
) -> Result<Option<NodeRuntime>> {
    let host = &host.discovered_or_recorded().await;
    let kubeconfig = k3s::paths::kubelet_kubeconfig(host);
    // A script can start k3s, so that smartup finds no installation.
    if host.installation().is_none() && !host.fs.exists(&kubeconfig)? {
        return Ok(None);
    }

    let units = k3s::paths::known_units(host);
    let unit = host.installation().map(|own| own.unit.clone());
    let unit: ServiceName = unit.as_deref().unwrap_or("k3s.service").parse()?;
    let boot_unit = needs_enabled_unit(host, &unit, stored)
        .await
        .then(|| unit.clone());
    let directories = k3s::paths::persistent_directories(host);
    Ok(Some(NodeRuntime {
        kubelet: Some(Kubelet {
            unit,
            kubeconfig,
            arguments: Vec::new(),
            binaries: [].into(),
            is_supervised: true,
        }),
        own_units: units.iter().filter_map(|unit| unit.parse().ok()).collect(),
        boot_units: boot_unit.into_iter().collect(),
        unknown_directories: directories.as_ref().err().map(Error::chain),
        data_directories: directories.into_iter().flatten().collect(),
        datastore: Datastore::Embedded,
        ..NodeRuntime::default()
    }))
}

/// Returns false for an adopted k3s whose unit has never been enabled. Something else starts such a k3s.
async fn needs_enabled_unit(
    host: &K3sHost,
    unit: &ServiceName,
    stored: Option<&NodeRuntime>,
) -> bool {
    if stored.is_some_and(|stored| stored.boot_units.contains(unit)) {
        return true;
    }
    match host.installation().map(|own| own.origin) {
        Some(k3s::Origin::Managed) => true,
        Some(k3s::Origin::Adopted) => {
            let state = host.systemd.unit_file_state(unit.as_str()).await;
            matches!(state, Ok(UnitFileState::Enabled))
        }
        None => false,
    }
}

/// Returns a client for the member of the embedded etcd, or `None` if the host has no such member.
///
/// # Errors
/// Fails if the files of the member are unreadable.
pub(super) async fn embedded_etcd(host: &K3sHost) -> Result<Option<EtcdClient>> {
    let host = &host.discovered_or_recorded().await;
    if !k3s::has_etcd_data(host)? {
        return Ok(None);
    }
    Ok(Some(k3s::local_etcd_client(host)?))
}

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

/// Returns a Kubernetes client with the credentials of the host's kubelet. `url` overrides the server.
///
/// # Errors
/// Fails if the kubeconfig of the kubelet is unknown, missing or invalid.
pub(crate) async fn kubelet_client(
    host: &K3sHost,
    runtime: &NodeRuntime,
    url: Option<&str>,
) -> Result<Client> {
    let Some(kubelet) = &runtime.kubelet else {
        return Err(Error::failed("the kubeconfig of the kubelet is unknown"));
    };
    k3s::api_client(host, &kubelet.kubeconfig, url).await
}
