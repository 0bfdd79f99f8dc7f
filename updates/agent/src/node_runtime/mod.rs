//! Describes the software that makes this host a node. All other code of the update agent reads that
//! description, and never asks which Kubernetes distribution runs.

mod certificates;
mod container_runtime;
mod datastore;
mod discovery;
pub(crate) mod etcd;
mod k3s_node;
mod kubeconfig;
mod kubelet;
mod kubelet_config;
mod listeners;
pub(crate) mod next_boot;
pub(crate) mod packages;
mod process;
mod settings;
mod skew;
#[cfg(test)]
mod tests;
mod value;
pub(crate) mod watch;

pub use self::discovery::describe_node;
pub(crate) use self::k3s_node::{
    K3sHost, KEEPALIVED_UNIT, RenewableCertificates, connect, data_directory, discover_k3s,
    installed_version, kubelet_client, reconnect, vital_certificates_expiry,
};
pub use self::process::flag as command_flag;
pub use self::value::{Kubelet, NodeRuntime};
