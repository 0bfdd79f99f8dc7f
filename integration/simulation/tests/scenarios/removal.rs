//! `smartup remove`, `reset` and `apply --prune`, and the rejoin of a
//! reinstalled host.

use cluster::apply::setup::set_up_hosts;
use cluster::hosts::deployment::Goal;
use cluster::removal::cluster_reset::survey_for_reset;
use host::job::host::GetStatus;
use host::removal::reset::ResetMode;
use integration_simulation::{
    A1, A2, DATA, HostId, Layer, NAMES, NODES, PROGRESS, S1, S2, S3, SPARE, State, Sweep, World,
    remove,
};
use serde_json::json;
use system::{Error, ErrorKind, Result, RunMode};

use crate::diagnosis;
use crate::identity::{adopt, installed_server, single_server};

const SUSPEND: &str = "maintenance.virtuozzo.io/suspend";
const STOP: &str = "systemctl stop k3s-server";
const RESET: &str = "smartup reset --local";
const FORCED_RESET: &str = "smartup reset --local --force";

pub(crate) fn address(host: HostId) -> String {
    format!("10.79.0.{}", host + 11)
}

async fn remove_listed(world: &World, host: HostId) -> Result<()> {
    remove(&world.hosts()?, &address(host)).await.map(drop)
}

pub(crate) fn cluster_without_power(host: HostId) -> World {
    let world = World::cluster();
    world.power_off(host);
    world.wait(60);
    world
}

pub(crate) fn unlist(world: &World, host: HostId) {
    world.edit_config(|yaml| {
        yaml.split_inclusive('\n')
            .filter(|line| !line.contains(&address(host)))
            .collect()
    });
}

/// Checks that a host has left the cluster, and that a running host has no k3s data and no token.
pub(crate) fn is_removed(state: &State, host: HostId) -> Result<(), String> {
    if state.node(NAMES[host]).is_some() || state.cluster().members.iter().any(|m| m.host == host) {
        return Err("the Node or the etcd member remains".into());
    }

    let removed = &state.hosts[host];
    let leftover = [DATA, "/etc/k3s/k3s-server.env", "/etc/k3s/k3s-agent.env"]
        .into_iter()
        .find(|path| removed.disk.exists(path));
    if removed.powered && (removed.k3s.is_some() || leftover.is_some()) {
        return Err(format!("the host was not reset ({leftover:?})"));
    }

    let others: Vec<_> = NODES.into_iter().filter(|other| *other != host).collect();
    if others.iter().all(|other| state.hosts[*other].powered) {
        state.check_healthy(&others)?;
    }
    Ok(())
}

/// Executes the commands that `text` quotes: `remove` on the second server, and the others on `host`.
pub(crate) fn follow(world: &World, host: HostId, text: &str) {
    for command in text.split('`').skip(1).step_by(2) {
        let target = if command.starts_with("smartup remove") {
            S2
        } else {
            host
        };
        world.follow_hint(target, &Error::failed(text).hint(format!("`{command}`")));
    }
}

/// Runs `remove` like a user who follows the advice in its output.
async fn remove_and_clean_up(world: &World, host: HostId) -> Result<()> {
    let output = remove(&world.hosts()?, &address(host)).await?;
    if output.contains("did not reset") && world.state().hosts[host].powered {
        world.reset(host, ResetMode::Removed).await?;
    }
    Ok(())
}

fn sweep_removal(name: &str, world: &World, host: HostId, positions: usize) {
    Sweep::new(name, world, async |w| remove_and_clean_up(w, host).await)
        .goal(|state| is_removed(state, host))
        .may_delete(&[NAMES[host]])
        .run(positions);
}

#[test]
fn sweep_the_removal_of_the_first_server() {
    sweep_removal("remove the first server", &World::cluster(), S1, 50);
}

#[test]
fn sweep_the_removal_of_a_joined_server() {
    sweep_removal("remove a server", &World::cluster(), S3, 50);
}

