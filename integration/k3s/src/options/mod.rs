//! The command line and the configuration files of k3s.

pub(crate) mod cli;
pub(crate) mod cluster_config;
pub(crate) mod config;
pub(crate) mod settings;
pub(crate) mod yaml;
