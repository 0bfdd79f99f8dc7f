//! cluster.yaml: a cluster and its hosts in one file.
//!
//! Text and environment in, [`ClusterSpec`] or all [`FileProblems`] out. Files that it names are
//! not read here.

mod api;
mod example;
mod files;
mod firewall;
mod k3s_settings;
mod node_ip;
mod problem;
mod read;
mod registries;
mod replace_host;
mod schema;
mod table;
#[cfg(test)]
mod tests;
mod tree;
mod updates;

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::PathBuf;

pub use example::{EXAMPLE, example_for};
pub use problem::{FileProblem, FileProblems};
pub use registries::RegistriesConfig;
pub use schema::json_schema;
pub use updates::UpdatesRules;

use crate::{
    AgeRecipient, ApiAddress, ClusterName, ContainerRuntime, DnsName, EnvValue, FileSpec,
    FirewallSettings, HostKeyFingerprint, ImageArchive, InterfaceName, JumpHost, K3sConfig,
    K3sSource, ManifestSpec, NodeAttributes, PreflightCheck, Role, SnapshotSchedule, SshHost,
    SshUser, TcpPort, Timeout,
};

/// The only supported value of `apiVersion`.
pub const API_VERSION: &str = "smartup/v1alpha1";

/// Content of a cluster.yaml. Whatever it leaves open is None: then it is as the hosts have it
/// already, or the default.
///
/// Paths are as they were written; a relative one is meant from the file's folder.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ClusterSpec {
    /// The name of the entries in a kubeconfig.
    pub name: Option<ClusterName>,
    /// The VIP or the endpoint.
    pub api: ApiAddress,
    /// A DNS name of the VIP, for the API certificate and for kubeconfigs. `None` with an endpoint.
    pub dns_name: Option<DnsName>,
    /// The API's port; [`TcpPort::API`] by default.
    pub port: Option<TcpPort>,
    /// File with the cluster's secret; without one, the first server makes it.
    pub token_file: Option<PathBuf>,
    /// File with a VRRP password: VRRP version 2.
    pub auth_pass_file: Option<PathBuf>,
    /// True if Secrets are encrypted in etcd. None = a new cluster does; one that runs stays as it
    /// is.
    pub secrets_encryption: Option<bool>,
    /// For whom the tokens that are kept with snapshots are encrypted; empty = they are not.
    pub snapshot_recipients: Vec<AgeRecipient>,
    /// Snapshots that are kept away from the servers; None = there are none.
    pub snapshot_schedule: Option<SnapshotSchedule>,
    /// The fields of the `UpdateManager` spec that the config sets. `None` if the config does not
    /// manage the operator.
    pub updates: Option<serde_json::Value>,
    /// Manifests that k3s applies. Their Addon names are distinct.
    pub manifests: Vec<ManifestSpec>,
    /// The addresses of all servers, where VRRP is to be unicast; empty = multicast.
    pub unicast: Vec<IpAddr>,
    /// SSH settings for all hosts, which each one may have in its own way.
    pub ssh: SshSpec,
    /// The hosts in the file's order: at least one server, none twice.
    pub hosts: Vec<HostSpec>,
}

/// A host, with what is said for all hosts worked in.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HostSpec {
    /// Name or address that ssh is told.
    pub host: SshHost,
    /// Server or agent.
    pub role: Role,
    /// True for a server that runs etcd alone.
    pub witness: bool,
    /// The address of the node. For a dual-stack node, the address in the IP family of the VIP, or
    /// the first address if the cluster has an endpoint.
    pub node_ip: Option<IpAddr>,
    /// The only key that this host may show.
    pub host_key: Option<HostKeyFingerprint>,
    /// SSH settings for this host.
    pub ssh: SshSpec,
    /// Interface of the VIP and of the pod network.
    pub interface: Option<InterfaceName>,
    /// Container runtime; None = as before, or containerd.
    pub runtime: Option<ContainerRuntime>,
    /// The firewall mode and the additional ports.
    pub firewall: FirewallSettings,
    /// Source of the k3s binary.
    pub k3s: K3sSource,
    /// Archives of images for its containerd: those for all hosts, then the host's own.
    pub images: Vec<ImageArchive>,
    /// File with k3s's [`RegistriesConfig`].
    pub registries: Option<PathBuf>,
    /// The k3s settings from `k3s.config` and `k3sArgs`, merged in the order all hosts, role, host.
    /// An agent node also has the [`NETWORK`](crate::k3s_keys::NETWORK) settings of the servers.
    pub k3s_config: K3sConfig,
    /// Environment variables for k3s, merged by name.
    pub env: BTreeMap<String, EnvValue>,
    /// Files for the host, merged by path.
    pub files: Vec<FileSpec>,
    /// Labels and taints of its node: those for all hosts, and the host's own.
    pub attributes: NodeAttributes,
    /// Names of checks that may fail: those for all hosts, then the host's own.
    pub ignore: Vec<PreflightCheck>,
    /// Time to wait for it to be ready.
    pub timeout: Timeout,
}

