//! Options of a host, whether they come from cluster.yaml or from the command line.

use std::net::IpAddr;

use serde::{Deserialize, Serialize};

use crate::{
    AgeRecipient, AllowedPort, ApiAddress, ClusterSpec, Cni, ContainerRuntime, DnsName,
    FirewallMode, HostSpec, InterfaceName, K3sConfig, K3sSource, Role, TcpPort,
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
    /// The VIP or the endpoint.
    pub api: ApiAddress,
    /// A DNS name of the VIP, for the API certificate and for kubeconfigs.
    pub dns_name: Option<DnsName>,
    /// The API's port; None = as before, or the default.
    pub port: Option<TcpPort>,
    /// The interface of the node and of the VIP. If `None`, the host selects the interface.
    pub interface: Option<InterfaceName>,
    /// The node's own address; None = as before, or the interface's.
    pub node_ip: Option<IpAddr>,
    /// Container runtime; None = as before, or containerd.
    pub runtime: Option<ContainerRuntime>,
    /// Source of the k3s binary.
    pub k3s: K3sSource,
    /// The firewall mode. `None` keeps the previous mode, or selects `auto` on a new host.
    pub firewall: Option<FirewallMode>,
    /// Additional ports to open.
    pub firewall_allow: Vec<AllowedPort>,
    /// The CNI plugin that the manifests of the cluster or the join token name.
    pub cni: Option<Cni>,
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
    pub fn new(role: Role, api: ApiAddress) -> Self {
        Self {
            role,
            witness: false,
            adopts: false,
            api,
            dns_name: None,
            port: None,
            interface: None,
            node_ip: None,
            runtime: None,
            k3s: K3sSource::Host,
            firewall: None,
            firewall_allow: Vec::new(),
            cni: None,
            k3s_config: K3sConfig::default(),
            secrets_encryption: None,
            snapshot_recipients: Vec::new(),
        }
    }

    /// Returns the options that cluster.yaml specifies for a host. `cni` is `None`, because this
    /// crate does not read the manifests.
    pub fn from_spec(cluster: &ClusterSpec, host: &HostSpec) -> Self {
        Self {
            role: host.role,
            witness: host.witness,
            adopts: false,
            api: cluster.api.clone(),
            dns_name: cluster.dns_name.clone(),
            port: cluster.port,
            interface: host.interface.clone(),
            node_ip: host.node_ip,
            runtime: host.runtime,
            k3s: host.k3s.clone(),
            firewall: Some(host.firewall.mode),
            firewall_allow: host.firewall.allow.clone(),
            cni: None,
            k3s_config: host.k3s_config.clone(),
            secrets_encryption: cluster.secrets_encryption,
            snapshot_recipients: cluster.snapshot_recipients.clone(),
        }
    }

    /// Returns true for a server that runs the API of a cluster with a VIP.
    pub fn runs_keepalived(&self) -> bool {
        self.role == Role::Server && !self.witness && self.api.vip().is_some()
    }
}