#[test]
fn sweep_the_removal_of_an_agent_node() {
    sweep_removal("remove an agent node", &World::cluster(), A1, 30);
}

#[test]
fn sweep_the_removal_of_a_dead_server() {
    sweep_removal("remove a dead server", &cluster_without_power(S3), S3, 70);
}

#[test]
fn sweep_the_removal_of_a_server_while_another_is_down() {
    sweep_removal(
        "remove a server, one down",
        &cluster_without_power(S3),
        S2,
        90,
    );
}

#[test]
fn sweep_the_removal_of_an_agent_node_while_a_server_is_down() {
    sweep_removal(
        "remove an agent node, one down",
        &cluster_without_power(S1),
        A1,
        20,
    );
}

/// Returns a cluster in which k3s on the third server has also run under another node name.
fn cluster_with_a_stale_node() -> World {
    let world = World::cluster();
    let setting = "/etc/rancher/k3s/config.yaml.d/zzz-name.yaml";
    for name in ["renamed", "s3"] {
        world.wait(60);
        world
            .disk(S3)
            .write(setting, format!("node-name: {name}\n"));
        world.execute(S3, "systemctl restart k3s-server").unwrap();
    }

    assert!(world.state().node("renamed").is_some());
    world
}

#[test]
fn sweep_the_removal_of_a_stale_node() {
    let world = cluster_with_a_stale_node();
    world.wait(60);

    Sweep::new("remove a stale Node", &world, async |w| {
        remove(&w.local(S1).await?, "renamed").await.map(drop)
    })
    .goal(|state| state.check_healthy(&NODES))
    .may_delete(&["renamed"])
    .run(40);
}

#[test]
fn a_stale_node_that_is_still_ready_takes_no_member_with_it() {
    let world = cluster_with_a_stale_node();
    let members = world.state().cluster().members.clone();

    let output = world
        .run(async |w| remove(&w.local(S1).await?, "renamed").await)
        .unwrap();
    follow(&world, S3, &output);

    assert_eq!(world.state().cluster().members, members);
    world.state().check_healthy(&NODES).unwrap();
}

#[test]
fn the_hint_for_a_shared_member_removes_only_the_stale_node() {
    let world = cluster_with_a_stale_node();
    world.wait(60);
    let members = world.state().cluster().members.clone();

    let refusal = world.execute(S1, "smartup remove --local s3").unwrap_err();
    world.follow_hint(S1, &refusal);

    assert_eq!(world.state().cluster().members, members);
    world.state().check_healthy(&NODES).unwrap();
}

#[test]
fn a_stale_node_is_removed_from_the_workstation() {
    let world = cluster_with_a_stale_node();
    let members = world.state().cluster().members.clone();

    let output = world.run(async |w| remove(&w.hosts()?, "renamed").await);
    follow(&world, S3, &output.unwrap());

    assert_eq!(world.state().cluster().members, members);
    world.state().check_healthy(&NODES).unwrap();
}

#[test]
fn the_advice_after_a_local_removal_completes_the_removal() {
    for host in [S1, S3, A1] {
        let world = World::cluster();
        let output = world
            .run(async |w| remove(&w.local(S2).await?, NAMES[host]).await)
            .unwrap();

        // The k3s of a removed server restarts and joins etcd again.
        world.wait(90);
        follow(&world, host, &output);

        is_removed(&world.state(), host).unwrap();
        world.assert_safe();
    }
}

#[test]
fn a_server_removes_itself_only_by_its_node_name() {
    let world = World::cluster();

    let by_address = format!("smartup remove --local {}", address(S3));
    let refusal = world.execute(S3, &by_address).unwrap_err();
    assert!(world.state().node("s3").is_some());
    world.follow_hint(S3, &refusal);

    is_removed(&world.state(), S3).unwrap();
    world.assert_safe();
}

