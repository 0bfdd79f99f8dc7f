//! The parts of a cluster: validated types and their rules. Pure, no I/O.

mod address;
mod age_recipient;
mod api_address;
mod check;
mod etcd_timing;
pub mod file;
mod firewall;
mod host_options;
mod image_archive;
mod k3s;
mod k3s_config;
pub mod k3s_keys;
mod k3s_source;
mod names;
mod nearest;
mod node_attributes;
mod node_service;
mod payload;
mod plural;
mod ports;
mod role;
mod secret;
mod shorten_list;
mod snapshot_schedule;
mod ssh;
mod ticket;
mod timeout;
mod vrrp;

pub use address::{Subnet, Vip};
pub use age_recipient::AgeRecipient;
pub use api_address::{ApiAddress, ApiHost, DnsName, Endpoint, HEALTH_PORT};
pub use check::PreflightCheck;
pub use etcd_timing::{EtcdTiming, ServerLatency};
pub use file::{ClusterSpec, HostSpec, RegistriesConfig};
pub use firewall::{AllowedFrom, AllowedPort, Cni, FirewallMode, FirewallSettings};
pub use host_options::HostOptions;
pub use image_archive::ImageArchive;
pub use k3s::{K3sArg, K3sMirror, K3sVersion};
pub use k3s_config::{K3sConfig, K3sValue, check_setting};
pub use k3s_source::K3sSource;
pub use names::{ClusterName, InterfaceName, NodeName, TcpPort};
pub use nearest::nearest_word;
pub use node_attributes::{LabelKey, LabelValue, NodeAttributes, Taint, TaintEffect};
pub use node_service::NodeService;
pub use payload::{
    ADDON_PREFIX, EnvValue, EnvVariable, FileSpec, HostFile, HostPayload, Manifest, ManifestSpec,
    SecretText, addon_name, check_manifest, check_variable,
};
pub use plural::pluralize;
pub use ports::{PortProtocol, PortRange, PortSpec};
pub use role::{ContainerRuntime, RequestedRole, Role};
pub use secret::{AuthPass, JoinToken};
pub use shorten_list::shorten_list;
pub use snapshot_schedule::{SnapshotSchedule, SnapshotStore, StoreUrl};
pub use ssh::{HostKeyFingerprint, JumpHost, SshHost, SshUser};
pub use ticket::JoinTicket;
pub use timeout::Timeout;
pub use vrrp::{AdvertInterval, RouterId, VrrpPriority, VrrpSettings, VrrpVersion};

/// An input that cannot become the type it was meant for.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("invalid {what} {value}: {why}")]
pub struct InvalidInput {
    /// Name of the input, in the words of the command line: `VIP`, `port`.
    pub what: &'static str,
    /// The value in quotes; for a secret only its name.
    pub value: String,
    /// Reason why it cannot be.
    pub why: String,
}

impl InvalidInput {
    /// A `value` that is not a secret, and why it cannot be.
    pub fn new(what: &'static str, value: impl std::fmt::Display, why: impl Into<String>) -> Self {
        Self {
            what,
            value: format!("'{value}'"),
            why: why.into(),
        }
    }

    pub(crate) fn invalid_secret(what: &'static str, why: impl Into<String>) -> Self {
        Self {
            what,
            value: "(redacted)".into(),
            why: why.into(),
        }
    }
}
