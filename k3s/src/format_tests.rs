//! Loads the files of earlier releases.

use integration_formats::samples;
use system::Machine;

use crate::Installation;
use crate::restore::RestoreMarker;

#[test]
fn each_stored_installation_loads_whole() {
    for sample in samples("k3s") {
        let root = sample.on_host("/var/lib/smartup/k3s.json");
        sample.assert_whole(&Installation::recorded(&Machine::at(root.path())).unwrap());
    }
}

#[test]
fn each_stored_restore_marker_loads_whole() {
    for sample in samples("restore") {
        let root = sample.on_host("/var/lib/smartup/restore.json");
        sample.assert_whole(&RestoreMarker::load(&Machine::at(root.path())).unwrap());
    }
}
