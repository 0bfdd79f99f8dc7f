//! Describes the changes to objects field by field, without secrets. This module performs no I/O.

use std::collections::{BTreeMap, BTreeSet};

use config::ManifestObject;
use kube::api::DynamicObject;
use serde_json::{Value, json};
use system::{Redactor, Result, StateChange};

use super::applied::CHECKSUM;

/// The maximum total size of the diffs in bytes. The diffs travel in a single protocol message.
const MAX_TOTAL_SIZE: usize = 1 << 20;
/// The maximum number of fields in the diff of one object. A CRD has thousands of fields.
const MAX_FIELDS: usize = 100;

/// The fields that the description already names, or that the API server maintains.
const OMITTED: [&str; 8] = [
    ".apiVersion",
    ".kind",
    ".status",
    ".metadata.name",
    ".metadata.namespace",
    ".metadata.generation",
    ".metadata.managedFields",
    ".metadata.resourceVersion",
];

/// The parts of a field path that mark free-form values, in which no pattern finds every password:
/// the values of Helm charts, environment variables, and kubectl's copy of the whole object.
const REDACTED: [&str; 4] = [
    ".values",
    ".spec.set.",
    ".env[",
    "/last-applied-configuration",
];

pub(super) struct DiffRenderer {
    redactor: Redactor,
    total_size: usize,
}

impl DiffRenderer {
    pub(super) fn new() -> Result<Self> {
        Ok(Self {
            redactor: Redactor::new()?,
            total_size: 0,
        })
    }

    pub(super) fn creation(&mut self, object: &ManifestObject) -> StateChange {
        StateChange::new(format!("create {}", object.reference)).with_diff(self.render(
            object,
            &Value::Null,
            &object.content,
        ))
    }

    /// Describes an update. The change has no diff if the state `after` the update is unknown.
    pub(super) fn update(
        &mut self,
        object: &ManifestObject,
        before: &DynamicObject,
        after: Option<DynamicObject>,
    ) -> StateChange {
        let diff = after.and_then(|after| self.render(object, &json!(before), &json!(after)));
        StateChange::new(format!("update {}", object.reference)).with_diff(diff)
    }

    fn render(&mut self, object: &ManifestObject, before: &Value, after: &Value) -> Option<String> {
        if object.secret {
            return None;
        }

        let [before, after] = [before, after].map(|value| {
            let mut fields = BTreeMap::new();
            flatten(String::new(), value, &mut fields);
            fields
        });
        let mut changed: BTreeSet<&String> = before.keys().chain(after.keys()).collect();
        changed.retain(|path| before.get(*path) != after.get(*path));

        let mut lines = Vec::new();
        for path in changed.iter().take(MAX_FIELDS) {
            for (sign, fields) in [('-', &before), ('+', &after)] {
                if let Some(value) = fields.get(*path) {
                    let field = self.render_field(path, value);
                    lines.extend(field.lines().map(|line| format!("{sign}{line}\n")));
                }
            }
        }
        if changed.len() > MAX_FIELDS {
            lines.push(format!(" and {} more fields\n", changed.len() - MAX_FIELDS));
        }

        let diff = lines.concat();
        self.total_size += diff.len();
        (!diff.is_empty() && self.total_size <= MAX_TOTAL_SIZE).then_some(diff)
    }

    fn render_field(&self, path: &str, value: &Value) -> String {
        let name = path.trim_start_matches('.');
        self.redactor.redact(&match value {
            _ if REDACTED.iter().any(|part| path.contains(part)) => format!("{name}: (redacted)"),
            Value::String(text) if text.contains('\n') => format!("{name}: {text}"),
            other => format!("{name}: {other}"),
        })
    }
}

/// Adds the scalars in `value` to `fields`, by paths such as `.spec.ports[0].name`.
fn flatten<'a>(path: String, value: &'a Value, fields: &mut BTreeMap<String, &'a Value>) {
    if OMITTED.contains(&path.as_str()) || path.ends_with(CHECKSUM) {
        return;
    }

    match value {
        Value::Null => {}
        Value::Object(entries) => {
            for (key, value) in entries {
                flatten(format!("{path}.{key}"), value, fields);
            }
        }
        Value::Array(items) => {
            for (index, value) in items.iter().enumerate() {
                flatten(format!("{path}[{index}]"), value, fields);
            }
        }
        scalar => {
            fields.insert(path, scalar);
        }
    }
}
