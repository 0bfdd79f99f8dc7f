//! The Kubernetes objects in the files that `manifests` in cluster.yaml lists.

use std::collections::BTreeMap;
use std::fmt;
use std::path::PathBuf;

use serde::{Deserialize, Serialize};
use serde_json::Value;
use serde_saphyr::granit_parser::{Event, Parser, ScalarStyle};
use serde_saphyr::{MessageFormatter as _, UserMessageFormatter};

use crate::InvalidInput;

/// An entry of `manifests` in cluster.yaml.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ManifestSpec {
    /// The path of the local file that contains the Kubernetes manifest.
    pub source: PathBuf,
    /// If true, diffs and errors hide the content of the manifest. Defaults to false.
    pub secret: bool,
}

/// The name and the type of a Kubernetes object, as written in a manifest.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ObjectRef {
    /// The API group and version, such as `apps/v1` or `v1`.
    pub api_version: String,
    /// The kind, such as `Deployment`.
    pub kind: String,
    /// The namespace. If the kind has namespaces, `None` means `default`.
    pub namespace: Option<String>,
    pub name: String,
}

impl ObjectRef {
    /// Returns the API group, which is empty for the core group.
    pub fn group(&self) -> &str {
        self.api_version.split_once('/').map_or("", |parts| parts.0)
    }

    pub fn version(&self) -> &str {
        let parts = self.api_version.split_once('/');
        parts.map_or(&self.api_version, |parts| parts.1)
    }

    /// Returns the namespace that contains the object if its kind has namespaces.
    pub fn namespace_or_default(&self) -> &str {
        self.namespace.as_deref().unwrap_or("default")
    }

    /// Returns true if both references name the same object, in any version.
    pub fn names_same(&self, other: &Self) -> bool {
        self.name == other.name
            && self.kind == other.kind
            && self.namespace_or_default() == other.namespace_or_default()
            && self.group() == other.group()
    }
}

impl fmt::Display for ObjectRef {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.namespace {
            Some(namespace) => write!(f, "{} {namespace}/{}", self.kind, self.name),
            None => write!(f, "{} {}", self.kind, self.name),
        }
    }
}

/// A Kubernetes object from a manifest. `Debug` does not print the content.
#[derive(Clone, Serialize, Deserialize)]
pub struct ManifestObject {
    pub reference: ObjectRef,
    pub content: Value,
    /// True for a Secret, and for every object of a manifest with `secret: true`.
    pub secret: bool,
}

impl fmt::Debug for ManifestObject {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.reference)
    }
}

/// Parses the YAML or JSON text of a manifest. Skips empty documents, and expands lists.
///
/// # Errors
/// Fails for invalid YAML, for an unquoted number such as `08`, and for an object without
/// `apiVersion`, `kind` or a name. Also fails for a file without any document, which is usually the
/// output of a failed generator.
pub fn parse_manifest(text: &str, secret: bool) -> Result<Vec<ManifestObject>, InvalidInput> {
    let invalid = |location: String, reason: String| InvalidInput {
        subject: "manifest",
        value: location,
        reason,
    };

    // Bundles of CRDs exceed the default limits of the parser. Kubernetes accepts duplicate keys,
    // and reads `0644` as an octal number.
    let options = serde_saphyr::options! {
        budget: serde_saphyr::budget! {
            max_nodes: 4_000_000,
            max_events: 8_000_000,
            max_depth: 100,
            max_documents: 10_000
        },
        duplicate_keys: serde_saphyr::DuplicateKeyPolicy::LastWins,
        legacy_octal_numbers: true,
        with_snippet: false,
    };
    let documents: Vec<Value> =
        serde_saphyr::from_multiple_with_options(text, options).map_err(|error| {
            let line = error.location().map_or(1, |at| at.line().max(1));
            let reason = UserMessageFormatter.format_message(&error).to_string();
            invalid(format!("at line {line}"), reason)
        })?;

    if let Some(line) = line_of_invalid_octal(text) {
        let reason = "a number with a leading zero must be octal; quote it, or remove the zero";
        return Err(invalid(format!("at line {line}"), reason.to_owned()));
    }

    if documents.is_empty() {
        let reason = "must contain at least one Kubernetes object";
        return Err(invalid("file".to_owned(), reason.to_owned()));
    }

    let mut objects = Vec::new();
    for (index, document) in documents.into_iter().enumerate() {
        collect_objects(document, secret, &mut objects)
            .map_err(|reason| invalid(format!("document {}", index + 1), reason))?;
    }
    Ok(objects)
}

