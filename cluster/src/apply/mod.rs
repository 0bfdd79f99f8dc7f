//! Brings a cluster to the state that the cluster config describes.

pub mod cni;
pub mod file_watch;
pub mod manifests;
pub mod node_attributes;
pub mod operator_setup;
pub mod report;
pub mod setup;
pub mod watch;
