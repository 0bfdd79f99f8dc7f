//! Loads the `ConfigMap` of earlier releases.

use super::*;

#[test]
fn each_stored_admission_loads_whole() {
    for sample in integration_formats::samples("joining-servers") {
        let map: ConfigMap = serde_json::from_value(sample.json()).unwrap();
        assert_eq!(map.metadata.name.as_deref(), Some(NAME));

        let stored = map.data.as_ref().unwrap()[KEY].parse().unwrap();
        sample.assert_part_whole(&stored, &parse_admissions(&map));
    }
}
