//! The discovery of etcd and of other datastores.

use std::path::Path;

use super::distributions::{
    API_SERVER, ETCD, LOOPBACK_URL, MEMBER_URLS, OTHER, PKI, RKE2, SUPERVISOR, kubeadm_server,
    kubeadm_stacked, kubeadm_worker, rke2, start_kubespray_etcd, start_rke2_api_server,
    start_rke2_etcd,
};
use super::host::Start::{Container, HostNetwork, Unit};
use super::host::names;
use crate::node_runtime::value::{Datastore, EtcdAccess, EtcdTls, LocalMember};

fn member(name: &str) -> LocalMember {
    LocalMember {
        url: MEMBER_URLS[0].into(),
        name: Some(name.into()),
    }
}

fn client_certificate(access: &EtcdAccess) -> &Path {
    &access.tls.as_ref().unwrap().cert_file
}

#[tokio::test]
async fn a_stacked_member_is_queried_with_the_credential_of_the_api_server() {
    let host = kubeadm_stacked();
    let pki = Path::new(PKI);
    assert_eq!(
        host.etcd().await,
        EtcdAccess {
            local: Some(member("h1")),
            endpoints: vec![LOOPBACK_URL.into()],
            tls: Some(EtcdTls {
                ca_file: pki.join("etcd/ca.crt"),
                cert_file: pki.join("apiserver-etcd-client.crt"),
                key_file: pki.join("apiserver-etcd-client.key"),
            }),
        }
    );
    let directories = host.describe().await.data_directories;
    assert!(directories.contains(Path::new("/var/lib/etcd")));
}

#[tokio::test]
async fn a_member_stays_known_after_its_manifest_has_been_removed() {
    for stopped in [vec![ETCD], vec![API_SERVER], vec![ETCD, API_SERVER]] {
        let host = kubeadm_stacked();
        let before = host.etcd().await;
        for id in stopped {
            host.stop(id);
            assert_eq!(host.etcd().await, before, "{id}");
        }
    }
}

#[tokio::test]
async fn an_api_server_shows_a_member_that_was_never_seen_running() {
    let local = kubeadm_server(LOOPBACK_URL).etcd().await.local.unwrap();
    assert_eq!((local.url.as_str(), local.name), (LOOPBACK_URL, None));
}

#[tokio::test]
async fn an_external_etcd_has_no_local_member() {
    let host = kubeadm_server(&MEMBER_URLS.join(","));
    let other = "/usr/bin/etcd --advertise-client-urls=http://192.0.2.7:6666";
    host.start(OTHER, HostNetwork, other);
    host.start(
        OTHER + 1,
        Unit("gateway.service"),
        "/usr/bin/etcd gateway start",
    );

    let access = host.etcd().await;
    assert_eq!(access.local, None);
    assert_eq!(access.endpoints, MEMBER_URLS);
}

#[tokio::test]
async fn the_member_of_kubespray_is_never_the_one_for_events() {
    let server = kubeadm_server(&MEMBER_URLS.join(","));
    for (host, certificate) in [
        (server, "/etc/kubernetes/pki/apiserver-etcd-client.crt"),
        (kubeadm_worker(), "/etc/ssl/etcd/ssl/member-h1.pem"),
    ] {
        start_kubespray_etcd(&host);
        let access = host.etcd().await;
        assert_eq!(access.local, Some(member("etcd1")));
        assert_eq!(client_certificate(&access), Path::new(certificate));

        host.stop(ETCD);
        assert_eq!(host.etcd().await, access);
        let units = host.describe().await.units;
        assert_eq!(names(&units)[1..3], ["etcd-events.service", "etcd.service"]);
    }
}

#[tokio::test]
async fn the_member_of_rke2_has_its_options_in_a_file() {
    let host = rke2("rke2-server.service");
    start_rke2_etcd(&host);
    let etcd_only = host.etcd().await;
    assert_eq!(etcd_only.local, Some(member("h1-5f3a9c1e")));
    assert!(client_certificate(&etcd_only).ends_with("etcd/server-client.crt"));

    start_rke2_api_server(&host, LOOPBACK_URL);
    let server = host.etcd().await;
    assert_eq!(server.local, etcd_only.local);
    assert!(client_certificate(&server).ends_with("etcd/client.crt"));

    host.write(&format!("{RKE2}/server/db/etcd/config"), "name: [");
    let datastore = host.describe().await.datastore;
    assert!(matches!(datastore, Datastore::Unknown(_)), "{datastore:?}");
}

#[tokio::test]
async fn the_proxy_on_a_server_of_rke2_without_etcd_is_no_member() {
    let host = rke2("rke2-server.service");
    start_rke2_api_server(&host, LOOPBACK_URL);
    host.listen(SUPERVISOR, 2379);
    assert_eq!(host.etcd().await.local, None);

    host.write("/proc/1/net/tcp", "");
    assert_eq!(host.etcd().await.local, None);
}

#[tokio::test]
async fn an_sql_database_has_no_quorum() {
    let host = rke2("rke2-server.service");
    start_rke2_api_server(&host, &format!("unixs://{RKE2}/server/kine.sock"));
    assert_eq!(host.describe().await.datastore, Datastore::Database);
}

#[tokio::test]
async fn the_etcd_of_an_application_is_no_member() {
    for (start, flags) in [
        (Container, "--data-dir=/var/lib/etcd"),
        (HostNetwork, "--data-dir=/bitnami/etcd/data"),
        (HostNetwork, "--config-file=/opt/app/etcd.yaml"),
        (HostNetwork, ""),
    ] {
        let command = format!("/usr/bin/etcd {flags}");
        let worker = kubeadm_worker();
        worker.start(OTHER, start, &command);
        assert_eq!(
            worker.describe().await.datastore,
            Datastore::NotFound,
            "{flags}"
        );

        let server = kubeadm_stacked();
        server.start(OTHER, start, &command);
        assert_eq!(server.etcd().await.local, Some(member("h1")), "{flags}");
    }
}
