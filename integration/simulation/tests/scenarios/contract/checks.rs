//! The behavior that a simulated server and a real server must share.

#![allow(
    clippy::unwrap_used,
    clippy::panic,
    reason = "a panic is how a check fails"
)]

use std::path::Path;
use std::time::Duration;

use config::{JoinToken, Role};
use k3s::{K3sFlags, K3sHost, paths};
use kube::api::{Api, ApiResource, DeleteParams, DynamicObject, GroupVersionKind, PostParams};
use kubernetes::{MemberId, MemberRemoval, MemberState};
use serde_json::json;
use system::{ActiveState, Context, Result};

const UNIT: &str = "contract.service";
const UNIT_FILE: &str = "/etc/systemd/system/contract.service";
const UNIT_TEXT: &str =
    "[Service]\nExecStart=/bin/sleep 1000\n\n[Install]\nWantedBy=multi-user.target\n";
const COMMAND_TIMEOUT: Duration = Duration::from_secs(30);

/// Checks a server that has joined a healthy cluster of three servers. The checks remove that server
/// from the cluster.
pub async fn check_server(k3s: &K3sHost) -> Result<()> {
    check_systemd(k3s).await?;
    check_commands(k3s).await?;
    check_etcd(k3s).await?;
    check_api(k3s).await?;
    check_restart(k3s).await?;
    check_node_deletion(k3s).await
}