#[test]
fn the_hints_of_a_host_that_cannot_remove_itself_work() {
    for (host, preparation, command) in [
        (A1, "smartup status", "smartup remove --local a1"),
        (S1, "systemctl stop k3s-server", "smartup remove --local s1"),
    ] {
        let world = World::cluster();
        world.execute(host, preparation).unwrap();
        world.wait(60);

        let refusal = world.execute(host, command).unwrap_err();
        follow(&world, host, &refusal.hint.unwrap());

        is_removed(&world.state(), host).unwrap();
        world.assert_safe();
    }
}

#[test]
fn the_hint_after_an_interrupted_leave_completes_the_removal() {
    for (layer, change) in [
        (Layer::Systemd, "stop k3s-server"),
        (Layer::Api, "DELETE /api/v1/nodes"),
    ] {
        let world = World::cluster();
        world.interrupt_at(S3, layer, change);
        world.execute(S3, "smartup remove --local s3").unwrap_err();
        world.wait(90);

        if let Err(error) = world.execute(S3, "smartup remove --local s3") {
            follow(&world, S3, &error.hint.unwrap());
        }
        is_removed(&world.state(), S3).unwrap();
    }
}

#[test]
fn the_hint_for_an_agent_node_without_a_node_object_works() {
    let world = World::cluster();
    world.execute(S1, "kubectl delete node a1").unwrap();

    let refusal = world.run(async |w| remove_listed(w, A1).await).unwrap_err();
    world.follow_hint(A1, &refusal);
    is_removed(&world.state(), A1).unwrap();
}

#[test]
fn an_unlisted_node_stays_without_a_confirmed_prune() {
    let world = World::cluster();
    unlist(&world, A1);

    world.run(World::apply).unwrap();
    world.state().check_healthy(&NODES).unwrap();

    world.decline_prompts();
    let goal = Goal::Cluster { prune: true };
    world
        .run(async |w| w.deploy(goal, RunMode::Apply).await)
        .unwrap_err();
    world.state().check_healthy(&NODES).unwrap();
}

#[test]
fn the_hint_for_too_many_pruned_nodes_works() {
    let world = World::cluster();
    unlist(&world, A1);
    unlist(&world, A2);

    let pruning = world.run(async |w| {
        w.deploy(Goal::Cluster { prune: true }, RunMode::Apply)
            .await
    });
    let hint = pruning.unwrap_err().hint.unwrap();
    for name in ["a1", "a2"] {
        follow(&world, S1, &hint.replace("NODE", name));
    }

    world.state().check_healthy(&[S1, S2, S3]).unwrap();
}

#[test]
fn a_removal_lists_the_storage_that_remains_on_the_host() {
    let world = World::cluster();
    let storage = format!("{DATA}/storage");

    for host in [A1, S3] {
        let table = format!("2 1 8:2 / {storage} rw - ext4 /dev/sdb rw\n");
        world.disk(host).write("/proc/self/mountinfo", table);

        let output = world
            .run(async |w| remove(&w.hosts()?, &address(host)).await)
            .unwrap();
        assert!(output.contains(&storage), "{output}");
    }
}

#[test]
fn a_dry_run_lists_each_change_once_and_changes_nothing() {
    let world = World::cluster();
    world.execute(S1, "systemctl stop k3s-server").unwrap();
    world.wait(60);

    for (world, host, members) in [(&world, S1, 1), (&world, A1, 0), (&World::cluster(), S3, 1)] {
        let changes = world.changes_of(async |w| {
            let output = remove(&w.hosts_in(RunMode::DryRun)?, &address(host)).await?;
            let counts = ["remove etcd member", "delete node", "revert k3s pods"]
                .map(|text| output.matches(text).count());
            assert_eq!(counts, [members, 1, 1], "{output}");
            Ok(())
        });
        assert_eq!(changes, [""; 0]);
    }
}

