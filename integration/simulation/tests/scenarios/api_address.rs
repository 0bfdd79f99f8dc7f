//! The API address of a single node, and moves to another address.

use std::net::IpAddr;

use cluster::hosts::deployment::Goal;
use host::setup::default_api_address;
use integration_simulation::{
    API_PORT, LOAD_BALANCER, Layer, NAMES, NODES, OTHER_VIP, S1, S2, S3, SERVERS, State, Sweep,
    VIP, World,
};
use system::{ErrorKind, Result, RunMode};

use crate::diagnosis::failure;
use crate::identity::set_up;

/// Runs `smartup init` without an address.
async fn init(world: &World) -> Result<()> {
    let api = default_api_address(&world.k3s(S1).await?, None, None).await?;
    set_up(world, S1, |request| request.options.api = api).await
}

fn single_node() -> World {
    let world = World::empty();
    world.run(init).unwrap();
    world
}

#[test]
fn a_single_node_needs_no_address() {
    let world = single_node();
    assert!(world.state().node("s1").is_some());
    assert_eq!(world.state().vip_holder(), None);

    let changes = world.changes_of(init);
    assert!(!changes.iter().any(|change| change.contains("restart k3s")));

    world.disk(S1).remove("/var/lib/smartup/membership.json");
    assert_eq!(world.run(init).unwrap_err().kind, ErrorKind::Refused);
}

#[test]
fn a_failed_init_does_not_fix_the_address() {
    let world = World::empty();
    world.interrupt_at(S1, Layer::Systemd, "start k3s");
    world.run(init).unwrap_err();

    let other = Some(IpAddr::from([10, 79, 0, 99]));
    let api = world.run(async |w| default_api_address(&w.k3s(S1).await?, None, other).await);
    assert_eq!(api.unwrap().host().ip(), other);

    world.run(async |w| set_up(w, S1, |_| {}).await).unwrap();
    assert_eq!(world.state().vip_holder(), Some(S1));
    assert_eq!(world.state().health_status(S1), None);
}

#[test]
fn init_without_an_address_keeps_the_vip() {
    let world = World::cluster();
    let api = world.run(async |w| default_api_address(&w.k3s(S1).await?, None, None).await);
    assert_eq!(api.unwrap().host().ip(), Some(VIP));
}

/// Replaces the API address in cluster.yaml. `key` is `vip` or `endpoint`.
fn set_address(world: &World, key: &str, address: IpAddr) {
    world.edit_config(|yaml| {
        let is_address = |line: &&str| line.starts_with("vip:") || line.starts_with("endpoint:");
        let old = yaml.lines().find(is_address).unwrap();
        yaml.replace(old, &format!("{key}: {address}"))
    });
}

/// Checks that all nodes run with `address`, and that no other address leads to a server.
fn has_moved(state: &State, address: IpAddr) -> Result<(), String> {
    let url = format!("https://{address}:{API_PORT}");
    for host in NODES {
        let process = state.hosts[host].k3s.as_ref().filter(|k3s| k3s.ready);
        let has_address = process.is_some_and(|k3s| {
            let has_name = k3s
                .settings
                .values("tls-san")
                .contains(&address.to_string());
            let has_url = k3s.settings.value("server") == Some(url.as_str());
            (has_name || !SERVERS.contains(&host)) && (has_url || host == S1)
        });
        if !has_address {
            return Err(format!("{} does not use {address}", NAMES[host]));
        }
    }

    let mut served = vec![VIP, OTHER_VIP, LOAD_BALANCER];
    served.retain(|candidate| state.host_at(S1, *candidate).is_some());
    if served == [address] && state.clusters.len() == 1 {
        Ok(())
    } else {
        Err(format!("the servers respond at {served:?}"))
    }
}

#[test]
fn sweep_growth_of_a_single_node() {
    Sweep::new("apply, single node to VIP", &single_node(), World::apply)
        .goal(|state| has_moved(state, VIP).and_then(|()| state.check_healthy(&NODES)))
        .run(5);
}

