//! The `updates` key, which holds the spec of the `UpdateManager`.
//!
//! The `updates` crate defines that spec and depends on this crate. The caller therefore provides
//! the spec's schema and validation as [`UpdatesRules`].

use std::collections::HashSet;
use std::path::PathBuf;

use serde_json::{Map, Value, json};

use super::problem::{FileProblem, MAX_SHOWN, TextSpan};
use super::removed_keys::RemovedKey;
use super::table::{ValueReader, YamlTable, parse_flag};
use super::tree::{YamlKey, YamlNode, YamlValue};
use super::value::{ConfigValue, text_schema};

/// The key under `updates` in cluster.yaml that allows updates without a maintenance window. The
/// key is not part of the `UpdateManager` spec.
const ANY_TIME: &str = "anyTime";
const WINDOWS: &str = "maintenanceWindows";
/// The key under `updates.notify` in cluster.yaml that names the file with the notification URL. The
/// key is not part of the `UpdateManager` spec.
const URL_FILE: &str = "urlFile";

const EXAMPLE: &str = "`updates: {maintenanceWindows: [{schedule: \"0 2 * * 6\", duration: 4h}]}`";

/// The schema and the validation function of the `UpdateManager` spec, which check the key
/// `updates` in cluster.yaml, and the spec from a manifest or from flags.
#[derive(Debug)]
pub struct UpdatesRules {
    /// The structural schema of the `UpdateManager` spec, as in the CRD.
    pub schema: Value,
    /// A function that validates an `UpdateManager` spec that matches the schema. The function must
    /// accept a spec in which any top-level field is absent.
    pub validate: fn(&Value) -> Result<(), String>,
}

impl UpdatesRules {
    /// Checks the `spec` of a manifest by the rules for cluster.yaml. As in Kubernetes, a null field is
    /// unset, a string must not be a number or a boolean, and `${NAME}` is ordinary text.
    ///
    /// # Errors
    /// Returns one line for each of the first errors.
    pub fn check_spec(&self, spec: &Value) -> Result<(), String> {
        if spec.is_null() {
            return Ok(());
        }
        let spec = without_null_fields(spec);

        let schema = || json!({ "properties": { "spec": self.schema } });
        let mut reader = ValueReader::new("", &|_| None, &schema);
        read_value(&mut reader, &to_node(&spec), &self.schema, "spec");
        if reader.problems.is_empty() {
            for (name, value) in spec.as_object().into_iter().flatten() {
                if let Err(message) = (self.validate)(&json!({ name.as_str(): value })) {
                    reader.report_problem(TextSpan::WHOLE, format!("spec.{name}: {message}"));
                }
            }
        }
        if reader.problems.is_empty() {
            return Ok(());
        }

        let describe = |problem: &FileProblem| match &problem.hint {
            Some(hint) => format!("{} ({hint})", problem.message),
            None => problem.message.clone(),
        };
        reader.problems.dedup();
        let shown = reader.problems.iter().take(MAX_SHOWN);
        Err(shown.map(describe).collect::<Vec<_>>().join("\n"))
    }

    pub(super) fn key_schema(&self) -> Value {
        let mut schema = self.schema.clone();
        forbid_unknown_keys(&mut schema);

        if let Some(Value::Object(fields)) = schema.get_mut("properties") {
            let description = "Allows updates and reboots at any time. Required if \
                               maintenanceWindows is not set.";
            let any_time = json!({ "type": "boolean", "description": description });
            fields.insert(ANY_TIME.to_owned(), any_time);
        }

        if let Some(Value::Object(fields)) = schema.pointer_mut("/properties/notify/properties") {
            let mut url_file = text_schema();
            url_file["description"] = "Path to a file that contains the URL of the webhook for \
                                       notifications, relative to the config. If you remove this \
                                       key, the cluster keeps its URL."
                .into();
            fields.insert(URL_FILE.to_owned(), url_file);
        }

        if let Value::Object(keywords) = &mut schema {
            let description = "Enables automatic OS updates: `smartup apply` installs the operator \
                               and applies these fields to the UpdateManager. Requires \
                               maintenanceWindows or anyTime. If this key is unset, `smartup \
                               apply` does not change the operator.";
            keywords.insert("description".to_owned(), description.into());
        }

        schema
    }
}

fn without_null_fields(value: &Value) -> Value {
    match value {
        Value::Array(items) => items.iter().map(without_null_fields).collect(),
        Value::Object(fields) => fields
            .iter()
            .filter(|(_, value)| !value.is_null())
            .map(|(name, value)| (name.clone(), without_null_fields(value)))
            .collect(),
        scalar => scalar.clone(),
    }
}

