//! The systemd files of the health endpoint for load balancers, and of the handover of a server.

use serde::Serialize;

use crate::{RenderError, render_template};

/// The name of the systemd unit that serves the health endpoint.
pub const UNIT: &str = "smartup-health.service";

/// The template context of the systemd unit that serves the health endpoint for load balancers.
#[derive(Debug, Serialize)]
pub struct HealthService<'a> {
    /// The path of the smartup binary that serves the health endpoint.
    pub binary: &'a str,
    /// The directory of the marker file that fails the health endpoint when k3s stops, relative to
    /// `/run`.
    pub runtime_directory: &'a str,
}

impl HealthService<'_> {
    /// Renders the systemd unit file of the health endpoint.
    pub fn render(&self) -> Result<String, RenderError> {
        let text = include_str!("../health/health.service.tera");
        render_template("health/health.service", text, self)
    }
}

/// The template context of the systemd drop-in with which the k3s unit fails the health endpoint
/// before k3s stops.
#[derive(Debug, Serialize)]
pub struct WithdrawalDropIn<'a> {
    /// The absolute path of the directory that contains `stop_marker`.
    pub directory: &'a str,
    /// The absolute path of the marker file that exists from a stop of k3s until its next start.
    /// The health endpoint fails while the file exists.
    pub stop_marker: &'a str,
    /// The delay in seconds between the creation of the stop marker and the stop of k3s, during
    /// which load balancers withdraw the server.
    pub delay_seconds: u64,
}

impl WithdrawalDropIn<'_> {
    /// Renders the drop-in with which the k3s unit fails the health endpoint before k3s stops.
    pub fn render(&self) -> Result<String, RenderError> {
        let text = include_str!("../health/k3s.service.conf.tera");
        render_template("health/k3s.service.conf", text, self)
    }
}

/// The template context of the systemd drop-in with which a server hands over its work to the other
/// servers whenever k3s is stopped.
#[derive(Debug, Serialize)]
pub struct HandoverDropIn<'a> {
    /// The path of the smartup binary that performs the handover.
    pub binary: &'a str,
}

impl HandoverDropIn<'_> {
    /// Renders the drop-in for the k3s unit.
    pub fn render(&self) -> Result<String, RenderError> {
        let text = include_str!("../health/handover.conf.tera");
        render_template("health/handover.conf", text, self)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn units() {
        let service = HealthService {
            binary: "/usr/local/sbin/smartup-health",
            runtime_directory: "smartup-health",
        };
        insta::assert_snapshot!("service", service.render().unwrap());
        let drop_in = WithdrawalDropIn {
            directory: "/run/smartup-health",
            stop_marker: "/run/smartup-health/stopping",
            delay_seconds: 5,
        };
        insta::assert_snapshot!("k3s_drop_in", drop_in.render().unwrap());
        let handover = HandoverDropIn {
            binary: "/usr/local/sbin/smartup-node-filter",
        };
        insta::assert_snapshot!("handover", handover.render().unwrap());
    }
}
