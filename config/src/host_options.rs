//! The options of a host, from cluster.yaml or from the command line.

use std::net::IpAddr;

use serde::{Deserialize, Serialize};

use crate::{
    AgeRecipient, ApiAddress, AvailabilityOptions, ClusterSpec, Cni, DnsName, HostSettings,
    HostSpec, K3sConfig, K3sSource, Role, RouterId, SetupMode, TcpPort,
};

/// The options that smartup passes unchanged to the setup of a host. The options contain no
/// secrets.
///
/// The fields are serialized inline in the setup job (`serde(flatten)`). The field names must
/// therefore remain stable, and this type cannot deny unknown fields.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct HostOptions {
    /// The k3s role of the host: server or agent. A witness counts as a server.
    pub role: Role,
    /// True for a witness, which is a server that runs only etcd.
    pub witness: bool,
    pub mode: SetupMode,
    /// The address of the cluster's Kubernetes API: a VIP, or an endpoint such as a load balancer.
    pub api: ApiAddress,
    /// A DNS name of the VIP, for the API certificate and for kubeconfigs.
    pub dns_name: Option<DnsName>,
    /// The VRRP router ID. `None` keeps the ID of the cluster, or derives the ID from the VIP in a
    /// new cluster.
    pub router_id: Option<RouterId>,
    /// The port on which the servers serve the Kubernetes API. `None` selects the default.
    pub port: Option<TcpPort>,
    /// The settings that are both keys and flags.
    pub settings: HostSettings,
    /// The IP address of the node. `None` keeps the previous address, or selects the address of the
    /// interface on a new host.
    pub node_ip: Option<IpAddr>,
    /// The source of the host's k3s binary: a release to download, a file, or the binary that is
    /// already installed.
    pub k3s: K3sSource,
    /// The CNI plugin whose ports the host must open, as named by the manifests of the cluster or
    /// by the join token. `None` if neither names a plugin.
    pub cni: Option<Cni>,
    /// The k3s settings that the user specified for the host, in cluster.yaml or with `--k3s-arg`.
    pub k3s_config: K3sConfig,
    /// True if a new cluster encrypts Secrets in etcd. If `None`, the k3s flags decide, and
    /// encryption is enabled by default. A joining host uses the setting of the cluster.
    pub secrets_encryption: Option<bool>,
    /// The cluster-wide availability settings, which a server stores in the cluster.
    pub availability: AvailabilityOptions,
    /// The age recipients for which a server encrypts the tokens that are saved with snapshots. If
    /// the list is empty, the tokens are not encrypted.
    pub snapshot_recipients: Vec<AgeRecipient>,
}

impl HostOptions {
    /// Returns host options with the given role and API address, and with defaults for all other
    /// fields.
    pub fn new(role: Role, api: ApiAddress) -> Self {
        Self {
            role,
            witness: false,
            mode: SetupMode::Merge,
            api,
            dns_name: None,
            router_id: None,
            port: None,
            settings: HostSettings::default(),
            node_ip: None,
            k3s: K3sSource::Host,
            cni: None,
            k3s_config: K3sConfig::default(),
            secrets_encryption: None,
            availability: AvailabilityOptions::default(),
            snapshot_recipients: Vec::new(),
        }
    }

    /// Returns the options that cluster.yaml specifies for a host. `cni` is `None`, because this
    /// crate does not read the manifests.
    pub fn from_spec(cluster: &ClusterSpec, host: &HostSpec) -> Self {
        Self {
            role: host.role,
            witness: host.witness,
            mode: SetupMode::Apply,
            api: cluster.api.clone(),
            dns_name: cluster.dns_name.clone(),
            router_id: cluster.router_id,
            port: cluster.port,
            settings: host.settings.clone(),
            node_ip: host.node_ip,
            k3s: host.k3s.clone(),
            cni: None,
            k3s_config: host.k3s_config.clone(),
            secrets_encryption: cluster.secrets_encryption,
            availability: cluster.availability,
            snapshot_recipients: cluster.snapshot_recipients.clone(),
        }
    }

    /// Returns true if the host runs keepalived, which is the case for a server that is not a
    /// witness in a cluster with a VIP.
    pub fn runs_keepalived(&self) -> bool {
        self.role == Role::Server && !self.witness && self.api.vip().is_some()
    }
}
