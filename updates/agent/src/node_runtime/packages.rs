//! Finds the updates that concern the software of the node itself.

use std::collections::BTreeSet;

use system::{Error, Machine, Result};
use updates_api::api::BlockCause;
use updates_api::{FoundUpdate, PackageId};
use updates_packages::{PackageManager, packaged_paths};

use super::k3s_node::K3sHost;
use super::skew::{Minor, oldest_api_server};
use super::value::{Datastore, NodeRuntime};

/// The packages that provide or start a kubelet, in addition to the owners of its binaries.
const KUBELET_PACKAGES: [&str; 4] = ["kubelet", "rke2-agent", "rke2-common", "rke2-server"];
/// The clients that must match the version of the cluster, in addition to the owners of their binaries.
const CLIENT_PACKAGES: [&str; 2] = ["kubeadm", "kubectl"];
const CLIENT_BINARIES: [&str; 2] = ["/usr/bin/kubeadm", "/usr/bin/kubectl"];

/// The names of the packages of a node that have an update.
#[derive(Debug, Default)]
pub(crate) struct NodePackages {
    kubelet: BTreeSet<String>,
    clients: BTreeSet<String>,
    /// The packages of the container runtime, of etcd and of the API address.
    services: BTreeSet<String>,
}

impl NodePackages {
    /// Classifies the `installed` builds by their files, and by their names.
    ///
    /// # Errors
    /// Fails if the package manager cannot be queried.
    pub(crate) async fn among(
        host: &Machine,
        manager: &dyn PackageManager,
        runtime: &NodeRuntime,
        installed: &BTreeSet<PackageId>,
    ) -> Result<Self> {
        if installed.is_empty() || !runtime.has_upgrade_tool() {
            return Ok(Self::default());
        }

        let names = async |files: Vec<&str>, known: &[&str]| {
            let paths: BTreeSet<_> = files.into_iter().flat_map(packaged_paths).collect();
            let mut builds = if paths.is_empty() {
                Vec::new()
            } else {
                manager.owners(host, &paths, installed).await?
            };
            builds.extend((installed.iter().filter(|p| known.contains(&p.name()))).cloned());
            Ok::<_, Error>(builds.iter().map(|p| p.name().to_owned()).collect())
        };
        let of_kubelet = runtime.kubelet.iter().flat_map(|own| &own.binaries);
        Ok(Self {
            kubelet: names(of_kubelet.map(String::as_str).collect(), &KUBELET_PACKAGES).await?,
            clients: names(CLIENT_BINARIES.into(), &CLIENT_PACKAGES).await?,
            services: names(runtime.binaries.iter().map(String::as_str).collect(), &[]).await?,
        })
    }

    /// Returns true if the scripts of a package can restart a part of the node.
    pub(crate) fn has_service(&self) -> bool {
        !self.kubelet.is_empty() || !self.services.is_empty()
    }

    fn is_kubernetes(&self, name: &str) -> bool {
        self.kubelet.contains(name) || self.clients.contains(name)
    }

    /// Returns the reason why `build` violates the version skew policy of Kubernetes.
    fn skew(&self, build: &PackageId, is_server: bool, api: &Result<Minor>) -> Option<String> {
        let (major, minor) = match api {
            Ok(api) => *api,
            Err(e) => return Some(format!("cannot check the version skew: {}", e.chain())),
        };
        let Some((own_major, Some(own_minor))) = build.series() else {
            return Some("cannot check the version skew: the version has no minor number".into());
        };

        // kubeadm prepares the next minor version, and a supervisor upgrades its own API server.
        let may_lead = is_server || !self.kubelet.contains(build.name());
        let newest = (major, minor + u64::from(may_lead));
        ((own_major.into(), own_minor.into()) > newest).then(|| {
            format!(
                "the version is too new for the API server, which runs {major}.{minor}; upgrade the \
                 control plane first"
            )
        })
    }
}

/// Makes the packages of the node require a drain, and blocks the builds that would violate the version
/// skew. Returns the names of the packages that belong to the tool that upgrades the cluster.
///
/// # Errors
/// Fails if the package manager cannot be queried. Returns `Refused` if the package manager would have
/// to upgrade Kubernetes with all other packages.
pub(crate) async fn mark_updates(
    host: &K3sHost,
    manager: &dyn PackageManager,
    runtime: &NodeRuntime,
    found: &mut [FoundUpdate<PackageId>],
) -> Result<Vec<String>> {
    let installed = found.iter().filter_map(|u| u.installed.clone()).collect();
    let packages = NodePackages::among(host, manager, runtime, &installed).await?;

    let mut offered = Vec::new();
    for update in found.iter_mut().filter(|update| update.blocked.is_none()) {
        let name = update.name.name();
        let is_kubernetes = packages.is_kubernetes(name);
        update.disruptive_trigger |= is_kubernetes || packages.services.contains(name);
        if is_kubernetes {
            offered.push(update);
        }
    }

    if !offered.is_empty() && !manager.supports_partial_upgrades() {
        let names: Vec<_> = offered.iter().map(|update| update.name.name()).collect();
        return Err(Error::refused(format!(
            "an update would also upgrade Kubernetes; add `IgnorePkg = {}` to /etc/pacman.conf",
            names.join(" ")
        )));
    }
    if !offered.is_empty() {
        let api = oldest_api_server(host, runtime).await;
        let is_server = runtime.kubelet.as_ref().is_some_and(|k| k.is_supervised)
            && runtime.datastore != Datastore::NotFound;
        for update in offered {
            let skew = packages.skew(&update.name, is_server, &api);
            update.blocked = skew.map(|message| (BlockCause::Excluded, message));
        }
    }

    Ok(packages.kubelet.union(&packages.clients).cloned().collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_client_or_a_supervised_server_may_lead_by_one_minor_version() {
        let packages = NodePackages {
            kubelet: ["kubelet".to_owned(), "rke2-common".to_owned()].into(),
            clients: ["kubeadm".to_owned()].into(),
            ..NodePackages::default()
        };
        for (build, is_server, is_allowed) in [
            ("kubelet=1.34.9-1.1", false, true),
            ("kubelet=1.35.0-1.1", false, false),
            ("kubelet=2.0.0-1.1", false, false),
            ("kubelet=20270101", false, false),
            ("kubeadm=1.35.0-1.1", false, true),
            ("kubeadm=1.36.0-1.1", false, false),
            ("rke2-common-1.35.1~rke2r1-0.el9.x86_64", false, false),
            ("rke2-common-1.35.1~rke2r1-0.el9.x86_64", true, true),
            ("rke2-common-1.36.1~rke2r1-0.el9.x86_64", true, false),
        ] {
            let build = build.parse().unwrap();
            let skew = packages.skew(&build, is_server, &Ok((1, 34)));
            assert_eq!(skew.is_none(), is_allowed, "{build}: {skew:?}");
            let unknown = Err(Error::failed("timed out"));
            assert!(packages.skew(&build, is_server, &unknown).is_some());
        }
    }
}