#[test]
fn a_running_or_dead_server_is_replaced() {
    let prune = async |w: &World, mode| w.deploy(Goal::Cluster { prune: true }, mode).await;

    for world in [World::cluster(), cluster_without_power(S3)] {
        world.edit_config(|yaml| yaml.replace(&address(S3), &address(SPARE)));
        world.assert_changes_nothing(async |w| prune(w, RunMode::DryRun).await);
        assert!(world.state().node("s4").is_none());

        world.run(async |w| prune(w, RunMode::Apply).await).unwrap();
        assert!(world.state().node("s3").is_none());
        world
            .state()
            .check_healthy(&[S1, S2, SPARE, A1, A2])
            .unwrap();
        world.assert_safe();
    }
}

/// Gives the Node of `host` a label, a taint and a cordon, and reinstalls the host.
fn reinstall_with_attributes(world: &World, host: HostId) {
    world.state().cluster_mut().objects.change(&format!("/api/v1/nodes/{}", NAMES[host]), |node| {
        node["metadata"]["labels"][SUSPEND] = json!("true");
        node["spec"] = json!({ "unschedulable": true, "taints": [{ "key": "database", "effect": "NoSchedule" }] });
    });
    world.reinstall(host);
    world.wait(60);
}

fn has_rejoined(state: &State, host: HostId) -> Result<(), String> {
    let node = state.node(NAMES[host]).ok_or("the Node is missing")?;
    if node["metadata"]["labels"][SUSPEND] != "true"
        || node["spec"]["unschedulable"] != true
        || node["spec"]["taints"][0]["key"] != "database"
    {
        return Err("the Node lost an attribute".into());
    }

    let mut uncordoned = state.clone();
    uncordoned
        .cluster_mut()
        .objects
        .change(&format!("/api/v1/nodes/{}", NAMES[host]), |node| {
            node["spec"] = json!({});
        });
    uncordoned.check_healthy(&NODES)
}

fn sweep_rejoin(name: &str, world: &World, host: HostId, positions: usize) {
    reinstall_with_attributes(world, host);
    Sweep::new(name, world, World::apply)
        .goal(|state| has_rejoined(state, host))
        .may_delete(&[&format!("member {}", NAMES[host])])
        .run(positions);
}

#[test]
fn sweep_the_rejoin_of_the_first_server() {
    sweep_rejoin("rejoin a server", &World::cluster(), S1, 15);
}

#[test]
fn sweep_the_rejoin_of_an_agent_node() {
    sweep_rejoin("rejoin an agent node", &World::cluster(), A1, 5);
}

#[test]
fn sweep_the_rejoin_of_a_server_while_another_is_down() {
    sweep_rejoin(
        "rejoin a server, one down",
        &cluster_without_power(S3),
        S2,
        5,
    );
}

#[test]
fn sweep_the_rejoin_of_an_agent_node_while_a_server_is_down() {
    let world = cluster_without_power(S1);
    sweep_rejoin("rejoin an agent node, one down", &world, A1, 5);
}

#[test]
fn a_server_rejoins_alone_before_the_other_servers_change() {
    let world = World::cluster();
    reinstall_with_attributes(&world, S1);
    world.edit_config(|yaml| {
        yaml.replace("k3s:\n", "k3s:\n  config: {kubelet-arg: [max-pods=50]}\n")
    });

    let refusal = world.run(World::apply).unwrap_err();
    assert!(refusal.hint.unwrap().contains("--only HOST"));
    let only =
        async |w: &World| set_up_hosts(&w.deployment(Goal::Hosts)?, &[address(S1)], PROGRESS).await;
    world.run(only).unwrap();

    world.run(World::apply).unwrap();
    has_rejoined(&world.state(), S1).unwrap();
    world.assert_safe();
}

