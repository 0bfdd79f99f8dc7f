//! Executes the hints of refused or failed removals, restores and setups.

use std::time::Duration;

use cluster::hosts::deployment::Goal;
use cluster::removal::cluster_reset::{reset_hosts, survey_for_reset};
use cluster::removal::departing_host::find_departing_host;
use cluster::removal::host_removal::remove_host;
use cluster::removal::prune::REMOVAL_OPTIONS;
use cluster::restore::snapshot_restore::SnapshotRestore;
use integration_simulation::{
    A1, A2, DATA, HostId, Layer, NODES, PROGRESS, S1, S2, S3, SPARE, World, remove,
};
use serde_json::json;
use system::{EventReporter, Result, RunMode};

use crate::identity::{PINNED_NAME, adopt, installed_server, rename, set_up};
use crate::removal::{address, cluster_without_power, follow, is_removed, unlist};
use crate::restore::{SNAPSHOT, assert_restored, damaged_cluster, restore, restore_on};
use crate::secrets::rotate;
use crate::upgrade::{NEXT_MINOR, check_version, cluster_with, upgrade};

const REPLACED: [HostId; 5] = [S1, S2, SPARE, A1, A2];

/// Returns the line of `report` that contains `start`, beginning at that text.
#[track_caller]
fn advice(report: &str, start: &str) -> String {
    let position = report.find(start).expect(report);
    let line = report[position..].lines().next().unwrap();
    // The error of `apply` repeats the hint of a host.
    line.split(" (hint: ").next().unwrap().to_owned()
}

#[track_caller]
fn hint<T: std::fmt::Debug>(result: Result<T>, start: &str) -> String {
    advice(&result.unwrap_err().chain_with_hint(), start)
}

/// Executes the first command that `text` quotes.
fn follow_first(world: &World, host: HostId, text: &str) {
    follow(
        world,
        host,
        &format!("`{}`", text.split('`').nth(1).unwrap()),
    );
}

#[track_caller]
fn assert_healthy(world: &World, hosts: &[HostId]) {
    world.state().check_healthy(hosts).unwrap();
    world.assert_safe();
}

#[track_caller]
fn assert_applies(world: &World, hosts: &[HostId]) {
    world.run(World::apply).unwrap();
    assert_healthy(world, hosts);
}

fn list_spare_server(world: &World) {
    world.edit_config(|yaml| format!("{yaml}  - {{host: {}, role: server}}\n", address(SPARE)));
}

fn use_unicast(world: &World) {
    world.edit_config(|yaml| yaml.replace("hosts:", "vrrp: {unicast: true}\nhosts:"));
}

fn prune(world: &World, mode: RunMode) -> Result<()> {
    world.run(async |w| w.deploy(Goal::Cluster { prune: true }, mode).await)
}

async fn reset_cluster(world: &World) -> Result<()> {
    let remote = world.hosts()?;
    let hosts = survey_for_reset(&remote).await?;
    for host in reset_hosts(&remote, &hosts, false, PROGRESS).await? {
        assert_eq!(host.error, None);
    }
    Ok(())
}

#[test]
fn a_lost_server_is_replaced_manually() {
    let unicast = World::empty();
    use_unicast(&unicast);
    unicast.run(World::apply).unwrap();
    let aliased = World::cluster();
    aliased.edit_config(|yaml| yaml.replace(&address(S3), "alias"));

    for (world, old) in [(unicast, address(S3)), (aliased, "alias".into())] {
        world.power_off(S3);
        world.wait(60);

        follow(&world, S1, "`smartup remove -f FILE s3`");
        world.edit_config(|yaml| yaml.replace(&old, &address(SPARE)));
        assert_applies(&world, &REPLACED);
    }
}

#[test]
fn the_reset_of_a_replaced_host_keeps_the_node_of_its_namesake() {
    let world = cluster_without_power(S3);
    world.state().hosts[SPARE].name = "s3".into();
    for (host, other) in [(S3, SPARE), (SPARE, S3)] {
        world.state().hosts[host].address = address(other).parse().unwrap();
    }
    world.run(World::apply).unwrap();

    world.power_on(S3);
    follow(&world, S3, "`smartup reset --removed`");
    assert!(!world.disk(S3).exists(DATA));
    assert_healthy(&world, &REPLACED);
}

