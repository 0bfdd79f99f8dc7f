//! Removes a node from the cluster, and reverts the changes to a host.

pub mod node;
pub mod reset;
mod target;