#[test]
fn the_prompt_of_a_rejoin_lists_the_local_volumes() {
    let world = World::cluster();
    let term = json!({ "matchExpressions": [{ "key": "kubernetes.io/hostname", "operator": "In", "values": ["a1"] }] });
    let volume =
        json!({ "spec": { "nodeAffinity": { "required": { "nodeSelectorTerms": [term] } } } });
    world
        .state()
        .cluster_mut()
        .objects
        .put("/api/v1/persistentvolumes/orders", volume);
    world.reinstall(A1);

    world.decline_prompts();
    world.run(World::apply).unwrap_err();
    assert!(
        world.output().contains("can start empty: orders"),
        "{}",
        world.output()
    );
}

#[test]
fn a_server_that_rejoins_as_an_agent_node_loses_its_role_labels() {
    let world = World::cluster();
    world.reinstall(S3);
    world.edit_config(|yaml| yaml.replace(".13, role: server", ".13, role: agent"));

    world.run(World::apply).unwrap();
    let state = world.state();
    state.check_healthy(&NODES).unwrap();
    assert!(!state.node("s3").unwrap().to_string().contains("node-role"));
}

#[test]
fn an_agent_node_that_is_listed_by_address_is_reset_when_removed_by_name() {
    let world = cluster_without_power(A1);

    world
        .run(async |w| remove(&w.hosts()?, NAMES[A2]).await.map(drop))
        .unwrap();

    is_removed(&world.state(), A2).unwrap();
}

#[test]
fn the_hint_for_a_known_name_at_another_address_works() {
    let world = cluster_without_power(A2);
    world.state().hosts[SPARE].name = "a2".into();
    world.edit_config(|yaml| yaml.replace(&address(A2), &address(SPARE)));

    let hint = world.run(World::apply).unwrap_err().hint.unwrap();
    follow(&world, SPARE, hint.split_once("Otherwise").unwrap().0);

    world.run(World::apply).unwrap();
    world
        .state()
        .check_healthy(&[S1, S2, S3, A1, SPARE])
        .unwrap();
}

#[test]
fn a_cluster_reset_is_refused_if_an_unlisted_server_may_be_running() {
    let world = World::cluster();
    unlist(&world, S3);
    let refusal = |layers: &[Layer]| {
        for layer in layers {
            world.fail(S1, *layer, "");
        }
        let error = world
            .run(async |w| survey_for_reset(&w.hosts()?).await.map(drop))
            .unwrap_err();
        assert_eq!(error.kind, ErrorKind::Refused, "{error}");
        error
    };

    refusal(&[Layer::Transport]);
    unlist(&world, S2);
    refusal(&[Layer::Api]);

    world.follow_hint(S1, &refusal(&[Layer::Api, Layer::Etcd]));
    assert!(!world.disk(S1).exists(DATA));
}

#[test]
fn a_cluster_reset_is_refused_if_an_unreachable_server_may_be_adopted() {
    let survey = |world: &World| world.run(async |w| survey_for_reset(&w.hosts()?).await.map(drop));
    survey(&cluster_without_power(S3)).unwrap();

    let world = cluster_without_power(S1);
    assert_eq!(survey(&world).unwrap_err().kind, ErrorKind::Refused);
    unlist(&world, S1);
    survey(&world).unwrap();
}

#[test]
fn a_reset_checks_the_quorum_without_a_membership_record() {
    let world = cluster_without_power(S3);
    world.disk(S2).remove("/var/lib/smartup/membership.json");

    let error = world.execute(S2, "smartup reset --local").unwrap_err();
    assert!(error.message.contains("would lose quorum"), "{error}");
}

#[test]
fn the_hint_for_the_reset_of_a_stuck_server_works() {
    let world = World::cluster();
    world.fail(S3, Layer::Etcd, "list");

    let hint = world.execute(S3, RESET).unwrap_err().hint.unwrap();
    assert!(hint.contains(FORCED_RESET) && !hint.contains("already down"));

    world.execute(S3, FORCED_RESET).unwrap();
    assert!(!world.disk(S3).exists(DATA));
}

