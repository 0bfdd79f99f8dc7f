//! Hosts that another version of smartup has set up. The tests edit the stored state as that
//! version would.

use engine::ErrorKind;
use serde_json::{Value, json};
use simulation::{A1, HostId, NODES, World};

use crate::upgrade::{NEXT_MINOR, cluster_with, upgrade};

const JOURNAL: &str = "/var/lib/smartup/journal.jsonl";

fn set_field(world: &World, host: HostId, file: &str, key: &str, value: Value) {
    let (disk, path) = (world.disk(host), format!("/var/lib/smartup/{file}"));
    let mut object: Value = serde_json::from_str(&disk.read(&path).unwrap()).unwrap();

    object[key] = value;
    disk.write(&path, object.to_string());
}

#[test]
fn added_fields_and_records_prevent_only_a_reset() {
    let world = cluster_with(NEXT_MINOR);
    for file in ["membership.json", "k3s.json"] {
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
