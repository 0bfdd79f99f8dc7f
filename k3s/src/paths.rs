//! The paths and unit names of k3s on this host.
//!
//! The functions return the defaults if the host has no installation.

use std::path::PathBuf;

use config::Role;
use system::Result;

pub use crate::fixed_paths::{
    DEFAULT_BINARY, DEFAULT_CONFIG, DEFAULT_DATA, KUBECONFIG, KUBELET, REGISTRIES, env,
};
use crate::{K3sHost, Origin};

/// The names of the systemd units for k3s that smartup, Virtuozzo's manual and the k3s installer
/// create.
const STANDARD_UNITS: [&str; 3] = ["k3s-server.service", "k3s-agent.service", "k3s.service"];

/// Paths that k3s and its containers leave behind, from the innermost to the outermost.
pub(crate) const CREATED_BY_K3S: [&str; 16] = [
    "/etc/rancher/k3s/k3s.yaml",
    "/etc/rancher/k3s",
    "/etc/rancher/node",
    "/etc/rancher",
    "/etc/cni",
    DEFAULT_DATA,
    "/var/lib/rancher",
    KUBELET,
    "/var/lib/cni",
    "/var/log/pods",
    "/var/log/containers",
    "/run/k3s",
    "/run/flannel",
    "/opt/cni",
    "/usr/libexec/kubernetes",
    "/etc/systemd/logind.conf.d/99-kubelet.conf",
];

pub fn data(k3s: &K3sHost) -> PathBuf {
    k3s.installation()
        .map_or_else(|| DEFAULT_DATA.into(), |own| own.data_dir.clone())
}

/// Returns the directories whose contents must survive a reboot: the data directory, its parts that
/// often link to another disk, and the directory of the local-path volumes.
///
/// # Errors
/// Fails if the k3s settings are unreadable or invalid.
pub fn persistent_directories(k3s: &K3sHost) -> Result<Vec<PathBuf>> {
    let data = data(k3s);
    let mut storage = data.join("storage");
    if let Some(installation) = k3s.installation() {
        let settings = installation.settings(k3s)?;
        if let Some(path) = settings.value("default-local-storage-path") {
            storage = path.into();
        }
    }

    let (containerd, database) = (data.join("agent/containerd"), data.join("server/db"));
    Ok(vec![data, containerd, database, storage])
}

/// Returns the main config file of k3s. The file is optional.
pub fn config_file(k3s: &K3sHost) -> PathBuf {
    k3s.installation()
        .map_or_else(|| DEFAULT_CONFIG.into(), |own| own.config_file.clone())
}

/// Returns the path of the k3s binary that smartup installs and upgrades: the binary of the k3s
/// unit on an adopted host, otherwise [`DEFAULT_BINARY`].
pub fn binary(k3s: &K3sHost) -> PathBuf {
    k3s.installation()
        .filter(|own| own.origin == Origin::Adopted)
        .map_or_else(|| DEFAULT_BINARY.into(), |own| own.binary.clone())
}

/// Returns the directories that can contain the iptables binaries of k3s. k3s extracts its binaries
/// to a custom data directory only if the default data directory lacks them.
pub(crate) fn bundled_tools(k3s: &K3sHost) -> Vec<PathBuf> {
    let mut directories = vec![data(k3s), DEFAULT_DATA.into()];
    directories.dedup();
    directories
        .iter()
        .map(|directory| directory.join("data/current/bin/aux"))
        .collect()
}

/// Returns the directory from which k3s imports image archives at startup.
pub fn images(k3s: &K3sHost) -> PathBuf {
    data(k3s).join("agent/images")
}

/// Returns the path of the file in which k3s records the image archives that it has imported. k3s
/// maintains the file only if the file already exists.
pub fn imported(k3s: &K3sHost) -> PathBuf {
    images(k3s).join(".cache.json")
}

/// Returns the path of the k3s file `server/cred/passwd`, which contains the passwords with which
/// servers and agent nodes authenticate.
pub fn passwd(k3s: &K3sHost) -> PathBuf {
    data(k3s).join("server/cred/passwd")
}

/// Returns the file with the server token, in the format `K10<hash>::server:<secret>`.
pub fn node_token(k3s: &K3sHost) -> PathBuf {
    data(k3s).join("server/node-token")
}

/// Returns the file with the agent token. Without a separate agent token, the file contains the
/// server token.
pub fn agent_token(k3s: &K3sHost) -> PathBuf {
    data(k3s).join("server/agent-token")
}

pub fn server_certificates(k3s: &K3sHost) -> PathBuf {
    data(k3s).join("server/tls")
}

/// Returns the k3s directory `agent`, which contains the certificates that both servers and agent
/// nodes have.
pub fn node_certificates(k3s: &K3sHost) -> PathBuf {
    data(k3s).join("agent")
}

/// Returns the CA certificate that signs the API server's certificate, as served at `/cacerts`.
pub fn server_ca(k3s: &K3sHost) -> PathBuf {
    server_certificates(k3s).join("server-ca.crt")
}

/// Returns an agent node's copy of [`server_ca`].
pub fn agent_ca(k3s: &K3sHost) -> PathBuf {
    node_certificates(k3s).join("server-ca.crt")
}

/// Returns the data directory of etcd, which a server creates at its first start.
pub fn etcd(k3s: &K3sHost) -> PathBuf {
    data(k3s).join("server/db/etcd")
}

/// Returns the kubeconfig of the k3s agent, which can read all Nodes. A kubelet cannot read other
/// Nodes in Kubernetes 1.32 and later.
pub fn agent_kubeconfig(k3s: &K3sHost) -> PathBuf {
    data(k3s).join("agent/k3scontroller.kubeconfig")
}

/// Returns the kubelet's kubeconfig, which can access the objects of its own node.
pub fn kubelet_kubeconfig(k3s: &K3sHost) -> PathBuf {
    data(k3s).join("agent/kubelet.kubeconfig")
}

/// Returns the path of the cluster's CA certificate on a host with `role`. The file exists after
/// k3s has joined the cluster in that role.
pub fn ca(k3s: &K3sHost, role: Role) -> PathBuf {
    match role {
        Role::Server => server_ca(k3s),
        Role::Agent => agent_ca(k3s),
    }
}

pub fn kubeconfig(k3s: &K3sHost, role: Role) -> PathBuf {
    match role {
        Role::Server => KUBECONFIG.into(),
        Role::Agent => agent_kubeconfig(k3s),
    }
}

/// Returns the name of the systemd unit that runs k3s in `role`. The default is `k3s-ROLE.service`
/// (Virtuozzo's manual, section 7.4.1).
pub fn unit(k3s: &K3sHost, role: Role) -> String {
    k3s.of_role(role).unit.clone()
}

/// Returns every unit that can run k3s on this host, without duplicates. The units may not exist.
pub fn known_units(k3s: &K3sHost) -> Vec<String> {
    standard_units_and(k3s.installation().map(|own| own.unit.clone()))
}

fn standard_units_and(current: Option<String>) -> Vec<String> {
    let custom = current.filter(|unit| !STANDARD_UNITS.contains(&unit.as_str()));
    STANDARD_UNITS
        .into_iter()
        .map(str::to_owned)
        .chain(custom)
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_unit_is_listed_once() {
        assert_eq!(standard_units_and(None), STANDARD_UNITS);
        assert_eq!(
            standard_units_and(Some("k3s.service".into())),
            STANDARD_UNITS
        );
        assert_eq!(
            standard_units_and(Some("k3s-node.service".into()))[3..],
            ["k3s-node.service"]
        );
    }
}
