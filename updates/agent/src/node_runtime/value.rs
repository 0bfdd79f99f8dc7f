//! The description of a node, as the host stores it.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

use serde::{Deserialize, Serialize};
use updates_api::ServiceName;

/// The software that makes a host a node.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct NodeRuntime {
    /// `None` if smartup has never identified the kubelet of this host.
    pub kubelet: Option<Kubelet>,
    /// The reason why smartup must leave this host to its own updater, with the remedy.
    #[serde(skip)]
    pub missing_fact: Option<String>,
    /// The units that smartup upgrades itself, and restarts if an update has deleted their routes.
    pub(crate) own_units: BTreeSet<ServiceName>,
    /// The other units of Kubernetes, the container runtime, etcd and the API address.
    pub(crate) units: BTreeSet<ServiceName>,
    /// The units without which the kubelet would not work after a boot.
    pub(crate) boot_units: BTreeSet<ServiceName>,
    /// The binaries of `units`. The package of such a binary needs a drain.
    pub(crate) binaries: BTreeSet<String>,
    /// The directories whose contents must survive a reboot.
    pub(crate) data_directories: BTreeSet<PathBuf>,
    /// The reason why `data_directories` is incomplete.
    #[serde(skip)]
    pub(crate) unknown_directories: Option<String>,
    pub(crate) datastore: Datastore,
    /// The certificates of the control plane that no restart renews, by the name of their process.
    pub(crate) certificates: BTreeMap<String, BTreeSet<CertificateFile>>,
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct CertificateFile {
    pub path: PathBuf,
    /// True if the file is a kubeconfig, which contains or names the certificate.
    pub is_kubeconfig: bool,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Kubelet {
    /// The unit that runs the kubelet, directly or as a child process.
    pub unit: ServiceName,
    pub kubeconfig: PathBuf,
    /// The command line without the binary. Empty unless the kubelet is a process of its own.
    pub arguments: Vec<String>,
    /// The binaries of the kubelet and of its supervisor.
    pub(crate) binaries: BTreeSet<String>,
    /// True if a supervisor starts the kubelet, and on a server also the control plane.
    pub(crate) is_supervised: bool,
}

/// The datastore of the cluster, as far as this host knows it.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) enum Datastore {
    /// The host runs neither an API server nor etcd.
    #[default]
    NotFound,
    /// Any member of etcd runs in the process of the API server, whose readiness shows its health.
    Embedded,
    /// The API server uses a database without a quorum on the nodes.
    Database,
    Etcd(EtcdAccess),
    /// The host runs a datastore that smartup cannot query, for the given reason.
    Unknown(String),
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct EtcdAccess {
    /// `None` if all members run on other hosts.
    pub local: Option<LocalMember>,
    /// The client URLs that the API server of this host uses.
    pub endpoints: Vec<String>,
    /// `None` if etcd does not use TLS.
    pub tls: Option<EtcdTls>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct LocalMember {
    pub url: String,
    /// The name in the member list, which identifies a member that does not respond.
    pub name: Option<String>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
#[expect(
    clippy::struct_field_names,
    reason = "the names are those of etcd's options"
)]
pub(crate) struct EtcdTls {
    pub ca_file: PathBuf,
    pub cert_file: PathBuf,
    pub key_file: PathBuf,
}

impl Kubelet {
    /// Returns the paths of the binaries of the kubelet and of its supervisor.
    pub fn binary_paths(&self) -> impl Iterator<Item = &str> {
        self.binaries.iter().map(String::as_str)
    }
}

impl NodeRuntime {
    /// Returns true if another tool than smartup upgrades Kubernetes on this node.
    pub fn has_upgrade_tool(&self) -> bool {
        self.own_units.is_empty()
    }
}
