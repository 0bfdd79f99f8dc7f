//! Enables the encryption of Secrets, and executes the hints if smartup cannot complete that change.

use std::time::Duration;

use integration_simulation::{DATA, Layer, S1, S2, S3, SERVERS, World};
use k3s::SecretsEncryption;

use crate::diagnosis::{assert_apply_repairs, failure, follow};

const S3_ENTRY: &str = "  - {host: 10.79.0.13, role: server}\n";

/// Returns a cluster without encryption, whose config requests encryption.
fn unencrypted_cluster() -> World {
    let world = World::empty();
    world.edit_config(|yaml| format!("secretsEncryption: false\n{yaml}"));
    world.run(World::apply).unwrap();

    world.edit_config(|yaml| yaml.replace("Encryption: false", "Encryption: true"));
    world
}

fn config_path() -> String {
    format!("{DATA}/server/cred/encryption-config.json")
}

fn assert_encrypts(world: &World) {
    for server in SERVERS {
        let state = world.run(async |w| SecretsEncryption::of_this_server(&w.k3s(server).await?));
        assert_eq!(state.unwrap(), SecretsEncryption::On);
    }
}

#[test]
fn a_manual_encryption_is_finished_manually() {
    let world = unencrypted_cluster();
    let restart_servers = || {
        for server in SERVERS {
            world
                .execute(server, "systemctl restart k3s-server")
                .unwrap();
            world.wait(30);
        }
    };
    for server in SERVERS {
        world.disk(server).write(
            config_path(),
            r#"{"resources":[{"providers":[{"identity":{}}]}]}"#,
        );
    }
    let report = failure(world.run(World::apply), "add --secrets-encryption");

    for server in SERVERS {
        let (disk, env) = (world.disk(server), k3s::paths::env(config::Role::Server));
        let text = disk.read(&env).unwrap();
        disk.write(
            env,
            text.replace("--node-ip", "--secrets-encryption --node-ip"),
        );
    }
    restart_servers();
    follow(&world, S1, &report, "k3s secrets-encrypt rotate-keys");
    restart_servers();

    assert_encrypts(&world);
    assert_apply_repairs(&world);
}

#[test]
fn a_server_with_another_key_is_removed_and_joins_again() {
    let world = unencrypted_cluster();

    // A server that starts without the distributed key generates its own key.
    let lose_key = async || {
        while !world.disk(S3).exists(config_path()) {
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
        world.disk(S3).remove(config_path());
    };
    let result = world.run(async |w| tokio::join!(w.apply(), lose_key()).0);
    let report = failure(result, "a different encryption key");

    follow(&world, S1, &report, "smartup remove");
    world.edit_config(|yaml| yaml.replace(S3_ENTRY, ""));
    world.run(World::apply).unwrap();
    world.edit_config(|yaml| format!("{yaml}{S3_ENTRY}"));
    follow(&world, S1, &report, "smartup apply");

    assert_encrypts(&world);
    world
        .state()
        .check_healthy(&integration_simulation::NODES)
        .unwrap();
}

#[test]
fn an_interrupted_encryption_is_resumed() {
    let world = unencrypted_cluster();
    world.interrupt_at(S2, Layer::Systemd, "restart k3s");
    world.run(World::apply).unwrap_err();
    world.wait(60);

    assert_apply_repairs(&world);
    assert_encrypts(&world);
}
