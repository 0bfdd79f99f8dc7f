//! The reports about etcd, and the check of its quorum before a stop.

use kubernetes::quorum::StopPurpose;
use kubernetes::{Member, MemberId};
use updates_api::api::EtcdReport;
use updates_api::names::NODE_SETTINGS_FILE;

use super::distributions::{
    ETCD, LOOPBACK_URL, MEMBER_URLS, PKI, embedded, k0s, kubeadm_server, kubeadm_stacked,
    kubeadm_worker,
};
use super::host::TestHost;
use crate::node_runtime::etcd;

/// Adds the members `h1`, `h2` and `h3`.
fn with_members(host: TestHost) -> TestHost {
    let members = (1..).zip(MEMBER_URLS).map(|(id, url)| Member {
        id: MemberId(id),
        name: format!("h{id}"),
        peer_urls: vec![url.replace("2379", "2380")],
        client_urls: vec![url.to_owned()],
        learner: false,
    });
    host.state().members = members.collect();
    host
}

async fn report(host: &TestHost) -> Option<EtcdReport> {
    Box::pin(etcd::report(&host.k3s, &host.describe().await)).await
}

async fn obstacle(host: &TestHost, purpose: StopPurpose) -> Option<String> {
    Box::pin(etcd::stop_obstacle(
        &host.k3s,
        &host.describe().await,
        purpose,
    ))
    .await
}

fn health(report: &EtcdReport) -> Vec<(&str, bool)> {
    (report.members.iter())
        .map(|member| (member.name.as_str(), member.healthy))
        .collect()
}

#[tokio::test]
async fn a_member_may_stop_only_while_the_others_have_a_quorum() {
    let host = with_members(kubeadm_stacked());
    assert_eq!(obstacle(&host, StopPurpose::Routine).await, None);

    host.state().stopped.insert("h3");
    let found = report(&host).await.unwrap();
    assert_eq!(health(&found), [("h1", true), ("h2", true), ("h3", false)]);
    assert_eq!(found.local.as_deref(), Some("1"));
    assert_eq!(
        obstacle(&host, StopPurpose::Routine).await.unwrap(),
        "etcd would lose quorum without this server (3 members, 2 healthy, 2 required); \
         unhealthy: h3"
    );
    assert!(obstacle(&host, StopPurpose::Repair).await.is_some());
}

#[tokio::test]
async fn a_host_with_a_stopped_member_asks_the_members_that_it_remembers() {
    let host = with_members(kubeadm_stacked());
    report(&host).await.unwrap();
    host.stop(ETCD);
    host.state().stopped.insert("h1");

    let found = report(&host).await.unwrap();
    assert_eq!(health(&found), [("h1", false), ("h2", true), ("h3", true)]);
    assert_eq!(found.local.as_deref(), Some("1"));
    assert_eq!(obstacle(&host, StopPurpose::Routine).await, None);
}

#[tokio::test]
async fn an_unknown_list_holds_a_routine_stop_but_no_repair() {
    let unreachable = with_members(kubeadm_stacked());
    unreachable.state().stopped.insert("h1");
    let without_key = with_members(kubeadm_stacked());
    let key = format!("{PKI}/apiserver-etcd-client.key");
    without_key.k3s.fs.remove_file(&key).unwrap();
    let only_loopback = with_members(k0s());
    only_loopback.write(NODE_SETTINGS_FILE, "kubeletUnit: k0scontroller.service");
    for member in &mut only_loopback.state().members {
        member.client_urls = vec![LOOPBACK_URL.into()];
    }

    for (host, cause) in [
        (unreachable, "connection refused"),
        (without_key, key.as_str()),
        (only_loopback, "no client URL that another host can reach"),
    ] {
        let error = report(&host).await.unwrap().error.unwrap();
        assert!(error.contains(cause), "{error}");
        let reason = obstacle(&host, StopPurpose::Routine).await.unwrap();
        assert_eq!(reason, format!("cannot check the etcd quorum: {error}"));
        assert_eq!(obstacle(&host, StopPurpose::Repair).await, None);
    }
}

#[tokio::test]
async fn a_host_without_a_member_may_always_stop() {
    let external = with_members(kubeadm_server(&MEMBER_URLS.join(",")));
    external.state().stopped.insert("h1");
    let found = report(&external).await.unwrap();
    assert_eq!(health(&found), [("h1", false), ("h2", true), ("h3", true)]);
    assert_eq!(found.local, None);
    assert_eq!(obstacle(&external, StopPurpose::Routine).await, None);

    let worker = kubeadm_worker();
    assert_eq!(report(&worker).await, Some(EtcdReport::default()));
    assert_eq!(obstacle(&worker, StopPurpose::Routine).await, None);
}

#[tokio::test]
async fn an_embedded_member_needs_no_report() {
    assert_eq!(report(&embedded("k3s-server.service")).await, None);
}