#[test]
fn a_dead_member_that_blocks_a_join_is_removed_manually() {
    let world = cluster_without_power(S3);
    world.fail(S1, Layer::Etcd, "remove");
    world.edit_config(|yaml| yaml.replace(&address(S3), &address(SPARE)));
    prune(&world, RunMode::Apply).unwrap_err();

    follow(
        &world,
        S1,
        &advice(&world.output(), "if the server is permanently lost"),
    );
    assert_applies(&world, &REPLACED);
}

#[test]
fn a_running_server_that_is_not_listed_is_removed_manually() {
    let world = World::cluster();
    unlist(&world, S3);
    hint(world.run(rotate), "remove the server from the cluster");
    hint(world.run(reset_cluster), "`smartup remove -f FILE HOST`");
    world.fail(S3, Layer::Transport, "connect");
    hint(prune(&world, RunMode::Apply), "`smartup remove -f FILE s3`");

    let output = world.run(async |w| remove(&w.hosts()?, "s3").await);
    world.wait(90);
    follow(&world, S3, &output.unwrap());
    is_removed(&world.state(), S3).unwrap();
    world.assert_safe();
}

#[test]
fn a_node_is_pruned_or_upgraded_after_the_deletion_of_its_unmanaged_pod() {
    let world = World::cluster();
    let path = "/api/v1/namespaces/default/pods/manual";
    let pod =
        json!({ "spec": { "nodeName": "a1", "containers": [] }, "status": { "phase": "Running" } });
    world.state().cluster_mut().objects.put(path, pod);

    let upgraded = world.fork();
    upgraded
        .workstation()
        .write_executable("k3s", integration_simulation::k3s_binary(NEXT_MINOR));
    hint(upgraded.run(upgrade), "delete these pods");
    upgraded.state().cluster_mut().objects.remove(path);
    upgraded.run(upgrade).unwrap();
    check_version(&upgraded.state(), NEXT_MINOR).unwrap();

    unlist(&world, A1);
    hint(prune(&world, RunMode::DryRun), "or delete them");

    world.state().cluster_mut().objects.remove(path);
    prune(&world, RunMode::Apply).unwrap();
    is_removed(&world.state(), A1).unwrap();
}

#[test]
fn a_local_volume_is_deleted_or_given_up() {
    let path = "/api/v1/persistentvolumes/orders";
    let term = json!({ "matchExpressions": [{ "key": "kubernetes.io/hostname", "operator": "In", "values": ["s3"] }] });
    let volume =
        json!({ "spec": { "nodeAffinity": { "required": { "nodeSelectorTerms": [term] } } } });

    for (force, remedy) in [(true, "--force"), (false, "delete the volumes")] {
        let world = World::cluster();
        world
            .state()
            .cluster_mut()
            .objects
            .put(path, volume.clone());
        hint(world.execute(S3, "smartup remove --local s3"), remedy);

        let mut options = REMOVAL_OPTIONS;
        options.force = force;
        if !force {
            world.state().cluster_mut().objects.remove(path);
        }
        let removal = world.run(async |w| {
            let hosts = w.hosts()?;
            let host = find_departing_host(&hosts, &address(S3)).await?;
            remove_host(&hosts, &host, options, &EventReporter::default()).await
        });
        removal.unwrap();
        is_removed(&world.state(), S3).unwrap();
    }
}

#[test]
fn a_renamed_server_leaves_under_its_original_name() {
    let world = World::cluster();
    world.disk(S3).remove(PINNED_NAME);
    rename(&world, S3);
    world.execute(S3, "hostnamectl set-hostname s3").unwrap();
    hint(
        world.execute(S3, "smartup remove --local s3"),
        "restart k3s",
    );

    world.execute(S3, "systemctl restart k3s-server").unwrap();
    world.wait(60);
    world.execute(S3, "smartup remove --local s3").unwrap();

    assert_eq!(world.state().cluster().members.len(), 2);
    world.assert_safe();
}

#[test]
fn another_server_deletes_the_node_of_a_server_that_has_left() {
    let world = World::cluster();
    world.fail(S3, Layer::Api, "DELETE /api/v1/nodes");
    let text = hint(
        world.execute(S3, "smartup remove --local s3"),
        "run `smartup remove",
    );

    follow(&world, S3, &text);
    is_removed(&world.state(), S3).unwrap();
}

