//! The discovery of the kubelet, the container runtime and the API address.

use std::path::{Path, PathBuf};

use super::distributions::{
    API_SERVER, ETCD, KUBECONFIG, KUBELET, KUBELET_CONFIG, OTHER, RKE2, RUNTIME, SUPERVISOR,
    embedded, kubeadm_stacked, kubeadm_worker, rke2, start_kubelet,
};
use super::host::Start::{Child, Container, HostNetwork, Unit};
use super::host::{TestHost, names};
use crate::node_runtime::NodeRuntime;
use crate::node_runtime::value::Datastore;

fn directories(runtime: &NodeRuntime) -> Vec<&Path> {
    runtime
        .data_directories
        .iter()
        .map(PathBuf::as_path)
        .collect()
}

#[tokio::test]
async fn a_worker_of_kubeadm_has_a_kubelet_and_a_runtime() {
    let host = kubeadm_worker();
    host.start(
        KUBELET - 1,
        Unit("session-1.scope"),
        "/usr/bin/kubelet --version",
    );
    let runtime = host.describe().await;

    let kubelet = runtime.kubelet.as_ref().unwrap();
    assert_eq!(kubelet.unit.as_str(), "kubelet.service");
    assert_eq!(kubelet.kubeconfig, Path::new(KUBECONFIG));
    assert!(kubelet.binaries.contains("/usr/bin/kubelet") && !kubelet.is_supervised);
    assert_eq!(
        names(&runtime.units),
        ["containerd.service", "kubelet.service"]
    );
    assert_eq!(runtime.boot_units, runtime.units);
    assert_eq!(
        directories(&runtime),
        ["/etc/kubernetes", "/var/lib/containerd", "/var/lib/kubelet"].map(Path::new)
    );
    assert_eq!(runtime.datastore, Datastore::NotFound);
    assert!(runtime.has_upgrade_tool() && runtime.missing_fact.is_none());
}

#[tokio::test]
async fn the_boot_needs_only_the_runtime_that_the_kubelet_uses() {
    for (socket, units) in [
        ("/var/run/crio/crio.sock", "crio.service"),
        ("/run/containerd/containerd.sock", "containerd.service"),
        (
            "/run/other.sock",
            "containerd.service crio.service docker.service",
        ),
    ] {
        let host = kubeadm_worker();
        host.write(
            KUBELET_CONFIG,
            format!("containerRuntimeEndpoint: unix://{socket}"),
        );
        host.start(OTHER, Unit("crio.service"), "/usr/bin/crio");
        host.start(OTHER + 1, Unit("docker.service"), "/usr/bin/dockerd");

        let runtime = host.describe().await;
        let expected = format!("{units} kubelet.service");
        assert_eq!(names(&runtime.boot_units).join(" "), expected);
        assert_eq!(runtime.units.len(), 4);
    }
}

#[tokio::test]
async fn a_change_to_cri_o_replaces_the_runtime_that_the_boot_needs() {
    let host = kubeadm_worker();
    host.describe().await;
    host.stop(RUNTIME);
    let stopped = host.describe().await;
    assert_eq!(
        names(&stopped.boot_units),
        ["containerd.service", "kubelet.service"]
    );

    host.stop(KUBELET);
    host.create_directory("/var/lib/containers");
    host.start(OTHER, Unit("crio.service"), "/usr/bin/crio");
    start_kubelet(
        &host,
        "--container-runtime-endpoint unix:///var/run/crio/crio.sock",
    );
    let runtime = host.describe().await;
    assert_eq!(
        names(&runtime.boot_units),
        ["crio.service", "kubelet.service"]
    );
    assert!(directories(&runtime).contains(&Path::new("/var/lib/containers")));
    assert!(runtime.binaries.contains("/usr/bin/crio"));
}

#[tokio::test]
async fn a_host_service_on_the_port_of_the_api_is_part_of_the_node() {
    for (start, binary, port, is_part) in [
        (Unit("proxy.service"), "/usr/sbin/nginx", 6443, true),
        (Unit("proxy.service"), "/usr/sbin/nginx", 443, false),
        (Unit("proxy.service"), "/usr/sbin/haproxy", 8443, true),
        (HostNetwork, "/usr/sbin/nginx", 6443, false),
        (HostNetwork, "/usr/sbin/haproxy", 6443, false),
    ] {
        let host = kubeadm_worker();
        host.start(OTHER, start, binary);
        host.listen(OTHER, port);

        let runtime = host.describe().await;
        let has_unit = names(&runtime.units).contains(&"proxy.service");
        assert_eq!(has_unit, is_part, "{binary} {port}");
        assert_eq!(
            runtime.binaries.contains(binary),
            is_part,
            "{binary} {port}"
        );
    }
}

