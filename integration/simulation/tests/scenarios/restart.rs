//! Restarts of k3s, the quorum check, and the repair of a full etcd.

use host::restart::RestartK3s;
use integration_simulation::{
    A1, A2, HostId, Layer, NAMES, NODES, S1, S2, S3, SERVERS, State, Sweep, World,
};
use jiff::Timestamp;
use remote::rolling::{Outcome, Strategy};
use system::{Error, ErrorKind, Result};

const UNIT: &str = "k3s-server.service";

/// Restarts k3s on all hosts, as the rotation of a secret does.
async fn restart_all(world: &World) -> Result<()> {
    let hosts = world.hosts()?;
    let surveyed = hosts.survey(&hosts.cluster.hosts).await?;

    let rollout = hosts.rollout(Strategy::Restart);
    let outcomes = rollout
        .run(&surveyed, async |host| {
            hosts.change(host.spec, &RestartK3s::Always).await
        })
        .await;
    outcomes
        .into_iter()
        .try_for_each(|(_, outcome)| match outcome {
            Outcome::Done(_) => Ok(()),
            Outcome::Failed(error) => Err(error),
            Outcome::Skipped(reason) => Err(Error::failed(reason)),
        })
}

async fn restart_s1(world: &World) -> Result<()> {
    let host = world.local(S1).await?;
    host.change(&host.spec, &RestartK3s::Always).await.map(drop)
}

fn start_time(state: &State, host: HostId) -> Option<Timestamp> {
    state.hosts[host].k3s.as_ref().map(|k3s| k3s.started)
}

/// Returns the goal that `hosts` have restarted, and that every server can take over the VIP.
fn restarted(world: &World, hosts: &'static [HostId]) -> impl Fn(&State) -> Result<(), String> {
    let since = Some(world.state().now);
    move |state| {
        if let Some(host) = hosts.iter().find(|host| start_time(state, **host) < since) {
            return Err(format!("{} did not restart", NAMES[*host]));
        }
        if !SERVERS
            .iter()
            .all(|host| state.is_unit_active(*host, "keepalived.service"))
        {
            return Err("keepalived is stopped on a server".into());
        }
        state.check_healthy(&NODES)
    }
}

/// Runs an operation that must fail without stopping any server, and returns its error.
fn fails_without_a_stop(
    world: &World,
    operation: impl AsyncFnOnce(&World) -> Result<()> + Send,
) -> Error {
    let start_times = || SERVERS.map(|host| start_time(&world.state(), host));
    let before = start_times();
    let result = world.run(operation);
    assert_eq!(start_times(), before, "{result:?}");
    result.unwrap_err()
}

fn cluster_without_s3() -> World {
    let world = World::cluster();
    world.power_off(S3);
    world.wait(60);
    world
}

fn set_flag(world: &World, flag: &str) {
    world.edit_config(|yaml| format!("{yaml}k3sArgs: [{flag}]\n"));
}

fn commands(error: &Error) -> impl Iterator<Item = &str> {
    error.hint.as_ref().unwrap().split('`').skip(1).step_by(2)
}

#[test]
fn sweep_rolling_restart() {
    let world = World::cluster();
    Sweep::new("restart", &world, restart_all)
        .goal(restarted(&world, &NODES))
        .run(15);
}

#[test]
fn sweep_restart_with_a_server_down() {
    let world = cluster_without_s3();
    Sweep::new("restart, one server down", &world, restart_s1)
        .goal(restarted(&world, &[S1]))
        .run(40);
}

#[test]
fn a_failed_etcd_query_does_not_permit_a_restart() {
    for query in ["list", "status s1", "status s2", "status"] {
        let world = cluster_without_s3();
        world.fail(S1, Layer::Etcd, query);
        let error = fails_without_a_stop(&world, restart_s1);
        assert_eq!(error.kind, ErrorKind::Refused, "{query}: {error:?}");
    }
}

