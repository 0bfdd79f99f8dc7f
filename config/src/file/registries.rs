//! Validates the k3s file registries.yaml before smartup uploads the file to hosts.

use secrecy::{ExposeSecret as _, SecretString};

use super::problem::{FileProblems, TextSpan};
use super::table::{ValueReader, YamlTable};
use super::tree::{self, YamlKey, YamlNode, YamlValue};
use crate::nearest_word;

/// The content of the k3s file registries.yaml, which configures registry mirrors and credentials.
///
/// `Debug` redacts the content, because the file can contain passwords.
#[derive(Debug, Clone)]
pub struct RegistriesConfig(SecretString);

const MINIMAL_EXAMPLE: &str =
    "`mirrors: {docker.io: {endpoint: [\"https://registry.example.org\"]}}`";

impl RegistriesConfig {
    /// Validates the content of registries.yaml. The content is stored unchanged.
    ///
    /// # Errors
    /// Fails for invalid YAML, and for an unknown key at the top level, in a mirror or in the config
    /// of a registry. k3s would silently ignore such a key.
    pub fn parse(text: &str) -> Result<Self, FileProblems> {
        let mut reader = ValueReader::new(text, &|_| None, &|| serde_json::Value::Null);
        match tree::load_yaml(text) {
            Ok(Some(root)) => check_sections(&mut reader, root),
            Ok(None) => reader.report_with_hint(
                TextSpan::WHOLE,
                "the file is empty",
                format!("set a value such as {MINIMAL_EXAMPLE}"),
            ),
            Err(problem) => reader.problems.push(*problem),
        }
        if reader.problems.is_empty() {
            Ok(Self(text.to_owned().into()))
        } else {
            Err(FileProblems::new(text, reader.problems))
        }
    }

    /// Returns the content of registries.yaml, including passwords. Write the content only to a
    /// file with mode 0600.
    pub fn expose(&self) -> &str {
        self.0.expose_secret()
    }
}

/// Reports the keys of registries.yaml that are unknown to wharfie, the library with which k3s
/// reads the file.
fn check_sections(reader: &mut ValueReader<'_>, root: YamlNode) {
    let description = "the registry config";
    for (section, node) in entries(reader, root, description, MINIMAL_EXAMPLE) {
        match section.name.as_str() {
            "mirrors" => {
                for (_, mirror) in entries(reader, node, "mirrors", MINIMAL_EXAMPLE) {
                    for (key, _) in entries(reader, mirror, "the mirror", MINIMAL_EXAMPLE) {
                        check_key(reader, &key, "the mirror", &["endpoint", "rewrite"]);
                    }
                }
            }
            "configs" => {
                let example =
                    "`configs: {registry.example.org: {tls: {ca_file: /etc/ssl/ca.pem}}}`";
                for (_, config) in entries(reader, node, "configs", example) {
                    for (key, _) in entries(reader, config, "the registry entry", example) {
                        check_key(reader, &key, "the registry entry", &["auth", "tls"]);
                    }
                }
            }
            "auths" => {
                let example = "`auths: {registry.example.org: {username: puller}}`";
                entries(reader, node, "auths", example);
            }
            _ => check_key(
                reader,
                &section,
                description,
                &["mirrors", "configs", "auths"],
            ),
        }
    }
}

/// Returns the entries of a mapping. As in k3s, a key without a value is an empty mapping.
fn entries(
    reader: &mut ValueReader<'_>,
    node: YamlNode,
    description: &'static str,
    example: &str,
) -> Vec<(YamlKey, YamlNode)> {
    if matches!(node.value, YamlValue::Nothing) {
        return Vec::new();
    }
    YamlTable::new(reader, node, description, example)
        .map_or_else(Vec::new, YamlTable::into_entries)
}

fn check_key(reader: &mut ValueReader<'_>, key: &YamlKey, parent: &str, known: &[&str]) {
    if known.contains(&key.name.as_str()) {
        return;
    }
    let hint = match nearest_word(&key.name, known.iter().copied()) {
        Some(suggestion) => format!("did you mean '{suggestion}'?"),
        None => format!("valid keys: {}", known.join(", ")),
    };
    let message = format!("unknown key '{}' in {parent}", key.name);
    reader.report_with_hint(key.at, message, hint);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_keys_of_k3s_are_accepted_and_misspelled_keys_are_refused() {
        let mirrors =
            "mirrors:\n  images.example.org: {endpoint: [\"https://registry.example.org\"]}\n";
        for rest in ["auths: {}\n", "configs:\n", "  \"*\":\n"] {
            RegistriesConfig::parse(&format!("{mirrors}{rest}")).unwrap();
        }
        let misspelled = mirrors.replace("endpoint", "endpoints");
        let problems = RegistriesConfig::parse(&misspelled).unwrap_err().0;
        assert_eq!((problems.len(), problems[0].line), (1, 2));
        assert!(problems[0].message.contains("'endpoints'"));
    }

    #[test]
    fn reports_keys_that_k3s_would_ignore_without_printing_secrets() {
        let text = "mirrors:\n  docker.io: {endpoint: [\"https://r.example.org\"]}\nconfigs:\n  r.example.org: {auth: {password: s3cret}}\n";
        let registries = RegistriesConfig::parse(text).unwrap();
        assert_eq!(registries.expose(), text);
        assert!(!format!("{registries:?}").contains("s3cret"));
        let error_text = |text: &str| RegistriesConfig::parse(text).unwrap_err().to_text("r.yaml");
        assert!(
            error_text("mirrors: {}\nlogins: {r: {auth: s3cret}}")
                .starts_with("r.yaml:2:1: unknown key 'logins'")
        );
        assert!(error_text("mirror: {}").contains("did you mean 'mirrors'?"));
        for text in [
            "",
            "- a",
            "mirrors: https://r.example.org",
            "configs: {r: {auth: {auth: s3cret}",
            "configs: {r: {password: s3cret}}",
            "configs:\n\tr: {password: s3cret}",
        ] {
            assert!(!error_text(text).contains("s3cret"), "{}", error_text(text));
        }
    }
}
