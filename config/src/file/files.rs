//! Reads the keys `files` and `manifests`.

use std::path::{Component, Path, PathBuf};

use serde_json::{Value, json};

use super::keys::{config_keys, mapping_schema, optional, read_mapping, required, with_default};
use super::table::{ValueReader, list_items};
use super::tree::{YamlNode, YamlValue};
use super::value::{ConfigValue, scalar_values, text_schema};
use crate::{FileSpec, InvalidInput, ManifestSpec};

/// The directory that holds smartup's journal and state on a host.
const STATE_DIRECTORY: &str = "/var/lib/smartup";

config_keys! {
    /// A file that smartup copies to hosts.
    struct FileKeys {
        /// Path to a local text file, relative to the config.
        source: Option<PathBuf> = required("source", "set `source` to the path of a local file"),
        /// Absolute path of the file on the host.
        path: Option<HostPath> = required("path", "set `path` to an absolute path on the host"),
        /// Owner of the file, in the form USER:GROUP. Defaults to root:root.
        owner: Owner = with_default("owner", Owner("root:root".to_owned())),
        /// Permissions of the file, in octal notation. Defaults to 0644, or to 0600 if `secret` is true.
        mode: Option<Mode> = optional("mode"),
        /// If true, diffs hide the content of the file. Defaults to false.
        secret: bool = with_default("secret", false),
    }
}

struct HostPath(PathBuf);
struct Owner(String);
struct Mode(u32);

scalar_values! {
    HostPath => |text| parse_host_path(text).map(HostPath), text_schema();
    Owner => |text| parse_owner(text).map(Owner), text_schema();
    Mode => |text| parse_mode(text).map(Mode),
        json!({ "anyOf": [{ "type": "string" }, { "type": "integer" }] });
}

impl ConfigValue for FileSpec {
    fn read(reader: &mut ValueReader<'_>, node: YamlNode, _: &'static str) -> Option<Self> {
        let example = "`{source: audit.yaml, path: /etc/rancher/k3s/audit.yaml}`";
        let keys: FileKeys = read_mapping(reader, node, "the file entry", example)?;
        let default_mode = if keys.secret { 0o600 } else { 0o644 };
        Some(Self {
            source: keys.source?,
            path: keys.path?.0,
            owner: keys.owner.0,
            mode: keys.mode.map_or(default_mode, |mode| mode.0),
            secret: keys.secret,
        })
    }

    fn schema() -> Value {
        mapping_schema::<FileKeys>()
    }
}

/// The list under `files` in cluster.yaml. Two entries with the same destination path are an error.
#[derive(Default)]
pub(super) struct Files(pub Vec<FileSpec>);

impl ConfigValue for Files {
    fn read(reader: &mut ValueReader<'_>, node: YamlNode, key: &'static str) -> Option<Self> {
        let mut files: Vec<FileSpec> = Vec::new();
        for node in list_items(reader, node, key)? {
            let at = node.at;
            let Some(file) = FileSpec::read(reader, node, key) else {
                continue;
            };
            if files.iter().any(|earlier| earlier.path == file.path) {
                let message = format!("duplicate path '{}' in files", file.path.display());
                reader.report_problem(at, message);
            }
            files.push(file);
        }
        Some(Self(files))
    }

    fn schema() -> Value {
        Vec::<FileSpec>::schema()
    }
}

fn parse_host_path(text: &str) -> Result<PathBuf, InvalidInput> {
    let path: PathBuf = Path::new(text).components().collect();
    let reason = if !text.starts_with('/') || path.components().any(|c| c == Component::ParentDir) {
        "must be an absolute path without '..'".to_owned()
    } else if text.ends_with('/') || path.file_name().is_none() {
        "must include the name of the file".to_owned()
    } else if text.contains(char::is_control) {
        "must not contain control characters".to_owned()
    } else if path.starts_with(STATE_DIRECTORY) {
        format!("must not be in {STATE_DIRECTORY}, where smartup stores its state")
    } else {
        return Ok(path);
    };
    Err(InvalidInput::new("path", text, reason))
}

