//! Restricts the k3s versions in the API to published releases. The CRD schema and the parser use
//! the same regular expression.

use std::sync::LazyLock;

use config::{InvalidInput, K3sVersion};
use regex::Regex;
use schemars::{Schema, SchemaGenerator, json_schema};
use serde::de::Error as _;
use serde::{Deserialize as _, Deserializer};

const PATTERN: &str = r"^v1\.[0-9]{1,3}\.[0-9]{1,4}(-rc[0-9]{1,3})?\+k3s[0-9]{1,3}$";

/// The message about the setting `k3sVersion` in a cluster of another distribution.
pub const K3S_VERSION_WITHOUT_K3S: &str =
    "`k3sVersion` has no effect, because the cluster does not run k3s";

/// Checks that the API accepts `version` as a k3s release.
///
/// # Errors
/// Fails unless the version has the form `v1.37.3+k3s1` or `v1.37.3-rc1+k3s1`.
pub fn check_k3s_release(version: &K3sVersion) -> Result<(), InvalidInput> {
    check_name(version.as_str())
}

fn check_name(name: &str) -> Result<(), InvalidInput> {
    static FORM: LazyLock<Option<Regex>> = LazyLock::new(|| Regex::new(PATTERN).ok());
    if FORM.as_ref().is_some_and(|form| form.is_match(name)) {
        Ok(())
    } else {
        let reason = "must be a release such as v1.37.3+k3s1";
        Err(InvalidInput::new("k3s release", name, reason))
    }
}

/// Parses the name of a k3s release, such as `v1.37.3+k3s1`.
pub(crate) fn parse(name: &str) -> Result<K3sVersion, InvalidInput> {
    check_name(name)?;
    name.parse()
}

/// Deserializes a field that contains a k3s release, such as `v1.37.3+k3s1`.
pub(crate) fn deserialize<'de, D: Deserializer<'de>>(input: D) -> Result<K3sVersion, D::Error> {
    parse(&String::deserialize(input)?).map_err(D::Error::custom)
}

/// Deserializes a field that contains a k3s release or null.
pub(crate) fn deserialize_optional<'de, D: Deserializer<'de>>(
    input: D,
) -> Result<Option<K3sVersion>, D::Error> {
    let name = Option::<String>::deserialize(input)?;
    let release = name.as_deref().map(parse).transpose();
    release.map_err(D::Error::custom)
}

/// Returns the JSON schema of a CRD field that contains a k3s release.
pub(crate) fn schema(_: &mut SchemaGenerator) -> Schema {
    json_schema!({
        "type": "string",
        "pattern": PATTERN,
        "maxLength": 32,
        "description": "Must be a release such as v1.37.3+k3s1.",
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_releases_are_deserialized() {
        let release = deserialize(json!("v1.37.3+k3s1")).unwrap();
        assert_eq!(json!(release), json!("v1.37.3+k3s1"));
        assert_eq!(deserialize_optional(json!(null)).unwrap(), None);
        for other in ["v1.37.3", "v2.0.0+k3s1", "v1.37.3+k3s1/.."] {
            assert!(check_k3s_release(&other.parse().unwrap()).is_err());
            assert!(deserialize(json!(other)).is_err());
            assert!(deserialize_optional(json!(other)).is_err());
        }
    }
}
