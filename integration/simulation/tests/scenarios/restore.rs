//! Restores of etcd snapshots. The model fails any test that restores while etcd runs elsewhere.

use std::path::PathBuf;
use std::time::Duration;

use cluster::hosts::set::HostSet;
use cluster::restore::snapshot_restore::{FetchedSnapshot, SnapshotRestore};
use cluster::secrets::token_rotation::rotate_tokens;
use config::JoinToken;
use host::job::snapshot::SaveSnapshot;
use integration_simulation::{
    A1, A2, DATA, HostId, Layer, NAMES, NODES, PROGRESS, S1, S2, S3, SERVERS, State, Sweep, World,
};
use k3s::restore::RestoreMarker;
use serde_json::json;
use system::{ErrorKind, Result, RunMode};

const SHOP: &str = "/api/v1/namespaces/default/configmaps/shop";
pub(crate) const SNAPSHOT: &str = "/home/user/snapshot";
const LOST_SERVER: &str = "10.79.0.13";

/// Saves a snapshot on `host`, and returns the path of the file outside the simulation.
fn save_snapshot(world: &World, host: HostId) -> PathBuf {
    let job = SaveSnapshot {
        name: "good".parse().unwrap(),
        recipients: Vec::new(),
    };
    let saved = world.run(async |world| {
        let local = world.local(host).await?;
        local.call(&local.spec, &job).await
    });
    world.disk(host).path(saved.unwrap().unwrap().snapshot.path)
}

/// Returns a cluster whose data was damaged after `host` saved a snapshot.
pub(crate) fn damaged_cluster(host: HostId) -> World {
    save_and_damage(World::cluster(), host)
}

fn save_and_damage(world: World, host: HostId) -> World {
    std::fs::copy(save_snapshot(&world, host), world.disk(host).path(SNAPSHOT)).unwrap();

    // The node daemon, which saves the node filter, does not run in the simulation.
    let nodes = NODES.map(crate::removal::address).join(", ");
    for server in SERVERS {
        let rules = format!("elements = {{ {nodes} }}\n");
        world
            .disk(server)
            .write("/var/lib/smartup/nodes.nft", rules);
    }

    world
        .state()
        .cluster_mut()
        .objects
        .change(SHOP, |shop| shop["data"] = json!({}));
    world.wait(10);
    world
}

fn options(without: &[&str]) -> SnapshotRestore {
    SnapshotRestore {
        snapshot: SNAPSHOT.into(),
        identity: None,
        without: without.iter().map(ToString::to_string).collect(),
        allow_other_cluster: false,
        confirmed: false,
        timeout: Duration::from_secs(60),
        progress: PROGRESS,
    }
}

pub(crate) async fn restore_on(hosts: &dyn HostSet, without: &[&str]) -> Result<()> {
    let restore = options(without);
    Box::pin(restore.run(hosts, None)).await.map(drop)
}

pub(crate) async fn restore(world: &World) -> Result<()> {
    restore_on(&world.hosts()?, &[]).await
}

async fn restore_locally(world: &World) -> Result<()> {
    restore_on(&world.local(S1).await?, &[]).await
}

async fn restore_without_s3(world: &World) -> Result<()> {
    restore_on(&world.hosts()?, &[LOST_SERVER]).await
}

/// Checks that `hosts` run the restored cluster, and that each server has kept its old data.
fn check_restored(state: &State, hosts: &[HostId]) -> Result<(), String> {
    if state.cluster().objects.get(SHOP).unwrap()["data"]["orders"] != "1" {
        return Err("the data is not restored".into());
    }

    for &host in hosts {
        let name = NAMES[host];
        let disk = &state.hosts[host].disk;
        if !state.hosts[host]
            .k3s
            .as_ref()
            .is_some_and(|k3s| k3s.ready && k3s.cluster == Some(state.clusters.len() - 1))
        {
            return Err(format!("{name} is not in the restored cluster"));
        }
        if disk.exists(RestoreMarker::path()) {
            return Err(format!("{name} still has a restore marker"));
        }

        let mut logs = disk
            .list(format!("{DATA}/server"))
            .into_iter()
            .map(|path| path.join("etcd"))
            .chain(disk.list(format!("{DATA}/server/db")))
            .filter_map(|path| disk.read(path.join("member/wal/0.wal")));
        if SERVERS.contains(&host) && !logs.any(|log| log.starts_with("0 ")) {
            return Err(format!("{name} has lost its old etcd data"));
        }
    }
    Ok(())
}

