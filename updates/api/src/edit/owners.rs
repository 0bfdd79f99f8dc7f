//! Finds the tool that owns a field of an object, from `metadata.managedFields`.

use serde_json::Value;

use crate::UpdateItem;
use crate::names::FIELD_MANAGER;

/// The field managers of an object, each with its fields in the format `FieldsV1`. smartup and kubectl are
/// omitted, because a person runs them.
pub(super) struct Owners<'a>(Vec<(&'a str, &'a Value)>);

impl<'a> Owners<'a> {
    pub(super) fn of(object: &'a Value) -> Self {
        let entries = object["metadata"]["managedFields"].as_array();
        let tools = entries
            .into_iter()
            .flatten()
            .filter_map(|entry| Some((entry["manager"].as_str()?, &entry["fieldsV1"])))
            .filter(|(name, _)| *name != FIELD_MANAGER && !name.starts_with("kubectl"));
        Self(tools.collect())
    }

    /// Returns a tool that owns `field`, which is a path such as `spec.suspend`.
    pub(super) fn of_field(&self, field: &str) -> Option<&'a str> {
        self.owned_keys(field).next().map(|(tool, _)| tool)
    }

    /// Returns a tool that owns a field of the object `field`. The empty object does not count, because
    /// the creator of a resource also owns the defaults.
    pub(super) fn of_any_child(&self, field: &str) -> Option<&'a str> {
        self.of_key(field, |key| key.starts_with("f:"))
    }

    /// Returns a tool that owns the entry `item` of the set `field`.
    pub(super) fn of_entry(&self, field: &str, item: &UpdateItem) -> Option<&'a str> {
        let parse = |key: &str| {
            let text: String = serde_json::from_str(key.strip_prefix("v:")?).ok()?;
            text.parse::<UpdateItem>().ok()
        };
        self.of_key(field, |key| parse(key).as_ref() == Some(item))
    }

    fn of_key(&self, field: &str, is_match: impl Fn(&str) -> bool) -> Option<&'a str> {
        self.owned_keys(field)
            .find(|(_, keys)| keys.keys().any(|key| is_match(key)))
            .map(|(tool, _)| tool)
    }

    /// Returns each tool that owns `field` or a part of it, with the keys of those parts.
    fn owned_keys(
        &self,
        field: &str,
    ) -> impl Iterator<Item = (&'a str, &'a serde_json::Map<String, Value>)> {
        let pointer = format!("/f:{}", field.replace('.', "/f:"));
        self.0
            .iter()
            .filter_map(move |&(tool, fields)| Some((tool, fields.pointer(&pointer)?.as_object()?)))
    }
}
