//! Reads the keys `files` and `manifests`.

use std::path::{Component, Path, PathBuf};

use serde_json::{Value, json};

use super::keys::{config_keys, mapping_schema, read_mapping, required, with_default};
use super::table::{ValueReader, list_items};
use super::tree::YamlNode;
use super::value::{ConfigValue, scalar_values, text_schema};
use crate::{FileSpec, InvalidInput, ManifestSpec, addon_name};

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
        /// Permissions of the file, in octal notation. Defaults to 0644.
        mode: Mode = with_default("mode", Mode(0o644)),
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
        Some(Self {
            source: keys.source?,
            path: keys.path?.0,
            owner: keys.owner.0,
            mode: keys.mode.0,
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

/// The list under `manifests` in cluster.yaml. Two manifests with the same Addon name are an error.
#[derive(Default)]
pub(super) struct Manifests(pub Vec<ManifestSpec>);

impl ConfigValue for Manifests {
    fn read(reader: &mut ValueReader<'_>, node: YamlNode, key: &'static str) -> Option<Self> {
        let mut manifests: Vec<ManifestSpec> = Vec::new();
        for node in list_items(reader, node, key)? {
            let Some(source) = reader.scalar_text(&node, key).map(PathBuf::from) else {
                continue;
            };
            let addon = match addon_name(&source) {
                Ok(addon) => addon,
                Err(error) => {
                    reader.report_problem(node.at, error.to_string());
                    continue;
                }
            };
            // Files with the same Addon name would delete each other's objects.
            if let Some(earlier) = manifests.iter().find(|earlier| earlier.addon == addon) {
                let message = format!(
                    "the manifests '{}' and '{}' have the same Addon name {addon}",
                    earlier.source.display(),
                    source.display()
                );
                reader.report_with_hint(node.at, message, "rename one of the files");
            }
            manifests.push(ManifestSpec { source, addon });
        }
        Some(Self(manifests))
    }

    fn schema() -> Value {
        Vec::<PathBuf>::schema()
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
- {source: b, path: /etc/b, owner: '0:adm', mode: 0600, secret: true}";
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
                ("/etc/b", "0:adm", 0o600, true)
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
    fn manifests_need_distinct_addon_names() {
        let cluster = parse("manifests: [app.v1.yaml, app.v2.yaml]").unwrap();
        assert_eq!(
            cluster.manifests[1],
            ManifestSpec {
                source: "app.v2.yaml".into(),
                addon: "smartup-app-v2".into()
            }
        );
        assert!(parse("manifests: [a/my-app.yaml, b/My_App.yml]").is_none());
    }
}
