//! The facts that an administrator supplies in the settings of a host.

use std::path::Path;

use updates_api::names::NODE_SETTINGS_FILE;

use super::distributions::{ETCD, LOOPBACK_URL, k0s, kubeadm_worker, microk8s};
use super::host::names;
use crate::node_runtime::value::Datastore;

#[tokio::test]
async fn k0s_needs_the_unit_of_its_kubelet() {
    let host = k0s();
    assert_eq!(
        host.describe().await.missing_fact.unwrap(),
        "the unit of the kubelet is unknown, because k0s has started the kubelet; set kubeletUnit \
         in /etc/smartup/node.yaml on the host"
    );

    host.write(NODE_SETTINGS_FILE, "kubeletUnit: k0scontroller.service\n");
    let runtime = host.describe().await;
    assert_eq!(runtime.missing_fact, None);
    assert_eq!(names(&runtime.boot_units), ["k0scontroller.service"]);
    assert!(runtime.certificates.is_empty());

    let access = host.etcd().await;
    assert_eq!(access.local.as_ref().unwrap().url, LOOPBACK_URL);
    host.stop(ETCD);
    assert_eq!(host.etcd().await, access);
}

#[tokio::test]
async fn microk8s_needs_the_unit_and_the_kubeconfig() {
    let host = microk8s();
    let fact = host.describe().await.missing_fact.unwrap();
    assert!(
        fact.contains("set kubeletUnit and kubeletKubeconfig"),
        "{fact}"
    );

    let unit = "kubeletUnit: snap.microk8s.daemon-kubelite.service\n";
    host.write(NODE_SETTINGS_FILE, unit);
    let fact = host.describe().await.missing_fact.unwrap();
    assert!(fact.contains("set kubeletKubeconfig"), "{fact}");

    let path = "/var/snap/microk8s/current/credentials/kubelet.config";
    host.write(
        NODE_SETTINGS_FILE,
        format!("{unit}kubeletKubeconfig: {path}"),
    );
    let runtime = host.describe().await;
    assert_eq!(runtime.missing_fact, None);
    assert_eq!(runtime.boot_units.len(), 2);
    assert_eq!(
        runtime.datastore,
        Datastore::Unknown("the host runs dqlite".into())
    );
    assert_eq!(runtime.kubelet.unwrap().kubeconfig, Path::new(path));
}

#[tokio::test]
async fn the_settings_can_name_the_member_of_etcd() {
    let host = kubeadm_worker();
    let text = "etcd:\n  url: https://[::1]:4001\n  caFile: /srv/ca\n  certFile: /srv/crt\n  \
                keyFile: /srv/key\n";
    host.write(NODE_SETTINGS_FILE, text);

    let access = host.etcd().await;
    assert_eq!(access.local.unwrap().url, "https://[::1]:4001");
    assert_eq!(access.tls.unwrap().key_file, Path::new("/srv/key"));
}

#[tokio::test]
async fn the_file_works_as_any_editor_saves_it() {
    for text in [
        "\u{feff}kubeletUnit: k0scontroller.service\n",
        "# The node\r\nkubeletUnit: k0scontroller.service\r\n\r\n",
        "\u{feff}---\r\nkubeletUnit: \"k0scontroller.service\" # no newline",
        "kubeletUnit: k0scontroller.service\nkubeletKubeconfig:\netcd:\n",
    ] {
        let host = k0s();
        host.write(NODE_SETTINGS_FILE, text);
        assert_eq!(host.describe().await.missing_fact, None, "{text:?}");
    }
}

#[tokio::test]
async fn a_file_without_settings_changes_nothing() {
    let host = kubeadm_worker();
    let before = host.describe().await;
    for text in [
        "",
        "\n",
        "\u{feff}",
        "---\n",
        "# kubeletUnit: other.service\r\n",
    ] {
        host.write(NODE_SETTINGS_FILE, text);
        assert_eq!(host.describe().await, before, "{text:?}");
    }
}

#[tokio::test]
async fn a_mistake_is_named_and_keeps_the_known_kubelet() {
    let host = kubeadm_worker();
    let before = host.describe().await;
    let large = "# comment\n".repeat(7000);
    let without_scheme = "etcd: {url: 'h1:2379', caFile: /a, certFile: /b, keyFile: /c}";

    for (text, expected) in [
        ("kubletUnit: kubelet.service", "kubletUnit"),
        ("kubeletUnit: kubelet", "must be a systemd service name"),
        (
            "kubeletUnit: kublet.service",
            "kublet.service does not exist",
        ),
        (
            "kubeletKubeconfig: kubelet.conf",
            "must be an absolute file path",
        ),
        (
            "kubeletKubeconfig: ~/.kube/config",
            "must be an absolute file path",
        ),
        ("kubeletKubeconfig: /etc/none", "/etc/none does not exist"),
        ("etcd: {url: 'https://h1:2379'}", "caFile"),
        (without_scheme, "must be an HTTP or HTTPS URL"),
        ("kubeletUnit=kubelet.service", "is invalid"),
        (large.as_str(), "is larger than 64 KiB"),
    ] {
        host.write(NODE_SETTINGS_FILE, text);
        let runtime = host.describe().await;
        let fact = runtime.missing_fact.unwrap();
        assert!(
            fact.contains(expected) && fact.contains(NODE_SETTINGS_FILE),
            "{fact}"
        );
        assert_eq!(runtime.kubelet, before.kubelet, "{fact}");
    }

    host.write(NODE_SETTINGS_FILE, b"\xff\xfek\0u\0");
    let fact = host.describe().await.missing_fact.unwrap();
    assert!(fact.contains(NODE_SETTINGS_FILE), "{fact}");
}