async fn eventually(expectation: &str, holds: impl AsyncFn() -> bool) {
    for _ in 0..120 {
        if holds().await {
            return;
        }
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
    panic!("timed out: {expectation}");
}

async fn admin_client(k3s: &K3sHost, url: Option<&str>) -> Result<kube::Client> {
    k3s::api_client(k3s, Path::new(paths::KUBECONFIG), url).await
}

async fn check_systemd(k3s: &K3sHost) -> Result<()> {
    let systemd = &k3s.systemd;
    assert!(!systemd.unit_state(UNIT).await?.exists());
    assert_eq!(systemd.active_state(UNIT).await?, ActiveState::Inactive);
    assert!(systemd.start_unit(UNIT).await.is_err());

    k3s.fs
        .write_atomically(UNIT_FILE, UNIT_TEXT.as_bytes(), 0o644)?;
    systemd.daemon_reload().await?;
    systemd.enable_unit(UNIT).await?;
    systemd.restart_if_running(UNIT).await?;
    let enabled = systemd.unit_state(UNIT).await?;
    assert!(enabled.is_enabled() && !enabled.is_running());
    assert_eq!(enabled.fragment, Some(UNIT_FILE.into()));

    systemd.start_unit(UNIT).await?;
    let pid = systemd.unit_state(UNIT).await?.pid;
    systemd.start_unit(UNIT).await?;
    assert_eq!(systemd.unit_state(UNIT).await?.pid, pid);
    assert_eq!(systemd.unit_of_process(pid).await?.unwrap(), UNIT);
    assert!(systemd.uptime(UNIT).await?.is_some());
    assert!(systemd.time_starting(UNIT).await?.is_none());

    // A changed unit file takes effect only after a reload. systemd compares modification times.
    tokio::time::sleep(Duration::from_secs(1)).await;
    k3s.fs.write_atomically(
        UNIT_FILE,
        UNIT_TEXT.replace("1000", "2000").as_bytes(),
        0o644,
    )?;
    assert!(systemd.unit_state(UNIT).await?.stale);
    assert_eq!(systemd.unit_command(UNIT).await?.unwrap().argv, ["1000"]);
    systemd.daemon_reload().await?;
    assert_eq!(systemd.unit_command(UNIT).await?.unwrap().argv, ["2000"]);

    systemd.restart_unit(UNIT).await?;
    systemd.disable_unit(UNIT).await?;
    let restarted = systemd.unit_state(UNIT).await?;
    assert!(restarted.is_running() && restarted.pid != pid);
    assert_eq!(restarted.restarts, 0);

    systemd.stop_unit(UNIT).await?;
    assert_eq!(systemd.active_state(UNIT).await?, ActiveState::Inactive);
    assert!(systemd.uptime(UNIT).await?.is_none());
    Ok(())
}

async fn check_commands(k3s: &K3sHost) -> Result<()> {
    assert!(k3s.is_root() && k3s.which("missing").is_none());
    assert!(
        k3s.run("/usr/bin/missing", &["--version"], COMMAND_TIMEOUT)
            .await
            .is_err()
    );

    // k3s checks its own flags by role, but does not check the flags of the kubelet.
    let binary = k3s::host_binary(k3s)?;
    let flags = K3sFlags::from_iter(["--disable=traefik", "--kubelet-arg=max-pod=1"]);
    let unknown = k3s::unknown_flags(k3s, &binary, Role::Agent, &flags).await?;
    assert_eq!(unknown.iter().collect::<Vec<_>>(), ["--disable=traefik"]);

    let ca = k3s.fs.read(paths::server_ca(k3s)).context("no CA")?;
    let server_token = JoinToken::parse(&k3s.fs.read_text(paths::node_token(k3s))?.unwrap())?;
    let join_token = k3s::create_bootstrap_token(k3s).await?;
    assert!(server_token.pinned_ca(&ca).is_some());
    assert!(join_token.pinned_ca(&ca).is_some());
    assert!(join_token.bootstrap_id().is_some());
    Ok(())
}

async fn check_etcd(k3s: &K3sHost) -> Result<()> {
    let members = k3s::etcd_members(k3s).await?;
    assert_eq!(members.len(), 3);
    assert!(members.iter().all(MemberState::is_healthy));
    assert_eq!(members.iter().filter(|member| member.leader).count(), 1);

    let name = k3s.fs.read_text(paths::etcd(k3s).join("name"))?.unwrap();
    assert!(name.starts_with(&format!("{}-", k3s.node_name()?)));
    assert!(members.iter().any(|member| member.name == name));
    assert!(k3s.fs.is_dir(paths::etcd(k3s).join("member/wal"))?);

    let etcd = k3s::local_etcd_client(k3s)?;
    assert!(etcd.is_local_voter().await?);
    assert_eq!(
        etcd.remove_member(MemberId(u64::MAX)).await?,
        MemberRemoval::AlreadyRemoved
    );
    Ok(())
}

async fn check_api(k3s: &K3sHost) -> Result<()> {
    let kind = ApiResource::from_gvk(&GroupVersionKind::gvk("", "v1", "ConfigMap"));
    let api =
        Api::<DynamicObject>::namespaced_with(admin_client(k3s, None).await?, "default", &kind);
    let (name, params) = ("contract", PostParams::default());
    let is_conflict =
        |result| matches!(result, Err(kube::Error::Api(status)) if status.code == 409);

    let object = DynamicObject::new(name, &kind);
    let created = api.create(&params, &object).await.unwrap();
    assert!(is_conflict(api.create(&params, &object).await));

    let changed = created.clone().data(json!({ "data": { "key": "value" } }));
    api.replace(name, &params, &changed).await.unwrap();
    assert!(is_conflict(api.replace(name, &params, &created).await));

    api.delete(name, &DeleteParams::default().dry_run())
        .await
        .unwrap();
    assert!(api.get_opt(name).await.unwrap().is_some());
    api.delete(name, &DeleteParams::default()).await.unwrap();
    assert!(api.get_opt(name).await.unwrap().is_none());
    Ok(())
}

/// A stopped server remains a member, and the other members respond in its place. After the restart,
/// etcd's config file lists no other member.
async fn check_restart(k3s: &K3sHost) -> Result<()> {
    let unit = paths::unit(k3s, Role::Server);
    let client = admin_client(k3s, None).await?;
    let nodes = kubernetes::list_nodes(&client).await?;
    let has_healthy = async |count| {
        let members = k3s::etcd_members_via(k3s, &nodes).await.unwrap_or_default();
        members.len() == 3 && members.iter().filter(|member| member.is_healthy()).count() == count
    };

    k3s.systemd.stop_unit(&unit).await?;
    assert!(kubernetes::list_nodes(&client).await.is_err());
    assert!(!k3s::local_etcd_client(k3s)?.is_local_responsive().await);
    eventually("two members are healthy", async || has_healthy(2).await).await;

    k3s.systemd.start_unit(&unit).await?;
    eventually("all members are healthy", async || has_healthy(3).await).await;
    eventually("the API responds", async || {
        kubernetes::list_nodes(&client).await.is_ok()
    })
    .await;

    let config = k3s.fs.read_text(paths::etcd(k3s).join("config"))?.unwrap();
    let name = k3s.node_name()?;
    for other in nodes.iter().filter(|node| node.name != name.as_str()) {
        assert!(!config.contains(&other.address), "{config}");
    }
    Ok(())
}

/// k3s removes the etcd member of a deleted Node.
async fn check_node_deletion(k3s: &K3sHost) -> Result<()> {
    let name = k3s.node_name()?;
    let nodes = kubernetes::list_nodes(&admin_client(k3s, None).await?).await?;
    let other = nodes
        .iter()
        .find(|node| node.role == Role::Server && node.name != name.as_str());
    let client = admin_client(
        k3s,
        Some(&format!("https://{}:9443", other.unwrap().address)),
    )
    .await?;
    let kind = ApiResource::from_gvk(&GroupVersionKind::gvk("", "v1", "Node"));

    k3s.systemd
        .stop_unit(&paths::unit(k3s, Role::Server))
        .await?;
    let api = Api::<DynamicObject>::all_with(client, &kind);
    eventually("the Node is deleted", async || {
        api.delete(name.as_str(), &DeleteParams::default())
            .await
            .is_ok()
    })
    .await;
    eventually("two members remain", async || {
        k3s::etcd_members_via(k3s, &nodes)
            .await
            .is_ok_and(|members| members.len() == 2)
    })
    .await;
    Ok(())
}
