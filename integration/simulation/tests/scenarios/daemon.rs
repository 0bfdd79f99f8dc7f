//! Tests the node daemon and the binary that all units share.

use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::time::Duration;

use integration_simulation::{A1, HostId, LOAD_BALANCER, Layer, NODES, S1, S2, VIP, World};
use system::{EventReporter, Host};
use tokio_util::sync::CancellationToken;

const BINARY: &str = "/usr/local/sbin/smartup-node";
const UNIT: &str = "smartup-node.service";
const RUNNING_BINARY: &str = "/usr/bin/smartup";

fn use_load_balancer(world: &World) {
    let endpoint = format!("endpoint: {LOAD_BALANCER}");
    world.edit_config(|yaml| yaml.replace(&format!("vip: {VIP}"), &endpoint));
}

fn cluster_with_load_balancer() -> World {
    let world = World::empty();
    use_load_balancer(&world);
    world.run(World::apply).unwrap();
    world
}

fn run_another_build(world: &World, hosts: &[HostId]) {
    for host in hosts {
        let disk = world.disk(*host);
        let binary = disk.read(RUNNING_BINARY).unwrap();
        disk.write(RUNNING_BINARY, binary + "another build");
    }
}

fn has_filter(world: &World, host: HostId) -> bool {
    let args = ["list", "table", "inet", "smartup_nodes"];
    world
        .state()
        .run_network_tool(host, "nft", &args)
        .unwrap()
        .is_ok()
}

/// Applies the config. Asserts that the run restarts `count` daemons, and changes no other unit, no
/// file of keepalived and no nftables table.
#[track_caller]
fn assert_restarts_only_daemons(world: &World, count: usize) {
    let mut changes = world.changes_of(World::apply);
    let disruptions = ["start ", "stop ", "reload ", "/run/keepalived-", "nft "];
    changes.retain(|change| disruptions.iter().any(|text| change.contains(text)));

    let restart = format!("restart {UNIT}");
    assert!(changes.iter().all(|c| c.contains(&restart)), "{changes:#?}");
    assert_eq!(changes.len(), count, "{changes:#?}");
}

#[test]
fn all_units_share_one_binary() {
    let world = cluster_with_load_balancer();

    for host in NODES {
        assert_eq!(
            world.disk(host).list("/usr/local/sbin"),
            [Path::new(BINARY)]
        );
        assert!(has_filter(&world, host));
    }
    for (unit, key) in [(UNIT, "ExecStart"), ("k3s-server.service", "ExecStopPost")] {
        let commands = world.state().unit_setting(S1, unit, key);
        assert!(commands.iter().any(|c| c.contains(BINARY)), "{commands:?}");
    }
    assert_eq!(world.state().health_status(S1), Some(200));
    assert_eq!(world.state().health_status(A1), None);
}

#[test]
fn an_upgrade_restarts_each_daemon_once_and_nothing_else() {
    for world in [World::cluster(), cluster_with_load_balancer()] {
        let holder = world.state().vip_holder();
        run_another_build(&world, &NODES);

        assert_restarts_only_daemons(&world, NODES.len());

        assert_eq!(world.state().vip_holder(), holder);
        for host in NODES {
            let disk = world.disk(host);
            assert_eq!(disk.read(BINARY), disk.read(RUNNING_BINARY));
            assert!(!disk.exists(system::backup_path("")));
        }
    }
}

#[test]
fn the_next_run_restarts_the_daemon_after_an_interrupted_upgrade() {
    let world = World::cluster();
    run_another_build(&world, &[S1]);
    world.interrupt_at(S1, Layer::Systemd, "restart smartup-node");
    world.run(World::apply).unwrap_err();

    assert_restarts_only_daemons(&world, 1);
    assert_restarts_only_daemons(&world, 0);
}

#[test]
fn a_failed_move_to_a_load_balancer_keeps_the_daemon_running() {
    let world = World::cluster();
    use_load_balancer(&world);
    world.fail(S2, Layer::Systemd, "restart k3s-server");
    world.run(World::apply).unwrap_err();

    assert!(world.output().contains("restoring the previous files"));
    assert!(world.state().is_unit_active(S2, UNIT));
    assert_eq!(world.state().health_status(S2), None);
}

#[test]
fn reset_removes_the_binary_and_the_filter() {
    let world = cluster_with_load_balancer();

    world.execute(S2, "smartup remove --local s2").unwrap();
    world.wait(5);

    assert!(!world.disk(S2).exists(BINARY));
    assert!(!has_filter(&world, S2));
}

#[test]
fn an_upload_is_linked_if_possible_and_copied_otherwise() {
    let upload = Path::new(Host::BIN_DIR).join("smartup-0f");

    for (can_link, links) in [(true, 2), (false, 1)] {
        let world = World::empty();
        let disk = world.disk(S1);
        disk.write_executable(&upload, "uploaded");
        if !can_link {
            world.fail(S1, Layer::File, "write /usr/local/sbin/.smartup-");
        }

        let install = async |w: &World| {
            let (reporter, stop) = (EventReporter::default(), CancellationToken::new());
            let host = Host::open(&w.machine(S1), reporter, stop, Duration::ZERO).await?;
            system::install_binary(&host, &upload, Path::new(BINARY), UNIT).await
        };
        world.run(install).unwrap();

        assert_eq!(disk.read(BINARY).unwrap(), "uploaded");
        assert_eq!(disk.path(BINARY).metadata().unwrap().nlink(), links);
    }
}