pub(crate) fn assert_restored(world: &World) {
    check_restored(&world.state(), &NODES).unwrap();
    world.state().check_healthy(&NODES).unwrap();
}

#[test]
fn a_snapshot_and_its_restore_do_not_depend_on_the_snapshot_settings_of_k3s() {
    let world = World::cluster();
    let settings = "etcd-snapshot-compress: true\netcd-s3: true\netcd-snapshot-dir: /srv/etcd\n";
    world
        .disk(S2)
        .write("/etc/rancher/k3s/config.yaml.d/backups.yaml", settings);
    world.execute(S2, "systemctl restart k3s-server").unwrap();
    world.wait(60);

    let world = save_and_damage(world, S2);
    assert_eq!(world.disk(S2).list("/srv/etcd").len(), 1);

    world.run(restore).unwrap();
    check_restored(&world.state(), &NODES).unwrap();
}

#[test]
fn sweep_restore() {
    Sweep::new("restore", &damaged_cluster(S2), restore)
        .goal(|state| check_restored(state, &NODES).and(state.check_healthy(&NODES)))
        .may_lose_quorum()
        .may_delete(&["member ", "etcd data"])
        .run(15);
}

#[test]
fn sweep_restore_with_a_server_down() {
    let world = damaged_cluster(S1);
    world.power_off(S3);
    world.wait(60);

    let refusal = world.run(restore).unwrap_err();
    assert!(
        refusal
            .hint
            .unwrap()
            .contains(&format!("--without {LOST_SERVER}"))
    );

    Sweep::new("restore, one server down", &world, restore_without_s3)
        .goal(|state| check_restored(state, &[S1, S2, A1, A2]))
        .may_lose_quorum()
        .may_delete(&["member ", "etcd data of s1", "etcd data of s2"])
        .remedy(|_, error| panic!("the second run failed: {}", error.chain()))
        .run(10);
}

#[test]
fn sweep_local_restore_while_other_servers_run() {
    Sweep::new("local restore", &damaged_cluster(S1), restore_locally)
        .goal(|state| check_restored(state, &[S1]))
        .may_lose_quorum()
        .may_delete(&["member ", "etcd data of s1"])
        .remedy(|world, error| {
            world.follow_hint(S2, error);
            world.follow_hint(S3, error);
        })
        .run(100);
}

#[test]
fn the_vip_holder_does_not_restore_if_etcd_does_not_respond() {
    for failing in [&["list"][..], &["status"], &["status s2", "status s3"]] {
        let world = damaged_cluster(S1);
        assert_eq!(world.state().vip_holder(), Some(S1));
        for request in failing {
            world.fail(S1, Layer::Etcd, request);
        }

        let refusal = world.run(restore_locally).unwrap_err();
        assert_eq!(refusal.kind, ErrorKind::Refused, "{refusal}");
        world.state().check_healthy(&NODES).unwrap();

        // Stopping only this server does not bypass the check.
        world.follow_hint(S1, &refusal);
        assert_eq!(
            world.run(restore_locally).unwrap_err().kind,
            ErrorKind::Refused
        );

        world.follow_hint(S2, &refusal);
        world.follow_hint(S3, &refusal);
        world.run(restore_locally).unwrap();
        for host in [S2, S3, A1, A2] {
            world.execute(host, "smartup snapshot rejoin").unwrap();
        }
        assert_restored(&world);
    }
}

