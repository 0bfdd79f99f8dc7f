//! The drop-ins of the k3s unit for the health endpoint, and for the handover of a server.

use serde::Serialize;

use crate::{RenderError, render_template};

/// The template context of the systemd drop-in with which the k3s unit fails the health endpoint
/// before k3s stops.
#[derive(Debug, Serialize)]
pub struct WithdrawalDropIn<'a> {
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
    pub binary: &'a str,
}

impl HandoverDropIn<'_> {
    pub fn render(&self) -> Result<String, RenderError> {
        let text = include_str!("../health/handover.conf.tera");
        render_template("health/handover.conf", text, self)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn drop_ins() {
        let drop_in = WithdrawalDropIn {
            stop_marker: "/run/smartup-node/stopping",
            delay_seconds: 5,
        };
        insta::assert_snapshot!("k3s_drop_in", drop_in.render().unwrap());
        let handover = HandoverDropIn {
            binary: "/usr/local/sbin/smartup-node",
        };
        insta::assert_snapshot!("handover", handover.render().unwrap());
    }
}
