//! The jobs of `enable-updates` on a host with the files of kubeadm. The model runs no kubelet there.

use config::ApiAddress;
use host::job::Job;
use host::job::cluster::GetServerKubeconfig;
use host::job::describe::DescribeCluster;
use host::job::operator::{InstallImage, PreviewTakeover};
use integration_simulation::{NODES, S1, SPARE, World};
use system::{ErrorKind, Result};
use updates_installer::takeovers::Takeover;

use crate::diagnosis::assert_contains;

/// Gives the spare host an admin kubeconfig for the API of the simulated cluster.
fn with_kubeadm_host() -> World {
    let world = World::cluster();
    let kubeconfig = world.disk(S1).read(k3s::paths::KUBECONFIG).unwrap();
    let kubeconfig = kubeconfig.replace("127.0.0.1", "10.79.0.11");

    let disk = world.disk(SPARE);
    disk.write("/etc/kubernetes/kubelet.conf", "");
    disk.write("/etc/kubernetes/admin.conf", kubeconfig);
    world
}

fn run<J: Job + Sync>(world: &World, job: &J) -> Result<J::Output>
where
    J::Output: Send,
{
    world.run(async |world| {
        let local = world.local(SPARE).await?;
        local.call(&local.spec, job).await
    })
}

#[test]
fn a_control_plane_node_provides_the_nodes_and_the_kubeconfig() {
    let world = with_kubeadm_host();

    let cluster = run(&world, &DescribeCluster { api: None }).unwrap();
    let kubeconfig = run(&world, &GetServerKubeconfig).unwrap();

    assert_eq!(cluster.nodes.len(), NODES.len());
    assert_contains(&kubeconfig.0, "10.79.0.11");
}

#[test]
fn an_adoption_requires_k3s() {
    let api = Some(ApiAddress::Vip("10.79.0.100".parse().unwrap()));

    let error = run(&with_kubeadm_host(), &DescribeCluster { api }).unwrap_err();

    assert_eq!(error.kind, ErrorKind::Refused);
    assert_contains(&error.message, "requires k3s");
}

#[test]
fn the_import_into_cri_o_names_the_missing_tool() {
    let world = with_kubeadm_host();
    world.disk(SPARE).write("/run/crio/crio.sock", "");

    let error = run(&world, &InstallImage::new(None)).unwrap_err();

    assert_contains(&error.chain(), "CRI-O: podman is not installed");
}

#[test]
fn an_unknown_kubelet_prevents_the_takeover() {
    let takeover = run(&with_kubeadm_host(), &PreviewTakeover::default()).unwrap();

    assert!(
        matches!(&takeover, Some(Takeover::LacksFact(fact)) if fact.contains("kubeletUnit")),
        "{takeover:?}"
    );
}