/// After the permanent loss of a majority, only a restore recovers a cluster ("Disaster recovery" in
/// the documentation of etcd 3.6).
#[test]
fn the_reset_of_a_stopped_member_requires_force() {
    for server in [S1, S2] {
        let world = cluster_without_power(S3);
        world.execute(server, STOP).unwrap();

        let error = world.execute(server, RESET).unwrap_err();
        assert_eq!(error.kind, ErrorKind::Refused);
        assert!(error.hint.unwrap().contains("--force"));
        assert!(world.state().stored_member(server).is_some());

        world.execute(server, FORCED_RESET).unwrap();
        assert!(!world.disk(server).exists(DATA));
    }
}

#[test]
fn the_reset_of_the_last_running_member_requires_force() {
    let world = cluster_without_power(S3);
    world.execute(S2, STOP).unwrap();
    world.wait(60);

    assert_eq!(
        world.execute(S1, RESET).unwrap_err().kind,
        ErrorKind::Refused
    );
    assert!(world.state().stored_member(S1).is_some());
}

#[test]
fn the_hints_for_the_reset_of_a_stopped_member_work() {
    let started = World::cluster();
    started.execute(S3, STOP).unwrap();
    started.wait(60);
    let hint = started.execute(S3, RESET).unwrap_err().hint.unwrap();

    let removed = started.fork();
    removed.execute(S1, "smartup remove --local s3").unwrap();
    diagnosis::follow(&removed, S3, &hint, "smartup reset --local --removed");
    assert!(!removed.disk(S3).exists(DATA));

    diagnosis::follow(&started, S3, &hint, "systemctl start");
    started.execute(S3, RESET).unwrap();
    assert!(!started.disk(S3).exists(DATA));
}

#[test]
fn the_reset_of_a_stopped_sole_server_requires_force_only_if_its_members_are_unknown() {
    let world = single_server();
    world.run(World::apply).unwrap();
    world.execute(S1, STOP).unwrap();

    let database = format!("{DATA}/server/db/etcd/member/snap/db");
    let (empty, missing) = (world.fork(), world.fork());
    empty.disk(S1).write(&database, "");
    missing.disk(S1).remove(&database);
    for damaged in [empty, missing] {
        let error = damaged.execute(S1, RESET).unwrap_err();
        assert_eq!(error.kind, ErrorKind::Refused);
    }

    world.execute(S1, RESET).unwrap();
    assert!(!world.disk(S1).exists(DATA));
}

#[test]
fn the_reset_of_a_stopped_agent_node_requires_no_force() {
    let world = World::cluster();
    world.execute(A1, "systemctl stop k3s-agent").unwrap();

    world.execute(A1, RESET).unwrap();
    assert!(!world.disk(A1).exists(DATA));
}

#[test]
fn a_reset_with_an_incomplete_journal_record_changes_nothing() {
    let world = World::cluster();
    let disk = world.disk(A1);
    let journal = disk
        .list("/var/lib/smartup")
        .into_iter()
        .find(|path| path.to_string_lossy().contains("journal"))
        .unwrap();
    disk.write(
        &journal,
        disk.read(&journal)
            .unwrap()
            .replace("\"kubelet\":", "\"renamed\":"),
    );

    let error = world.execute(A1, "smartup reset --local").unwrap_err();
    assert!(error.chain().contains("missing field `kubelet`"), "{error}");
    world.state().check_healthy(&NODES).unwrap();
}