#[test]
fn a_failed_lease_request_does_not_permit_a_restart() {
    let world = World::cluster();
    set_flag(&world, "--kubelet-arg=max-pods=91");
    for server in SERVERS {
        world.fail(
            server,
            Layer::Api,
            "GET /apis/coordination.k8s.io/v1/namespaces/kube-system",
        );
    }
    fails_without_a_stop(&world, World::apply);
}

#[test]
fn a_stuck_server_restarts_after_the_stop_that_the_hint_recommends() {
    let world = World::cluster();
    let goal = restarted(&world, &[S1]);
    world.fail(S1, Layer::Etcd, "");
    let error = fails_without_a_stop(&world, restart_s1);

    world.follow_hint(S1, &error);
    assert!(!world.state().is_unit_active(S1, UNIT));
    world.run(restart_s1).unwrap();
    goal(&world.state()).unwrap();
}

#[test]
fn the_hint_repairs_a_full_etcd() {
    for has_crashed in [false, true] {
        let world = World::cluster();
        set_flag(&world, "--etcd-arg=quota-backend-bytes=2147483648");
        world.run(World::apply).unwrap();
        world.state().fill_etcd();

        let quota = "8589934592";
        world.edit_config(|yaml| yaml.replace("2147483648", quota));
        let error = if has_crashed {
            world
                .execute(S2, &format!("systemctl restart {UNIT}"))
                .unwrap();
            world.run(World::apply).unwrap_err()
        } else {
            fails_without_a_stop(&world, World::apply)
        };
        assert_eq!(error.kind, ErrorKind::Refused, "{error:?}");

        for command in commands(&error).take(3) {
            for server in SERVERS {
                world
                    .execute(server, &command.replace("BYTES", quota))
                    .unwrap();
            }
        }
        world.wait(60);
        world.run(World::apply).unwrap();

        assert!(!world.state().cluster().etcd.is_full());
        world.state().check_healthy(&NODES).unwrap();
        world.assert_safe();
    }
}

#[test]
fn removing_a_lost_server_as_the_hint_recommends_permits_the_restart() {
    let degraded = cluster_without_s3();
    let error = fails_without_a_stop(&degraded, restart_s1);
    assert_eq!(
        error.message,
        "cannot stop s1: etcd would lose quorum (3 members, 2 healthy, 2 required)"
    );

    let removals: Vec<_> = commands(&error)
        .filter(|line| line.contains("remove"))
        .collect();
    assert_eq!(removals.len(), 2);
    for command in removals {
        let world = degraded.fork();
        world.execute(S1, &command.replace("HOST", "s3")).unwrap();
        world.assert_safe();

        world.run(restart_s1).unwrap();
        world.state().check_healthy(&[S1, S2, A1, A2]).unwrap();
    }
}

#[test]
fn a_server_that_etcd_has_removed_joins_again_as_the_hint_recommends() {
    let world = World::cluster();
    world.execute(S2, "kubectl delete node s1").unwrap();
    world.wait(30);
    let error = world.run(restart_s1).unwrap_err();
    assert!(error.chain().contains("removed from etcd"), "{error:?}");

    world.follow_hint(S1, &error);
    world.run(World::apply).unwrap();
    world.state().check_healthy(&NODES).unwrap();
    world.assert_safe();
}

#[test]
fn a_second_run_starts_the_keepalived_that_an_interrupted_handover_stopped() {
    let world = World::cluster();
    let goal = restarted(&world, &NODES);
    let holder = world.state().vip_holder().unwrap();
    world.interrupt_at(holder, Layer::Systemd, "restart k3s");
    world.run(restart_all).unwrap_err();
    assert!(!world.state().is_unit_active(holder, "keepalived.service"));

    world.run(restart_all).unwrap();
    goal(&world.state()).unwrap();
}

#[test]
fn sweep_local_restart() {
    let world = World::cluster();
    Sweep::new("local restart", &world, restart_s1)
        .goal(restarted(&world, &[S1]))
        .run(70);
}