#[test]
fn a_stopped_server_finds_running_servers_without_the_api_address() {
    let world = damaged_cluster(S1);
    world.execute(S1, "systemctl stop k3s-server").unwrap();
    for server in SERVERS {
        world.execute(server, "systemctl stop keepalived").unwrap();
    }

    let refusal = world.run(restore_locally).unwrap_err();
    assert!(refusal.chain().contains("are running: s2-"), "{refusal}");

    world.fail(S2, Layer::Transport, "connect");
    world.fail(S3, Layer::Transport, "connect");
    let without = ["10.79.0.12", LOST_SERVER];
    let result = world.run(async |world| restore_on(&world.hosts()?, &without).await);
    assert!(result.unwrap_err().chain().contains("running etcd members"));

    world.fail(S1, Layer::Etcd, "list");
    let refusal = world.run(restore_locally).unwrap_err();
    assert!(refusal.chain().contains("10.79.0.12 accepts"), "{refusal}");
    assert_eq!(world.state().clusters.len(), 1);
}

#[test]
fn a_stopped_server_finds_running_servers_behind_a_blocked_api_port() {
    let world = damaged_cluster(S1);
    world.execute(S1, "systemctl stop k3s-server").unwrap();
    for address in ["10.79.0.12", "10.79.0.13", "10.79.0.100"] {
        world.fail(S1, Layer::Os, &format!("connect {address}:9443"));
    }

    let result = world.run(async |world| {
        let (host, api) = (world.machine(S1), "10.79.0.12:9443".parse().unwrap());
        assert!(host.connect_tcp(api, Duration::from_secs(2)).await.is_err());
        restore_locally(world).await
    });

    let refusal = result.unwrap_err();
    assert!(refusal.chain().contains("are running: s2-"), "{refusal}");
    assert_eq!(world.state().clusters.len(), 1);
}

#[test]
fn a_running_server_that_is_not_listed_or_not_reachable_stops_nothing() {
    let world = damaged_cluster(S1);
    world.fail(S3, Layer::Transport, "connect");
    assert_eq!(
        world.run(restore_without_s3).unwrap_err().kind,
        ErrorKind::Refused
    );

    world.edit_config(|yaml| yaml.replace("  - {host: 10.79.0.13, role: server}\n", ""));
    assert_eq!(world.run(restore).unwrap_err().kind, ErrorKind::Refused);
    world.state().check_healthy(&NODES).unwrap();
}

#[test]
fn the_snapshot_of_another_cluster_stops_nothing() {
    let other = crate::identity::single_server();
    other.run(World::apply).unwrap();
    let token = other.state().cluster().server_token.clone();

    let world = World::cluster();
    let disk = world.disk(S1);
    std::fs::copy(save_snapshot(&other, S1), disk.path(SNAPSHOT)).unwrap();
    disk.write("/home/snapshot-tokens/snapshot.token", &token);

    crate::diagnosis::failure(world.run(restore), "snapshot belongs to another cluster");
    world.state().check_healthy(&NODES).unwrap();
}

#[test]
fn invalid_settings_on_any_server_stop_nothing() {
    let world = damaged_cluster(S1);

    for host in [S1, S3] {
        let disk = world.disk(host);
        disk.write(k3s::paths::DEFAULT_CONFIG, "node-ip: 10.79.0.99\n");
        crate::diagnosis::failure(world.run(restore), "conflicts with the address 10.79.0.99");
        disk.remove(k3s::paths::DEFAULT_CONFIG);
    }

    assert_eq!(world.state().clusters.len(), 1);
    world.state().check_healthy(&NODES).unwrap();
}

