//! The code that the controller and the update agent share: the API clients and the HTTP server of a
//! pod, update slots, and the taint for a pending drain.

#![cfg_attr(not(test), warn(clippy::disallowed_methods))]

mod client;
mod connections;
pub mod health_server;
mod pending_taint;
pub mod probe_server;
pub mod slot_leases;

pub use client::ClusterClients;
pub use connections::Connections;
pub use pending_taint::set_pending_taint;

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
