//! Tests the setup of the health checks and the firewall.

use integration_simulation::{A1, DATA, LOAD_BALANCER, Layer, S1, SERVERS, VIP, World};

const RECORDED_CA: &str = "/var/lib/smartup/server-ca.crt";
const OTHER_CA: &str = "-----BEGIN CERTIFICATE-----\nAAAA\n-----END CERTIFICATE-----\n";

#[test]
fn every_server_records_the_ca_outside_the_data_directory() {
    let world = World::cluster();

    let ca = world
        .disk(S1)
        .read(format!("{DATA}/server/tls/server-ca.crt"))
        .unwrap();
    for server in SERVERS {
        assert_eq!(world.disk(server).read(RECORDED_CA).unwrap(), ca);
    }
    assert!(!world.disk(A1).exists(RECORDED_CA));
}

#[test]
fn apply_accepts_an_unrelated_ca_only_after_the_hint() {
    let world = World::cluster();
    let ca = world.disk(S1).read(RECORDED_CA);
    world.disk(S1).write(RECORDED_CA, OTHER_CA);

    let error = world.run(World::apply).unwrap_err();
    assert!(error.chain().contains("runs another cluster"), "{error:?}");
    assert_eq!(world.disk(S1).read(RECORDED_CA).unwrap(), OTHER_CA);

    world.follow_hint(S1, &error);
    world.run(World::apply).unwrap();
    assert_eq!(world.disk(S1).read(RECORDED_CA), ca);
    world.assert_safe();
}

#[test]
fn a_faulty_health_daemon_reaches_only_one_server() {
    const DAEMON: &str = "/usr/local/sbin/smartup-node";
    let world = World::empty();
    world.edit_config(|yaml| {
        yaml.replace(
            &format!("vip: {VIP}"),
            &format!("endpoint: {LOAD_BALANCER}"),
        )
    });
    world.run(World::apply).unwrap();
    assert!(world.output().contains("no k3s server responded at"));

    for server in SERVERS {
        world.disk(server).write(DAEMON, "the previous version");
    }
    let working = world.fork();
    let restarts = working.changes_of(World::apply);
    assert_eq!(
        restarts
            .iter()
            .filter(|change| change.contains("restart smartup-node"))
            .count(),
        3
    );

    world.state().break_health_daemon();
    let error = world.run(World::apply).unwrap_err();
    assert!(error.chain().contains("the health endpoint"), "{error:?}");

    let healthy = SERVERS
        .into_iter()
        .filter(|server| world.state().health_status(*server) == Some(200));
    assert!(healthy.count() >= 2, "{}", world.output());
}

#[test]
fn an_unreadable_ufw_config_is_not_an_inactive_firewall() {
    let world = World::cluster();
    world.fail(A1, Layer::File, "read /etc/ufw/ufw.conf");

    assert!(world.run(World::apply).is_err());
}

#[test]
fn daemons_use_the_recorded_installation_if_the_discovery_fails() {
    let world = World::cluster();
    world.fail(S1, Layer::File, "read /proc");

    let outcome = world.run(async |w| {
        let connector = w.k3s(A1).await?.connector().clone();
        let host = k3s::K3sHost::new(w.machine(S1), connector);

        assert!(host.rediscover().await.is_err());
        Ok(host.discovered_or_recorded().await.installation())
    });

    assert_eq!(outcome.unwrap().unwrap().unit, "k3s-server.service");
}