/// Returns reinstalled hosts, and a snapshot of the cluster that ran on the hosts.
fn lost_cluster() -> (World, FetchedSnapshot) {
    let world = World::cluster();
    let path = world.workstation().path("snapshot");
    std::fs::copy(save_snapshot(&world, S1), &path).unwrap();
    let token = JoinToken::parse(&world.state().cluster().server_token).unwrap();
    let snapshot = FetchedSnapshot {
        path,
        token,
        taken: world.state().now,
    };

    for host in NODES {
        world.power_off(host);
        world.reinstall(host);
    }
    world.wait(60);
    (world, snapshot)
}

/// Checks that all hosts run a cluster with the CA and the data of the first cluster.
fn assert_rebuilt(world: &World) {
    let state = world.state();
    state.check_healthy(&NODES).unwrap();

    let cluster = state.cluster();
    assert_eq!(cluster.ca, state.clusters[0].ca);
    assert_eq!(cluster.objects.get(SHOP).unwrap()["data"]["orders"], "1");
}

#[test]
fn a_backup_is_restored_onto_new_hosts() {
    let (world, fetched) = lost_cluster();
    let restore = options(&[]);

    let restored = world.run(async |world| {
        let hosts = world.hosts()?;
        let server = hosts.cluster.hosts[S1].clone();
        Box::pin(restore.restore_on_new(hosts, &server, &fetched)).await
    });
    restored.unwrap();
    assert_rebuilt(&world);
}

#[test]
fn flags_allow_a_script_to_overwrite_another_cluster() {
    let (world, fetched) = lost_cluster();
    world.run(World::apply).unwrap();
    std::fs::copy(&fetched.path, world.disk(S1).path(SNAPSHOT)).unwrap();
    world.detach_terminal();

    let restore = SnapshotRestore {
        allow_other_cluster: true,
        confirmed: true,
        ..options(&[])
    };
    let restored = world.run(async |world| {
        let hosts = world.hosts()?;
        Box::pin(restore.run(&hosts, Some(fetched.token.clone()))).await
    });
    restored.unwrap();
    assert_rebuilt(&world);
}

#[test]
fn a_restore_without_a_terminal_requires_yes() {
    let world = damaged_cluster(S1);
    world.detach_terminal();

    let changes = world.changes_of(async |world| {
        crate::diagnosis::failure(restore(world).await, "pass `--yes`");
        Ok(())
    });
    assert_eq!(changes, [""; 0]);
}

#[test]
fn a_restore_resumes_after_a_server_has_rejoined() {
    let world = damaged_cluster(S1);
    world.interrupt_at(A1, Layer::Transport, "job rejoin");
    world.run(restore).unwrap_err();

    world.run(restore).unwrap();
    assert_restored(&world);
    assert_eq!(world.state().clusters.len(), 2);
}

#[test]
fn a_restore_that_fails_in_its_last_phase_can_be_finished() {
    for host in [S1, S3] {
        let world = damaged_cluster(S1);
        world.fail(host, Layer::Transport, "job finish-restore");
        let error = world.run(restore).unwrap_err();

        if host == S1 {
            world.run(restore).unwrap();
        } else {
            world.follow_hint(host, &error);
        }

        assert_restored(&world);
        assert_eq!(world.state().clusters.len(), 2);
    }
}

#[test]
fn a_restore_starts_again_after_a_corrupt_marker_is_deleted() {
    let world = damaged_cluster(S1);
    world.interrupt_at(S3, Layer::Transport, "job rejoin");
    world.run(restore).unwrap_err();
    world.disk(S1).write(RestoreMarker::path(), "{}");

    let error = world.run(restore).unwrap_err();
    world.follow_hint(S1, &error);

    world.run(restore).unwrap();
    assert_restored(&world);
}

#[test]
fn an_unreachable_agent_node_fails_the_restore_and_can_rejoin() {
    let world = damaged_cluster(S1);
    world.fail(A2, Layer::Transport, "connect");
    let error = world.run(restore).unwrap_err();

    world.follow_hint(A2, &error);
    assert_restored(&world);
}

