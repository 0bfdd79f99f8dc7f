//! The hash of a Plan's release, which nodes keep as a label. It is system-upgrade-controller's, so
//! that whoever comes from there has nothing upgraded once more.

use std::collections::BTreeMap;
use std::fmt::Write as _;

use k8s_openapi::api::core::v1::Secret;
use serde_json::{Value, json};
use sha2::{Digest as _, Sha224, Sha256};

/// Annotation of a Plan that names more of its fields, divided by commas, as in
/// `spec.upgrade.envs`: changed, they are a new release, too.
const MORE_FIELDS: &str = "upgrade.cattle.io/digest";

/// Digest of a Secret's content (Kubernetes' `kubectl/pkg/util/hash`, `SecretHash`).
pub fn secret_digest(secret: &Secret) -> String {
    // its keys are in their order, as Go writes them
    let mut content = BTreeMap::from([
        ("kind", json!("Secret")),
        ("type", json!(secret.type_.as_deref().unwrap_or_default())),
        (
            "name",
            json!(secret.metadata.name.as_deref().unwrap_or_default()),
        ),
        ("data", json!(secret.data)),
    ]);
    content.extend(secret.immutable.map(|is| ("immutable", json!(is))));
    let digest = hexadecimal(&Sha256::digest(json!(content).to_string()));
    digest.chars().take(10).map(encode_digit).collect()
}

/// Character that kubectl writes for a hexadecimal digit of a hash.
fn encode_digit(c: char) -> char {
    match c {
        '0' => 'g',
        '1' => 'h',
        '3' => 'k',
        'a' => 'm',
        'e' => 't',
        other => other,
    }
}

/// Hash of a Plan's release (`DigestStatus`): `plan` is all of the object, `secrets` are the
/// digests of those that count.
pub(super) fn release_digest(
    plan: &Value,
    version: &str,
    secrets: impl Iterator<Item = String>,
) -> String {
    let mut digest = Sha224::new();
    digest.update(version);
    digest.update(
        plan["spec"]["serviceAccountName"]
            .as_str()
            .unwrap_or_default(),
    );
    let more = plan["metadata"]["annotations"][MORE_FIELDS].as_str();
    for field in more
        .into_iter()
        .filter(|m| !m.is_empty())
        .flat_map(|m| m.split(','))
    {
        let value = field.split('.').fold(plan, |value, part| &value[part]);
        digest.update(field_text(value).trim());
    }
    secrets.for_each(|secret| digest.update(secret));
    hexadecimal(&digest.finalize())
}

/// Text of a field: of a list, its first element's.
fn field_text(value: &Value) -> String {
    match value {
        Value::Null => String::new(),
        Value::Array(items) => items.first().map(go_text).unwrap_or_default(),
        other => go_text(other),
    }
}

/// Text that Go's `fmt.Sprint` makes of a value.
fn go_text(value: &Value) -> String {
    match value {
        Value::Null => "<nil>".into(),
        Value::String(text) => text.clone(),
        Value::Bool(_) | Value::Number(_) => value.to_string(),
        Value::Array(items) => {
            let items: Vec<String> = items.iter().map(go_text).collect();
            format!("[{}]", items.join(" "))
        }
        Value::Object(fields) => {
            let mut fields: Vec<String> = fields
                .iter()
                .map(|(name, value)| format!("{name}:{}", go_text(value)))
                .collect();
            fields.sort();
            format!("map[{}]", fields.join(" "))
        }
    }
}

fn hexadecimal(bytes: &[u8]) -> String {
    bytes.iter().fold(String::new(), |mut text, byte| {
        // writing to a string cannot fail
        let _ = write!(text, "{byte:02x}");
        text
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The expected values are from a program that calls Kubernetes' and Go's own functions.
    #[test]
    fn hashes_are_those_of_system_upgrade_controller() {
        let secret = |value| serde_json::from_value::<Secret>(value).unwrap();
        let full = secret(json!({
            "metadata": { "name": "bionic" }, "type": "Opaque",
            "data": { "upgrade.sh": "IyEvYmluL3NoCnRydWUK", "curl": "Nw==" },
        }));
        let empty = secret(json!({ "metadata": { "name": "empty" }, "type": "Opaque" }));
        assert_eq!(secret_digest(&full), "t65m8dmfmd");
        assert_eq!(secret_digest(&empty), "d4htm5cbfk");
        let mut plan =
            json!({ "spec": { "serviceAccountName": "system-upgrade", "concurrency": 2 } });
        let release =
            |plan: &Value| release_digest(plan, "v1.37.2-k3s1", [secret_digest(&full)].into_iter());
        assert_eq!(
            release(&plan),
            "92603ebd718e207352c1351ca1bf672f7e7e9444bd775543dd699f61"
        );
        plan["metadata"]["annotations"] = json!({ MORE_FIELDS: "spec.concurrency" });
        assert_ne!(
            release(&plan),
            "92603ebd718e207352c1351ca1bf672f7e7e9444bd775543dd699f61"
        );
        let value = json!([{ "b": [1, true, null], "a": "x" }]);
        assert_eq!(field_text(&value), "map[a:x b:[1 true <nil>]]");
    }
}
