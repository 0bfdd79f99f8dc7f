//! The spec of an `UpdateManager` as the API server stores it.
//!
//! The CRD cannot check every rule, for example whether a time zone exists, so a stored spec can be
//! invalid. Such a spec must still be shown and edited.

use std::collections::HashSet;

use serde::Deserialize as _;
use serde_json::{Map, Value, json};

use crate::api::UpdateManagerSpec;
use crate::{Restrictions, diff_patch};

#[derive(Debug, Default)]
pub struct StoredSpec {
    /// The valid settings. An invalid setting has its default, and a list lacks its invalid entries.
    /// If `error` is set, do not use these settings to decide whether an update can start.
    pub valid: UpdateManagerSpec,
    /// The reason why the spec is invalid, or `None` if the whole spec is valid.
    pub error: Option<String>,
    invalid_windows: Vec<Value>,
}

impl StoredSpec {
    /// Returns the settings in force: the spec of an `UpdateManager` with its [`Restrictions`].
    pub fn in_force(manager: &Value) -> Self {
        let mut spec = Self::parse(&manager["spec"]);
        let added = Restrictions::of_manager(manager).add_to(&mut spec.valid);
        spec.error = spec.error.or(added.err());
        spec
    }

    /// Returns true if the emergency stop of `manager` is in force, also if another setting is invalid.
    pub fn is_stopped(manager: &kube::api::DynamicObject) -> bool {
        Self::in_force(&json!(manager)).valid.is_stopped()
    }

    /// Parses the `spec` field of an `UpdateManager`. Null is an empty spec.
    pub fn parse(stored: &Value) -> Self {
        let error = match Option::<UpdateManagerSpec>::deserialize(stored) {
            Ok(spec) => {
                return Self {
                    valid: spec.unwrap_or_default(),
                    ..Self::default()
                };
            }
            Err(e) => e.to_string(),
        };

        let path = ["maintenanceWindows"];
        let invalid_windows = entries(stored, &path).filter(|entry| !is_valid_entry(&path, entry));
        let valid = valid_part(&[], stored).and_then(|spec| parse_field(&[], &spec));
        Self {
            valid: valid.unwrap_or_default(),
            error: Some(error),
            invalid_windows: invalid_windows.cloned().collect(),
        }
    }

    /// Returns the entries of `maintenanceWindows` that are not valid windows.
    pub fn invalid_windows(&self) -> &[Value] {
        &self.invalid_windows
    }
}

/// Returns `value`, the field at `path` of a spec, without its invalid settings and list entries.
/// Returns `None` if no valid value remains.
fn valid_part(path: &[&str], value: &Value) -> Option<Value> {
    let part: Value = match value {
        Value::Array(list) => list
            .iter()
            .filter(|entry| is_valid_entry(path, entry))
            .cloned()
            .collect(),
        // The fields of the spec and of its groups are independent. A deeper object is one setting,
        // because that object can have required fields.
        Value::Object(fields) if path.len() < 2 => fields
            .iter()
            .filter_map(|(field, value)| {
                Some((field.clone(), valid_part(&child_path(path, field), value)?))
            })
            .collect(),
        _ => value.clone(),
    };
    parse_field(path, &part).is_some().then_some(part)
}

/// Parses a spec that has only the field at `path`. Returns `None` if the value is invalid.
fn parse_field(path: &[&str], value: &Value) -> Option<UpdateManagerSpec> {
    let mut spec = value.clone();
    for &field in path.iter().rev() {
        spec = json!({ field: spec });
    }
    UpdateManagerSpec::deserialize(&spec).ok()
}

fn is_valid_entry(path: &[&str], entry: &Value) -> bool {
    parse_field(path, &json!([entry])).is_some()
}

/// Returns the fields of a merge patch that changes the spec `stored` from its valid settings
/// `before` to `after`. The result is empty if the settings are equal.
///
/// A merge patch replaces a whole list. The remaining entries are therefore copied from `stored`,
/// which preserves their spelling, their unknown fields, and invalid entries. New entries are last.
pub(crate) fn changed_fields(
    stored: &Value,
    before: &UpdateManagerSpec,
    after: &UpdateManagerSpec,
) -> Map<String, Value> {
    let before = json!(before);
    let Some(Value::Object(mut changed)) = diff_patch(&before, &json!(after)) else {
        return Map::new();
    };
    keep_stored_entries(&mut changed, &[], stored, &before);
    changed
}

