//! Validated types that describe a cluster, and the parser for cluster.yaml. This crate performs no
//! I/O.

mod age_recipient;
mod check;
mod cluster_name;
pub mod file;
#[cfg(test)]
mod format_tests;
mod host_options;
mod join_credentials;
pub mod json;
mod k3s;
pub mod k3s_keys;
mod manifest;
mod names;
mod network;
mod node_attributes;
mod node_service;
mod payload;
mod role;
mod secret;
mod setup_mode;
mod snapshot_schedule;
mod ssh;
mod text;
mod timeout;

pub use age_recipient::AgeRecipient;
pub use check::PreflightCheck;
pub use cluster_name::ClusterName;
pub use file::{
    AvailabilityOptions, ClusterSpec, FirewallSettings, HostSettings, HostSpec, Merge,
    RegistriesConfig,
};
pub use host_options::HostOptions;
pub use join_credentials::JoinCredentials;
pub use k3s::config::{K3sConfig, K3sValue};
pub use k3s::etcd_timing::{EtcdTiming, ServerLatency};
pub use k3s::image_archive::ImageArchive;
pub use k3s::options::{K3sArg, K3sMirror};
pub use k3s::release_reference::ReleaseReference;
pub use k3s::source::K3sSource;
pub use k3s::validation::check_setting;
pub use k3s::version::K3sVersion;
pub use manifest::{ManifestObject, ManifestSpec, ObjectRef, parse_manifest};
pub use names::{InterfaceName, NodeName, TcpPort};
pub use network::address::{Subnet, Vip};
pub use network::api_address::{ApiAddress, ApiHost, DnsName, Endpoint, HEALTH_PORT};
pub use network::firewall::{AllowedFrom, AllowedPort, Cni, FirewallMode};
pub use network::ports::{PortProtocol, PortRange, PortSpec};
pub use network::vrrp::{AdvertInterval, RouterId, VrrpPriority, VrrpSettings, VrrpVersion};
pub use node_attributes::{LabelKey, LabelValue, NodeAttributes, Taint, TaintEffect};
pub use node_service::NodeService;
pub use payload::{
    EnvValue, EnvVariable, FileSpec, HostFile, HostPayload, SecretText, check_variable,
};
pub use role::{ContainerRuntime, RequestedRole, Role};
pub use secret::{AuthPass, JoinToken};
pub use setup_mode::SetupMode;
pub use snapshot_schedule::{BackupTarget, BackupUrl, SnapshotSchedule};
pub use ssh::{HostKeyFingerprint, SshDestination, SshHost, SshUser};
pub use text::nearest::nearest_word;
pub use text::plural::pluralize;
pub use text::shorten_list::{
    MAX_NODES_IN_HINT, shorten_list, shorten_names, shorten_partial_list,
};
pub use text::span::{parse_span, span_fraction_problem};
pub use text::table::{compact_table, format_table, table_with_notes};
pub use timeout::Timeout;

/// The error for an input value that fails parsing or validation.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("invalid {subject} {value}: {reason}")]
pub struct InvalidInput {
    /// The name of the invalid input in the error message, for example `VIP` or `port`.
    pub subject: &'static str,
    /// The invalid value in quotes, or `(redacted)` for a secret.
    pub value: String,
    pub reason: String,
}

impl InvalidInput {
    /// Creates a validation error that prints `value`, which therefore must not be a secret.
    pub fn new(
        subject: &'static str,
        value: impl std::fmt::Display,
        reason: impl Into<String>,
    ) -> Self {
        Self {
            subject,
            value: format!("'{value}'"),
            reason: reason.into(),
        }
    }

    pub(crate) fn invalid_secret(subject: &'static str, reason: impl Into<String>) -> Self {
        Self {
            subject,
            value: "(redacted)".into(),
            reason: reason.into(),
        }
    }
}
