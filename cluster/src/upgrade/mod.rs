//! Upgrades k3s on all hosts of a cluster.

pub mod cluster_upgrade;
mod rolling_upgrade;
mod upgrade_gate;
pub mod upgrade_releases;
