//! The HTTP server of the operator's pods. Serves `/healthz` and `/readyz` for the kubelet, and
//! `/metrics` for Prometheus.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use http::StatusCode;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::info::Info;
use prometheus_client::registry::{Registry, Unit};
use system::Result;
use tokio::time::Instant;

use updates_api::names::METRICS_PORT;

use crate::probe_server::{self, ProbeResponse};

/// The time without a heartbeat from the main loop after which `/healthz` fails, so that the
/// kubelet restarts the container.
const LIVENESS_TIMEOUT: Duration = Duration::from_secs(300);
/// The maximum interval between two heartbeats of an idle main loop.
pub const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(60);

/// The liveness, readiness and metrics that an operator pod serves over HTTP.
pub struct Heartbeat {
    started_at: Instant,
    /// The time of the main loop's last heartbeat.
    beat: Mutex<Instant>,
    ready: AtomicBool,
    registry: Registry,
}

impl Heartbeat {
    /// Creates the health state of a new process that is not ready yet. Adds `version` to the
    /// metrics in `registry`.
    pub fn new(mut registry: Registry, version: &str) -> Arc<Self> {
        registry.register(
            "build",
            "Version of the operator",
            Info::new([("version", version.to_owned())]),
        );
        Arc::new(Self {
            started_at: Instant::now(),
            beat: Mutex::new(Instant::now()),
            ready: AtomicBool::new(false),
            registry,
        })
    }

    /// Records a heartbeat to show that the main loop is making progress.
    pub fn beat(&self) {
        *self.beat.lock().unwrap_or_else(PoisonError::into_inner) = Instant::now();
    }

    /// Marks the process as ready and records a heartbeat.
    pub fn set_ready(&self) {
        self.beat();
        self.ready.store(true, Ordering::Relaxed);
    }

    /// Marks the process as not ready because the process is shutting down.
    pub fn set_stopping(&self) {
        self.ready.store(false, Ordering::Relaxed);
    }

    /// Returns the HTTP status and body for a request to `path` at the time `now`.
    fn respond(&self, path: &str, now: Instant) -> (StatusCode, String) {
        let since = now
            .saturating_duration_since(*self.beat.lock().unwrap_or_else(PoisonError::into_inner));
        match path {
            "/healthz" if since > LIVENESS_TIMEOUT => (
                StatusCode::SERVICE_UNAVAILABLE,
                format!(
                    "the main loop has made no progress for {}s\n",
                    since.as_secs()
                ),
            ),
            "/readyz" if !self.ready.load(Ordering::Relaxed) => {
                let uptime = now.saturating_duration_since(self.started_at).as_secs();
                (
                    StatusCode::SERVICE_UNAVAILABLE,
                    format!("not ready (started {uptime}s ago)\n"),
                )
            }
            "/healthz" | "/readyz" => (StatusCode::OK, "ok\n".into()),
            "/metrics" => {
                let mut text = String::new();
                match prometheus_client::encoding::text::encode(&mut text, &self.registry) {
                    Ok(()) => (StatusCode::OK, text),
                    Err(e) => (StatusCode::INTERNAL_SERVER_ERROR, e.to_string()),
                }
            }
            _ => (
                StatusCode::NOT_FOUND,
                "not found: the available paths are /healthz, /readyz and /metrics\n".into(),
            ),
        }
    }

    /// Starts a background task that serves the probes and metrics until the process exits.
    ///
    /// # Errors
    /// Fails if the port is in use.
    pub async fn serve(self: &Arc<Self>) -> Result<()> {
        let listener = probe_server::listen(METRICS_PORT).await?;
        let heartbeat = Arc::clone(self);
        tokio::spawn(probe_server::serve(listener, move |path: &str| {
            let (status, body) = heartbeat.respond(path, Instant::now());
            let mut response = ProbeResponse::text(status, body);
            if path == "/metrics" {
                response.content_type =
                    "application/openmetrics-text; version=1.0.0; charset=utf-8";
            }
            response
        }));
        Ok(())
    }
}

/// Returns an empty metrics registry with the prefix `smartup_`.
pub fn metrics_registry() -> Registry {
    Registry::with_prefix("smartup")
}

/// Registers and returns a gauge for a Unix timestamp in seconds.
pub fn time_metric(registry: &mut Registry, name: &str, help: &str) -> Gauge {
    let gauge = Gauge::default();
    registry.register_with_unit(name, help, Unit::Seconds, gauge.clone());
    gauge
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn liveness_fails_for_a_stuck_loop_but_not_for_an_idle_loop() {
        let heartbeat = Heartbeat::new(metrics_registry(), "1");
        let now = Instant::now();
        assert_eq!(
            heartbeat.respond("/readyz", now).0,
            StatusCode::SERVICE_UNAVAILABLE
        );
        heartbeat.set_ready();
        assert_eq!(heartbeat.respond("/readyz", now).0, StatusCode::OK);
        assert_eq!(
            heartbeat
                .respond("/healthz", now + 2 * HEARTBEAT_INTERVAL)
                .0,
            StatusCode::OK
        );
        assert_eq!(
            heartbeat
                .respond("/healthz", now + LIVENESS_TIMEOUT + HEARTBEAT_INTERVAL)
                .0,
            StatusCode::SERVICE_UNAVAILABLE
        );
        assert_eq!(heartbeat.respond("/", now).0, StatusCode::NOT_FOUND);
        heartbeat.set_stopping();
        assert_eq!(
            (
                heartbeat.respond("/readyz", now).0,
                heartbeat.respond("/healthz", now).0
            ),
            (StatusCode::SERVICE_UNAVAILABLE, StatusCode::OK)
        );
    }

    #[tokio::test]
    async fn the_public_names_of_the_metrics() {
        let heartbeat = Heartbeat::new(metrics_registry(), "0.1.0");
        let (_, text) = heartbeat.respond("/metrics", Instant::now());
        let names = integration_formats::metric_names(&text);
        integration_formats::check_names("metrics-pods", names);
    }
}
