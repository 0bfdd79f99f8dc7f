//! The checks that the next boot would bring Kubernetes back.

use std::time::SystemTime;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use updates_api::api::{BootCheck, HostRules};

use super::distributions::{
    API_SERVER, KUBECONFIG, KUBELET, KUBELET_CERTIFICATE, KUBELET_CONFIG, OTHER, PKI, RKE2,
    certificate, embedded, kubeadm_stacked, kubeadm_worker, kubeconfig, rke2, start_kubelet,
};
use super::host::Start::HostNetwork;
use super::host::TestHost;
use crate::node_runtime::next_boot;
use crate::recovery::kernel::reboot_blockers;
use crate::update_check::HostFingerprint;

/// Returns an empty text if the host may reboot.
async fn obstacle(host: &TestHost, skipped: &[BootCheck]) -> String {
    let runtime = host.describe().await;
    let found = next_boot::obstacle(&host.k3s, &runtime, skipped).await;
    found.unwrap_or_default()
}

fn add_swap(host: &TestHost) {
    host.write("/swap.img", "");
    host.write("/etc/fstab", "/swap.img none swap sw 0 0\n");
}

fn embedding(year: i32) -> String {
    let data = BASE64_STANDARD.encode(certificate(year));
    kubeconfig(&format!("client-certificate-data: '{data}'"))
}

#[tokio::test]
async fn each_check_blocks_until_it_is_skipped() {
    let host = kubeadm_stacked();
    assert_eq!(obstacle(&host, &[]).await, "");

    host.state().disabled.insert("kubelet.service");
    add_swap(&host);
    host.write(&format!("{PKI}/apiserver.crt"), certificate(2027));
    let (kubelet, swap, certificates) =
        (BootCheck::Kubelet, BootCheck::Swap, BootCheck::Certificates);

    assert_eq!(
        obstacle(&host, &[swap, certificates]).await,
        "kubelet.service is not enabled, so the next boot would not start Kubernetes: run \
         `systemctl enable kubelet.service` (to override, add kubelet to host.skipBootChecks)"
    );
    let found = obstacle(&host, &[kubelet, certificates]).await;
    assert!(
        found.ends_with("add swap to host.skipBootChecks)"),
        "{found}"
    );
    assert_eq!(
        obstacle(&host, &[kubelet, swap]).await,
        "the certificate of /etc/kubernetes/pki/apiserver.crt expired on 2027-01-01, and a restart \
         does not renew it: renew the certificate, for example with `kubeadm certs renew all` (to \
         override, add certificates to host.skipBootChecks)"
    );
    assert_eq!(obstacle(&host, &[kubelet, swap, certificates]).await, "");
}

#[tokio::test]
async fn a_disabled_kubelet_is_no_blocker_of_the_host() {
    let host = kubeadm_worker();
    host.write(
        "/proc/self/mountinfo",
        "1 0 8:1 / / rw - ext4 /dev/sda1 rw\n",
    );
    host.state().disabled.insert("kubelet.service");

    let rules = HostRules::default();
    let found = Box::pin(reboot_blockers(&host.k3s, None, &rules)).await;
    let found = found.unwrap();
    assert_eq!(found.host, None);
    assert!(found.message().unwrap().starts_with("kubelet.service"));
}

#[tokio::test]
async fn the_units_are_checked_without_d_bus() {
    let host = kubeadm_worker();
    host.describe().await;
    host.state().is_bus_down = true;
    assert_eq!(obstacle(&host, &[]).await, "");

    host.state().disabled.insert("containerd.service");
    let found = obstacle(&host, &[]).await;
    assert!(
        found.starts_with("containerd.service is not enabled"),
        "{found}"
    );
}

#[tokio::test]
async fn an_adopted_k3s_needs_its_unit_only_if_that_unit_has_been_enabled() {
    for (unit, was_enabled, blocks) in [
        ("k3s-server.service", false, true),
        ("k3s.service", true, true),
        ("k3s.service", false, false),
        // A script runs k3s in a session or in a wrapper.
        ("session-1.scope", true, false),
        ("rc-local.service", true, false),
    ] {
        let host = embedded(unit);
        if was_enabled {
            assert_eq!(obstacle(&host, &[]).await, "");
        }
        host.state().disabled.extend([unit, "k3s.service"]);

        let found = obstacle(&host, &[]).await;
        assert_eq!(!found.is_empty(), blocks, "{unit}: {found}");
    }
}

