//! The spec of an `UpdateManager` as the API server stores it.
//!
//! The CRD cannot check every rule, for example whether a time zone exists, so a stored spec can be
//! invalid. Such a spec must still be shown and edited.

use std::collections::{BTreeMap, HashSet};

use serde::Deserialize as _;
use serde_json::{Map, Value, json};

use crate::api::UpdateManagerSpec;
use crate::diff_patch;

/// The valid and the invalid parts of a stored spec.
#[derive(Debug, Default)]
pub struct StoredSpec {
    /// The valid settings. An invalid setting has its default, and a list lacks its invalid entries.
    /// If `error` is set, do not use these settings to decide whether an update can start.
    pub valid: UpdateManagerSpec,
    /// The reason why the spec is invalid, or `None` if the whole spec is valid.
    pub error: Option<String>,
    /// The invalid entries of each list, by field name.
    invalid_entries: BTreeMap<String, Vec<Value>>,
}

impl StoredSpec {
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

        let mut fields = stored.as_object().cloned().unwrap_or_default();
        let mut invalid_entries = BTreeMap::new();
        fields.retain(|field, value| {
            if parse_field(field, value).is_none()
                && let Value::Array(entries) = value
            {
                let is_invalid = |entry: &mut Value| parse_field(field, &json!([entry])).is_none();
                invalid_entries.insert(field.clone(), entries.extract_if(.., is_invalid).collect());
            }
            parse_field(field, value).is_some()
        });

        Self {
            valid: UpdateManagerSpec::deserialize(&Value::Object(fields)).unwrap_or_default(),
            error: Some(error),
            invalid_entries,
        }
    }

    /// Returns the entries of `maintenanceWindows` that are not valid windows.
    pub fn invalid_windows(&self) -> &[Value] {
        let entries = self.invalid_entries.get("maintenanceWindows");
        entries.map_or(&[], Vec::as_slice)
    }
}

/// Parses a spec that has only one field. Returns `None` if the value is invalid.
fn parse_field(field: &str, value: &Value) -> Option<UpdateManagerSpec> {
    UpdateManagerSpec::deserialize(&json!({ field: value })).ok()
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

    for (field, value) in changed.iter_mut().filter(|(_, value)| value.is_array()) {
        let old: HashSet<_> = entries(before.get(field)).collect();
        let new: HashSet<_> = entries(Some(&*value)).collect();
        let remains = |entry: &&Value| {
            parse_field(field, &json!([entry]))
                .is_none_or(|spec| entries(json!(spec).get(field)).all(|e| new.contains(e)))
        };

        let kept = entries(stored.get(field)).filter(remains);
        let added = entries(Some(&*value)).filter(|entry| !old.contains(entry));
        let list = kept.chain(added).cloned().collect();
        *value = Value::Array(list);
    }
    changed
}

fn entries(list: Option<&Value>) -> impl Iterator<Item = &Value> {
    list.and_then(Value::as_array).into_iter().flatten()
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
}
