//! Joins a server to a cluster that has its own cluster-wide k3s settings. k3s 1.36.3 rejects a
//! server with other values (`compareConfig` in `pkg/cluster/bootstrap.go`).

use cluster::secrets::join_tokens::create_join_token;
use config::{K3sValue, Role};
use host::setup::VrrpChoice;
use integration_simulation::{A1, A2, DATA, S1, S2, S3, SPARE, World};
use system::Result;

use crate::diagnosis::{assert_healthy, doctor, failure};
use crate::identity::set_up;
use crate::removal::address;

const REGISTRY: &str = "embedded-registry";

fn cluster_with_registry() -> World {
    let world = World::empty();
    world.edit_config(|yaml| format!("k3sArgs: [--{REGISTRY}]\n{yaml}"));
    world.run(World::apply).unwrap();
    world
}

/// Runs `smartup join --role server`, with an optional value for the embedded registry.
async fn join(world: &World, registry: Option<&str>) -> Result<()> {
    let created = create_join_token(&world.local(S2).await?, Role::Server, &[]).await?;
    let credentials = created.unwrap();
    set_up(world, SPARE, |request| {
        request.first = false;
        request.options.api = credentials.api;
        request.token = Some(credentials.token);
        request.vrrp = VrrpChoice::Cluster(credentials.vrrp.unwrap());
        request.options.k3s_config = config::K3sConfig::default();
        if let Some(value) = registry {
            let value = K3sValue::One(value.into());
            request.options.k3s_config.set(REGISTRY, value);
        }
    })
    .await
}

#[test]
fn a_server_inherits_the_settings_of_the_cluster() {
    let world = cluster_with_registry();
    world.run(async |w| join(w, None).await).unwrap();
    world.wait(30);

    assert_healthy(&world, &[S1, S2, S3, A1, A2, SPARE]);
    assert_eq!(doctor(&world, SPARE, "cluster-settings"), "[]");

    world.edit_config(|yaml| format!("{yaml}  - {{host: {}, role: server}}\n", address(SPARE)));
    world.run(World::apply).unwrap();
    world.assert_changes_nothing(World::apply);
}

#[test]
fn a_server_with_another_value_is_refused_before_any_change() {
    let world = cluster_with_registry();
    let joined = world.run(async |w| join(w, Some("false")).await);

    failure(joined, "--embedded-registry=true");
    for path in [
        DATA,
        "/etc/k3s",
        "/etc/rancher",
        "/etc/systemd/system/k3s-server.service",
    ] {
        assert!(!world.disk(SPARE).exists(path), "{path}");
    }
}

/// smartup disables the network policy controller in a cluster without flannel. The new server learns of the
/// backend only after its preparation.
#[test]
fn apply_adds_a_server_to_a_cluster_whose_backend_is_not_in_the_config() {
    let world = World::empty();
    for server in [S1, S2, S3] {
        let disk = world.disk(server);
        disk.write("/etc/rancher/k3s/config.yaml", "flannel-backend: none\n");
    }
    world.run(World::apply).unwrap();

    world.edit_config(|yaml| format!("{yaml}  - {{host: {}, role: server}}\n", address(SPARE)));
    world.run(World::apply).unwrap();
    world.assert_changes_nothing(World::apply);
}
