//! Requests the health endpoint, as a load balancer does.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use async_trait::async_trait;
use config::HEALTH_PORT;
use k3s::K3sHost;
use kubernetes::http_client::{Destination, HttpRequest};
use system::{Context as _, Host, ProbeResult, Result, Step, StepState};
use templates::daemon::UNIT;

const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

/// Requests the health endpoint of the server at `address`. Returns true for the status 200.
///
/// # Errors
/// Fails if the connection fails, or if no response arrives within 2 s.
pub async fn probe(k3s: &K3sHost, address: IpAddr) -> Result<bool> {
    probe_socket(k3s, SocketAddr::new(address, HEALTH_PORT)).await
}

pub(super) async fn probe_socket(k3s: &K3sHost, address: SocketAddr) -> Result<bool> {
    let direct = Destination::LocalServer {
        roots: Vec::new(),
        timeout: PROBE_TIMEOUT,
    };

    let response = HttpRequest::get(format!("http://{address}/readyz"))
        .send(k3s.connector(), direct)
        .await
        .context(format!("cannot reach the health endpoint at {address}"))?;
    Ok(response.status() == http::StatusCode::OK)
}

/// A step that waits until the health endpoint of this server passes, so that a faulty daemon
/// stops the run before the next server. The step requires a ready API server.
pub(crate) struct EndpointStep {
    pub k3s: K3sHost,
    pub node_ip: IpAddr,
}

impl EndpointStep {
    async fn request(&self) -> ProbeResult<()> {
        match probe(&self.k3s, self.node_ip).await {
            Ok(true) => ProbeResult::Done(()),
            Ok(false) => ProbeResult::still_missing("the endpoint reports an unhealthy server"),
            Err(error) => ProbeResult::Missing(error.chain()),
        }
    }
}

#[async_trait(?Send)]
impl Step for EndpointStep {
    fn name(&self) -> String {
        "health endpoint".into()
    }

    async fn check(&self, _host: &Host) -> Result<StepState> {
        Ok(match self.request().await {
            ProbeResult::Done(()) => StepState::InSync,
            ProbeResult::Missing(_) => StepState::waiting("wait for the health endpoint", None),
        })
    }

    async fn apply(&self, host: &Host) -> Result<()> {
        let hint = format!("check `journalctl -u {UNIT}`, then run the same command again");

        host.wait_for(&self.name(), "the health endpoint", async || {
            Ok(self.request().await)
        })
        .await
        .map_err(|error| error.hint(hint))
    }
}