/// Converts JSON to a tree without positions and without references to environment variables.
fn to_node(value: &Value) -> YamlNode {
    let at = TextSpan::WHOLE;
    let value = match value {
        Value::Null => YamlValue::Nothing,
        Value::Bool(_) | Value::Number(_) => YamlValue::Text(value.to_string()),
        Value::String(text) => YamlValue::Text(text.replace("${", "$${")),
        Value::Array(items) => YamlValue::List(items.iter().map(to_node).collect()),
        Value::Object(fields) => {
            let mut entries = Vec::new();
            for (name, value) in fields {
                let name = name.clone();
                entries.push((YamlKey { at, name }, to_node(value)));
            }
            YamlValue::Table(entries)
        }
    };
    YamlNode { at, value }
}

/// The unparsed mapping `updates` in cluster.yaml. The valid entries and their schema depend on the
/// [`UpdatesRules`].
pub(super) struct UpdatesTable(pub YamlTable);

impl ConfigValue for UpdatesTable {
    fn read(reader: &mut ValueReader<'_>, node: YamlNode, key: &'static str) -> Option<Self> {
        YamlTable::new(reader, node, key, EXAMPLE).map(Self)
    }

    fn schema() -> Value {
        json!({ "type": "object" })
    }
}

/// Recursively sets `additionalProperties: false` in a schema. The API server drops unknown fields,
/// but the config reader rejects unknown fields.
fn forbid_unknown_keys(schema: &mut Value) {
    let Value::Object(keywords) = schema else {
        return;
    };
    if let Some(items) = keywords.get_mut("items") {
        forbid_unknown_keys(items);
    }
    if let Some(Value::Object(fields)) = keywords.get_mut("properties") {
        fields.values_mut().for_each(forbid_unknown_keys);
        keywords.insert("additionalProperties".to_owned(), false.into());
    }
}

/// The content of the mapping `updates` in cluster.yaml.
#[derive(Default)]
pub(super) struct UpdatesKeys {
    /// An `UpdateManager` spec with only the fields that the config sets. `anyTime: true` becomes an
    /// empty list of maintenance windows. `None` if the config has no such mapping.
    pub spec: Option<Value>,
    /// The value of `notify.urlFile`.
    pub url_file: Option<PathBuf>,
    pub removed: Vec<&'static RemovedKey>,
}

pub(super) fn read_updates(
    reader: &mut ValueReader<'_>,
    table: YamlTable,
    rules: &UpdatesRules,
) -> UpdatesKeys {
    let at = table.at;
    let schema = rules.key_schema();
    let problems_before = reader.problems.len();
    let mut spec = Map::new();
    let mut url_file = None;

    let mut entries = table.into_entries();
    let removed = RemovedKey::drop_from_config(&mut entries);
    for (key, node) in entries {
        let problems = reader.problems.len();
        let Some(mut value) = read_field(reader, &key, &node, &schema, "updates") else {
            continue;
        };
        if key.name == "notify"
            && let Some(Value::String(path)) =
                value.as_object_mut().and_then(|n| n.remove(URL_FILE))
        {
            url_file = Some(PathBuf::from(path));
        }

        // Validating each field separately gives the error a position.
        if key.name != ANY_TIME
            && reader.problems.len() == problems
            && let Err(message) = (rules.validate)(&json!({ key.name.as_str(): value }))
        {
            reader.report_problem(key.at, format!("updates.{}: {message}", key.name));
        }
        spec.insert(key.name, value);
    }

    let any_time = spec.remove(ANY_TIME) == Some(Value::Bool(true));
    let windows = spec.entry(WINDOWS).or_insert_with(|| json!([]));
    let has_windows = windows.as_array().is_some_and(|list| !list.is_empty());
    if any_time && has_windows {
        reader.report_with_hint(
            at,
            "updates.anyTime and updates.maintenanceWindows are mutually exclusive",
            "remove one of the two keys",
        );
    } else if !any_time && !has_windows && reader.problems.len() == problems_before {
        reader.report_with_hint(
            at,
            "updates requires a maintenance window",
            format!(
                "add a maintenance window such as {EXAMPLE}, or set `anyTime: true` to allow \
                 updates and reboots at any time"
            ),
        );
    }

    UpdatesKeys {
        spec: Some(Value::Object(spec)),
        url_file,
        removed,
    }
}

/// Converts one entry of the YAML mapping at `path` to JSON. `schema` is the schema of the mapping.
/// Reports an unknown key or an invalid value.
fn read_field(
    reader: &mut ValueReader<'_>,
    key: &YamlKey,
    node: &YamlNode,
    schema: &Value,
    path: &str,
) -> Option<Value> {
    let other_keys = schema.get("additionalProperties").filter(|s| s.is_object());
    let Some(field) = schema["properties"].get(&key.name).or(other_keys) else {
        let known: Vec<&str> = schema["properties"]
            .as_object()
            .into_iter()
            .flatten()
            .map(|(name, _)| name.as_str())
            .collect();
        reader.report_unknown_key(key, path, &known);
        return None;
    };

    let path = format!("{path}.{}", key.name);
    if matches!(node.value, YamlValue::Nothing) {
        reader.report_missing_value(key.at, &path);
        return None;
    }

    read_value(reader, node, field, &path)
}

