//! Environment variables, files and manifests that smartup delivers to hosts.
//!
//! The specs come from cluster.yaml and name local files. [`HostPayload`] holds the content.

use std::collections::BTreeMap;
use std::fmt;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use serde_saphyr::{MessageFormatter as _, UserMessageFormatter};

use crate::{InvalidInput, k3s_keys};

/// The prefix of the names of all k3s Addons that smartup creates. The prefix prevents collisions
/// with the manifests that k3s packages.
pub const ADDON_PREFIX: &str = "smartup-";

/// The maximum length of the name of a k3s Addon, in characters, which is the limit for a DNS label
/// (RFC 1123).
const MAX_ADDON_NAME: usize = 63;

/// Text that can contain a secret. `Debug` does not print the text.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct SecretText(pub String);

impl fmt::Debug for SecretText {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("(redacted)")
    }
}

/// The value of an environment variable for k3s under `env` in cluster.yaml: literal text, or a
/// local file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum EnvValue {
    /// A value of an environment variable that cluster.yaml contains literally.
    Text(SecretText),
    /// The path of a local file that contains the value of the environment variable.
    File(PathBuf),
}

/// An entry of `files` in cluster.yaml, which describes a local file that smartup copies to hosts.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FileSpec {
    /// The path of the local file that smartup copies to the host.
    pub source: PathBuf,
    /// The absolute destination path of the file on the host.
    pub path: PathBuf,
    /// The owner of the file on the host, in the form `USER:GROUP` with names or numeric IDs.
    /// Defaults to `root:root`.
    pub owner: String,
    /// The permission bits of the file on the host. Defaults to `0o644`.
    pub mode: u32,
    /// If true, diffs hide the content of the file. Defaults to false.
    pub secret: bool,
}

/// An entry of `manifests` in cluster.yaml, which names a local Kubernetes manifest for k3s to
/// apply.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ManifestSpec {
    /// The path of the local file that contains the Kubernetes manifest.
    pub source: PathBuf,
    /// The name of the k3s Addon for the manifest, which [`addon_name`] derives from the file name.
    pub addon: String,
}

/// An environment variable for k3s.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct EnvVariable {
    /// The value of the environment variable for k3s.
    pub value: SecretText,
    /// True if the value of the environment variable was read from a file. Diffs hide such a value.
    pub secret: bool,
}

/// A file that smartup writes on a host, with its path, content, owner and permissions.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct HostFile {
    /// The absolute destination path of the file on the host.
    pub path: PathBuf,
    /// The text that smartup writes to the file on the host.
    pub content: SecretText,
    /// The owner of the file on the host, in the form `USER:GROUP` with names or numeric IDs.
    pub owner: String,
    /// The permission bits of the file on the host, for example `0o644`.
    pub mode: u32,
    /// If true, diffs hide the content of the file.
    pub secret: bool,
}

/// A manifest that k3s applies as an Addon.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Manifest {
    /// The name of the k3s Addon for the manifest, which [`addon_name`] derives from the file name.
    pub addon: String,
    /// The text of the Kubernetes manifest: one or more YAML documents.
    pub content: SecretText,
}

/// The environment variables, files and manifests that smartup delivers to one host, with their
/// content.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct HostPayload {
    /// Environment variables for k3s, by name.
    pub env: BTreeMap<String, EnvVariable>,
    /// The files from `files` in cluster.yaml that smartup writes on the host.
    pub files: Vec<HostFile>,
    /// The Kubernetes manifests that k3s applies as Addons. Only servers that run the API receive
    /// manifests.
    pub manifests: Vec<Manifest>,
}

impl HostPayload {
    /// Returns the values of the environment variables for k3s, by name. The result can contain
    /// secrets.
    pub fn env_values(&self) -> BTreeMap<String, String> {
        self.env
            .iter()
            .map(|(name, variable)| (name.clone(), variable.value.0.clone()))
            .collect()
    }
}

/// Validates an environment variable for k3s from `env` in cluster.yaml. To check only the name,
/// pass an empty value.
///
/// # Errors
/// Fails if the name is not a POSIX variable name, if the value has a line break, or if the
/// variable sets a k3s setting that smartup manages or cannot work with. The error never contains
/// the value.
pub fn check_variable(name: &str, value: &str) -> Result<(), InvalidInput> {
    let reason = if !is_variable_name(name) {
        Some("the name must consist of letters, digits and '_', and must not start with a digit")
    } else if name == "K3S_EXTRA_FLAGS" {
        Some("smartup manages this variable; put k3s settings in `k3s.config` instead")
    } else if value.contains(['\n', '\r', '\0']) {
        Some("the value must not contain a line break or a null character")
    } else {
        k3s_keys::key_of_variable(name)
            .and_then(|key| k3s_keys::owned(key).or_else(|| k3s_keys::unsupported(key, value)))
    };
    reason.map_or(Ok(()), |reason| {
        Err(InvalidInput::new("environment variable", name, reason))
    })
}

/// Returns true for a POSIX variable name: letters, digits and `_`, without a leading digit.
pub(crate) fn is_variable_name(name: &str) -> bool {
    !name.is_empty()
        && !name.starts_with(|c: char| c.is_ascii_digit())
        && name.chars().all(|c| c.is_ascii_alphanumeric() || c == '_')
}

