//! Reads the keys `files` and `manifests`.

use std::path::{Component, Path, PathBuf};

use super::table::{ValueReader, YamlTable};
use super::tree::YamlNode;
use crate::{FileSpec, InvalidInput, ManifestSpec, addon_name};

/// The directory that holds smartup's journal and state on a host.
const STATE_DIRECTORY: &str = "/var/lib/smartup";

pub(super) fn read_files(reader: &mut ValueReader<'_>, table: &mut YamlTable) -> Vec<FileSpec> {
    let nodes = table.take_nodes(reader, "files");
    let mut files: Vec<FileSpec> = Vec::new();
    for node in nodes.into_iter().flat_map(|nodes| nodes.value) {
        let at = node.at;
        let Some(file) = read_file(reader, node) else {
            continue;
        };
        if files.iter().any(|earlier| earlier.path == file.path) {
            let message = format!("duplicate path '{}' in files", file.path.display());
            reader.report_problem(at, message);
        }
        files.push(file);
    }
    files
}

fn read_file(reader: &mut ValueReader<'_>, node: YamlNode) -> Option<FileSpec> {
    let example = "`{source: audit.yaml, path: /etc/rancher/k3s/audit.yaml}`";
    let mut table = YamlTable::new(reader, node, "the file entry", example)?;
    let source = table.required_path(reader, "source", "set `source` to the path of a local file");
    table.must_have(reader, "path", "set `path` to an absolute path on the host");
    let path = table.take_parsed(reader, "path", parse_host_path);
    let owner = table.take_parsed(reader, "owner", parse_owner);
    let mode = table.take_parsed(reader, "mode", parse_mode);
    let secret = table.take_flag(reader, "secret");
    table.report_unknown_keys(reader);
    Some(FileSpec {
        source: source?.value,
        path: path?.value,
        owner: owner.map_or_else(|| "root:root".to_owned(), |owner| owner.value),
        mode: mode.map_or(0o644, |mode| mode.value),
        secret: secret.is_some_and(|secret| secret.value),
    })
}

fn parse_host_path(text: &str) -> Result<PathBuf, InvalidInput> {
    let path: PathBuf = Path::new(text).components().collect();
    let why = if !text.starts_with('/') || path.components().any(|c| c == Component::ParentDir) {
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
    Err(InvalidInput::new("path", text, why))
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
            let why = "must be octal permissions between 0000 and 0777, for example 0600";
            InvalidInput::new("mode", text, why)
        })
}

pub(super) fn read_manifests(
    reader: &mut ValueReader<'_>,
    table: &mut YamlTable,
) -> Vec<ManifestSpec> {
    let nodes = table.take_nodes(reader, "manifests");
    let mut manifests: Vec<ManifestSpec> = Vec::new();
    for node in nodes.into_iter().flat_map(|nodes| nodes.value) {
        let Some(source) = reader.scalar_text(&node, "manifests").map(PathBuf::from) else {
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
            reader.wrong_with_hint(node.at, message, "rename one of the files");
        }
        manifests.push(ManifestSpec { source, addon });
    }
    manifests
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
