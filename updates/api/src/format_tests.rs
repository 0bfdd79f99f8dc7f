//! Loads the labels and the annotations that the commands of earlier releases have set.

use std::collections::BTreeMap;

use integration_formats::{Sample, samples};

use crate::api::FixRollouts;
use crate::{NodeRequest, Restrictions, names, suspension};

/// Returns the `labels` or the `annotations` of an object.
fn metadata(sample: &Sample, field: &str) -> BTreeMap<String, String> {
    serde_json::from_value(sample.json()["metadata"][field].take()).unwrap()
}

#[test]
fn each_stored_node_request_loads_whole() {
    for sample in samples("node-request") {
        let stored = &metadata(&sample, "annotations")[names::REQUEST_ANNOTATION];
        let loaded = NodeRequest::from_annotation(stored);
        sample.assert_part_whole(&stored.parse().unwrap(), &loaded);
    }
}

#[test]
fn each_stored_fix_request_loads_whole() {
    for sample in samples("fix-request") {
        let annotations = metadata(&sample, "annotations");
        let stored = annotations[names::FIX_ANNOTATION].parse().unwrap();
        let loaded = FixRollouts::read(&annotations, names::FIX_ANNOTATION);
        sample.assert_part_whole(&stored, &loaded.0.first());
    }
}

#[test]
fn the_stored_bans_and_suspensions_load_whole() {
    for sample in samples("restrictions") {
        let stored = metadata(&sample, "annotations");
        for (key, loaded) in Restrictions::of(&stored).annotations() {
            assert_eq!(loaded, stored[key], "{sample:?}");
        }
    }
}

#[test]
fn each_stored_suspension_of_a_node_keeps_its_end() {
    for sample in samples("node-suspension") {
        let stored = &metadata(&sample, "labels")[names::SUSPEND_LABEL];
        let end = suspension::label_end(stored).unwrap();
        assert_eq!(suspension::label_value(end), *stored);
    }
}
