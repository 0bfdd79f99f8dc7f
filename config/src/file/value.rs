//! The value types of cluster.yaml. Each type defines both its reader and its JSON schema.

use std::collections::BTreeMap;
use std::num::NonZeroU16;
use std::path::PathBuf;

use serde::Serialize;
use serde_json::{Value, json};

use super::table::{
    Located, ValueReader, YamlTable, list_items, parse_flag, parse_item, parse_path,
};
use super::tree::YamlNode;
use crate::{
    AgeRecipient, AllowedFrom, BackupUrl, ClusterName, ContainerRuntime, DnsName, Endpoint,
    HostKeyFingerprint, ImageArchive, InterfaceName, K3sArg, K3sMirror, LabelKey, LabelValue,
    PortSpec, PreflightCheck, ReleaseReference, RequestedRole, RouterId, SshHost, SshUser, Taint,
    TcpPort, Timeout, Vip,
};

/// A type that can be the value of a key in cluster.yaml.
pub(super) trait ConfigValue: Sized {
    /// Reads `node`, which is the value of `key` or an item of that value. Reports every error to
    /// `reader`, and returns `None` if no usable value remains.
    fn read(reader: &mut ValueReader<'_>, node: YamlNode, key: &'static str) -> Option<Self>;

    fn schema() -> Value;
}

/// Implements [`ConfigValue`] for types that are written as a single YAML scalar. Each entry has
/// the form `TYPE => PARSE_FUNCTION, SCHEMA;`.
macro_rules! scalar_values {
    ($($ty:ty => $parse:expr, $schema:expr;)+) => {$(
        impl $crate::file::value::ConfigValue for $ty {
            fn read(
                reader: &mut $crate::file::table::ValueReader<'_>,
                node: $crate::file::tree::YamlNode,
                key: &'static str,
            ) -> Option<Self> {
                $crate::file::table::parse_item(reader, &node, key, $parse)
            }

            fn schema() -> serde_json::Value {
                $schema
            }
        }
    )+};
}
pub(super) use scalar_values;

scalar_values! {
    bool => parse_flag, or_variable(&json!({ "type": "boolean" }));
    PathBuf => parse_path, text_schema();
    NonZeroU16 => str::parse, positive_schema(u16::MAX);
    RouterId => str::parse, positive_schema(u8::MAX.into());
    TcpPort => str::parse, positive_schema(u16::MAX);
    AllowedFrom => str::parse, choice_schema(&["nodes", "anywhere"]);
    ContainerRuntime => str::parse, choice_schema(&["containerd", "docker"]);
    PreflightCheck => str::parse, choice_schema(PreflightCheck::ALL);
    RequestedRole => str::parse, choice_schema(&["server", "agent", "witness"]);
    AgeRecipient => str::parse, text_schema();
    BackupUrl => str::parse, text_schema();
    ClusterName => str::parse, text_schema();
    DnsName => str::parse, text_schema();
    Endpoint => str::parse, text_schema();
    HostKeyFingerprint => str::parse, text_schema();
    ImageArchive => str::parse, text_schema();
    InterfaceName => str::parse, text_schema();
    K3sArg => str::parse, text_schema();
    K3sMirror => str::parse, text_schema();
    PortSpec => str::parse, text_schema();
    ReleaseReference => str::parse, text_schema();
    SshHost => str::parse, text_schema();
    SshUser => str::parse, text_schema();
    String => str::parse, text_schema();
    Taint => str::parse, text_schema();
    Timeout => str::parse, text_schema();
    Vip => str::parse, text_schema();
}

impl<T: ConfigValue> ConfigValue for Option<T> {
    fn read(reader: &mut ValueReader<'_>, node: YamlNode, key: &'static str) -> Option<Self> {
        T::read(reader, node, key).map(Some)
    }

    fn schema() -> Value {
        T::schema()
    }
}

impl<T: ConfigValue> ConfigValue for Located<T> {
    fn read(reader: &mut ValueReader<'_>, node: YamlNode, key: &'static str) -> Option<Self> {
        let at = node.at;
        T::read(reader, node, key).map(|value| Self { value, at })
    }

    fn schema() -> Value {
        T::schema()
    }
}

/// Reads a YAML list. Reports and skips invalid items.
impl<T: ConfigValue> ConfigValue for Vec<T> {
    fn read(reader: &mut ValueReader<'_>, node: YamlNode, key: &'static str) -> Option<Self> {
        let items = list_items(reader, node, key)?
            .into_iter()
            .filter_map(|node| T::read(reader, node, key));
        Some(items.collect())
    }

    fn schema() -> Value {
        // Only the reader rejects an empty item.
        let mut item = T::schema();
        remove_keyword(&mut item, "minLength");
        json!({ "type": "array", "items": item })
    }
}

impl ConfigValue for BTreeMap<LabelKey, LabelValue> {
    fn read(reader: &mut ValueReader<'_>, node: YamlNode, key: &'static str) -> Option<Self> {
        let table = YamlTable::new(reader, node, key, "`labels: {disk: ssd}`")?;
        let mut labels = Self::new();
        for (entry, node) in table.into_entries() {
            let name = entry.name.parse::<LabelKey>();
            match name.and_then(LabelKey::require_settable) {
                Ok(name) => {
                    let value = parse_item(reader, &node, &entry.name, str::parse::<LabelValue>);
                    labels.extend(value.map(|value| (name, value)));
                }
                Err(e) => reader.report_problem(entry.at, e.to_string()),
            }
        }
        Some(labels)
    }

    fn schema() -> Value {
        json!({ "type": "object", "additionalProperties": any_scalar_schema() })
    }
}

pub(super) fn text_schema() -> Value {
    json!({ "type": "string", "minLength": 1 })
}

pub(super) fn any_scalar_schema() -> Value {
    json!({
        "description": "A single value. Numbers and booleans are converted to strings.",
        "anyOf": [
            { "type": "string" },
            { "type": "number", "format": "double" },
            { "type": "boolean" }
        ]
    })
}

/// Returns the schema of an environment variable reference, which is valid in every value.
pub(super) fn variable_schema() -> Value {
    json!({ "type": "string", "pattern": r"\$\{" })
}

pub(super) fn choice_schema<T: Serialize>(choices: &[T]) -> Value {
    or_variable(&json!({ "enum": choices }))
}

fn positive_schema(maximum: u16) -> Value {
    or_variable(&json!({ "type": "integer", "minimum": 1, "maximum": maximum }))
}

fn or_variable(schema: &Value) -> Value {
    json!({ "anyOf": [schema, variable_schema()] })
}

/// Removes a top-level keyword, such as `type`, from a schema.
pub(super) fn remove_keyword(schema: &mut Value, keyword: &str) {
    if let Value::Object(keywords) = schema {
        keywords.remove(keyword);
    }
}
