//! Loads the annotation of earlier releases.

use super::*;

#[test]
fn the_stored_labels_and_taints_are_still_managed() {
    for sample in integration_formats::samples("node-attributes") {
        let node: Node = serde_json::from_value(sample.json()).unwrap();
        let stored = &node.annotations()[MANAGED_ATTRIBUTES_ANNOTATION];
        let loaded: NodeAttributes = serde_json::from_str(stored).unwrap();
        sample.assert_part_whole(&stored.parse().unwrap(), &loaded);

        let (_, removals) = attributes_patch(&node, &NodeAttributes::default());
        assert_eq!(removals.len(), loaded.labels.len() + loaded.taints.len());
    }
}