#[test]
fn a_cluster_moves_to_another_vip_and_to_a_load_balancer() {
    let world = World::cluster();
    let before = world.state().inventory();

    for (key, address) in [("vip", OTHER_VIP), ("endpoint", LOAD_BALANCER)] {
        set_address(&world, key, address);
        world.run(World::apply).unwrap();
        has_moved(&world.state(), address).unwrap();
    }
    assert_eq!(world.state().inventory(), before);
    world.assert_safe();

    // The administrator now uses keepalived for another service, which prevents a move to a VIP.
    let path = "/etc/keepalived/keepalived.conf";
    let config = "vrrp_instance web {\n virtual_ipaddress {\n 192.0.2.1\n }\n}\n";
    world.disk(S3).write(path, config);
    set_address(&world, "vip", VIP);
    world.run(World::apply).unwrap_err();
    assert_eq!(world.disk(S3).read(path).unwrap(), config);
    assert_eq!(world.state().vip_holder(), None);
}

#[test]
fn a_second_run_finishes_a_failed_move() {
    let world = World::cluster();
    set_address(&world, "vip", OTHER_VIP);
    world.fail(S3, Layer::Systemd, "restart k3s-server");
    world.run(World::apply).unwrap_err();
    assert_eq!(world.state().vip_holder(), Some(S1));
    assert_eq!(world.state().other_vip_holder(), Some(S2));

    world.wait(30);
    world.run(World::apply).unwrap();
    has_moved(&world.state(), OTHER_VIP).unwrap();
    world.assert_safe();
}

#[test]
fn a_plan_shows_the_move_and_a_missing_server_prevents_the_move() {
    let world = World::cluster();
    set_address(&world, "endpoint", LOAD_BALANCER);
    world.assert_changes_nothing(async |w| {
        w.deploy(Goal::Cluster { prune: false }, RunMode::DryRun)
            .await
    });
    assert!(world.output().contains("API address: move from the VIP"));
    assert!(world.output().contains("no k3s server responded at"));

    world.power_off(S2);
    let error = world.run(World::apply).unwrap_err();
    assert_eq!(error.kind, ErrorKind::Refused, "{}", error.chain());
    assert_eq!(world.state().host_at(S1, LOAD_BALANCER), None);
}

#[test]
fn the_old_vip_stays_while_the_endpoint_depends_on_the_vip() {
    let world = World::cluster();
    // An edited config must not keep keepalived running.
    let (disk, path) = (world.disk(S2), "/etc/keepalived/keepalived.conf");
    disk.write(path, disk.read(path).unwrap() + "# edited\n");
    set_address(&world, "endpoint", LOAD_BALANCER);
    world.state().balance_to_vip(true);

    let error = world.run(World::apply).unwrap_err();
    assert!(error.chain().contains("keepalived"), "{}", error.chain());
    assert_eq!(world.state().vip_holder(), Some(S1));

    world.state().balance_to_vip(false);
    world.run(World::apply).unwrap();
    has_moved(&world.state(), LOAD_BALANCER).unwrap();
}

#[test]
fn the_server_at_the_api_address_cannot_leave() {
    let world = World::empty();
    let address = world.state().hosts[S1].address;
    set_address(&world, "endpoint", address);
    world.run(World::apply).unwrap();

    let error = world.execute(S1, "smartup remove --local s1").unwrap_err();
    assert_eq!(error.kind, ErrorKind::Refused, "{}", error.chain());
    assert!(world.state().node("s1").is_some());
    assert_eq!(world.state().cluster().members.len(), SERVERS.len());
}

/// See `k3s::check_own_addresses` for the behavior of k3s with this setting.
#[test]
fn the_vip_is_refused_as_an_external_address() {
    let world = World::empty();
    let flag = format!("--node-external-ip={VIP}");
    world.edit_config(|yaml| format!("k3sArgs: [{flag}]\n{yaml}"));

    failure(world.run(World::apply), "ServiceLB");
    assert!(!world.disk(S1).exists("/etc/rancher"));
}
