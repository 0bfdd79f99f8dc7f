//! The paths of k3s that do not depend on the installation on this host.

use std::path::PathBuf;

use config::Role;

/// The kubelet's directory, which is independent of the data directory of k3s.
pub const KUBELET: &str = "/var/lib/kubelet";
/// The path of the k3s config file for container registry mirrors and credentials.
pub const REGISTRIES: &str = "/etc/rancher/k3s/registries.yaml";
/// The administrator's kubeconfig on a server. If `write-kubeconfig` names another path, k3s
/// creates a symbolic link here.
pub const KUBECONFIG: &str = "/etc/rancher/k3s/k3s.yaml";
/// The default data directory of k3s, which applies if the k3s setting `data-dir` is unset.
pub const DEFAULT_DATA: &str = "/var/lib/rancher/k3s";
/// The path at which smartup installs the k3s binary.
pub const DEFAULT_BINARY: &str = "/usr/local/bin/k3s";
/// The default path of the main config file of k3s, which applies if the k3s setting `config` is
/// unset.
pub const DEFAULT_CONFIG: &str = "/etc/rancher/k3s/config.yaml";
/// The path of the environment file in which smartup stores the k3s variables from `env` in
/// cluster.yaml.
pub const ENV_FILE: &str = "/etc/k3s/smartup.env";

/// Returns the path of the environment file of the k3s unit that smartup manages for `role`
/// (Virtuozzo's manual, section 7.4.1).
pub fn env(role: Role) -> PathBuf {
    format!("/etc/k3s/k3s-{role}.env").into()
}