/// SSH settings of a host; what is None is taken from `~/.ssh/config`.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct SshSpec {
    /// The user to log in as.
    pub user: Option<SshUser>,
    /// The port.
    pub port: Option<TcpPort>,
    /// Files with private keys, in the order in which they are tried.
    pub identity_files: Option<Vec<PathBuf>>,
    /// The hosts on the way, the nearest first; empty = straight there.
    pub jump: Option<Vec<JumpHost>>,
    /// A file that contains the user's sudo password.
    pub sudo_password_file: Option<PathBuf>,
}

impl ClusterSpec {
    /// Parses a config, except for the content of the `updates` key. `env` returns the value of an
    /// environment variable.
    ///
    /// # Errors
    /// Returns all problems in the config.
    pub fn parse(text: &str, env: impl Fn(&str) -> Option<String>) -> Result<Self, FileProblems> {
        read::read_cluster(text, &env, None)
    }

    /// Like [`Self::parse`], but also reads the `updates` key.
    ///
    /// # Errors
    /// Returns all problems in the config.
    pub fn parse_with_updates(
        text: &str,
        env: impl Fn(&str) -> Option<String>,
        rules: &UpdatesRules,
    ) -> Result<Self, FileProblems> {
        read::read_cluster(text, &env, Some(rules))
    }

    /// The servers, in the file's order; of those that run the API, the first one starts the
    /// cluster.
    pub fn servers(&self) -> impl Iterator<Item = &HostSpec> {
        self.hosts.iter().filter(|h| h.role == Role::Server)
    }

    /// Returns the servers that run the API.
    pub fn api_servers(&self) -> impl Iterator<Item = &HostSpec> {
        self.hosts.iter().filter(|h| h.runs_api())
    }

    /// A host that the file does not list, as what is said for all hosts reaches it.
    pub fn unlisted_host(&self, host: SshHost, role: Role) -> HostSpec {
        HostSpec {
            host,
            role,
            witness: false,
            node_ip: None,
            host_key: None,
            ssh: self.ssh.clone(),
            interface: None,
            runtime: None,
            firewall: FirewallSettings::default(),
            k3s: K3sSource::Host,
            images: Vec::new(),
            registries: None,
            k3s_config: K3sConfig::default(),
            env: BTreeMap::new(),
            files: Vec::new(),
            attributes: NodeAttributes::default(),
            ignore: Vec::new(),
            timeout: Timeout::READY,
        }
    }

    /// Returns warnings about settings that are valid but probably unintended.
    pub fn warnings(&self) -> Vec<String> {
        let servers = self.servers().count();
        let warning = if self.api_servers().count() == 1 && servers > 1 {
            "only one server runs the Kubernetes API, so the API is not highly available; add a \
             second server"
                .to_owned()
        } else if servers == 2 {
            "2 servers cannot tolerate a failure; add a third server or a witness (etcd-only \
             server)"
                .to_owned()
        } else if servers > 0 && servers.is_multiple_of(2) {
            format!(
                "{servers} etcd members tolerate no more failures than {} members; use an odd \
                 number of servers, including witnesses (etcd-only servers)",
                servers - 1
            )
        } else {
            return Vec::new();
        };
        vec![warning]
    }
}

impl HostSpec {
    /// Returns true for a server that is not a witness.
    pub fn runs_api(&self) -> bool {
        self.role == Role::Server && !self.witness
    }

    /// Address of the host in the cluster's network, as far as the file says it.
    pub fn addr(&self) -> Option<IpAddr> {
        self.node_ip.or_else(|| self.host.addr())
    }
}
