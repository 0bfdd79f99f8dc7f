//! A configuration change goes to one node first, stops at a failure, and is rolled back.

use std::path::Path;

use cluster::secrets::token_rotation::rotate_tokens;
use config::K3sConfig;
use integration_simulation::{
    A1, A2, HostId, Layer, NAMES, NODES, S1, S2, S3, State, Sweep, World,
};
use system::{ErrorReason, Result};

use crate::identity::init_with;

const TYPO: &str = "k3s: {config: {kubelet-arg: [max-podz=50]}}";
const VALID: &str = "k3s: {config: {kubelet-arg: [max-pods=50]}}";
const RESTORED: &str = "the previous files were restored";
const CHECKPOINT: &str = "/var/lib/smartup/checkpoint.json";

fn cluster_with(role: &str, settings: &str) -> World {
    let world = World::cluster();
    world.edit_config(|yaml| format!("{yaml}roles:\n  {role}: {{{settings}}}\n"));
    world
}

/// Returns a cluster in which a killed run has left a1 in a crash loop.
fn interrupted_with_a_typo() -> World {
    let world = cluster_with("agent", TYPO);
    world.interrupt_at(A1, Layer::Command, "journalctl");
    world.run(World::apply).unwrap_err();

    world.wait(60);
    assert!(!world.state().is_unit_active(A1, "k3s-agent.service"));
    world
}

/// Returns the nodes that no longer run the k3s process of the initial cluster.
fn restarted(world: &World) -> Vec<HostId> {
    let initial = World::cluster();
    let started = |world: &World, host: HostId| {
        world.state().hosts[host]
            .k3s
            .as_ref()
            .map(|k3s| k3s.started)
    };
    NODES
        .into_iter()
        .filter(|host| started(world, *host) != started(&initial, *host))
        .collect()
}

fn is_rolled_back(state: &State) -> Result<(), String> {
    for host in NODES {
        let disk = &state.hosts[host].disk;
        let drop_ins = disk.list("/etc/rancher/k3s/config.yaml.d");
        let has_typo = drop_ins
            .iter()
            .filter_map(|path| disk.read(path))
            .any(|text| text.contains("max-podz"));
        if has_typo || disk.exists(CHECKPOINT) {
            return Err(format!("{} keeps the failed change", NAMES[host]));
        }
    }
    state.check_healthy(&NODES)
}

/// Runs `apply`, which must fail. Succeeds if the run reports a rollback.
async fn apply_and_roll_back(world: &World) -> Result<()> {
    match world.apply().await {
        Ok(()) => panic!("the faulty configuration was accepted"),
        Err(error) if error.chain().contains(RESTORED) => Ok(()),
        Err(error) => Err(error),
    }
}

fn assert_rolls_back(world: &World) {
    world.run(apply_and_roll_back).unwrap();
    is_rolled_back(&world.state()).unwrap();
    world.assert_safe();
}

#[test]
fn a_wrong_setting_reaches_only_one_agent_node() {
    let world = cluster_with("agent", TYPO);

    for _ in 0..2 {
        assert_rolls_back(&world);
        assert_eq!(restarted(&world), [A1]);
    }

    world.edit_config(|yaml| yaml.replace(TYPO, VALID));
    world.run(World::apply).unwrap();
    assert_eq!(restarted(&world), [A1, A2]);
}

#[test]
fn a_wrong_setting_for_all_hosts_reaches_only_one_server() {
    let world = cluster_with("agent", TYPO);
    world.edit_config(|yaml| format!("{yaml}  server: {{{TYPO}}}\n"));

    for _ in 0..2 {
        assert_rolls_back(&world);
        assert!(matches!(restarted(&world)[..], [S1 | S2 | S3]));
    }
}

