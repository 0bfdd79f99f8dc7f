//! Recognizes clusters that replace flannel with another CNI plugin, and nodes that wait for that
//! plugin.

use std::path::{Path, PathBuf};

use config::{Cni, Role};
use k8s_openapi::api::core::v1::Node;
use system::Machine;

use crate::{K3sHost, effective_settings};

/// The directory in which a CNI plugin other than k3s's flannel stores its configuration.
const CONFIG_DIRECTORY: &str = "/etc/cni/net.d";
/// The prefix of the annotations that flannel adds to every Node on which it has run.
const FLANNEL_ANNOTATIONS: &str = "flannel.alpha.coreos.com/";

/// True unless the settings of this host show that the cluster uses flannel.
///
/// An agent node receives `flannel-backend` from the servers, so its own settings show nothing. The
/// caller must also check [`has_run_flannel`]. Unreadable settings count as flannel.
pub(crate) fn may_use_external_cni(k3s: &K3sHost, role: Role) -> bool {
    role == Role::Agent
        || effective_settings(k3s, role).is_ok_and(|s| s.value("flannel-backend") == Some("none"))
}

/// Returns the known CNI plugin that is configured in `/etc/cni/net.d`, if any. As in the container
/// runtime, the first file by name takes precedence. Unreadable files are skipped.
pub fn installed_cni(machine: &Machine) -> Option<Cni> {
    configured_in(machine, Path::new(CONFIG_DIRECTORY))
}

fn configured_in(machine: &Machine, directory: &Path) -> Option<Cni> {
    let mut files: Vec<PathBuf> = machine
        .fs
        .entries(directory)
        .ok()?
        .into_iter()
        .filter(|path| {
            path.extension()
                .is_some_and(|kind| kind == "conf" || kind == "conflist")
        })
        .collect();
    files.sort();
    files
        .iter()
        .find_map(|path| Cni::named_in(&machine.fs.read_to_string(path).ok()?))
}

pub(crate) fn has_run_flannel(node: &Node) -> bool {
    node.metadata
        .annotations
        .iter()
        .flatten()
        .any(|(key, _)| key.starts_with(FLANNEL_ANNOTATIONS))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_active_config_file_names_the_cni() {
        let directory = tempfile::tempdir().unwrap();
        let write = |name: &str, plugin: &str| {
            let text = format!(r#"{{"type": "{plugin}"}}"#);
            std::fs::write(directory.path().join(name), text).unwrap();
        };
        write("00-old.conflist.bak", "cilium-cni");
        assert_eq!(configured_in(&Machine::local(), directory.path()), None);
        write("10-calico.conflist", "calico");
        assert_eq!(
            configured_in(&Machine::local(), directory.path()),
            Some(Cni::Calico)
        );
        write("05-cilium.conf", "cilium-cni");
        assert_eq!(
            configured_in(&Machine::local(), directory.path()),
            Some(Cni::Cilium)
        );
    }

    #[test]
    fn only_a_running_kubelet_reports_a_missing_cni() {
        let containerd = "container runtime network not ready: NetworkReady=false \
            reason:NetworkPluginNotReady message:Network plugin returns error: cni plugin not \
            initialized";
        let awaits_cni = |status: &str, message: Option<&str>| {
            let condition =
                serde_json::json!({"type": "Ready", "status": status, "message": message});
            let node = serde_json::json!({"status": {"conditions": [condition]}});
            kubernetes::NodeInfo::from_node(&serde_json::from_value(node).unwrap()).awaits_cni()
        };

        assert!(awaits_cni("False", Some(containerd)));
        assert!(!awaits_cni("Unknown", Some(containerd)));
        assert!(!awaits_cni("False", Some("PLEG is not healthy")));
        assert!(!awaits_cni("False", None));
    }
}
