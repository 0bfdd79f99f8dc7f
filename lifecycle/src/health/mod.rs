//! The health endpoint that load balancers check on each API server of an `endpoint` cluster.
//!
//! k3s offers no suitable check: `/ping` succeeds without quorum, and `/readyz` requires a client
//! certificate. A daemon therefore checks the local API server, and publishes the result over HTTP.
//! The k3s unit fails the endpoint before k3s stops, whatever requested the stop.

mod state;
mod steps;

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use cluster::{ApiHost, HEALTH_PORT};
use engine::{Context as _, Result};
use http::StatusCode;
use k3s::ApiProbe;
use operator::probe_server::{self, ProbeResponse};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::time::MissedTickBehavior;

use self::state::{Health, Observation};
pub use self::steps::plan;
use crate::membership::Membership;

/// The unit that serves the health endpoint.
pub const UNIT: &str = "smartup-health.service";
/// The time for which the health endpoint fails before k3s stops. A load balancer that checks every
/// 2 s notices two failures in this time.
pub const WITHDRAWAL: Duration = Duration::from_secs(5);

/// The directory of the stop marker, relative to `/run`.
const RUNTIME_DIRECTORY: &str = "smartup-health";
/// The interval between checks of the API server.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The time limit for one request to the API server, as in keepalived's check script.
const API_TIMEOUT: Duration = Duration::from_millis(800);
/// The time limit of [`probe`].
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

/// Returns the path of the file that exists from a regular stop of k3s until its next start.
fn stop_marker() -> String {
    format!("/run/{RUNTIME_DIRECTORY}/stopping")
}

/// Serves `GET /readyz` on [`HEALTH_PORT`] until the process is terminated.
///
/// # Errors
/// Refuses if smartup has not set up this host. Fails if the port is in use.
pub async fn serve() -> Result<()> {
    let membership = Membership::require()?;
    let mut monitor = ApiMonitor {
        url: ApiHost::Ip(membership.node_ip).url(membership.port),
        client: None,
        last_error: None,
        health: Health::Unhealthy,
    };
    // Check before listening, so that a restart of this daemon does not report a false failure.
    let is_healthy = Arc::new(AtomicBool::new(monitor.update().await));
    let listener = probe_server::listen(HEALTH_PORT).await?;
    let (shared, marker) = (Arc::clone(&is_healthy), stop_marker());
    tokio::spawn(probe_server::serve(listener, move |path: &str| {
        let is_stopping = Path::new(&marker).exists();
        respond(path, shared.load(Ordering::Relaxed), is_stopping)
    }));
    let mut ticks = tokio::time::interval(CHECK_INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        ticks.tick().await;
        is_healthy.store(monitor.update().await, Ordering::Relaxed);
    }
}

/// Returns the response for a path. The body has no details, because any client can read it.
fn respond(path: &str, is_healthy: bool, is_stopping: bool) -> ProbeResponse {
    let (status, body) = match path {
        "/readyz" if is_stopping => (StatusCode::SERVICE_UNAVAILABLE, "stopping\n"),
        "/readyz" if is_healthy => (StatusCode::OK, "ok\n"),
        "/readyz" => (StatusCode::SERVICE_UNAVAILABLE, "unhealthy\n"),
        _ => (StatusCode::NOT_FOUND, "not found: use /readyz\n"),
    };
    ProbeResponse::text(status, body)
}

/// Checks the local API server with the administrator's credentials.
struct ApiMonitor {
    /// The URL with the node's address, to which the load balancer also connects.
    url: String,
    client: Option<ApiProbe>,
    /// The last logged error about the kubeconfig.
    last_error: Option<String>,
    health: Health,
}

impl ApiMonitor {
    /// Checks the API server once, and returns true if the server should receive traffic.
    async fn update(&mut self) -> bool {
        let observation = self.observe().await;
        let before = self.health.accepts_traffic();
        self.health = self.health.after(observation, Instant::now());
        let after = self.health.accepts_traffic();
        match (before, after, observation) {
            (false, true, _) => tracing::info!("the API server at {} is ready", self.url),
            (true, false, Observation::Down) => {
                tracing::warn!("the API server at {} is not responding", self.url);
            }
            (true, false, _) => tracing::warn!("the API server at {} is not ready", self.url),
            _ => {}
        }
        after
    }

    async fn observe(&mut self) -> Observation {
        let Some(client) = self.take_client().await else {
            return Observation::Down;
        };
        if client.answers("/readyz").await {
            // Keep the client only after a success, because a restart of k3s can renew certificates.
            self.client = Some(client);
            Observation::Ready
        } else if client.answers("/livez?exclude=etcd").await {
            Observation::Unready
        } else {
            Observation::Down
        }
    }

    /// Returns the client of the last check, or a new client. The kubeconfig does not exist before
    /// the first start of k3s.
    async fn take_client(&mut self) -> Option<ApiProbe> {
        if let Some(client) = self.client.take() {
            return Some(client);
        }
        let kubeconfig = Path::new(k3s::paths::KUBECONFIG);
        let created = ApiProbe::new(kubeconfig, self.url.clone(), API_TIMEOUT).await;
        let error = created.as_ref().err().map(engine::Error::chain);
        if error != self.last_error
            && let Some(error) = &error
        {
            tracing::warn!("cannot check the API server: {error}");
        }
        self.last_error = error;
        created.ok()
    }
}

/// Requests the health endpoint of the server at `address`. Returns true for the status 200.
///
/// # Errors
/// Fails if the connection fails, or if no response arrives within 2 s.
pub async fn probe(address: IpAddr) -> Result<bool> {
    probe_socket(SocketAddr::new(address, HEALTH_PORT)).await
}

async fn probe_socket(address: SocketAddr) -> Result<bool> {
    tokio::time::timeout(PROBE_TIMEOUT, request_readiness(address))
        .await
        .unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()))
        .context(format!("cannot reach the health endpoint at {address}"))
}

async fn request_readiness(address: SocketAddr) -> io::Result<bool> {
    const SUCCESS: [u8; 12] = *b"HTTP/1.1 200";
    let mut stream = TcpStream::connect(address).await?;
    let request = format!("GET /readyz HTTP/1.1\r\nhost: {address}\r\n\r\n");
    stream.write_all(request.as_bytes()).await?;
    let mut status = [0; SUCCESS.len()];
    stream.read_exact(&mut status).await?;
    Ok(status == SUCCESS)
}

#[cfg(test)]
mod tests {
    use tokio::net::TcpListener;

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
            assert_eq!(probe_socket(address).await.unwrap(), expected);
        }
    }

    #[test]
    fn other_paths_never_succeed() {
        assert_eq!(respond("/", true, false).status, StatusCode::NOT_FOUND);
    }

    #[tokio::test(start_paused = true)]
    async fn a_silent_endpoint_is_an_error() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        assert!(probe_socket(listener.local_addr().unwrap()).await.is_err());
    }
}
