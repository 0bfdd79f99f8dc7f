//! Renews the view of a host whose D-Bus or k3s installation may have changed.

use std::sync::Arc;

use k3s::K3sHost;
use system::Result;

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
