//! Reads JSON from other tools into typed structs, and tolerates unexpected content.
//!
//! Declare a struct with `#[serde(default)]`, and each field with `deserialize_with = "lenient"` or
//! `"lenient_list"`. A missing field or a field of another type then has its default value, and
//! does not affect the other fields.

use std::mem;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Deserializer};
use serde_json::Value;

/// Converts the JSON `value` to `T`. Returns the default of `T` if the conversion fails.
pub fn read_or_default<T: DeserializeOwned + Default>(value: &Value) -> T {
    T::deserialize(value).unwrap_or_default()
}

/// Converts the `metadata` of a Kubernetes object to `T`. Returns the default of `T` if the field
/// is missing or has another type.
pub fn metadata_of<T: DeserializeOwned + Default>(object: &Value) -> T {
    read_field(object, "metadata")
}

/// Converts the `spec` of a Kubernetes object to `T`. Returns the default of `T` if the field is
/// missing or has another type.
pub fn spec_of<T: DeserializeOwned + Default>(object: &Value) -> T {
    read_field(object, "spec")
}

/// Converts the `status` of a Kubernetes object to `T`. Returns the default of `T` if the field is
/// missing or has another type.
pub fn status_of<T: DeserializeOwned + Default>(object: &Value) -> T {
    read_field(object, "status")
}

fn read_field<T: DeserializeOwned + Default>(object: &Value, key: &str) -> T {
    object.get(key).map_or_default(read_or_default)
}

/// Deserializes a field for serde's `deserialize_with`. A value that does not match `T` becomes the
/// default of `T` instead of an error.
///
/// # Errors
/// Fails if the input has a syntax error.
pub fn lenient<'de, D, T>(deserializer: D) -> Result<T, D::Error>
where
    D: Deserializer<'de>,
    T: DeserializeOwned + Default,
{
    Ok(read_or_default(&Value::deserialize(deserializer)?))
}

/// Deserializes a list and skips the items of another type. A value that is not a list becomes an
/// empty list.
///
/// # Errors
/// Fails if the input has a syntax error.
pub fn lenient_list<'de, D, T>(deserializer: D) -> Result<Vec<T>, D::Error>
where
    D: Deserializer<'de>,
    T: DeserializeOwned,
{
    let list = Value::deserialize(deserializer)?;
    Ok(list
        .as_array()
        .into_iter()
        .flatten()
        .filter_map(|item| T::deserialize(item).ok())
        .collect())
}

/// Replaces each control character in `value` with a space, so that text from a node can neither send
/// escape sequences to a terminal nor add lines. Only the `output` of a command keeps its line feeds.
pub fn make_printable(value: &mut Value) {
    replace_controls(value, false);
}

fn replace_controls(value: &mut Value, keeps_lines: bool) {
    match value {
        Value::String(text) => {
            let is_unwanted = |c: char| c.is_control() && !(keeps_lines && c == '\n');
            if text.contains(is_unwanted) {
                *text = text.replace(is_unwanted, " ");
            }
        }
        Value::Array(items) => items.iter_mut().for_each(make_printable),
        Value::Object(fields) => {
            if fields.keys().any(|key| key.contains(char::is_control)) {
                *fields = mem::take(fields)
                    .into_iter()
                    .map(|(key, field)| (key.replace(char::is_control, " "), field))
                    .collect();
            }
            for (key, field) in fields {
                replace_controls(field, key == "output");
            }
        }
        _ => {}
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[derive(Default, Deserialize)]
    #[serde(default)]
    struct Example {
        #[serde(deserialize_with = "lenient")]
        name: Option<String>,
        #[serde(deserialize_with = "lenient_list")]
        ports: Vec<u16>,
    }

    #[test]
    fn an_unexpected_value_does_not_affect_other_values() {
        let found: Example = spec_of(&json!({ "spec": { "name": 1, "ports": [1, "two", 3] } }));
        assert_eq!((found.name, found.ports), (None, vec![1, 3]));
        let found: Example = read_or_default(&json!({ "name": "a", "ports": null }));
        assert_eq!(found.name.as_deref(), Some("a"));
        assert!(spec_of::<Example>(&json!("text")).ports.is_empty());
    }

    #[test]
    fn only_an_output_keeps_its_lines() {
        let text = "a\u{1b}[7m\nb\u{9b}";
        let mut value = json!({ "list": [text], "output": text, "a\rb": 1 });

        make_printable(&mut value);

        let expected = json!({ "list": ["a [7m b "], "output": "a [7m\nb ", "a b": 1 });
        assert_eq!(value, expected);
    }
}