/// Returns the line of the first unquoted scalar such as `08`. kubectl reads such a scalar as a
/// decimal number, but serde-saphyr reads a string.
fn line_of_invalid_octal(text: &str) -> Option<usize> {
    let is_invalid_octal = |value: &str| {
        let digits = value.strip_prefix(['-', '+']).unwrap_or(value);
        digits.starts_with('0')
            && digits.contains(['8', '9'])
            && digits.bytes().all(|byte| byte.is_ascii_digit())
    };

    Parser::new_from_str(text)
        .map_while(Result::ok)
        .find_map(|(event, span)| match event {
            Event::Scalar {
                value,
                style: ScalarStyle::Plain { .. },
                tag: None,
                ..
            } if is_invalid_octal(&value) => Some(span.start.line()),
            _ => None,
        })
}

fn collect_objects(
    mut content: Value,
    secret: bool,
    objects: &mut Vec<ManifestObject>,
) -> Result<(), String> {
    let api_version = required(&content["apiVersion"], "apiVersion")?;
    let kind = required(&content["kind"], "kind")?;
    if kind.ends_with("List")
        && let Some(Value::Array(items)) = content.get_mut("items")
    {
        return items
            .drain(..)
            .try_for_each(|item| collect_objects(item, secret, objects));
    }

    let metadata = &content["metadata"];
    let name = required(&metadata["name"], "metadata.name")?;
    let namespace = Option::<String>::deserialize(&metadata["namespace"])
        .map_err(|_| "'metadata.namespace' must be a string")?;
    Option::<BTreeMap<String, Value>>::deserialize(&metadata["annotations"])
        .map_err(|_| "'metadata.annotations' must be a mapping")?;

    // The output of `kubectl get` has these fields, with which server-side apply fails.
    if let Some(metadata) = content["metadata"].as_object_mut() {
        for field in ["uid", "resourceVersion", "managedFields"] {
            metadata.remove(field);
        }
    }

    objects.push(ManifestObject {
        secret: secret || kind == "Secret",
        reference: ObjectRef {
            api_version,
            kind,
            namespace: namespace.filter(|namespace| !namespace.is_empty()),
            name,
        },
        content,
    });
    Ok(())
}

fn required(value: &Value, key: &str) -> Result<String, String> {
    match value {
        Value::String(text) if !text.is_empty() => Ok(text.clone()),
        Value::Null | Value::String(_) => Err(format!("missing required key '{key}'")),
        _ => Err(format!("'{key}' must be a string")),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    const OBJECT: &str = "apiVersion: v1\nkind: ConfigMap\nmetadata: {name: a}\n";

    #[test]
    fn every_document_of_a_manifest_is_an_object() {
        let list = r#"{"apiVersion": "v1", "kind": "List", "items": [
            {"apiVersion": "v1", "kind": "Secret", "metadata": {"name": "b", "namespace": "c"}}]}"#;
        let text = format!("---\n# empty\n---\n{OBJECT}---\n{list}\n---\n");
        let objects = parse_manifest(&text, false).unwrap();
        assert_eq!(format!("{objects:?}"), "[ConfigMap a, Secret c/b]");
        assert!(!objects[0].secret && objects[1].secret);

        for text in [
            "",
            "# empty\n---\n",
            "- a",
            "kind: Secret\ndata: {a: s3cret}",
            "apiVersion: v1\nkind: Secret\ndata: {a: s3cret",
            "apiVersion: v1\nkind: Secret\nmetadata: s3cret",
            "apiVersion: v1\nkind: Secret\nmetadata: {name: a, annotations: s3cret}",
            &format!("{OBJECT}---\napiVersion: v1\n"),
        ] {
            let message = parse_manifest(text, false).unwrap_err().to_string();
            assert!(!message.contains("s3cret"), "{message}");
        }
    }

    #[test]
    fn refuses_a_number_that_is_neither_octal_nor_decimal() {
        let parse = |value: &str| parse_manifest(&format!("a: {value}\n{OBJECT}"), false);
        for value in ["08", "-019", "[1, 0900]"] {
            let error = parse(value).unwrap_err().to_string();
            assert!(
                error.contains("line 1") && error.contains("quote it"),
                "{error}"
            );
        }
        for value in ["'08'", "!!str 08", "0.8", "80", "07", "08m"] {
            assert!(parse(value).is_ok(), "{value}");
        }
    }

    #[test]
    fn scalars_follow_yaml_1_1_as_in_kubernetes() {
        let text = format!(
            "{OBJECT}a:\n  9000: [0644, '0644', yes, 'yes', '', 0, 1.2.3, 100m]\n  b: |-\n    1\n  <<: {{c: d}}"
        );
        assert_eq!(
            parse_manifest(&text, false).unwrap()[0].content["a"],
            json!({"9000": [420, "0644", true, "yes", "", 0, "1.2.3", "100m"], "b": "1", "c": "d"})
        );
    }
}
