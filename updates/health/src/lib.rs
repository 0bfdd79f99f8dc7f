//! The parts of node maintenance that the controller, the update agent and the commands share: the
//! operator's image and manifest, the health gate, update slots, drain checks, and the API clients
//! and HTTP server of a pod.

mod client;
pub mod drain_check;
pub mod health;
pub mod health_server;
pub mod image;
mod manifest;
mod pending_taint;
pub mod probe_server;
pub mod slot_leases;

pub use client::ClusterClients;
pub use manifest::{ManifestOptions, render_chart, render_manifest, render_plans_manifest};
pub use pending_taint::set_pending_taint;

/// The smartup version, which is the prefix of the operator version.
const VERSION: &str = env!("CARGO_PKG_VERSION");
/// The name of the controller's leader election Lease in the operator's namespace.
pub const LEASE: &str = "smartup-controller";
/// The name of the `DaemonSet` of the update agents.
pub const AGENTS: &str = "smartup-agent";
/// The file in the update agent's state directory that names the operator version on this host, as a
/// JSON string. For smartup's own image, the version is the image tag.
pub const AGENT_VERSION_FILE: &str = "agent-version.json";
/// The port on which the operator's pods serve probes and metrics.
const PORT: u16 = 8080;
/// The port of the status page, on the loopback address of the controller pod that is the leader.
pub const STATUS_PAGE_PORT: u16 = 8081;

/// The identity of the pod in which this process runs.
#[derive(Debug, Clone)]
pub struct PodContext {
    /// The name of the operator pod in which this process runs.
    pub name: String,
    /// The name of the node on which this operator pod runs.
    pub node: String,
    /// The operator version, which is the same for all pods of a manifest.
    pub version: String,
}
