//! Shows that a sweep detects a violation of each invariant.

use integration_simulation::{A1, DATA, NODES, S1, S3, Sweep, World};
use system::{Error, Result};

fn sweep(world: &World, operation: impl AsyncFn(&World) -> Result<()> + Sync) {
    Sweep::new("faulty operation", world, operation)
        .goal(|state| state.check_healthy(&NODES))
        .run(10);
}

async fn stop_a_server(world: &World) -> Result<()> {
    world
        .machine(S1)
        .systemd
        .stop_unit("k3s-server.service")
        .await
}

#[test]
#[should_panic(expected = "s1 stopped on unknown evidence")]
fn detects_a_stop_without_evidence() {
    sweep(&World::cluster(), stop_a_server);
}

#[test]
#[should_panic(expected = "s1 stopped and etcd lost quorum")]
fn detects_the_loss_of_quorum() {
    let world = World::cluster();
    world.power_off(S3);
    sweep(&world, stop_a_server);
}

#[test]
#[should_panic(expected = "deleted without a confirmation: etcd data of s1")]
fn detects_a_deletion_after_a_failed_query() {
    sweep(&World::cluster(), async |world| {
        if world
            .machine(S1)
            .fs
            .read(format!("{DATA}/server/token"))
            .is_err()
        {
            world.disk(S1).remove(DATA);
        }
        Ok(())
    });
}

#[test]
#[should_panic(expected = "the run succeeded, but k3s on a1 is not ready")]
fn detects_a_false_success() {
    sweep(&World::cluster(), async |world| {
        world
            .machine(A1)
            .systemd
            .stop_unit("k3s-agent.service")
            .await
    });
}

#[test]
#[should_panic(expected = "the remedy does not work")]
fn detects_a_wrong_hint_after_an_interruption() {
    sweep(&World::cluster(), async |world| {
        let fs = world.machine(A1).fs;
        if fs.exists("/etc/busy")? {
            return Err(Error::refused("the host is busy").hint("run `rm /run/busy`"));
        }
        fs.write_atomically("/etc/busy", b"", 0o600)?;
        fs.remove_file("/etc/busy")
    });
}
