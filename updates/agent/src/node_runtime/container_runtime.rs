//! Finds the container runtime that a kubelet uses. A host can also run another one, such as Docker.

use std::collections::BTreeSet;
use std::path::PathBuf;

use system::{Machine, Result};
use updates_api::ServiceName;

use super::kubelet_config::runtime_endpoint;
use super::process::Process;
use super::value::Kubelet;

/// The processes of container runtimes, with their default data directories, and with the name of the
/// socket through which a kubelet uses them.
const RUNTIMES: [(&str, &str, &str); 4] = [
    ("containerd", "/var/lib/containerd", "containerd.sock"),
    ("crio", "/var/lib/containers", "crio.sock"),
    ("dockerd", "/var/lib/docker", "cri-dockerd.sock"),
    ("cri-dockerd", "/var/lib/cri-dockerd", "cri-dockerd.sock"),
];

#[derive(Debug, Default)]
pub(super) struct UsedRuntime {
    /// Empty if the runtime is down.
    pub units: BTreeSet<ServiceName>,
    pub directories: Vec<PathBuf>,
}

pub(super) fn is_container_runtime(process: &Process) -> bool {
    RUNTIMES.iter().any(|(name, ..)| process.name == *name)
}

/// Returns the runtime of the `kubelet` among the `services`. If the socket is unknown, all runtimes count.
///
/// # Errors
/// Fails if systemd does not respond.
pub(super) async fn used_by(
    host: &Machine,
    kubelet: &Kubelet,
    services: &[&Process],
) -> Result<UsedRuntime> {
    let endpoint = runtime_endpoint(host, &kubelet.arguments).unwrap_or_default();
    let is_known = (RUNTIMES.iter()).any(|(.., socket)| endpoint.ends_with(*socket));

    let mut used = UsedRuntime::default();
    for (name, directory, socket) in RUNTIMES {
        if is_known && !endpoint.ends_with(socket) {
            continue;
        }
        for process in services {
            if process.name == name {
                used.units.extend(process.service(host).await?);
                used.directories.push(directory.into());
            }
        }
    }

    // A supervisor runs its own containerd, which stores its data next to the kubeconfig.
    if used.units.contains(&kubelet.unit) {
        return Ok(UsedRuntime {
            units: [kubelet.unit.clone()].into(),
            directories: Vec::new(),
        });
    }
    Ok(used)
}
