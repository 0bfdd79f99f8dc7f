//! The maintenance operator: its image, its manifest, what runs in its pods (controller, node
//! agent, deployment job), and what the agent runs on its host.

mod agent;
pub mod auto_updates;
mod client;
mod controller;
mod deployment_job;
mod health_server;
pub mod image;
mod manifest;
mod pending_taint;
pub mod probe_server;

pub use agent::{K3sTask, TaskUnit, run_agent, run_task};
pub use controller::{drain_rules, run_controller, updating_nodes};
pub use deployment_job::run_job;
pub use manifest::{ManifestOptions, render_chart, render_manifest, render_plans_manifest};
pub use pending_taint::set_pending_taint;

/// smartup's version, with which the operator's begins.
const VERSION: &str = env!("CARGO_PKG_VERSION");
pub use updates::names::CORDONED_FOR;
/// The lease that the leading controller holds, in the operator's namespace.
pub const LEASE: &str = "smartup-controller";
/// The agents' `DaemonSet`.
const AGENTS: &str = "smartup-agent";
/// Port where pods answer probes and show their metrics.
const PORT: u16 = 8080;
/// Port of the status page, on the loopback address of the leading controller's pod.
pub const STATUS_PAGE_PORT: u16 = 8081;

/// The pod that this runs in.
#[derive(Debug, Clone)]
pub struct PodContext {
    /// Name of the pod.
    pub name: String,
    /// The node that it is on.
    pub node: String,
    /// The operator's version: the same for all pods of one manifest.
    pub version: String,
}