/// Returns the Addon name for a manifest: [`ADDON_PREFIX`] and the letters and digits of the file
/// name without its extension, in lowercase and joined by `-`.
///
/// k3s cuts an Addon name at the first dot, and does not apply a file whose name has an uppercase
/// letter or an underscore (`pkg/deploy`).
///
/// # Errors
/// Fails if the file name has no ASCII letter or digit, or if the result exceeds 63 characters.
pub fn addon_name(source: &Path) -> Result<String, InvalidInput> {
    let stem = source.file_stem().unwrap_or_default().to_string_lossy();
    let words: Vec<&str> = stem
        .split(|c: char| !c.is_ascii_alphanumeric())
        .filter(|word| !word.is_empty())
        .collect();
    let name = format!("{ADDON_PREFIX}{}", words.join("-").to_ascii_lowercase());
    let reason = if words.is_empty() {
        "the file name must contain an ASCII letter or a digit".to_owned()
    } else if name.len() > MAX_ADDON_NAME {
        format!("the Addon name {name} exceeds {MAX_ADDON_NAME} characters; shorten the file name")
    } else {
        return Ok(name);
    };
    Err(InvalidInput::new("manifest", source.display(), reason))
}

/// The `apiVersion` and `kind` fields of a document in a manifest, which every Kubernetes object
/// must have.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct TypeMeta {
    api_version: Option<String>,
    kind: Option<String>,
}

/// Validates the YAML text of a Kubernetes manifest. Empty documents are skipped and not counted.
///
/// # Errors
/// Fails for invalid YAML, and for a document without `apiVersion` or `kind`. Also fails for a file
/// without any document, because k3s would delete all objects of the Addon.
pub fn check_manifest(text: &str) -> Result<(), InvalidInput> {
    let invalid = |location: String, reason: String| InvalidInput {
        subject: "manifest",
        value: location,
        reason,
    };
    // Bundles of CRDs exceed the default limits of the parser. Kubernetes accepts duplicate keys.
    let options = serde_saphyr::options! {
        budget: serde_saphyr::budget! {
            max_nodes: 4_000_000,
            max_events: 8_000_000,
            max_depth: 100,
            max_documents: 10_000
        },
        duplicate_keys: serde_saphyr::DuplicateKeyPolicy::LastWins,
        non_finite_float_policy: serde_saphyr::NonFiniteFloatPolicy::PassThrough,
        with_snippet: false,
    };
    let documents: Vec<TypeMeta> = serde_saphyr::from_multiple_with_options(text, options)
        .map_err(|error| {
            let line = error.location().map_or(1, |at| at.line().max(1));
            let reason = UserMessageFormatter.format_message(&error).to_string();
            invalid(format!("at line {line}"), reason)
        })?;
    if documents.is_empty() {
        let reason = "must contain at least one Kubernetes object";
        return Err(invalid("file".to_owned(), reason.to_owned()));
    }
    for (index, document) in documents.iter().enumerate() {
        for (key, value) in [
            ("apiVersion", &document.api_version),
            ("kind", &document.kind),
        ] {
            if value.as_deref().is_none_or(str::is_empty) {
                return Err(invalid(
                    format!("document {}", index + 1),
                    format!("missing required key '{key}'"),
                ));
            }
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addon_names_are_safe_for_k3s() {
        for (source, name) in [
            ("manifests/cilium.yaml", "smartup-cilium"),
            ("app.v1.yaml", "smartup-app-v1"),
            ("_My__App_.yml", "smartup-my-app"),
            ("traefik", "smartup-traefik"),
        ] {
            assert_eq!(addon_name(Path::new(source)).unwrap(), name);
        }
        assert_eq!(addon_name(Path::new(&"a".repeat(55))).unwrap().len(), 63);
        for source in ["", "..", "__.yaml", &"a".repeat(56)] {
            assert!(addon_name(Path::new(source)).is_err(), "{source}");
        }
    }

    #[test]
    fn every_document_of_a_manifest_is_an_object() {
        let object = "apiVersion: v1\nkind: ConfigMap\ndata: {9000: a, b: c}\n";
        check_manifest(&format!("---\n# empty\n---\n{object}---\n{object}---\n")).unwrap();
        check_manifest(r#"{"apiVersion": "v1", "kind": "List", "items": []}"#).unwrap();
        for text in [
            "",
            "# empty\n---\n",
            "- a",
            "kind: Secret\ndata: {a: s3cret}",
            "apiVersion: v1\nkind: Secret\ndata: {a: s3cret",
            &format!("{object}---\napiVersion: v1\n"),
        ] {
            let message = check_manifest(text).unwrap_err().to_string();
            assert!(!message.contains("s3cret"), "{message}");
        }
    }

    #[test]
    fn variables_follow_the_rules_of_their_settings() {
        for (name, value) in [
            ("https_proxy", "http://proxy:3128"),
            ("AWS_SECRET_ACCESS_KEY", "s3cret"),
            ("K3S_DATA_DIR", "/srv/k3s"),
        ] {
            check_variable(name, value).unwrap();
        }
        for (name, value) in [
            ("1A", "s3cret"),
            ("A-B", "s3cret"),
            ("A", "s3cret\nB=c"),
            ("K3S_EXTRA_FLAGS", "s3cret"),
            ("K3S_TOKEN", "s3cret"),
            ("K3S_DATA_DIR", "s3cret"),
        ] {
            let message = check_variable(name, value).unwrap_err().to_string();
            assert!(!message.contains("s3cret"), "{message}");
        }
    }

    #[test]
    fn debug_output_hides_secret_text() {
        let value = EnvValue::Text(SecretText("s3cret".into()));
        assert_eq!(format!("{value:?}"), "Text((redacted))");
    }
}
