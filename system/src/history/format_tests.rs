//! Loads the journals and the checkpoints of earlier releases.

use integration_formats::samples;
use serde_json::Value;

use super::checkpoint::Checkpoint;
use super::journal::Journal;
use crate::Machine;

#[test]
fn each_stored_journal_loads_whole() {
    const PATH: &str = "/var/lib/smartup/journal.jsonl";
    for sample in samples("journal") {
        let root = sample.on_host(PATH);
        let journal = Journal::open(&Machine::at(root.path()), PATH.into()).unwrap();

        journal.check_revertible().unwrap();
        sample.assert_part_whole(&Value::Array(sample.json_lines()), &journal.entries());
    }
}

#[test]
fn each_stored_checkpoint_loads_whole() {
    const PATH: &str = "/var/lib/smartup/checkpoint.json";
    for sample in samples("checkpoint") {
        let root = sample.on_host(PATH);
        let checkpoint = Checkpoint::new(Machine::at(root.path()).fs.clone(), PATH.into());
        sample.assert_whole(&checkpoint.load().unwrap());
    }
}
