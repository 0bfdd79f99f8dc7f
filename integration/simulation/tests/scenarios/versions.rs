//! Hosts that another version of smartup has set up. The tests edit the stored state as that
//! version would.

use host::job::operator::PreviewUpdates;
use integration_simulation::{A1, HostId, NODES, S1, S2, World};
use serde_json::{Value, json};
use system::{ErrorKind, ErrorReason};
use updates_installer::life_cycle::EnableRequest;

use crate::restore::{damaged_cluster, restore};
use crate::upgrade::{NEXT_MINOR, cluster_with, upgrade};

const JOURNAL: &str = "/var/lib/smartup/journal.jsonl";
const NEWER: &str = "99.0.0";

fn set_field(world: &World, host: HostId, file: &str, key: &str, value: Value) {
    let (disk, path) = (world.disk(host), format!("/var/lib/smartup/{file}"));
    let mut object: Value = serde_json::from_str(&disk.read(&path).unwrap()).unwrap();

    object[key] = value;
    disk.write(&path, object.to_string());
}

fn cluster_with_operator(build: &str) -> World {
    let world = World::cluster();
    let path = "/apis/apps/v1/namespaces/vz-maintenance-operator/daemonsets/smartup-agent";
    let agents = json!({ "metadata": { "labels": { "app.kubernetes.io/version": build } } });

    world.state().cluster_mut().objects.put(path, agents);
    world
}

#[test]
fn the_additions_of_a_newer_version_allow_an_upgrade_but_no_reset() {
    let world = cluster_with(NEXT_MINOR);
    set_field(&world, A1, "version.json", "version", json!(NEWER));
    for file in ["membership.json", "k3s.json", "version.json"] {
        set_field(&world, A1, file, "added", json!(true));
    }
    let record = json!({ "time": "2026-01-01T00:00:00Z", "kind": "added" });
    let journal = world.disk(A1).read(JOURNAL).unwrap();
    world
        .disk(A1)
        .write(JOURNAL, format!("{journal}{record}\n"));

    world.run(upgrade).unwrap();

    let error = world.execute(A1, "smartup reset --local").unwrap_err();
    assert_eq!(error.kind, ErrorKind::Refused, "{error}");
    world.state().check_healthy(&NODES).unwrap();
}

#[test]
fn a_server_with_an_unknown_component_does_not_leave() {
    let world = World::cluster();
    let record =
        json!({ "time": "2026-01-01T00:00:00Z", "kind": "other", "component": "added", "data": 1 });
    let journal = world.disk(S2).read(JOURNAL).unwrap();
    world
        .disk(S2)
        .write(JOURNAL, format!("{journal}{record}\n"));

    let error = world.execute(S2, "smartup remove --local s2").unwrap_err();
    assert_eq!(error.kind, ErrorKind::Refused, "{error}");
    world.state().check_healthy(&NODES).unwrap();
}

#[test]
fn one_newer_host_stops_an_apply_on_all_hosts() {
    let world = World::cluster();
    let record = |host| world.disk(host).read("/var/lib/smartup/version.json");
    let own = record(S1).unwrap();
    set_field(&world, S1, "version.json", "version", json!("0.0.1"));
    set_field(&world, A1, "version.json", "version", json!(NEWER));
    let before = NODES.map(record);

    let error = world.run(World::apply).unwrap_err();
    assert_eq!(error.kind, ErrorKind::Refused, "{error}");
    assert!(error.is(ErrorReason::NewerVersion), "{error}");
    assert_eq!(NODES.map(record), before);

    // This is the documented way to allow a downgrade.
    world.disk(A1).remove("/var/lib/smartup/version.json");
    world.run(World::apply).unwrap();
    assert_eq!(NODES.map(|host| record(host).unwrap() == own), [true; 5]);
}

#[test]
fn a_restore_by_an_older_version_stops_no_server() {
    let world = damaged_cluster(S1);
    set_field(&world, S2, "version.json", "version", json!(NEWER));

    let error = world.run(restore).unwrap_err();
    assert!(error.is(ErrorReason::NewerVersion), "{error}");
    world.state().check_healthy(&NODES).unwrap();
}

#[test]
fn a_newer_state_format_is_refused_before_the_state_is_read() {
    let world = cluster_with(NEXT_MINOR);
    set_field(&world, A1, "version.json", "format", json!(u32::MAX));
    set_field(&world, A1, "membership.json", "role", json!("added"));

    let error = world.run(upgrade).unwrap_err();
    assert!(error.is(ErrorReason::NewerVersion), "{error}");
}

#[test]
fn a_newer_operator_is_not_replaced() {
    let world = cluster_with_operator(&format!("{NEWER}-1a2b3c4d5e6f"));
    let job = PreviewUpdates(EnableRequest {
        windows: Some(Vec::new()),
        ..EnableRequest::default()
    });

    let result = world.run(async |world| {
        let local = world.local(S1).await?;
        local.call(&local.spec, &job).await.map(drop)
    });

    let error = result.unwrap_err();
    assert!(error.is(ErrorReason::NewerVersion), "{error}");
}

#[test]
fn an_apply_warns_if_the_operator_needs_the_image_of_another_build() {
    for (build, warns) in [("0.0.1-1a2b3c4d5e6f", true), ("0.0.1", false)] {
        let world = cluster_with_operator(build);
        set_field(&world, A1, "version.json", "version", json!("0.0.1"));

        world.run(World::apply).unwrap();

        let output = world.output();
        assert_eq!(output.contains("enable-updates"), warns, "{output}");
    }
}
