//! Publishes the health of the local API server: to keepalived in a cluster with a VIP, and through
//! a health endpoint in a cluster with a load balancer.
//!
//! k3s offers no check for load balancers: `/ping` succeeds without quorum, and `/readyz` requires a
//! client certificate. A daemon therefore checks the local API server, and publishes the result over
//! HTTP. The k3s unit fails the endpoint before k3s stops, whatever requested the stop.

mod cluster_ca;
mod monitor;
pub(crate) mod paths;
mod probe;
mod state;
mod steps;
mod vip;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use config::{ApiHost, HEALTH_PORT};
use http::StatusCode;
use k3s::K3sHost;
use system::Result;
use updates_runtime::probe_server::{self, ProbeResponse};

use self::monitor::ApiMonitor;
use self::paths::stop_marker;
pub use self::probe::probe;
use self::state::{ENDPOINT_UNREADY_TIMEOUT, Health};
pub use self::steps::plan;
pub(crate) use self::steps::{LoadDropInStep, verification_plan};
pub(crate) use self::vip::report_to_keepalived;
use crate::membership::Membership;

/// The time for which the health endpoint fails before k3s stops. A load balancer that checks every
/// 2 s notices two failures in this time.
pub const WITHDRAWAL_DELAY: Duration = Duration::from_secs(5);

/// Serves `GET /readyz` on [`HEALTH_PORT`] until the process is terminated.
///
/// # Errors
/// Refuses if smartup has not set up this host. Fails if the port is in use.
pub async fn serve(k3s: &K3sHost) -> Result<()> {
    let membership = Membership::require(k3s)?;
    // The load balancer also connects to the node's address.
    let mut monitor = ApiMonitor::new(
        k3s.clone(),
        ApiHost::Ip(membership.node_ip).url(membership.port),
        ENDPOINT_UNREADY_TIMEOUT,
        Health::Unhealthy,
    );

    // Check before listening, so that a restart of this daemon does not report a false failure.
    let health = monitor.next_check().await;
    let is_healthy = Arc::new(AtomicBool::new(health.accepts_traffic()));

    let listener = probe_server::listen(HEALTH_PORT).await?;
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
    use tokio::net::TcpListener;

    use super::probe::probe_socket;
    use super::*;

    #[tokio::test]
    async fn only_a_healthy_server_that_is_not_stopping_passes_the_probe() {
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
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        assert!(
            probe_socket(&K3sHost::at("/nonexistent"), listener.local_addr().unwrap())
                .await
                .is_err()
        );
    }
}