#[tokio::test]
async fn a_flag_overrides_the_drop_ins_which_override_the_config_file() {
    const ON: &str = "failSwapOn: true";
    const OFF: &str = "failSwapOn: false";
    for (config, drop_ins, flag, blocks) in [
        ("", vec![], "", true),
        (OFF, vec![], "", false),
        (r#"{"failSwapOn": false}"#, vec![], "", false),
        (OFF, vec![], "--fail-swap-on", true),
        (ON, vec![], "--fail-swap-on=false", false),
        (
            ON,
            vec![("a.conf", OFF), ("b.conf", "maxPods: 9")],
            "",
            false,
        ),
        (OFF, vec![("a.conf", OFF), ("b/c.conf", ON)], "", true),
        (ON, vec![("a.conf.old", OFF)], "", true),
        (OFF, vec![("a.conf", ON)], "--fail-swap-on=false", false),
    ] {
        let host = kubeadm_worker();
        add_swap(&host);
        host.write(KUBELET_CONFIG, config);
        for (name, text) in &drop_ins {
            host.write(&format!("/etc/kubelet.d/{name}"), text);
        }
        host.stop(KUBELET);
        start_kubelet(&host, &format!("--config-dir /etc/kubelet.d {flag}"));

        let found = obstacle(&host, &[]).await;
        assert_eq!(
            !found.is_empty(),
            blocks,
            "{config} {drop_ins:?} {flag}: {found}"
        );
        assert!(!found.contains("cannot check"), "{found}");
    }
}

#[tokio::test]
async fn an_invalid_config_file_matters_only_with_swap() {
    let host = kubeadm_worker();
    host.write(KUBELET_CONFIG, "failSwapOn: [");
    assert_eq!(obstacle(&host, &[]).await, "");

    add_swap(&host);
    let found = obstacle(&host, &[]).await;
    assert!(found.contains("config.yaml is invalid"), "{found}");
}

#[tokio::test]
async fn a_supervisor_tolerates_swap_and_renews_its_certificates() {
    for host in [rke2("rke2-agent.service"), embedded("k3s-server.service")] {
        add_swap(&host);
        host.write(
            &format!("{RKE2}/agent/client-kubelet.crt"),
            certificate(2026),
        );
        assert_eq!(obstacle(&host, &[]).await, "");
    }
}

#[tokio::test]
async fn the_certificate_of_the_kubelet_is_the_one_that_its_kubeconfig_names() {
    let relative = kubeconfig("client-certificate: old.pem");
    let absolute = kubeconfig(&format!("client-certificate: {KUBELET_CERTIFICATE}"));
    for (text, expected) in [
        (embedding(2026), "kubelet.conf expired on 2026-01-01"),
        (relative, "kubelet.conf expired on 2025-01-01"),
        (
            kubeconfig("client-certificate: /none"),
            "cannot read the client certificate",
        ),
        (
            kubeconfig("client-certificate: /etc/hostname"),
            "not in PEM format",
        ),
        (
            "users: [secret".to_owned(),
            "kubelet.conf is not a valid kubeconfig (to",
        ),
        (absolute, ""),
        (embedding(2028), ""),
        (kubeconfig("token: example"), ""),
    ] {
        let host = kubeadm_worker();
        host.write("/etc/hostname", "h1\n");
        host.write("/etc/kubernetes/old.pem", certificate(2025));
        host.write(KUBECONFIG, text);

        let found = obstacle(&host, &[]).await;
        assert!(found.contains(expected), "{found}");
        assert_eq!(found.is_empty(), expected.is_empty(), "{found}");
    }
}

#[tokio::test]
async fn only_a_certificate_that_the_control_plane_uses_counts() {
    for (file, content, blocks) in [
        ("pki/apiserver-etcd-client.crt", certificate(2026), true),
        ("pki/etcd/peer.crt", certificate(2026), true),
        ("controller-manager.conf", embedding(2026), true),
        ("admin.conf", embedding(2026), false),
        ("pki/apiserver.old.crt", certificate(2026), false),
    ] {
        let host = kubeadm_stacked();
        let path = "/etc/kubernetes/controller-manager.conf";
        host.write(path, embedding(2028));
        let command = format!("/usr/local/bin/kube-controller-manager --kubeconfig={path}");
        host.start(OTHER, HostNetwork, &command);
        assert_eq!(obstacle(&host, &[]).await, "");

        // An expired certificate can make the API server exit.
        host.stop(API_SERVER);
        host.write(&format!("/etc/kubernetes/{file}"), content);
        let found = obstacle(&host, &[]).await;
        assert_eq!(found.contains(file), blocks, "{file}: {found}");
    }
}

#[tokio::test]
async fn each_remedy_changes_the_fingerprint() {
    let host = kubeadm_stacked();
    let runtime = host.describe().await;
    let fingerprint = || HostFingerprint::of_host(&host.k3s, &HostRules::default(), &runtime);
    host.write("/dev/null", "");
    host.write("/lib/unit", "");

    for (target, link, matters) in [
        ("/lib/unit", "multi-user.target.wants/kubelet.service", true),
        ("/dev/null", "containerd.service", true),
        ("/dev/null", "swap.target", true),
        ("/dev/null", "dev-sda3.swap", true),
        (
            "/lib/unit",
            "multi-user.target.wants/smartup-guard.service",
            false,
        ),
    ] {
        let before = fingerprint();
        host.link(target, &format!("/etc/systemd/system/{link}"));
        assert_eq!(fingerprint() != before, matters, "{link}");
    }

    for path in [
        KUBECONFIG,
        KUBELET_CONFIG,
        "/etc/kubernetes/pki/apiserver.crt",
    ] {
        let before = fingerprint();
        let file = host.k3s.fs.open(path).unwrap();
        file.set_modified(SystemTime::UNIX_EPOCH).unwrap();
        assert_ne!(fingerprint(), before, "{path}");
    }
}