#[test]
fn a_rollback_restores_the_last_working_variables_and_files() {
    let files = "files: [{path: /etc/first, source: ./text, owner: '0:0'}]";
    let world = cluster_with("agent", &format!("{VALID}, env: {{STAGE: first}}, {files}"));
    world.workstation().write("text", "content");
    world.run(World::apply).unwrap();
    let working = world.workstation().read("cluster.yaml").unwrap();

    world.edit_config(|yaml| yaml.replace(VALID, TYPO).replace("first", "second"));
    assert_rolls_back(&world);

    assert!(world.disk(A1).exists("/etc/first") && !world.disk(A1).exists("/etc/second"));
    world.edit_config(|_| working);
    let mut changes = world.changes_of(World::apply);
    changes.retain(|change| change.starts_with("a1"));
    assert_eq!(changes, [""; 0]);

    world.execute(A1, "smartup reset --local --force").unwrap();
    assert!(!world.disk(A1).exists("/etc/first") && !world.disk(A1).exists("/etc/second"));
}

#[test]
fn init_rolls_back_a_single_server() {
    let world = World::empty();
    let init = |config| world.run(async |w| init_with(w, config).await);
    init(K3sConfig::default()).unwrap();
    let mut typo = K3sConfig::default();
    typo.append("kubelet-arg", &["max-podz=50".to_owned()]);

    let error = init(typo).unwrap_err();

    assert!(error.is(ErrorReason::RolledBack), "{}", error.chain());
    world.state().check_healthy(&[S1]).unwrap();
}

#[test]
fn a_single_server_that_hangs_is_rolled_back() {
    let world = World::empty();
    let init = |config| world.run(async |w| init_with(w, config).await);
    init(K3sConfig::default()).unwrap();
    world.state().hanging_setting = Some("max-pods=50");
    let mut config = K3sConfig::default();
    config.append("kubelet-arg", &["max-pods=50".to_owned()]);

    let error = init(config).unwrap_err();

    assert!(error.chain().contains(RESTORED), "{}", error.chain());
    world.state().check_healthy(&[S1]).unwrap();
}

#[test]
fn a_node_that_stays_unhealthy_after_a_rollback_is_marked_as_rolled_back() {
    let world = World::empty();
    let init = |config| world.run(async |w| init_with(w, config).await);
    init(K3sConfig::default()).unwrap();
    let mut valid = K3sConfig::default();
    valid.append("kubelet-arg", &["max-pods=50".to_owned()]);
    let lease = "GET /apis/coordination.k8s.io/v1/namespaces/kube-node-lease";
    world.fail(S1, Layer::Api, lease);

    let error = init(valid).unwrap_err();

    let message = error.chain();
    assert!(message.contains("the rollback also failed"), "{message}");
    assert!(error.is(ErrorReason::RolledBack));
}

#[test]
fn a_resumed_rollback_takes_the_lease_before_the_restart() {
    let world = World::empty();
    let mut config = K3sConfig::default();
    world
        .run(async |w| init_with(w, config.clone()).await)
        .unwrap();
    config.append("kubelet-arg", &["max-pods=50".to_owned()]);
    let init = async |w: &World| init_with(w, config.clone()).await;

    // A run that is killed during its final checks leaves only the checkpoint.
    world.interrupt_at(S1, Layer::Systemd, "restart");
    world.run(init).unwrap_err();
    let checkpoint = world.disk(S1).read(CHECKPOINT).unwrap();
    world.run(init).unwrap();
    world.disk(S1).write(CHECKPOINT, checkpoint);

    world.fail(S1, Layer::Api, "GET /api/v1/nodes/s1");
    let changes = world.changes_of(async |w| {
        init(w).await.unwrap_err();
        Ok(())
    });

    let first = |text| {
        changes
            .iter()
            .position(|change| change.contains(text))
            .expect(text)
    };
    assert!(first("/leases") < first("restart k3s"), "{changes:?}");
}

#[test]
fn a_failure_before_the_restart_restarts_nothing() {
    let world = cluster_with("agent", &format!("{TYPO}, env: {{STAGE: first}}"));
    world.fail(A1, Layer::File, "write /etc/systemd/system");

    assert_rolls_back(&world);

    assert!(restarted(&world).is_empty());
}