#[test]
fn a_reset_fails_until_the_pods_and_the_iptables_rules_are_gone() {
    let world = World::cluster();
    let disk = world.disk(A1);
    disk.write("/proc/70/stat", "70 (shim) D 1");
    disk.write("/proc/70/cmdline", "containerd-shim\0/run/k3s/containerd");
    disk.write_executable("/usr/sbin/iptables-save", "cannot acquire the lock");
    let bundled = format!("{DATA}/data/current/bin/aux/iptables-save");
    disk.write_executable(&bundled, "the bundled command failed");

    for (cause, obstacle) in [
        ("process 70", "/proc/70"),
        ("the bundled command", bundled.as_str()),
        ("the lock", "/usr/sbin/iptables-save"),
    ] {
        let error = world.run(reset_agent).unwrap_err();
        assert!(error.chain().contains(cause), "{error}");
        assert!(disk.exists(DATA));
        disk.remove(obstacle);
    }

    world.run(reset_agent).unwrap();
    assert!(!disk.exists(DATA));
}

async fn reset_agent(world: &World) -> Result<()> {
    world.reset(A1, ResetMode::KeepQuorum).await
}

fn mount_nfs(world: &World, host: HostId, mounts: &[&str]) {
    let lines: Vec<String> = mounts
        .iter()
        .map(|mount| format!("2 1 0:50 / {mount} rw - nfs4 nas:/export rw"))
        .collect();
    world
        .disk(host)
        .write("/proc/self/mountinfo", lines.join("\n"));
}

#[test]
fn a_reset_changes_nothing_while_the_storage_of_k3s_does_not_respond() {
    for name in ["agent", "agent/images"] {
        let world = World::cluster();
        let directory = format!("{DATA}/{name}");
        mount_nfs(&world, A1, &[directory.as_str()]);

        let query = format!("stat --file-system {directory}");
        world.fail(A1, Layer::Command, &query);
        let error = world.run(reset_agent).unwrap_err();

        assert_eq!(error.kind, ErrorKind::Refused, "{error}");
        assert!(error.chain().contains(&directory), "{error}");
        world.state().check_healthy(&NODES).unwrap();
    }
}

#[test]
fn a_reset_unmounts_only_pod_volumes_and_keeps_the_files_at_other_mounts() {
    let world = World::cluster();
    let (storage, volume) = (format!("{DATA}/storage"), "/var/lib/kubelet/pods/1/nfs");
    let (file, nested) = (format!("{storage}/file"), format!("{volume}/nested"));
    world.disk(A1).write(&file, "");
    world.disk(A1).write(&nested, "");
    mount_nfs(&world, A1, &[storage.as_str(), nested.as_str(), volume]);

    // The volume is still mounted after the command has failed.
    world.fail(A1, Layer::Command, "umount");
    assert!(world.run(reset_agent).is_err());
    assert!(world.disk(A1).exists(&nested));

    let changes = world.changes_of(reset_agent);
    let unmounted: Vec<&str> = changes
        .iter()
        .filter_map(|change| change.split_once("umount -lci ")?.1.split(' ').next())
        .collect();
    assert_eq!(unmounted, [volume, nested.as_str()]);
    assert!(world.disk(A1).exists(&file));
    assert!(!world.disk(A1).exists(format!("{DATA}/agent")));
}

#[test]
fn a_reset_deletes_a_local_volume_only_if_forced() {
    let world = World::cluster();
    let volume = format!("{DATA}/storage/pvc-1_shop_orders");
    let file = format!("{volume}/table");
    world.disk(A1).write(&file, "rows");

    let error = world.execute(A1, RESET).unwrap_err();
    assert_eq!(error.kind, ErrorKind::Refused);
    assert!(error.message.contains(&volume), "{}", error.message);
    assert!(error.hint.unwrap().contains(FORCED_RESET));
    assert!(world.disk(A1).exists(&file));

    let migrated = world.fork();
    migrated.disk(A1).remove(&volume);
    migrated.execute(A1, RESET).unwrap();

    world.execute(A1, FORCED_RESET).unwrap();
    assert!(!world.disk(A1).exists(&file));
}