#[test]
fn a_reset_that_costs_the_quorum_is_forced_or_covers_the_cluster() {
    let world = World::cluster();
    world.execute(S3, "systemctl stop k3s-server").unwrap();
    world.wait(60);
    let text = hint(world.execute(S1, "smartup reset --local"), "pass --force");
    advice(&text, "`smartup reset -f cluster.yaml`");

    let forced = world.fork();
    forced.execute(S1, "smartup reset --local --force").unwrap();
    assert!(!forced.disk(S1).exists(DATA));

    world.run(reset_cluster).unwrap();
    assert!(NODES.iter().all(|host| !world.disk(*host).exists(DATA)));
}

#[test]
fn an_adopted_cluster_is_reset_after_the_removal_of_added_servers() {
    let world = installed_server();
    world.run(adopt).unwrap();
    list_spare_server(&world);
    assert_applies(&world, &[S1, SPARE]);
    let text = hint(world.run(reset_cluster), "first run");

    follow(&world, S1, &text.replace("HOST", &address(SPARE)));
    world.run(reset_cluster).unwrap();
    assert!(world.state().has_quorum(0));
}

#[test]
fn a_reset_completes_the_failed_rollback_of_an_adoption() {
    let world = installed_server();
    world.fail(S1, Layer::Systemd, "daemon-reload");
    let text = hint(world.run(adopt), "To revert any remaining");

    follow(&world, S1, &text);
    assert!(!world.disk(S1).exists(PINNED_NAME));
    assert!(world.state().has_quorum(0));
}

#[test]
fn an_upgrade_continues_without_its_invalid_baseline() {
    let world = cluster_with(NEXT_MINOR);
    let path = "/api/v1/namespaces/kube-system/configmaps/smartup-upgrade-s2";
    let baseline = json!({ "metadata": { "labels": { "smartup/upgrade-baseline": "" } } });
    world.state().cluster_mut().objects.put(path, baseline);
    hint(
        world.run(upgrade),
        "`kubectl -n kube-system delete configmap smartup-upgrade-s2`",
    );

    world.state().cluster_mut().objects.remove(path);
    world.run(upgrade).unwrap();
    check_version(&world.state(), NEXT_MINOR).unwrap();
}

#[test]
fn a_server_that_a_restore_skipped_is_removed_or_reset() {
    let world = damaged_cluster(S1);
    world.power_off(S3);
    let output = world.run(async |w| {
        let restore = SnapshotRestore {
            snapshot: SNAPSHOT.into(),
            identity: None,
            without: vec![address(S3)],
            allow_other_cluster: false,
            confirmed: false,
            timeout: Duration::from_secs(60),
            progress: PROGRESS,
        };
        let changes = Box::pin(restore.run(&w.hosts()?, None)).await;
        changes.map(|changes| changes.join("\n"))
    });
    let output = output.unwrap();

    let lost = world.fork();
    follow_first(&lost, S1, &advice(&output, "If the host is permanently"));
    is_removed(&lost.state(), S3).unwrap();

    world.power_on(S3);
    follow_first(&world, S3, &advice(&output, "If the host comes back"));
    world.run(World::apply).unwrap();
    world.state().check_healthy(&NODES).unwrap();
}

#[test]
fn an_interrupted_restore_is_finished_before_an_apply() {
    let world = damaged_cluster(S1);
    world.interrupt_at(S2, Layer::Transport, "job rejoin");
    world.run(restore).unwrap_err();
    hint(
        world.run(World::apply),
        "the same `smartup snapshot restore`",
    );

    world.run(restore).unwrap();
    world.run(World::apply).unwrap();
    assert_restored(&world);
}

#[test]
fn a_restore_starts_after_an_unmanaged_node_is_stopped() {
    let world = damaged_cluster(S1);
    world.disk(A1).remove("/var/lib/smartup");
    hint(world.run(restore), "stop k3s on that host");

    world.execute(A1, "systemctl stop k3s-agent").unwrap();
    world.run(restore).unwrap();
    world.state().check_healthy(&[S1, S2, S3, A2]).unwrap();
}

