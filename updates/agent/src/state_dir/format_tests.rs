//! Loads the files of the update agents of earlier releases.

use integration_formats::samples;
use tempfile::TempDir;

use super::*;
use crate::history::StoredHistory;
use crate::vip::ServerAddress;

fn state_dir(root: &TempDir) -> StateDir {
    StateDir::of(&Machine::at(root.path()))
}

#[test]
fn each_stored_task_loads_whole() {
    for sample in samples("task") {
        for (unit, file) in [
            (TaskUnit::Update, "update-task.json"),
            (TaskUnit::Check, "check-task.json"),
        ] {
            let root = sample.on_host(&format!("/var/lib/smartup/updates/{file}"));
            sample.assert_whole(&state_dir(&root).read_task(unit).unwrap());
        }
    }
}

#[test]
fn each_stored_task_log_loads_whole() {
    for sample in samples("task-log") {
        for (unit, file) in [
            (TaskUnit::Update, "update-status.json"),
            (TaskUnit::Check, "check-status.json"),
        ] {
            let root = sample.on_host(&format!("/var/lib/smartup/updates/{file}"));
            sample.assert_whole(&state_dir(&root).read_log(unit).unwrap());
        }
    }
}

#[test]
fn the_stored_progress_loads_whole() {
    for sample in samples("task-progress") {
        let root = sample.on_host("/run/smartup/update-progress");
        sample.assert_whole(&state_dir(&root).last_progress(TaskUnit::Update));
    }
}

#[test]
fn the_stored_services_load_whole() {
    for sample in samples("services") {
        let root = sample.on_host("/var/lib/smartup/updates/services.json");
        sample.assert_whole(&state_dir(&root).services_before().unwrap());
    }
}

#[test]
fn the_stored_sightings_load_whole() {
    for sample in samples("first-seen") {
        let root = sample.on_host("/var/lib/smartup/updates/first-seen.json");
        sample.assert_whole(&state_dir(&root).first_seen().unwrap());
    }
}

#[test]
fn each_stored_history_record_loads_whole() {
    for sample in samples("history") {
        let root = sample.on_host("/var/log/smartup/updates/update.json");
        let history = StoredHistory::read(&Machine::at(root.path()));

        assert_eq!(history.errors, [""; 0], "{sample:?}");
        sample.assert_whole(&history.records.first());
    }
}

#[test]
fn each_stored_membership_of_a_server_has_an_api_address() {
    for sample in samples("membership") {
        let root = sample.on_host("/var/lib/smartup/membership.json");
        let address = ServerAddress::of_host(&Machine::at(root.path())).unwrap();
        assert_eq!(address.is_some(), sample.json()["role"] == "server");
    }
}
