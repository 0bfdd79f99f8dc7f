//! Parses cluster.yaml, which describes a cluster and its hosts.
//!
//! The parser takes the config text and the environment variables, and returns a [`ClusterSpec`] or
//! all [`FileProblems`]. The parser does not read the files that the config refers to.
//!
//! Each key is declared once, in a `config_keys!` block. The parser and [`json_schema`] both use
//! that declaration.

mod api;
mod cluster_spec;
mod example;
mod files;
mod firewall;
mod host_settings;
mod host_spec;
mod k3s_settings;
mod keys;
mod node_ip;
mod problem;
mod registries;
mod removed_keys;
mod snapshots;
mod table;
#[cfg(test)]
mod tests;
mod tree;
mod updates;
mod value;

pub use cluster_spec::{AvailabilityOptions, ClusterSpec, json_schema};
pub use example::{EXAMPLE, example_for};
pub use firewall::FirewallSettings;
pub use host_settings::HostSettings;
pub use host_spec::{HostSpec, SshSpec};
pub use keys::Merge;
pub use problem::{FileProblem, FileProblems};
pub use registries::RegistriesConfig;
pub use removed_keys::RemovedKey;
pub use updates::UpdatesRules;

/// The only supported value of `apiVersion`.
pub const API_VERSION: &str = "smartup/v1alpha1";