#[test]
fn a_server_that_missed_the_restore_rejoins_after_a_stop() {
    let world = damaged_cluster(S1);
    world.power_off(S3);
    world.run(restore_without_s3).unwrap();
    world.power_on(S3);

    let refusal = world.execute(S3, "smartup snapshot rejoin").unwrap_err();
    world.follow_hint(S3, &refusal);
    world.execute(S3, "smartup snapshot rejoin").unwrap();
    assert_restored(&world);
}

#[test]
fn a_rejoin_without_a_restore_keeps_the_data() {
    let world = damaged_cluster(S1);
    world.execute(S3, "smartup snapshot stop").unwrap();
    let before = world.state().inventory();

    world.execute(S3, "smartup snapshot rejoin").unwrap();

    assert_eq!(world.state().inventory(), before);
    world.state().check_healthy(&NODES).unwrap();
    world.run(World::apply).unwrap();
}

#[test]
fn a_rejoin_keeps_the_data_if_the_members_are_unknown() {
    let world = damaged_cluster(S1);
    world.execute(S3, "smartup snapshot stop").unwrap();
    let before = world.state().inventory();

    world.state().cluster_mut().fails_member_list = true;
    world.execute(S3, "smartup snapshot rejoin").unwrap_err();
    assert_eq!(world.state().inventory(), before);
}

#[test]
fn an_unfinished_token_rotation_is_repeated_after_a_restore() {
    let world = damaged_cluster(S1);
    let old = world.state().cluster().server_token.clone();
    world
        .disk(S1)
        .write("/home/snapshot-tokens/snapshot.token", &old);

    let rotate = async |world: &World| rotate_tokens(&world.hosts()?, None).await;
    world.fail(S2, Layer::Transport, "job install-tokens");
    world.run(rotate).unwrap_err();
    world.run(restore).unwrap();

    assert!(world.run(rotate).unwrap().succeeded());
    assert_ne!(world.state().cluster().server_token, old);
}

#[test]
fn the_prompt_lists_the_node_of_a_reinstalled_host() {
    let world = damaged_cluster(S1);
    world.reinstall(S3);

    world.run(restore).unwrap();
    assert!(world.output().contains("not set up (s3)"));

    world.run(World::apply).unwrap();
    world.state().check_healthy(&NODES).unwrap();
}

#[test]
fn a_dry_run_and_a_declined_restore_change_nothing() {
    let world = damaged_cluster(S1);
    world.decline_prompts();

    let changes = world.changes_of(async |world| {
        restore(world).await.unwrap_err();
        restore_on(&world.hosts_in(RunMode::DryRun)?, &[]).await
    });
    assert_eq!(changes, [""; 0]);
}

/// Returns a damaged cluster in which a1 was reinstalled after the snapshot.
fn cluster_with_reinstalled_agent() -> World {
    let world = damaged_cluster(S1);
    world.reinstall(A1);
    world.wait(60);
    world.run(World::apply).unwrap();
    world
}

#[test]
fn only_a_reinstalled_agent_gets_a_new_node_password() {
    let world = cluster_with_reinstalled_agent();

    let mut changes = world.changes_of(restore);
    changes.retain(|change| change.contains(".node-password.k3s"));
    assert!(
        matches!(&changes[..], [only] if only.contains("secrets/a1")),
        "{changes:?}"
    );
    check_restored(&world.state(), &NODES).unwrap();
}

#[test]
fn a_rejected_node_password_is_deleted_before_a_manual_rejoin() {
    let world = cluster_with_reinstalled_agent();
    world.fail(
        S1,
        Layer::Api,
        "DELETE /api/v1/namespaces/kube-system/secrets/a1",
    );
    crate::diagnosis::failure(world.run(restore), "`smartup snapshot rejoin`");

    let error = world.execute(A1, "smartup snapshot rejoin").unwrap_err();
    world.follow_hint(A1, &error);
    check_restored(&world.state(), &NODES).unwrap();
}
