//! The systemd files of the health endpoint for load balancers.

use serde::Serialize;

use crate::{RenderError, render_template};

/// The unit that serves the health endpoint.
#[derive(Debug, Serialize)]
pub struct HealthService<'a> {
    /// The path of the smartup binary.
    pub program: &'a str,
    /// The directory of the stop marker, relative to `/run`.
    pub runtime_directory: &'a str,
}

impl HealthService<'_> {
    /// Renders the unit file.
    pub fn render(&self) -> Result<String, RenderError> {
        let text = include_str!("../health/health.service.tera");
        render_template("health/health.service", text, self)
    }
}

/// The drop-in with which the k3s unit fails the health endpoint before k3s stops.
#[derive(Debug, Serialize)]
pub struct WithdrawalDropIn<'a> {
    /// The absolute path of the directory that contains `stop_marker`.
    pub directory: &'a str,
    /// The absolute path of the file that exists from a stop of k3s until its next start.
    pub stop_marker: &'a str,
    /// The time between the creation of the marker and the stop of k3s.
    pub delay_seconds: u64,
}

impl WithdrawalDropIn<'_> {
    /// Renders the drop-in.
    pub fn render(&self) -> Result<String, RenderError> {
        let text = include_str!("../health/k3s.service.conf.tera");
        render_template("health/k3s.service.conf", text, self)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn units() {
        let service = HealthService {
            program: "/usr/local/sbin/smartup-health",
            runtime_directory: "smartup-health",
        };
        insta::assert_snapshot!("service", service.render().unwrap());
        let drop_in = WithdrawalDropIn {
            directory: "/run/smartup-health",
            stop_marker: "/run/smartup-health/stopping",
            delay_seconds: 5,
        };
        insta::assert_snapshot!("k3s_drop_in", drop_in.render().unwrap());
    }
}