#[test]
fn a_server_joins_again_as_a_witness() {
    let world = World::cluster();
    world.edit_config(|yaml| yaml.replace(".13, role: server", ".13, role: witness"));

    let text = hint(
        world.run(World::apply),
        "run `smartup remove --local NODE` on the host",
    );
    crate::diagnosis::follow(&world, S3, &text, "smartup remove");
    assert_applies(&world, &NODES);
}

#[test]
fn a_node_joins_again_with_another_name() {
    let world = World::cluster();
    world.edit_config(|yaml| yaml.replace(".14,", ".14, k3s: {config: {node-name: other}},"));
    hint(world.run(World::apply), "remove the node from the cluster");

    world
        .execute(S1, "smartup remove -f FILE 10.79.0.14")
        .unwrap();
    assert_applies(&world, &NODES);
    assert!(world.state().node("other").is_some());
}

#[test]
fn the_vrrp_mode_changes_while_keepalived_is_stopped() {
    let world = World::cluster();
    use_unicast(&world);
    let text = hint(world.run(World::apply), "run `systemctl stop");

    for server in [S1, S2, S3] {
        follow_first(&world, server, &text);
    }
    assert_applies(&world, &NODES);
}

#[test]
fn a_chosen_router_id_reaches_every_server_and_cannot_change() {
    let world = World::empty();
    world.edit_config(|yaml| yaml.replace("hosts:", "vrrp: {routerId: 51}\nhosts:"));
    assert_applies(&world, &NODES);

    world.edit_config(|yaml| yaml.replace("routerId: 51", "routerId: 52"));
    hint(world.run(World::apply), "keep the current value");

    for server in [S1, S2, S3] {
        let config = world.disk(server).read("/etc/keepalived/keepalived.conf");
        assert!(config.unwrap().contains("virtual_router_id 51\n"));
    }
}

#[test]
fn a_server_joins_after_the_removal_of_a_lost_unicast_peer() {
    let world = World::empty();
    use_unicast(&world);
    world.run(World::apply).unwrap();
    world.power_off(S3);
    world.wait(60);
    list_spare_server(&world);
    let text = hint(world.run(World::apply), "If 10.79.0.13 is permanently lost");

    follow(&world, S1, &text);
    advice(&text, "delete its entry");
    unlist(&world, S3);
    assert_applies(&world, &REPLACED);
}

#[test]
fn the_server_of_another_cluster_is_reused() {
    let world = World::empty();
    world.run(async |w| set_up(w, SPARE, |_| {}).await).unwrap();
    world.power_off(SPARE);
    world.run(World::apply).unwrap();
    world.power_on(SPARE);
    world.wait(60);
    list_spare_server(&world);

    follow(
        &world,
        SPARE,
        &hint(world.run(World::apply), "To reuse those"),
    );
    world.run(World::apply).unwrap();
    world
        .state()
        .check_healthy(&[S1, S2, S3, A1, A2, SPARE])
        .unwrap();
}

#[test]
fn one_of_two_unfinished_first_servers_is_reset() {
    let world = World::empty();
    for host in [S1, S2] {
        world.fail(host, Layer::Systemd, "start k3s-server");
        world
            .run(async |w| set_up(w, host, |_| {}).await)
            .unwrap_err();
    }

    follow(
        &world,
        S2,
        &hint(world.run(World::apply), "run `smartup reset"),
    );
    assert_applies(&world, &NODES);
}

#[test]
fn a_restore_moves_from_the_witness_to_a_server() {
    let world = damaged_cluster(S1);
    world.execute(S3, "smartup remove --local s3").unwrap();
    world.edit_config(|yaml| yaml.replace(".13, role: server", ".13, role: witness"));
    world.run(World::apply).unwrap();
    std::fs::copy(world.disk(S1).path(SNAPSHOT), world.disk(S3).path(SNAPSHOT)).unwrap();
    for server in [S1, S2, S3] {
        world.execute(server, "smartup snapshot stop").unwrap();
    }
    let restore_at = |host| world.run(async |w| restore_on(&w.local(host).await?, &[]).await);
    let text = hint(restore_at(S3), "Restore on a server");

    restore_at(S1).unwrap();
    for host in [S2, S3, A1, A2] {
        follow(&world, host, &text);
    }
    assert_restored(&world);
}
