//! The updates that concern the software of the node.

use system::{ErrorKind, Result};
use updates_api::{FoundUpdate, PackageId};

use super::distributions::{LOOPBACK_URL, embedded, kubeadm_worker, rke2, start_rke2_api_server};
use super::host::TestHost;
use crate::node_runtime::packages::mark_updates;

/// Installs the package manager `tool`, and adds two API servers with different minor versions.
fn with_packages(host: TestHost, tool: &str) -> TestHost {
    host.write(&format!("/usr/bin/{tool}"), "");
    host.state().owners.extend([
        ("/usr/bin/containerd", "runtime"),
        ("/usr/bin/kubectl", "client"),
        ("/usr/bin/kubelet", "node"),
        ("/usr/bin/rke2", "supervisor"),
    ]);
    host.state().api_servers = vec![("192.0.2.1", "v1.35.0"), ("192.0.2.2", "v1.34.2")];
    host
}

/// Returns what [`mark_updates`] has decided about an update to `build`.
async fn marks(host: &TestHost, build: &str) -> Result<String> {
    let build: PackageId = build.parse().unwrap();
    let mut found = [FoundUpdate {
        installed: Some(format!("{}=1.0.0-1", build.name()).parse().unwrap()),
        ..FoundUpdate::from(build)
    }];
    let manager = updates_packages::detect(&host.k3s).unwrap();
    let runtime = host.describe().await;
    let marking = mark_updates(&host.k3s, manager.as_ref(), &runtime, &mut found);
    let of_kubernetes = Box::pin(marking).await?;

    let [update] = found;
    let marks = [
        update.disruptive_trigger.then_some("drain"),
        (!of_kubernetes.is_empty()).then_some("kubernetes"),
        update.blocked.as_ref().map(|(_, message)| message.as_str()),
    ];
    Ok(marks.into_iter().flatten().collect::<Vec<_>>().join(", "))
}

const TOO_NEW: &str = "drain, kubernetes, the version is too new for the API server, which runs \
                       1.34; upgrade the control plane first";

#[tokio::test]
async fn a_package_counts_by_its_files_or_by_its_name() {
    let host = with_packages(kubeadm_worker(), "apt-get");
    for (build, expected) in [
        ("bash=5.2-1", ""),
        ("runtime=2.0.0-1", "drain"),
        ("node=1.34.3-1", "drain, kubernetes"),
        ("node=1.35.0-1", TOO_NEW),
        ("kubelet=1.35.0-1", TOO_NEW),
        ("client=1.35.0-1", "drain, kubernetes"),
        ("kubeadm=1.36.0-1", TOO_NEW),
    ] {
        assert_eq!(marks(&host, build).await.unwrap(), expected, "{build}");
    }
}

#[tokio::test]
async fn only_a_server_of_rke2_may_be_newer_than_the_api() {
    let host = with_packages(rke2("rke2-server.service"), "apt-get");
    let build = "supervisor=1.35.0-1";
    assert_eq!(marks(&host, build).await.unwrap(), TOO_NEW);

    start_rke2_api_server(&host, LOOPBACK_URL);
    assert_eq!(marks(&host, build).await.unwrap(), "drain, kubernetes");
}

#[tokio::test]
async fn an_unreachable_api_blocks_only_the_packages_of_kubernetes() {
    let host = with_packages(kubeadm_worker(), "apt-get");
    host.state().api_servers.clear();

    let found = marks(&host, "node=1.34.3-1").await.unwrap();
    assert!(found.contains("cannot check the version skew"), "{found}");
    assert_eq!(marks(&host, "runtime=2.0.0-1").await.unwrap(), "drain");
}

#[tokio::test]
async fn pacman_must_ignore_the_packages_of_kubernetes() {
    let host = with_packages(kubeadm_worker(), "pacman");
    assert_eq!(marks(&host, "runtime=2.0.0-1").await.unwrap(), "drain");

    let error = marks(&host, "node=1.34.3-1").await.unwrap_err();
    assert_eq!(error.kind, ErrorKind::Refused);
    assert!(error.message.contains("`IgnorePkg = node`"), "{error}");
}

#[tokio::test]
async fn no_package_belongs_to_another_tool_on_k3s() {
    let host = with_packages(embedded("k3s-server.service"), "apt-get");
    assert_eq!(marks(&host, "kubectl=1.99.0-1").await.unwrap(), "");
}