#[test]
fn a_reset_never_discards_the_backup_of_a_binary() {
    let binary = k3s::paths::DEFAULT_BINARY;
    let original = integration_simulation::k3s_binary("v1.35.0+k3s1");
    let replaced = World::cluster();
    replaced.reinstall(A1);
    replaced.disk(A1).write_executable(binary, &original);
    replaced.run(World::apply).unwrap();

    let deleted = replaced.fork();
    deleted.disk(A1).remove(binary);
    replaced.disk(A1).write_executable(binary, "another binary");

    for (world, suffix) in [(deleted, ""), (replaced, ".before-smartup")] {
        world.execute(A1, "smartup reset --local").unwrap();
        assert_eq!(
            world.disk(A1).read(format!("{binary}{suffix}")).unwrap(),
            original
        );
    }
}

#[test]
fn the_status_arrives_with_its_known_and_unknown_parts() {
    let reports = cluster_without_power(S3).run(async |w| {
        let hosts = w.hosts()?;
        hosts
            .require_all([S1, A1].map(|host| &hosts.cluster.hosts[host]), &GetStatus)
            .await
    });

    let reports = json!(reports.unwrap());
    assert_eq!(reports[0]["api"]["reachable"], true);
    assert!(reports[0]["etcd"].is_array() && reports[1]["etcd"]["unknown"].is_string());
}

#[test]
fn the_status_of_the_cluster_comes_from_a_running_server() {
    let world = World::cluster();
    world.execute(S1, "systemctl stop k3s-server").unwrap();

    let reports = world.run(async |w| {
        let hosts = w.hosts()?;
        hosts
            .require_all([S1, S2].map(|host| &hosts.cluster.hosts[host]), &GetStatus)
            .await
    });

    let reports = reports.unwrap();
    assert!(reports[1].view_rank() < reports[0].view_rank());
}

#[test]
fn a_stopped_server_is_pruned_before_a_new_server_joins() {
    let world = World::cluster();
    world.execute(S3, "systemctl stop k3s-server").unwrap();
    world.wait(60);
    world.edit_config(|yaml| yaml.replace(&address(S3), &address(SPARE)));

    let goal = Goal::Cluster { prune: true };
    world
        .run(async |w| w.deploy(goal, RunMode::Apply).await)
        .unwrap();

    world
        .state()
        .check_healthy(&[S1, S2, SPARE, A1, A2])
        .unwrap();
    assert!(!world.disk(S3).exists(DATA));
    world.assert_safe();
}

#[test]
fn the_only_server_is_replaced_with_unicast_vrrp() {
    let world = single_server();
    world.edit_config(|yaml| yaml.replace("hosts:", "vrrp: {unicast: true}\nhosts:"));
    world.run(World::apply).unwrap();

    world.edit_config(|yaml| format!("{yaml}  - {{host: {}, role: server}}\n", address(S2)));
    world.run(World::apply).unwrap();
    world.run(async |w| remove_listed(w, S1).await).unwrap();
    unlist(&world, S1);
    world.run(World::apply).unwrap();
    world.wait(30);

    world.state().check_healthy(&[S2]).unwrap();
    assert!(!world.disk(S1).exists(DATA));
}

#[test]
fn a_removed_adopted_server_stays_stopped_and_loses_its_token() {
    let world = installed_server();
    world.run(adopt).unwrap();
    world.edit_config(|yaml| format!("{yaml}  - {{host: {}, role: server}}\n", address(S2)));
    world.run(World::apply).unwrap();

    world.run(async |w| remove_listed(w, S1).await).unwrap();
    world.power_off(S1);
    world.power_on(S1);
    world.wait(60);

    let disk = world.disk(S1);
    let unit = disk.read("/etc/systemd/system/k3s.service").unwrap();
    assert!(!unit.contains("s3cret") && !disk.exists(format!("{DATA}/server/token")));
    assert!(world.state().hosts[S1].k3s.is_none());
    world.state().check_healthy(&[S2]).unwrap();
}
