//! Manages the lifecycle of a single host in a cluster: join, leave, upgrade, reset, restore and
//! diagnosis. Both the local commands and `smartup node` use this crate. The crates `cli` and
//! `remote` coordinate operations across several hosts.

#![cfg_attr(not(test), warn(clippy::disallowed_methods))]

pub mod age;
mod apply_status;
pub mod availability;
pub mod daemon;
pub mod disruption;
pub mod distribution;
pub mod doctor;
pub mod drill;
mod error_log;
#[cfg(test)]
mod format_tests;
mod health;
pub mod job;
mod lock;
pub mod manifests;
mod membership;
pub mod operator_image;
pub mod payload;
pub mod removal;
pub mod restart;
mod restore;
pub mod secrets;
pub mod setup;
pub mod snapshot;
pub mod status;
pub mod support;
mod upgrade;
mod version;

use std::sync::Arc;

use k8s_openapi::api::core::v1::Node;

pub use lock::lock_host;
pub use membership::Membership;
pub use upgrade::drain::CORDON_REASON as UPGRADE_CORDON_REASON;
pub use upgrade::k3s_update::run_update_task;

/// All Nodes of the cluster, as [`k3s::watch_nodes`] provides them.
type Nodes = Vec<Arc<Node>>;