fn parse_owner(text: &str) -> Result<String, InvalidInput> {
    let is_name = |name: &str| {
        name.starts_with(|c: char| c.is_ascii_alphanumeric() || c == '_')
            && name
                .chars()
                .all(|c| c.is_ascii_alphanumeric() || "_.-".contains(c))
    };
    match text.split_once(':') {
        Some((user, group)) if is_name(user) && is_name(group) => Ok(text.to_owned()),
        _ => Err(InvalidInput::new(
            "owner",
            text,
            "must have the form USER:GROUP, with names or numeric IDs",
        )),
    }
}

fn parse_mode(text: &str) -> Result<u32, InvalidInput> {
    u32::from_str_radix(text, 8)
        .ok()
        .filter(|mode| *mode <= 0o777 && text.len() >= 3 && !text.starts_with('+'))
        .ok_or_else(|| {
            let reason = "must be octal permissions between 0000 and 0777, for example 0600";
            InvalidInput::new("mode", text, reason)
        })
}

config_keys! {
    /// A Kubernetes manifest that smartup applies.
    struct ManifestKeys {
        /// Path to a local YAML or JSON file, relative to the config.
        source: Option<PathBuf> = required("source", "set `source` to the path of a local file"),
        /// If true, diffs and errors hide the content of the manifest. Defaults to false.
        secret: bool = with_default("secret", false),
    }
}

impl ConfigValue for ManifestSpec {
    fn read(reader: &mut ValueReader<'_>, node: YamlNode, key: &'static str) -> Option<Self> {
        if !matches!(node.value, YamlValue::Table(_)) {
            return Some(Self {
                source: PathBuf::read(reader, node, key)?,
                secret: false,
            });
        }

        let example = "`{source: database.yaml, secret: true}`";
        let keys: ManifestKeys = read_mapping(reader, node, "the manifest entry", example)?;
        Some(Self {
            source: keys.source?,
            secret: keys.secret,
        })
    }

    fn schema() -> Value {
        json!({ "anyOf": [PathBuf::schema(), mapping_schema::<ManifestKeys>()] })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ClusterSpec;

    fn parse(keys: &str) -> Option<ClusterSpec> {
        let text = format!("{keys}\nvip: 10.0.0.10\nhosts: [{{host: a, role: server}}]");
        ClusterSpec::parse(&text, |_| None).ok()
    }

    #[test]
    fn files_have_defaults() {
        let keys = "files:
- {source: a, path: /etc//a}
- {source: b, path: /etc/b, owner: '0:adm', mode: 0640, secret: true}
- {source: c, path: /etc/c, secret: true}";
        let cluster = parse(keys).unwrap();
        let files: Vec<_> = cluster.hosts[0]
            .files
            .iter()
            .map(|f| (f.path.to_str().unwrap(), f.owner.as_str(), f.mode, f.secret))
            .collect();
        assert_eq!(
            files,
            [
                ("/etc/a", "root:root", 0o644, false),
                ("/etc/b", "0:adm", 0o640, true),
                ("/etc/c", "root:root", 0o600, true)
            ]
        );
    }

    #[test]
    fn invalid_files_are_refused() {
        for entry in [
            "{source: a}",
            "{path: /etc/a}",
            "{source: a, path: etc/a}",
            "{source: a, path: /etc/../a}",
            "{source: a, path: /etc/}",
            "{source: a, path: /var/lib/./smartup/a}",
            "{source: a, path: /a, owner: root}",
            "{source: a, path: /a, owner: '-a:b'}",
            "{source: a, path: /a, mode: 0688}",
            "{source: a, path: /a, mode: 4755}",
            "{source: a, path: /a}, {source: b, path: //a}",
        ] {
            assert!(parse(&format!("files: [{entry}]")).is_none(), "{entry}");
        }
    }

    #[test]
    fn a_manifest_is_a_path_or_a_mapping() {
        let cluster = parse("manifests: [a.yaml, {source: b.yaml, secret: true}]").unwrap();
        let expected = [("a.yaml", false), ("b.yaml", true)].map(|(source, secret)| ManifestSpec {
            source: source.into(),
            secret,
        });
        assert_eq!(cluster.manifests, expected);
        assert!(parse("manifests: [{secret: true}]").is_none());
    }
}
