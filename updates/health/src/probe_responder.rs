//! The server in each update agent to which the probe pods connect.

use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt as _;
use futures::future::{BoxFuture, Shared};
use http::StatusCode;
use serde_json::json;
use system::{FileSystem, Result};
use tokio::sync::Mutex;
use tokio::time::Instant;
use updates_api::names::PROBE_PORT;
use updates_runtime::probe_server::{self, ProbeResponse};

use crate::name_servers::{self, HostReport};

/// The size of a probe's request and response. The size exceeds a jumbo frame of 9000 bytes.
pub(crate) const PAYLOAD_BYTES: usize = 10_000;
/// The path that responds with a [`HostReport`] instead of the payload.
pub(crate) const NAME_SERVERS_PATH: &str = "/name-servers";
/// The minimum interval between two checks of the name servers. Clients are not authenticated.
const REPORT_TTL: Duration = Duration::from_secs(1);

/// The latest check with its start. A client that disconnects does not cancel the check.
type LatestCheck = Mutex<Option<(Instant, Shared<BoxFuture<'static, HostReport>>)>>;

/// Starts a background task that responds to probe pods. `host` has the files of the host.
///
/// # Errors
/// Fails if the port is in use.
pub async fn serve_probes(host: FileSystem) -> Result<()> {
    let listener = probe_server::listen(PROBE_PORT).await?;
    let latest = Arc::new(LatestCheck::default());

    tokio::spawn(probe_server::serve_async(listener, move |path: &str| {
        let (is_check, host, latest) = (path == NAME_SERVERS_PATH, host.clone(), latest.clone());
        async move {
            let body = if is_check {
                json!(recent_report(host, &latest).await).to_string()
            } else {
                "x".repeat(PAYLOAD_BYTES)
            };
            ProbeResponse::text(StatusCode::OK, body)
        }
    }));
    Ok(())
}

async fn recent_report(host: FileSystem, latest: &LatestCheck) -> HostReport {
    let mut latest = latest.lock().await;
    latest.take_if(|(started_at, _)| started_at.elapsed() >= REPORT_TTL);
    let (_, check) = latest
        .get_or_insert_with(|| {
            (
                Instant::now(),
                name_servers::check_host(host).boxed().shared(),
            )
        })
        .clone();
    drop(latest);

    check.await
}
