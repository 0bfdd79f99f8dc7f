//! Environment variables and files that smartup delivers to hosts.
//!
//! The specs come from cluster.yaml and name local files. [`HostPayload`] holds the content.

use std::collections::BTreeMap;
use std::fmt;
use std::path::PathBuf;

use serde::{Deserialize, Serialize};

use crate::{InvalidInput, k3s_keys};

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
    pub path: PathBuf,
    /// The owner of the file on the host, in the form `USER:GROUP` with names or numeric IDs.
    /// Defaults to `root:root`.
    pub owner: String,
    /// The permission bits of the file on the host. Defaults to `0o644`, or to `0o600` for a secret.
    pub mode: u32,
    /// If true, diffs hide the content of the file. Defaults to false.
    pub secret: bool,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct EnvVariable {
    pub value: SecretText,
    /// True if the value of the environment variable was read from a file. Diffs hide such a value.
    pub secret: bool,
}

/// A file that smartup writes on a host, with its path, content, owner and permissions.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct HostFile {
    pub path: PathBuf,
    pub content: SecretText,
    /// The owner of the file on the host, in the form `USER:GROUP` with names or numeric IDs.
    pub owner: String,
    /// The permission bits of the file on the host, for example `0o644`.
    pub mode: u32,
    /// If true, diffs hide the content of the file.
    pub secret: bool,
}

/// The environment variables and files that smartup delivers to one host, with their
/// content.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HostPayload {
    /// Environment variables for k3s, by name.
    pub env: BTreeMap<String, EnvVariable>,
    /// The files from `files` in cluster.yaml that smartup writes on the host.
    pub files: Vec<HostFile>,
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

#[cfg(test)]
mod tests {
    use super::*;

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
