//! The fields that the spec of the `UpdateManager` had in format 1. A cluster config or a manifest
//! with such a field still opens, and the field is dropped with a warning.

use serde_json::Value;

use super::tree::{YamlKey, YamlNode, YamlValue};

static REMOVED_KEYS: [RemovedKey; 3] = [
    RemovedKey {
        section: "drain",
        name: "ignoreDaemonSets",
        behavior: "DaemonSet pods always stay on the node, and never block a drain",
    },
    RemovedKey {
        section: "rollout",
        name: "download",
        behavior: "nodes download during a maintenance window, three at a time, or \
                   `maxUnavailable` at a time if that number is higher",
    },
    RemovedKey {
        section: "timeouts",
        name: "check",
        behavior: "the checks before an update always time out after 5 minutes",
    },
];

/// The former field `section.name` of the `UpdateManager` spec.
#[derive(Debug, PartialEq, Eq)]
pub struct RemovedKey {
    section: &'static str,
    name: &'static str,
    /// The behavior that has replaced the setting.
    behavior: &'static str,
}

impl RemovedKey {
    /// Deletes the removed keys from the spec of an `UpdateManager`, and returns the deleted keys.
    pub fn drop_from_spec(spec: &mut Value) -> Vec<&'static Self> {
        let mut dropped = Vec::new();
        for key in &REMOVED_KEYS {
            if let Some(Value::Object(fields)) = spec.get_mut(key.section)
                && fields.remove(key.name).is_some()
            {
                dropped.push(key);
            }
        }
        dropped
    }

    /// Deletes the removed keys from the entries of the mapping `updates` in cluster.yaml, and
    /// returns the deleted keys.
    pub(super) fn drop_from_config(updates: &mut [(YamlKey, YamlNode)]) -> Vec<&'static Self> {
        let mut dropped = Vec::new();
        for key in &REMOVED_KEYS {
            if let Some((_, section)) = updates.iter_mut().find(|(k, _)| k.name == key.section)
                && let YamlValue::Table(fields) = &mut section.value
                && let Some(index) = fields.iter().position(|(k, _)| k.name == key.name)
            {
                fields.remove(index);
                dropped.push(key);
            }
        }
        dropped
    }

    /// Returns the warning for a file that has the spec under the key `parent`.
    pub fn warning(&self, parent: &str) -> String {
        let Self {
            section,
            name,
            behavior,
        } = self;
        format!(
            "ignoring the removed key `{parent}.{section}.{name}`: {behavior}; delete the key from \
             the file"
        )
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_the_removed_keys_are_dropped() {
        let mut spec = json!({
            "check": 1,
            "drain": null,
            "rollout": { "download": { "maxConcurrent": 5 } },
            "timeouts": { "check": "9m", "download": "1h" },
        });

        let dropped = RemovedKey::drop_from_spec(&mut spec);

        let names: Vec<_> = dropped.iter().map(|key| key.name).collect();
        assert_eq!(names, ["download", "check"]);
        assert_eq!(
            spec,
            json!({ "check": 1, "drain": null, "rollout": {}, "timeouts": { "download": "1h" } })
        );
        assert!(RemovedKey::drop_from_spec(&mut spec).is_empty());
        assert!(RemovedKey::drop_from_spec(&mut Value::Null).is_empty());
    }

    #[test]
    fn the_warning_names_the_key_and_its_replacement() {
        insta::assert_snapshot!(REMOVED_KEYS[2].warning("updates"), @"ignoring the removed key `updates.timeouts.check`: the checks before an update always time out after 5 minutes; delete the key from the file");
    }
}
