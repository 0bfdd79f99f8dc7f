//! Identifies a kubelet that runs as a process of its own.

use std::path::Path;

use system::{Machine, Result};
use updates_api::ServiceName;
use updates_api::names::NODE_SETTINGS_FILE;

use super::process::{Process, flag};
use super::settings::NodeSettings;
use super::value::Kubelet;

/// The supervisors that run the control plane in static pods, so that smartup can find its members.
pub(super) const KNOWN_SUPERVISORS: [&str; 1] = ["rke2"];

/// A running kubelet, with the facts that its process shows.
#[derive(Debug, Default)]
pub(super) struct KubeletProcess {
    /// The unit of the first ancestor. A supervisor can move its kubelet to another cgroup.
    pub unit: Option<ServiceName>,
    /// The name of the first ancestor, unless systemd has started the kubelet itself.
    pub supervisor: Option<String>,
    arguments: Vec<String>,
    binaries: Vec<String>,
}

impl KubeletProcess {
    /// # Errors
    /// Fails if systemd does not respond.
    pub(super) async fn find(host: &Machine, processes: &[&Process]) -> Result<Option<Self>> {
        let mut kubelets = processes.iter().filter(|process| process.name == "kubelet");
        // An administrator can run `kubelet --version` at any time.
        let found = kubelets.find_map(|process| {
            let arguments = process.arguments(host)?;
            flag(&arguments, "kubeconfig")?;
            Some((process, arguments))
        });
        let Some((process, arguments)) = found else {
            return Ok(None);
        };

        let first = process.first_ancestor(host);
        let binaries = [process.binary(host), first.binary(host)];
        Ok(Some(Self {
            unit: first.service(host).await?,
            supervisor: (first.id != process.id).then_some(first.name),
            arguments,
            binaries: binaries.into_iter().flatten().collect(),
        }))
    }

    /// Completes the facts with the `settings`. The error names the missing fact and its setting.
    pub(super) fn identify(self, settings: &NodeSettings) -> Result<Kubelet, String> {
        let supervisor = self.supervisor.as_deref();
        let is_known = supervisor.is_none_or(|name| KNOWN_SUPERVISORS.contains(&name));
        let unit = self.unit.filter(|_| is_known);
        let unit = settings.kubelet_unit.clone().or(unit);
        let kubeconfig = flag(&self.arguments, "kubeconfig").map(|path| Path::new("/").join(path));
        let kubeconfig = settings.kubeconfig().or(kubeconfig);

        let (fact, keys) = match (unit, kubeconfig, supervisor) {
            (Some(unit), Some(kubeconfig), _) => {
                let mut binaries = self.binaries;
                // The binary of a wrapper script is a shell, which is no part of Kubernetes.
                binaries.truncate(if is_known { 2 } else { 1 });
                return Ok(Kubelet {
                    unit,
                    kubeconfig,
                    arguments: self.arguments,
                    binaries: binaries.into_iter().collect(),
                    is_supervised: supervisor.is_some() && is_known,
                });
            }
            (None, Some(_), Some(name)) => (
                format!(
                    "the unit of the kubelet is unknown, because {name} has started the kubelet"
                ),
                "kubeletUnit",
            ),
            (None, Some(_), None) => ("the unit of the kubelet is unknown".into(), "kubeletUnit"),
            (Some(_), None, _) => (
                "the kubeconfig of the kubelet is unknown".into(),
                "kubeletKubeconfig",
            ),
            (None, None, _) => (
                "the unit and the kubeconfig of the kubelet are unknown".into(),
                "kubeletUnit and kubeletKubeconfig",
            ),
        };
        Err(format!(
            "{fact}; set {keys} in {NODE_SETTINGS_FILE} on the host"
        ))
    }
}