#[tokio::test]
async fn an_agent_of_rke2_needs_only_its_own_unit() {
    let host = rke2("rke2-agent.service");
    host.listen(SUPERVISOR, 6443);
    host.start(OTHER, Unit("containerd.service"), "/usr/bin/containerd");
    let runtime = host.describe().await;

    let kubelet = runtime.kubelet.as_ref().unwrap();
    assert_eq!(kubelet.unit.as_str(), "rke2-agent.service");
    assert!(kubelet.binaries.contains("/usr/bin/rke2") && kubelet.is_supervised);
    assert_eq!(names(&runtime.boot_units), ["rke2-agent.service"]);
    assert_eq!(directories(&runtime), [Path::new(RKE2).join("agent")]);
    assert_eq!(runtime.datastore, Datastore::NotFound);
    assert!(runtime.has_upgrade_tool());
}

#[tokio::test]
async fn a_cluster_in_containers_does_not_make_a_host_a_node() {
    let host = TestHost::new();
    host.write(KUBECONFIG, "");
    let kubelet = format!("/usr/bin/kubelet --kubeconfig={KUBECONFIG}");
    host.start(KUBELET, Container, &kubelet);
    host.start(ETCD, Container, "/usr/local/bin/etcd --name=kind");
    let api_server = "/usr/local/bin/kube-apiserver --etcd-servers=https://127.0.0.1:2379";
    host.start(API_SERVER, Container, api_server);

    let runtime = host.describe().await;
    assert_eq!(runtime.kubelet, None);
    assert_eq!(runtime.datastore, Datastore::NotFound);
    assert!(runtime.missing_fact.is_some());
}

#[tokio::test]
async fn a_node_keeps_its_description_while_everything_is_down() {
    let host = kubeadm_stacked();
    let before = host.describe().await;
    for id in [KUBELET, RUNTIME, ETCD, API_SERVER] {
        host.stop(id);
    }
    assert_eq!(host.describe().await, before);
}

#[tokio::test]
async fn a_failure_of_d_bus_keeps_the_stored_description() {
    let host = kubeadm_stacked();
    host.state().is_bus_down = true;
    assert_eq!(
        host.describe().await.missing_fact.unwrap(),
        "cannot inspect the kubelet: cannot connect to the D-Bus system bus"
    );

    host.state().is_bus_down = false;
    let before = host.describe().await;
    host.state().is_bus_down = true;
    assert_eq!(before.missing_fact, None);
    assert_eq!(host.describe().await, before);
}

#[tokio::test]
async fn a_corrupt_description_is_replaced() {
    let host = kubeadm_worker();
    let before = host.describe().await;
    host.write("/var/lib/smartup/updates/node-runtime.json", "{\"kubel");
    assert_eq!(host.describe().await, before);

    host.stop(KUBELET);
    assert_eq!(host.describe().await, before);
}

#[tokio::test]
async fn a_node_that_has_been_reset_can_join_again_as_a_worker() {
    let host = kubeadm_stacked();
    host.describe().await;
    for id in [KUBELET, ETCD, API_SERVER] {
        host.stop(id);
    }
    let kubeconfig = host.k3s.fs.read(KUBECONFIG).unwrap();
    host.remove_directory("/etc/kubernetes");

    let reset = host.describe().await;
    assert_eq!(reset.kubelet, None);
    assert_eq!(reset.datastore, Datastore::NotFound);
    assert!(reset.missing_fact.is_some() && reset.boot_units.is_empty());

    host.write(KUBECONFIG, kubeconfig);
    start_kubelet(&host, "");
    let worker = host.describe().await;
    assert_eq!(worker.missing_fact, None);
    assert_eq!(worker.datastore, Datastore::NotFound);
    assert_eq!(worker.certificates.values().flatten().count(), 0);
}

#[tokio::test]
async fn the_child_processes_of_the_stand_in_belong_to_k3s() {
    let host = embedded("k3s-server.service");
    let real = host.describe().await;
    assert!(!real.has_upgrade_tool() && real.units.is_empty());
    assert_eq!(real.datastore, Datastore::Embedded);

    for (id, command) in [
        (RUNTIME, "containerd"),
        (
            KUBELET,
            "kubelet --kubeconfig=/var/lib/rancher/k3s/agent/kubelet.kubeconfig",
        ),
        (
            ETCD,
            "etcd --config-file /var/lib/rancher/k3s/server/db/etcd/config",
        ),
        (
            API_SERVER,
            "kube-apiserver --etcd-servers=https://127.0.0.1:2379",
        ),
    ] {
        host.start(id, Child(SUPERVISOR), &format!("/opt/kubernetes/{command}"));
    }
    assert_eq!(host.describe().await, real);
}

#[tokio::test]
async fn the_files_of_an_earlier_k3s_do_not_hide_a_kubelet() {
    let host = kubeadm_worker();
    host.write("/var/lib/rancher/k3s/agent/kubelet.kubeconfig", "");
    let runtime = host.describe().await;
    assert!(runtime.has_upgrade_tool());

    host.stop(KUBELET);
    assert_eq!(host.describe().await, runtime);
}

#[tokio::test]
async fn invalid_settings_of_k3s_make_only_its_directories_unknown() {
    let host = embedded("k3s.service");
    host.write("/etc/rancher/k3s/config.yaml", "data-dir: [");

    let runtime = host.describe().await;
    assert!(runtime.unknown_directories.is_some());
    assert!(!runtime.has_upgrade_tool() && runtime.missing_fact.is_none());
}
