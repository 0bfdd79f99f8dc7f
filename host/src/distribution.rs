//! Recognizes a node of another Kubernetes distribution than k3s, and finds the administrator's
//! credentials on a control plane node of any distribution.

use std::path::Path;

use config::NodeName;
use k3s::K3sHost;
use kube::Client;
use system::{Error, Result};
use updates_agent::{command_flag, describe_node};

/// The paths that exist on each node of kubeadm and kubespray, RKE2, k0s and `MicroK8s`. Unlike the
/// processes and the units, the paths are also visible to a user other than root.
const NODE_PATHS: [&str; 4] = [
    "/etc/kubernetes/kubelet.conf",
    "/etc/rancher/rke2",
    "/var/lib/k0s",
    "/var/snap/microk8s",
];

/// The administrator's kubeconfigs of kubeadm and kubespray, and of RKE2.
pub const OTHER_KUBECONFIGS: [&str; 2] =
    ["/etc/kubernetes/admin.conf", "/etc/rancher/rke2/rke2.yaml"];

/// Returns true if the host is a node of another distribution. The files that such a distribution
/// has left on a k3s node do not count.
pub fn is_other_distribution(host: &K3sHost) -> bool {
    let exists = |path: &Path| matches!(host.fs.exists(path), Ok(true));
    NODE_PATHS.iter().map(Path::new).any(exists)
        && host.with_recorded_installation().installation().is_none()
        && !exists(&k3s::paths::kubelet_kubeconfig(host))
}

/// Checks that a command for k3s may act on this host.
///
/// # Errors
/// Refuses on a node of another distribution.
pub fn require_k3s(host: &K3sHost) -> Result<()> {
    if is_other_distribution(host) {
        return Err(Error::refused(
            "this command requires k3s, but this host is a node of another Kubernetes distribution",
        ));
    }
    Ok(())
}

/// Returns the path of the administrator's kubeconfig.
///
/// # Errors
/// Refuses if the host is not a control plane node.
pub fn admin_kubeconfig(host: &K3sHost) -> Result<&'static Path> {
    if !is_other_distribution(host) {
        let path = k3s::paths::KUBECONFIG;
        if host.fs.exists(path)? {
            return Ok(Path::new(path));
        }
        return Err(
            Error::refused(format!("this host is not a k3s server: {path} not found"))
                .hint("use a server as root, or pass `-f FILE` or `--kubeconfig PATH`"),
        );
    }

    for path in OTHER_KUBECONFIGS {
        if host.fs.exists(path)? {
            return Ok(Path::new(path));
        }
    }
    Err(Error::refused(format!(
        "this host has no admin kubeconfig in {}",
        OTHER_KUBECONFIGS.join(" or ")
    ))
    .hint("use a control plane node, or pass `--kubeconfig PATH`"))
}

/// Returns a client with the administrator's credentials, for a job that works on any distribution.
///
/// # Errors
/// Refuses if the host is not a control plane node.
pub(crate) async fn control_plane_client(host: &K3sHost) -> Result<Client> {
    k3s::api_client(host, admin_kubeconfig(host)?, None).await
}

/// Returns the name of this host's Node on any distribution.
///
/// # Errors
/// Returns `Invalid` if the name is not a valid node name.
pub(crate) async fn node_name(host: &K3sHost) -> Result<NodeName> {
    if is_other_distribution(host)
        && let Some(kubelet) = Box::pin(describe_node(host)).await.kubelet
        && let Some(name) = command_flag(&kubelet.arguments, "hostname-override")
    {
        return Ok(name.parse()?);
    }
    host.node_name()
}

#[cfg(test)]
mod tests {
    use system::ErrorKind;
    use tempfile::TempDir;

    use super::*;

    const KUBELET: &str = "/etc/kubernetes/kubelet.conf";
    const K3S_KUBELET: &str = "/var/lib/rancher/k3s/agent/kubelet.kubeconfig";

    fn host_with(files: &[&str]) -> (TempDir, K3sHost) {
        let root = tempfile::tempdir().unwrap();
        let host = K3sHost::at(root.path());
        for file in files {
            let directory = Path::new(file).parent().unwrap();
            host.fs.create_dir_all(directory).unwrap();
            host.fs.write(file, "").unwrap();
        }
        (root, host)
    }

    #[test]
    fn finds_the_admin_kubeconfig_of_each_distribution() {
        let [kubeadm, rke2] = OTHER_KUBECONFIGS;
        let own = k3s::paths::KUBECONFIG;
        for (files, expected) in [
            (vec![KUBELET, kubeadm], kubeadm),
            (vec![rke2], rke2),
            (vec![KUBELET, kubeadm, K3S_KUBELET, own], own),
        ] {
            let (_root, host) = host_with(&files);
            assert_eq!(admin_kubeconfig(&host).unwrap(), Path::new(expected));
        }
    }

    #[test]
    fn a_k3s_agent_does_not_use_the_credentials_of_an_earlier_cluster() {
        let (_root, host) = host_with(&[KUBELET, OTHER_KUBECONFIGS[0], K3S_KUBELET]);
        require_k3s(&host).unwrap();
        assert!(admin_kubeconfig(&host).is_err());
    }

    #[test]
    fn only_a_command_for_k3s_names_k3s_on_a_worker() {
        let (_root, host) = host_with(&[KUBELET]);
        assert_eq!(require_k3s(&host).unwrap_err().kind, ErrorKind::Refused);

        let error = admin_kubeconfig(&host).unwrap_err().chain_with_hint();
        assert!(!error.contains("k3s"), "{error}");
    }
}