#[test]
fn the_next_run_rolls_back_the_interrupted_node_first() {
    let world = interrupted_with_a_typo();
    world.power_off(A1);
    world.power_on(A1);
    let a1 = "  - {host: 10.79.0.14, role: agent}\n";
    world.edit_config(|yaml| {
        yaml.replace(a1, "")
            .replace("roles:", &format!("{a1}roles:"))
    });

    assert_rolls_back(&world);

    assert_eq!(restarted(&world), [A1]);
}

#[test]
fn a_second_wrong_setting_does_not_replace_the_saved_files() {
    let world = interrupted_with_a_typo();
    world.edit_config(|yaml| yaml.replace("max-podz=50", "max-podz=60"));

    assert_rolls_back(&world);
}

#[test]
fn a_rollback_keeps_a_token_that_was_rotated_after_an_interruption() {
    let env = "/etc/k3s/k3s-agent.env";
    let world = cluster_with("agent", VALID);
    let disk = world.disk(A1);
    disk.write_executable(env, disk.read(env).unwrap());
    world.interrupt_at(A1, Layer::Systemd, "restart");
    world.run(World::apply).unwrap_err();
    assert!(disk.read(CHECKPOINT).unwrap().contains(env));

    let before = disk.read(env);
    world
        .run(async |w| rotate_tokens(&w.hosts()?, None).await.map(drop))
        .unwrap();
    let rotated = disk.read(env);
    assert_ne!(rotated, before);

    world.edit_config(|yaml| yaml.replace(VALID, TYPO));
    assert_rolls_back(&world);
    assert_eq!(disk.read(env), rotated);
}

#[test]
fn the_hint_for_a_corrupt_checkpoint_works() {
    let world = interrupted_with_a_typo();
    world.disk(A1).write(CHECKPOINT, "{}");
    world.edit_config(|yaml| yaml.replace(TYPO, VALID));

    world.follow_hint(A1, &world.run(World::apply).unwrap_err());

    world.run(World::apply).unwrap();
    world.state().check_healthy(&NODES).unwrap();
}

#[test]
fn a_reset_restores_a_replaced_symbolic_link() {
    let world = World::empty();
    world.disk(A1).write("/etc/sysctl.d/shared", "");
    let link = world.disk(A1).path("/etc/sysctl.d/90-smartup.conf");
    std::os::unix::fs::symlink("shared", &link).unwrap();
    world.run(World::apply).unwrap();
    assert!(!link.is_symlink());

    world.execute(A1, "smartup reset --local --force").unwrap();

    assert_eq!(link.read_link().unwrap(), Path::new("shared"));
}

#[test]
fn sweep_agent_rollback() {
    let world = cluster_with("agent", TYPO);
    Sweep::new("rollback, agent node", &world, apply_and_roll_back)
        .goal(is_rolled_back)
        .run(10);
}

#[test]
fn sweep_server_rollback() {
    let world = cluster_with("server", TYPO);
    Sweep::new("rollback, server", &world, apply_and_roll_back)
        .goal(is_rolled_back)
        .run(10);
}

/// A sample of all positions reaches few of the changes that the rollback itself makes.
#[test]
fn an_interrupted_rollback_is_completed() {
    for (layer, change) in [
        (Layer::File, "write /var/lib/smartup/journal"),
        (Layer::File, "write /etc/rancher"),
        (Layer::Systemd, "daemon-reload"),
        (Layer::Systemd, "restart"),
        (Layer::File, "write /var/lib/smartup/checkpoint"),
    ] {
        let world = interrupted_with_a_typo();
        world.interrupt_at(A1, layer, change);
        world.run(World::apply).unwrap_err();

        assert_rolls_back(&world);
        assert_eq!(restarted(&world), [A1], "{change}");
    }
}
