//! Executes the hints of refused backups and rejoins.

use std::time::Duration;

use config::Role;
use host::job::secrets::CreateJoinToken;
use host::job::snapshot::{BackUp, RejoinCluster};
use integration_simulation::{A1, A2, Layer, S1, S2, S3, SERVERS, World};

use crate::restore::{assert_restored, damaged_cluster, restore, restore_on};

/// Returns the hint of a backup. The simulated cluster has no backup target.
fn backup_hint(world: &World) -> String {
    let result = world.run(async |w| {
        let local = w.local(S1).await?;
        local
            .call(&local.spec, &BackUp { if_due: false })
            .await
            .map(drop)
    });
    result.unwrap_err().hint.unwrap()
}

#[test]
fn a_completed_restore_no_longer_blocks_backups() {
    let world = damaged_cluster(S1);
    world.interrupt_at(S2, Layer::Transport, "job rejoin");
    world.run(restore).unwrap_err();
    assert_eq!(backup_hint(&world), "complete the restore first");

    world.run(restore).unwrap();
    assert_restored(&world);
    assert!(backup_hint(&world).starts_with("add `snapshots.targets`"));
}

#[test]
fn hosts_without_a_token_rejoin_with_a_join_token() {
    let world = damaged_cluster(S1);
    for server in SERVERS {
        world.execute(server, "smartup snapshot stop").unwrap();
    }
    world
        .run(async |w| restore_on(&w.local(S1).await?, &[]).await)
        .unwrap();

    for (host, role) in [(S2, Role::Server), (A1, Role::Agent)] {
        world.disk(host).remove(format!("/etc/k3s/k3s-{role}.env"));
        let refusal = world.execute(host, "smartup snapshot rejoin").unwrap_err();
        let hint = refusal.chain_with_hint();
        assert!(hint.contains(&format!("create --role {role}`")), "{hint}");
        assert!(hint.contains("rejoin --join-token-file"), "{hint}");

        let rejoined = world.run(async |w| {
            let server = w.local(S1).await?;
            let create = CreateJoinToken {
                role,
                addresses: Vec::new(),
            };
            let job = RejoinCluster {
                join_token: server.call(&server.spec, &create).await?,
                finish: true,
                timeout: Duration::from_secs(60),
            };
            let local = w.local(host).await?;
            local.call(&local.spec, &job).await
        });
        rejoined.unwrap();
    }

    for host in [S3, A2] {
        world.execute(host, "smartup snapshot rejoin").unwrap();
    }
    world.wait(20);
    assert_restored(&world);
}
