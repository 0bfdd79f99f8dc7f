//! Inspects a cluster that the k3s install script set up, and generates a cluster config for it.

pub mod config_files;
pub mod generated_config;
pub mod upstream_cluster;