/// Rebuilds each list in `changed`, the object at `path` of a merge patch, from the entries of the
/// spec `stored`. `before` has the valid settings of that spec.
fn keep_stored_entries(
    changed: &mut Map<String, Value>,
    path: &[&str],
    stored: &Value,
    before: &Value,
) {
    for (field, value) in changed {
        let path = child_path(path, field);
        match value {
            Value::Object(group) => keep_stored_entries(group, &path, stored, before),
            Value::Array(list) => {
                let old: HashSet<_> = entries(before, &path).collect();
                let new: HashSet<_> = list.iter().collect();
                let remains = |entry: &&Value| {
                    parse_field(&path, &json!([entry]))
                        .is_none_or(|spec| entries(&json!(spec), &path).all(|e| new.contains(e)))
                };

                let kept = entries(stored, &path).filter(remains);
                let added = list.iter().filter(|entry| !old.contains(entry));
                let rebuilt: Vec<Value> = kept.chain(added).cloned().collect();
                *list = rebuilt;
            }
            _ => {}
        }
    }
}

fn child_path<'a>(path: &[&'a str], field: &'a str) -> Vec<&'a str> {
    path.iter().copied().chain([field]).collect()
}

/// Returns the entries of the list at `path` of `spec`. A missing list has no entries.
fn entries<'a>(spec: &'a Value, path: &[&str]) -> std::slice::Iter<'a, Value> {
    let list = path.iter().fold(spec, |value, field| &value[*field]);
    list.as_array().map_or(&[][..], Vec::as_slice).iter()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_invalid_setting_does_not_affect_the_other_settings() {
        let window = |zone| json!({ "schedule": "0 1 * * *", "duration": "1h", "timeZone": zone });
        let spec = StoredSpec::parse(&json!({
            "maintenanceWindows": [window("Europe/Berlni"), window("UTC")],
            "groups": [{ "name": "twice" }, { "name": "twice" }],
            "maxUnavailable": "many",
            "suspend": true,
        }));

        assert!(spec.error.is_some());
        assert_eq!(spec.invalid_windows(), [window("Europe/Berlni")]);
        let valid = json!({ "maintenanceWindows": [window("UTC")], "suspend": true });
        assert_eq!(spec.valid, serde_json::from_value(valid).unwrap());
    }

    #[test]
    fn a_suspension_or_a_ban_counts_if_the_spec_or_an_annotation_has_it() {
        use crate::names::{BANS_ANNOTATION as BANS, SUSPEND_ANNOTATION as SUSPEND};
        let in_force = |spec: &Value, annotations: Value| {
            StoredSpec::in_force(
                &json!({ "metadata": { "annotations": annotations }, "spec": spec }),
            )
        };
        let until =
            |year: u32| json!({ "suspension": { "until": format!("{year}-01-04T08:00:00Z") } });
        let (active, suspended) = (json!({ "suspend": false }), json!({ "suspend": true }));

        for (spec, value, expected) in [
            (&active, "true", suspended.clone()),
            (&active, "from a later version", suspended.clone()),
            (
                &active,
                "abort",
                json!({ "suspend": true, "suspension": { "abort": true } }),
            ),
            (&until(2027), "until-20280104T080000Z", until(2028)),
            (&until(2029), "until-20280104T080000Z", until(2029)),
        ] {
            let found = in_force(spec, json!({ SUSPEND: value })).valid;
            assert_eq!(found, StoredSpec::parse(&expected).valid, "{spec} {value}");
        }

        let spec = json!({ "bannedPackages": ["aa=1"] });
        let found = in_force(&spec, json!({ BANS: "aa=1 bash bb=2 1-2-r3" }));
        let expected = json!({ "bannedPackages": ["aa=1", "bb=2"], "bannedPatches": ["1-2-r3"] });
        assert_eq!(found.valid, StoredSpec::parse(&expected).valid);
        assert!(found.error.unwrap().contains("'bash'"));
    }

    #[test]
    fn an_invalid_setting_does_not_affect_the_rest_of_its_group() {
        let silences = json!({ "alertmanagerUrl": "http://alertmanager" });
        let spec = StoredSpec::parse(&json!({
            "suspension": { "until": "soon", "storageNodes": false },
            "approved": { "packages": ["bash", "bash=1"] },
            "alerts": { "blocking": { "exclude": "a" }, "silences": silences },
        }));

        assert!(spec.error.is_some());
        let valid = json!({
            "suspension": { "storageNodes": false },
            "approved": { "packages": ["bash=1"] },
            "alerts": { "silences": silences },
        });
        assert_eq!(spec.valid, serde_json::from_value(valid).unwrap());
    }
}
