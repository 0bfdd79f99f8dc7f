//! The files of the health endpoint.

/// The node daemon's runtime directory, relative to `/run`. The directory contains the marker file
/// that makes the health endpoint fail when k3s stops.
pub(crate) const RUNTIME_DIRECTORY: &str = "smartup-node";

/// Returns the path of the file that exists from a regular stop of k3s until its next start.
pub(super) fn stop_marker() -> String {
    format!("/run/{RUNTIME_DIRECTORY}/stopping")
}

/// Returns the path of the drop-in with which `k3s_unit` announces its stop to the health endpoint.
pub(crate) fn k3s_drop_in(k3s_unit: &str) -> String {
    format!("/etc/systemd/system/{k3s_unit}.d/10-smartup-health.conf")
}
