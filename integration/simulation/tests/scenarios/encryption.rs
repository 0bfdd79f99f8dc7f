//! Requests the encryption of Secrets in an existing cluster.

use cluster::secrets::join_tokens::create_join_token;
use config::{K3sValue, Role};
use host::setup::VrrpChoice;
use integration_simulation::{A1, A2, API_PORT, DATA, S1, S2, S3, SERVERS, SPARE, World};

use crate::diagnosis::{assert_apply_repairs, assert_healthy, doctor, failure};
use crate::identity::set_up;
use crate::removal::address;

const PROCEDURE: &str = "`k3s secrets-encrypt enable`";

fn unencrypted_cluster() -> World {
    let world = World::empty();
    world.edit_config(|yaml| format!("secretsEncryption: false\n{yaml}"));
    world.run(World::apply).unwrap();

    world.edit_config(|yaml| yaml.replace("secretsEncryption: false\n", ""));
    world
}

fn restart_servers(world: &World) {
    for server in SERVERS {
        world
            .execute(server, "systemctl restart k3s-server")
            .unwrap();
        world.wait(30);
    }
}

#[test]
fn apply_refuses_to_encrypt_an_existing_cluster() {
    for request in ["secretsEncryption: true", "k3sArgs: [--secrets-encryption]"] {
        let world = unencrypted_cluster();
        world.edit_config(|yaml| format!("{request}\n{yaml}"));
        world.assert_changes_nothing(async |w| {
            failure(w.apply().await, PROCEDURE);
            Ok(())
        });

        // The refusal also stops the other changes of the run.
        world.edit_config(|yaml| format!("{yaml}  - {{host: {}, role: agent}}\n", address(SPARE)));
        failure(world.run(World::apply), PROCEDURE);
        assert!(!world.disk(SPARE).exists(DATA));
    }
}

#[test]
fn the_k3s_flag_creates_an_unencrypted_cluster() {
    let flag = "k3sArgs: [--secrets-encryption=false]\n";
    let world = World::empty();
    world.edit_config(|yaml| format!("{flag}{yaml}"));
    world.run(World::apply).unwrap();

    let encryption_config = format!("{DATA}/server/cred/encryption-config.json");
    for server in SERVERS {
        assert!(!world.disk(server).exists(&encryption_config));
    }

    world.edit_config(|yaml| yaml.replace(flag, "secretsEncryption: true\n"));
    failure(world.run(World::apply), PROCEDURE);
}

#[test]
fn a_server_that_requests_encryption_cannot_join_an_unencrypted_cluster() {
    let world = unencrypted_cluster();

    let joined = world.run(async |w| {
        let created = create_join_token(&w.local(S2).await?, Role::Server, &[]).await?;
        let credentials = created.unwrap();
        set_up(w, SPARE, |request| {
            request.first = false;
            request.options.api = credentials.api;
            request.token = Some(credentials.token);
            request.vrrp = VrrpChoice::Cluster(credentials.vrrp.unwrap());
            let config = &mut request.options.k3s_config;
            config.set("secrets-encryption", K3sValue::One("true".into()));
        })
        .await
    });

    failure(joined, PROCEDURE);
    assert!(!world.disk(SPARE).exists(DATA));
}

#[test]
fn a_cluster_is_accepted_after_the_procedure_of_k3s() {
    let world = unencrypted_cluster();
    world.edit_config(|yaml| format!("secretsEncryption: true\n{yaml}"));

    for server in SERVERS {
        // `k3s secrets-encrypt enable` creates a configuration without a key.
        let disk = world.disk(server);
        disk.write(
            format!("{DATA}/server/cred/encryption-config.json"),
            r#"{"resources":[{"providers":[{"identity":{}}]}]}"#,
        );

        disk.write("/etc/rancher/k3s/config.yaml", "secrets-encryption: true\n");
    }
    restart_servers(&world);
    failure(world.run(World::apply), PROCEDURE);

    let rotate = format!("k3s secrets-encrypt rotate-keys --server https://127.0.0.1:{API_PORT}");
    world.execute(S1, &rotate).unwrap();
    restart_servers(&world);
    assert_apply_repairs(&world);
    assert_eq!(doctor(&world, S1, "files"), "[]");

    world.edit_config(|yaml| format!("{yaml}  - {{host: {}, role: server}}\n", address(SPARE)));
    world.run(World::apply).unwrap();

    assert_healthy(&world, &[S1, S2, S3, A1, A2, SPARE]);
    for server in [S1, S2, S3, SPARE] {
        let encrypts = world.run(async |w| k3s::encrypts_secrets(&w.k3s(server).await?));
        assert!(encrypts.unwrap());
    }
}