/// Converts a YAML value to the JSON type that `schema` specifies.
fn read_value(
    reader: &mut ValueReader<'_>,
    node: &YamlNode,
    schema: &Value,
    path: &str,
) -> Option<Value> {
    let result = match (schema["type"].as_str(), &node.value) {
        (Some("object"), YamlValue::Table(entries)) => {
            Ok(read_object(reader, node.at, entries, schema, path))
        }
        (Some("object"), _) => Err("must be a mapping".to_owned()),
        (Some("array"), YamlValue::List(items)) => {
            let values = read_items(reader, items, schema, path);
            check_length(items.len(), schema).map(|()| Value::Array(values))
        }
        (Some("array"), _) => Err("must be a list".to_owned()),
        _ => parse_scalar(reader.scalar_text(node, path)?, schema),
    };

    match result {
        Ok(value) => Some(value),
        Err(message) => {
            reader.report_problem(node.at, format!("{path}: {message}"));
            None
        }
    }
}

/// Converts the items of a list. Reports each item that the API server refuses as a duplicate.
fn read_items(
    reader: &mut ValueReader<'_>,
    items: &[YamlNode],
    schema: &Value,
    path: &str,
) -> Vec<Value> {
    let mut seen = HashSet::new();
    let mut values = Vec::new();
    for item in items {
        let Some(value) = read_value(reader, item, &schema["items"], path) else {
            continue;
        };

        if let Some(key) = unique_key(&value, schema)
            && !seen.insert(key.clone())
        {
            reader.report_problem(item.at, format!("{path}: duplicate entry {key}"));
        }
        values.push(value);
    }
    values
}

/// Returns the part of `item` that must be unique in a list with the given schema, if any.
fn unique_key(item: &Value, schema: &Value) -> Option<String> {
    match schema["x-kubernetes-list-type"].as_str()? {
        "set" => Some(item.to_string()),
        "map" => {
            let names = schema["x-kubernetes-list-map-keys"].as_array()?;
            let parts: Option<Vec<String>> = names
                .iter()
                .map(|name| item.get(name.as_str()?).map(Value::to_string))
                .collect();
            Some(parts?.join(", "))
        }
        _ => None,
    }
}

fn read_object(
    reader: &mut ValueReader<'_>,
    at: TextSpan,
    entries: &[(YamlKey, YamlNode)],
    schema: &Value,
    path: &str,
) -> Value {
    let required = schema["required"].as_array().into_iter().flatten();
    for name in required.filter_map(Value::as_str) {
        if !entries.iter().any(|(key, _)| key.name == name) {
            reader.report_problem(at, format!("missing required key '{name}' in {path}"));
        }
    }
    let mut fields = Map::new();
    for (key, node) in entries {
        if let Some(value) = read_field(reader, key, node, schema, path) {
            fields.insert(key.name.clone(), value);
        }
    }
    Value::Object(fields)
}

fn check_length(length: usize, schema: &Value) -> Result<(), String> {
    let limit = |keyword: &str| usize::try_from(schema[keyword].as_u64()?).ok();
    match (limit("minItems"), limit("maxItems")) {
        (Some(min), _) if length < min => Err(format!("too few items (minimum: {min})")),
        (_, Some(max)) if length > max => Err(format!("too many items (maximum: {max})")),
        _ => Ok(()),
    }
}

fn parse_scalar(text: String, schema: &Value) -> Result<Value, String> {
    let integer = text.parse::<i64>().ok();
    match (schema["type"].as_str(), integer) {
        (Some("boolean"), _) => parse_flag(&text).map(Value::Bool),
        (Some("integer"), None) => Err(format!("invalid value '{text}': must be an integer")),
        // A schema without a type accepts an integer or a string.
        (Some("integer") | None, Some(integer)) => {
            let value = Value::from(integer);
            let number = value.as_f64();
            match (schema["minimum"].as_f64(), schema["maximum"].as_f64()) {
                (Some(min), _) if number < Some(min) => {
                    Err(format!("invalid value '{text}': must be at least {min}"))
                }
                (_, Some(max)) if number > Some(max) => {
                    Err(format!("invalid value '{text}': must be at most {max}"))
                }
                _ => Ok(value),
            }
        }
        _ => Ok(Value::String(text)),
    }
}
