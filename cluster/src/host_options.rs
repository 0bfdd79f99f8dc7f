//! Options of a host, whether they come from cluster.yaml or from the command line.

use std::net::IpAddr;

use serde::{Deserialize, Serialize};

use crate::{
    AgeRecipient, ClusterSpec, ContainerRuntime, HostSpec, InterfaceName, K3sConfig, K3sSource,
    Role, TcpPort, Vip,
};

/// Options of a host that reach its setup as they were given. None of them is a secret.
///
/// On the wire they stand among the other keys of the setup job (`serde(flatten)`): their names
/// stay, and unknown keys cannot be denied here.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct HostOptions {
    /// Server or agent.
    pub role: Role,
    /// True for a server that runs etcd alone.
    pub witness: bool,
    /// True if k3s as its own installer has left it is taken over.
    pub adopts: bool,
    /// The floating address.
    pub vip: Vip,
    /// The API's port; None = as before, or the default.
    pub port: Option<TcpPort>,
    /// Interface of the VIP and the pod network; None = the one whose subnet holds the VIP.
    pub interface: Option<InterfaceName>,
    /// The node's own address; None = as before, or the interface's.
    pub node_ip: Option<IpAddr>,
    /// Container runtime; None = as before, or containerd.
    pub runtime: Option<ContainerRuntime>,
    /// Source of the k3s binary.
    pub k3s: K3sSource,
    /// True if smartup manages the firewall. `None` selects the default, which is true except on an
    /// adopted host.
    pub firewall: Option<bool>,
    /// The user's k3s settings.
    pub k3s_config: K3sConfig,
    /// True if a new cluster encrypts Secrets in etcd; None = as k3s's flags say it, or yes. A host
    /// that joins does as the cluster does.
    pub secrets_encryption: Option<bool>,
    /// Recipients for whom a server encrypts the tokens that it keeps with snapshots; none = it
    /// does not.
    pub snapshot_recipients: Vec<AgeRecipient>,
}

impl HostOptions {
    /// Options of a host of which nothing more is said.
    pub fn new(role: Role, vip: Vip) -> Self {
        Self {
            role,
            witness: false,
            adopts: false,
            vip,
            port: None,
            interface: None,
            node_ip: None,
            runtime: None,
            k3s: K3sSource::Host,
            firewall: None,
            k3s_config: K3sConfig::default(),
            secrets_encryption: None,
            snapshot_recipients: Vec::new(),
        }
    }

    /// Options that cluster.yaml gives one of its hosts.
    pub fn from_spec(cluster: &ClusterSpec, host: &HostSpec) -> Self {
        Self {
            role: host.role,
            witness: host.witness,
            adopts: false,
            vip: cluster.vip,
            port: cluster.port,
            interface: host.interface.clone(),
            node_ip: host.node_ip,
            runtime: host.runtime,
            k3s: host.k3s.clone(),
            firewall: host.firewall,
            k3s_config: host.k3s_config.clone(),
            secrets_encryption: cluster.secrets_encryption,
            snapshot_recipients: cluster.snapshot_recipients.clone(),
        }
    }
}
