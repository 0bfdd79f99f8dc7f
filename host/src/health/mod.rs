//! Publishes the health of the local API server: to keepalived in a cluster with a VIP, and through
//! a health endpoint in a cluster with a load balancer.
//!
//! k3s offers no check for load balancers: `/ping` succeeds without quorum, and `/readyz` requires a
//! client certificate. The node daemon therefore checks the local API server, and publishes the
//! result over HTTP. The k3s unit fails the endpoint before k3s stops, whatever requested the
//! stop.

mod cluster_ca;
mod monitor;
pub(crate) mod paths;
mod probe;
mod state;
mod steps;
mod vip;

use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use config::{ApiHost, HEALTH_PORT, TcpPort};
use http::StatusCode;
use k3s::K3sHost;
use system::Result;
use tokio::net::TcpListener;
use updates_runtime::probe_server::{self, ProbeResponse};

use self::monitor::ApiMonitor;
use self::paths::{k3s_drop_in, stop_marker};
pub use self::probe::probe;
use self::state::{ENDPOINT_UNREADY_TIMEOUT, Health};
pub(crate) use self::steps::{drop_in_plan, verification_plan};
pub(crate) use self::vip::report_to_keepalived;
use crate::error_log::ErrorLog;
use crate::membership::Membership;

/// The time for which the health endpoint fails before k3s stops. A load balancer that checks every
/// 2 s notices two failures in this time.
pub const WITHDRAWAL_DELAY: Duration = Duration::from_secs(5);
/// The delay between two attempts to listen on [`HEALTH_PORT`].
const LISTEN_RETRY_DELAY: Duration = Duration::from_secs(1);

/// Returns true if the node daemon must serve the health endpoint. During a move to a VIP, the load
/// balancer remains in use until the setup removes the drop-in of the k3s unit.
///
/// # Errors
/// Fails if the unit directory cannot be read.
pub(crate) fn has_endpoint(k3s: &K3sHost, membership: &Membership) -> Result<bool> {
    let drop_in = k3s_drop_in(&k3s::paths::unit(k3s, membership.role));
    Ok(membership.serves_health() || k3s.fs.exists(drop_in)?)
}

/// Serves `GET /readyz` on [`HEALTH_PORT`], with the health of the API server at `node_ip` and
/// `port`. Logs errors, and never returns.
pub(crate) async fn serve_endpoint(k3s: K3sHost, node_ip: IpAddr, port: TcpPort) {
    // The load balancer also connects to the node's address.
    let mut monitor = ApiMonitor::new(
        k3s.clone(),
        ApiHost::Ip(node_ip).url(port),
        ENDPOINT_UNREADY_TIMEOUT,
        Health::Unhealthy,
    );

    // Check before listening, so that a restart of the daemon does not report a false failure.
    let health = monitor.next_check().await;
    let is_healthy = Arc::new(AtomicBool::new(health.accepts_traffic()));

    let listener = listen().await;
    let files = k3s.fs.clone();
    let shared = Arc::clone(&is_healthy);
    let marker = stop_marker();
    tokio::spawn(probe_server::serve(listener, move |path: &str| {
        let is_stopping = files.exists(&marker).unwrap_or(true);
        respond(path, shared.load(Ordering::Relaxed), is_stopping)
    }));

    loop {
        let health = monitor.next_check().await;
        is_healthy.store(health.accepts_traffic(), Ordering::Relaxed);
    }
}

/// Listens on [`HEALTH_PORT`] as soon as the port is free. A port in use must not stop the other
/// tasks of the daemon.
async fn listen() -> TcpListener {
    let mut errors = ErrorLog::default();
    loop {
        match probe_server::listen(HEALTH_PORT).await {
            Ok(listener) => return listener,
            Err(error) => errors.record(Some(error)),
        }
        tokio::time::sleep(LISTEN_RETRY_DELAY).await;
    }
}

/// Returns the HTTP response of the health endpoint for a request path. The body has no details,
/// because any client can read it.
fn respond(path: &str, is_healthy: bool, is_stopping: bool) -> ProbeResponse {
    let (status, body) = match path {
        "/readyz" if is_stopping => (StatusCode::SERVICE_UNAVAILABLE, "stopping\n"),
        "/readyz" if is_healthy => (StatusCode::OK, "ok\n"),
        "/readyz" => (StatusCode::SERVICE_UNAVAILABLE, "unhealthy\n"),
        _ => (StatusCode::NOT_FOUND, "not found: use /readyz\n"),
    };
    ProbeResponse::text(status, body)
}

#[cfg(test)]
mod tests {
    use super::probe::probe_socket;
    use super::*;

    #[tokio::test]
    async fn only_a_healthy_server_that_is_not_stopping_passes_the_probe() {
        kubernetes::install_tls_provider();

        for (is_healthy, is_stopping, expected) in [
            (true, false, true),
            (true, true, false),
            (false, false, false),
        ] {
            let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
            let address = listener.local_addr().unwrap();
            tokio::spawn(probe_server::serve(listener, move |path: &str| {
                respond(path, is_healthy, is_stopping)
            }));
            assert_eq!(
                probe_socket(&K3sHost::at("/nonexistent"), address)
                    .await
                    .unwrap(),
                expected
            );
        }
    }

    #[test]
    fn other_paths_never_succeed() {
        assert_eq!(respond("/", true, false).status, StatusCode::NOT_FOUND);
    }

    #[tokio::test(start_paused = true)]
    async fn a_silent_endpoint_is_an_error() {
        kubernetes::install_tls_provider();

        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        assert!(
            probe_socket(&K3sHost::at("/nonexistent"), listener.local_addr().unwrap())
                .await
                .is_err()
        );
    }
}
