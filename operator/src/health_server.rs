//! A pod's HTTP server: `/healthz` and `/readyz` to the kubelet, `/metrics` to Prometheus.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use engine::Result;
use http::StatusCode;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::info::Info;
use prometheus_client::registry::{Registry, Unit};

use crate::PORT;
use crate::probe_server::{self, ProbeResponse};

/// A main loop that has not come round for this long hangs: the kubelet starts the pod anew.
const HANGS: Duration = Duration::from_secs(300);
/// Longest pause between two heartbeats of a main loop that waits.
pub(crate) const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(60);

/// Heartbeat and readiness of a process.
pub(crate) struct Heartbeat {
    began: Instant,
    /// Seconds after `began`.
    beat: Mutex<Instant>,
    ready: AtomicBool,
    registry: Registry,
}

impl Heartbeat {
    /// Of a process of this version that has just started and is not ready; `registry` has its
    /// metrics.
    pub(crate) fn new(mut registry: Registry, version: &str) -> Arc<Self> {
        registry.register(
            "build",
            "Version of the operator",
            Info::new([("version", version.to_owned())]),
        );
        Arc::new(Self {
            began: Instant::now(),
            beat: Mutex::new(Instant::now()),
            ready: AtomicBool::new(false),
            registry,
        })
    }

    /// The main loop has come round.
    pub(crate) fn beat(&self) {
        *self.beat.lock().unwrap_or_else(PoisonError::into_inner) = Instant::now();
    }

    /// Says that the process does what it is there for.
    pub(crate) fn set_ready(&self) {
        self.beat();
        self.ready.store(true, Ordering::Relaxed);
    }

    /// Says that the process is told to stop, and does nothing new.
    pub(crate) fn set_stopping(&self) {
        self.ready.store(false, Ordering::Relaxed);
    }

    /// The answer to a path, at this time.
    fn answer_path(&self, path: &str, now: Instant) -> (StatusCode, String) {
        let since = now
            .saturating_duration_since(*self.beat.lock().unwrap_or_else(PoisonError::into_inner));
        match path {
            "/healthz" if since > HANGS => (
                StatusCode::SERVICE_UNAVAILABLE,
                format!(
                    "the main loop has made no progress for {}s\n",
                    since.as_secs()
                ),
            ),
            "/readyz" if !self.ready.load(Ordering::Relaxed) => {
                let waits = now.saturating_duration_since(self.began).as_secs();
                (
                    StatusCode::SERVICE_UNAVAILABLE,
                    format!("not ready (started {waits}s ago)\n"),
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

    /// Answers for as long as the process lives.
    ///
    /// # Errors
    /// When the port is taken.
    pub(crate) async fn serve(self: &Arc<Self>) -> Result<()> {
        let listener = probe_server::listen(PORT).await?;
        let heartbeat = Arc::clone(self);
        tokio::spawn(probe_server::serve(listener, move |path: &str| {
            let (status, body) = heartbeat.answer_path(path, Instant::now());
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

/// A registry whose names begin with `smartup_`.
pub(crate) fn metrics_registry() -> Registry {
    Registry::with_prefix("smartup")
}

/// A metric that holds a time, in seconds since 1970.
pub(crate) fn time_metric(registry: &mut Registry, name: &str, help: &str) -> Gauge {
    let gauge = Gauge::default();
    registry.register_with_unit(name, help, Unit::Seconds, gauge.clone());
    gauge
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_loop_that_hangs_is_seen_and_one_that_waits_is_not() {
        let pulse = Heartbeat::new(metrics_registry(), "1");
        let now = Instant::now();
        assert_eq!(
            pulse.answer_path("/readyz", now).0,
            StatusCode::SERVICE_UNAVAILABLE
        );
        pulse.set_ready();
        assert_eq!(pulse.answer_path("/readyz", now).0, StatusCode::OK);
        assert_eq!(
            pulse
                .answer_path("/healthz", now + 2 * HEARTBEAT_INTERVAL)
                .0,
            StatusCode::OK
        );
        assert_eq!(
            pulse
                .answer_path("/healthz", now + HANGS + HEARTBEAT_INTERVAL)
                .0,
            StatusCode::SERVICE_UNAVAILABLE
        );
        assert_eq!(pulse.answer_path("/", now).0, StatusCode::NOT_FOUND);
        pulse.set_stopping();
        assert_eq!(
            (
                pulse.answer_path("/readyz", now).0,
                pulse.answer_path("/healthz", now).0
            ),
            (StatusCode::SERVICE_UNAVAILABLE, StatusCode::OK)
        );
    }
}
