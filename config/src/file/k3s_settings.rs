//! Reads `k3s`, `k3sArgs`, `env` and `roles`, and merges their levels for each host.

use std::collections::BTreeMap;
use std::path::PathBuf;

use serde_json::{Value, json};

use super::files::Files;
use super::keys::{config_keys, mapping_schema, optional, read_mapping, required};
use super::table::{Located, ValueReader, YamlTable, parse_path};
use super::tree::{YamlKey, YamlNode, YamlValue};
use super::value::{ConfigValue, any_scalar_schema, scalar_values};
use crate::k3s_keys::{NETWORK, canonical, is_list, key_of_variable};
use crate::{
    EnvValue, FileSpec, InvalidInput, K3sArg, K3sConfig, K3sMirror, K3sSource, K3sValue,
    ReleaseReference, Role, SecretText, check_setting, check_variable,
};

const CONFIG_EXAMPLE: &str = "`config: {disable: [traefik]}`";

config_keys! {
    /// The keys of `k3s` at the top level or in a host entry.
    struct K3sKeys {
        /// Path to a local k3s binary, relative to the config.
        path: Option<Located<PathBuf>> = optional("path"),
        /// k3s release that the hosts download, for example v1.36.3+k3s1. To pin the binary, append its
        /// checksum: v1.36.3+k3s1@sha256:CHECKSUM.
        version: Option<ReleaseReference> = optional("version"),
        /// Base URL of a mirror of the k3s releases. Hosts download URL/VERSION/k3s.
        mirror: Option<Located<K3sMirror>> = optional("mirror"),
        /// Keys of the k3s config file, for example {flannel-backend: none}. A key of a role or a host
        /// replaces the inherited value, and a key that ends in + appends to the inherited list. Agent
        /// nodes receive only the keys that `k3s agent` accepts.
        config: Option<ConfigTable> = optional("config"),
    }
}

config_keys! {
    /// The levels under `roles`.
    pub(super) struct Roles {
        /// Settings for servers, including witnesses.
        server: Level = optional("server"),
        /// Settings for agent nodes.
        agent: Level = optional("agent"),
    }
}

config_keys! {
    /// The keys of one role.
    struct RoleKeys {
        /// k3s settings for the hosts of this role.
        k3s: RoleK3sKeys = optional("k3s"),
        /// Environment variables for k3s on the hosts of this role, in the format of the top-level key.
        env: Option<EnvTable> = optional("env"),
        /// Files that smartup copies to the hosts of this role.
        files: Files = optional("files"),
    }
}

config_keys! {
    /// The keys of `k3s` in a role.
    struct RoleK3sKeys {
        /// Keys of the k3s config file, in the format of the top-level key.
        config: Option<ConfigTable> = optional("config"),
    }
}

config_keys! {
    struct EnvFileKeys {
        /// Path to a file that contains the value, relative to the config.
        file: Option<EnvFile> =
            required("file", "set `file` to the path of a file that contains the value"),
    }
}

struct EnvFile(PathBuf);

scalar_values! {
    EnvFile => |text| parse_path(text).map(EnvFile), json!({ "type": "string" });
}

/// The parsed key `k3s` at the top level of cluster.yaml or in a host entry: the source of the k3s
/// binary, and the k3s settings.
#[derive(Default)]
pub(super) struct K3sSection {
    pub source: Option<K3sSource>,
    pub config: Option<ConfigTable>,
}

impl ConfigValue for K3sSection {
    fn read(reader: &mut ValueReader<'_>, node: YamlNode, key: &'static str) -> Option<Self> {
        let example = "`k3s: {version: v1.36.3+k3s1}` or `k3s: {path: ./k3s}`";
        let at = node.at;
        let empty = matches!(&node.value, YamlValue::Table(entries) if entries.is_empty());
        let keys: K3sKeys = read_mapping(reader, node, key, example)?;

        let source = match (keys.path, keys.version, keys.mirror) {
            (Some(path), None, None) => Some(K3sSource::File(path.value)),
            (None, Some(version), mirror) => Some(K3sSource::Release {
                version,
                mirror: mirror.map(|m| m.value.into()),
            }),
            (Some(path), _, _) => {
                reader.report_with_hint(
                    path.at,
                    "k3s.path cannot be combined with k3s.version or k3s.mirror",
                    "use `path` to upload a local binary, or `version` to download a release",
                );
                None
            }
            (None, None, Some(mirror)) => {
                reader.report_with_hint(
                    mirror.at,
                    "k3s.mirror requires k3s.version",
                    "add the release to download, for example `version: v1.36.3+k3s1`",
                );
                None
            }
            (None, None, None) => {
                if empty {
                    reader.report_with_hint(
                        at,
                        "k3s requires 'version', 'path' or 'config'",
                        format!(
                            "set a value such as {example}. To use the k3s binary that is \
                             installed on the host, remove the key"
                        ),
                    );
                }
                None
            }
        };

        Some(Self {
            source,
            config: keys.config,
        })
    }

    fn schema() -> Value {
        let mut schema = mapping_schema::<K3sKeys>();
        schema["anyOf"] = json!([
            { "required": ["path"] },
            { "required": ["version"] },
            { "required": ["config"] }
        ]);
        schema["not"] = json!({ "required": ["path", "version"] });
        schema["dependentRequired"] = json!({ "mirror": ["version"] });
        schema
    }
}

/// The unparsed mapping `k3s.config` in cluster.yaml. [`Level::new`] parses the entries, because
/// their validity depends on the [`Scope`].
pub(super) struct ConfigTable(YamlTable);

impl ConfigValue for ConfigTable {
    fn read(reader: &mut ValueReader<'_>, node: YamlNode, key: &'static str) -> Option<Self> {
        YamlTable::new(reader, node, key, CONFIG_EXAMPLE).map(Self)
    }

    fn schema() -> Value {
        let value = json!({
            "description": "The value of a k3s setting.",
            "anyOf": [any_scalar_schema(), { "type": "array", "items": any_scalar_schema() }]
        });
        json!({ "type": "object", "additionalProperties": value })
    }
}

/// The unparsed mapping `env` in cluster.yaml. [`Level::new`] parses the entries, because their
/// validity depends on the [`Scope`].
pub(super) struct EnvTable(YamlTable);

impl ConfigValue for EnvTable {
    fn read(reader: &mut ValueReader<'_>, node: YamlNode, key: &'static str) -> Option<Self> {
        let example = "`env: {HTTPS_PROXY: \"http://proxy.example.org:3128\"}`";
        YamlTable::new(reader, node, key, example).map(Self)
    }

    fn schema() -> Value {
        let file = mapping_schema::<EnvFileKeys>();
        let value = json!({
            "description": "The value of an environment variable.",
            "anyOf": [any_scalar_schema(), file]
        });
        json!({ "type": "object", "additionalProperties": value })
    }
}

/// Whether a section of cluster.yaml can apply to several hosts (the top level or a role) or
/// applies to one host.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Scope {
    /// The top level of cluster.yaml or a role, whose settings can apply to several hosts.
    Shared,
    /// An entry of `hosts` in cluster.yaml, whose settings apply to one host.
    Host,
}

impl Scope {
    /// Refuses the k3s settings `node-name` and `node-ip`, unless they are set in a host entry.
    fn check_key(self, key: &str) -> Result<(), InvalidInput> {
        if self == Self::Shared && matches!(key, "node-name" | "node-ip") {
            let reason = "the value differs for each node; move the setting to an entry of `hosts`";
            return Err(InvalidInput::new("k3s setting", key, reason));
        }
        Ok(())
    }
}

struct ConfigEntry {
    key: String,
    /// True if the key of the `k3s.config` entry ends in `+`, so that the items are appended to the
    /// inherited list.
    appends: bool,
    items: Vec<String>,
}

/// The k3s settings, environment variables and files of one level of cluster.yaml: all hosts, a
/// role, or a host.
#[derive(Default)]
pub(super) struct Level {
    config: Vec<ConfigEntry>,
    args: Vec<K3sArg>,
    env: BTreeMap<String, EnvValue>,
    files: Vec<FileSpec>,
}

impl Level {
    /// Creates a level from the values of `k3s.config`, `k3sArgs`, `env` and `files`. Reports and
    /// skips the settings that are invalid in `scope`.
    pub fn new(
        reader: &mut ValueReader<'_>,
        scope: Scope,
        config: Option<ConfigTable>,
        args: Vec<Located<K3sArg>>,
        env: Option<EnvTable>,
        files: Files,
    ) -> Self {
        let mut valid_args = Vec::new();
        for arg in args {
            let checked = scope.check_key(arg.value.setting().0);
            match checked {
                Ok(()) => valid_args.push(arg.value),
                Err(error) => reader.report_problem(arg.at, error.to_string()),
            }
        }
        Self {
            config: read_config(reader, config.map(|table| table.0), scope),
            args: valid_args,
            env: read_env(reader, env.map(|table| table.0), scope),
            files: files.0,
        }
    }
}

/// Reads a level from the value of `roles.server` or `roles.agent` in cluster.yaml.
impl ConfigValue for Level {
    fn read(reader: &mut ValueReader<'_>, node: YamlNode, key: &'static str) -> Option<Self> {
        let example = format!("`{key}: {{k3s: {{config: {{kubelet-arg: [max-pods=200]}}}}}}`");
        let keys: RoleKeys = read_mapping(reader, node, key, &example)?;
        Some(Self::new(
            reader,
            Scope::Shared,
            keys.k3s.config,
            Vec::new(),
            keys.env,
            keys.files,
        ))
    }

    fn schema() -> Value {
        mapping_schema::<RoleKeys>()
    }
}

impl ConfigValue for RoleK3sKeys {
    fn read(reader: &mut ValueReader<'_>, node: YamlNode, key: &'static str) -> Option<Self> {
        let example = format!("`k3s: {{{}}}`", CONFIG_EXAMPLE.trim_matches('`'));
        read_mapping(reader, node, key, &example)
    }

    fn schema() -> Value {
        mapping_schema::<Self>()
    }
}

impl ConfigValue for Roles {
    fn read(reader: &mut ValueReader<'_>, node: YamlNode, key: &'static str) -> Option<Self> {
        let example = "`roles: {server: {k3s: {config: {disable: [traefik]}}}}`";
        read_mapping(reader, node, key, example)
    }

    fn schema() -> Value {
        mapping_schema::<Self>()
    }
}

impl Roles {
    /// Returns the settings of a host, merged in this order: the top level, the role, the host
    /// entry. A later level takes precedence.
    pub fn merge(&self, all: &Level, role: Role, host: &Level) -> MergedSettings {
        let mut merged = MergedSettings::default();
        merged.add(all);
        if role == Role::Server {
            merged.add(&self.server);
        } else {
            // An agent node derives its firewall rules from the network settings of the servers.
            let server = self.merge(all, Role::Server, &Level::default());
            for key in NETWORK {
                if let Some(value) = server.config.get(key) {
                    merged.config.set(key, value.clone());
                }
            }
            merged.add(&self.agent);
        }
        merged.add(host);
        merged
    }
}

/// The k3s settings, environment variables and files of a host after the top level, the role and
/// the host entry are merged.
#[derive(Default)]
pub(super) struct MergedSettings {
    pub config: K3sConfig,
    pub env: BTreeMap<String, EnvValue>,
    pub files: Vec<FileSpec>,
}

impl MergedSettings {
    fn add(&mut self, level: &Level) {
        for entry in &level.config {
            if entry.appends {
                self.config.append(&entry.key, &entry.items);
            } else if entry.items.is_empty() {
                self.config.remove(&entry.key);
            } else {
                let value = K3sValue::List(entry.items.clone());
                self.config.set(&entry.key, value);
            }
        }
        self.config.merge(&K3sConfig::from_args(&level.args));
        self.env.extend(level.env.clone());
        self.files
            .retain(|earlier| level.files.iter().all(|file| file.path != earlier.path));
        self.files.extend_from_slice(&level.files);
    }
}

fn read_config(
    reader: &mut ValueReader<'_>,
    table: Option<YamlTable>,
    scope: Scope,
) -> Vec<ConfigEntry> {
    let mut entries: Vec<ConfigEntry> = Vec::new();
    for (key, node) in table.into_iter().flat_map(YamlTable::into_entries) {
        let Some(entry) = read_entry(reader, &key, &node, scope) else {
            continue;
        };
        if entries
            .iter()
            .any(|earlier| earlier.key == entry.key && earlier.appends == entry.appends)
        {
            let message = format!("duplicate key '{}' under another spelling", entry.key);
            reader.report_problem(key.at, message);
        }
        entries.push(entry);
    }
    entries
}

fn read_entry(
    reader: &mut ValueReader<'_>,
    key: &YamlKey,
    node: &YamlNode,
    scope: Scope,
) -> Option<ConfigEntry> {
    let items = match &node.value {
        YamlValue::Nothing => {
            reader.report_missing_value(key.at, &key.name);
            return None;
        }
        YamlValue::Table(_) => {
            let message = format!("expected a single value or a list for '{}'", key.name);
            reader.report_problem(key.at, message);
            return None;
        }
        YamlValue::Text(_) => std::slice::from_ref(node),
        YamlValue::List(items) => items.as_slice(),
    };

    let name = key.name.strip_suffix('+');
    let entry = ConfigEntry {
        key: canonical(name.unwrap_or(&key.name)).to_owned(),
        appends: name.is_some(),
        items: items
            .iter()
            .filter_map(|item| reader.scalar_text(item, &key.name))
            .collect(),
    };

    if let Err(error) = check_entry(&entry, scope) {
        reader.report_problem(key.at, error.to_string());
        return None;
    }

    Some(entry)
}

fn check_entry(entry: &ConfigEntry, scope: Scope) -> Result<(), InvalidInput> {
    let key = entry.key.as_str();
    let refuse = |reason: &str| Err(InvalidInput::new("k3s setting", key, reason));
    if !key.starts_with(|c: char| c.is_ascii_alphanumeric())
        || !key.chars().all(|c| c.is_ascii_alphanumeric() || c == '-')
    {
        return refuse("must be the name of a k3s flag without the leading dashes");
    }
    scope.check_key(key)?;
    for item in &entry.items {
        check_setting(key, item)?;
    }
    if entry.appends && !is_list(key) {
        return refuse("the setting is not a list; remove the '+' to replace the value");
    }
    Ok(())
}

fn read_env(
    reader: &mut ValueReader<'_>,
    table: Option<YamlTable>,
    scope: Scope,
) -> BTreeMap<String, EnvValue> {
    let mut env = BTreeMap::new();

    for (key, node) in table.into_iter().flat_map(YamlTable::into_entries) {
        let Some(value) = read_env_value(reader, &key, node) else {
            continue;
        };
        let text = match &value {
            EnvValue::Text(text) => text.0.as_str(),
            EnvValue::File(_) => "",
        };
        let checked = check_variable(&key.name, text)
            .and_then(|()| key_of_variable(&key.name).map_or(Ok(()), |k| scope.check_key(k)));

        match checked {
            Ok(()) => {
                env.insert(key.name, value);
            }
            Err(error) => reader.report_problem(key.at, error.to_string()),
        }
    }

    env
}

fn read_env_value(reader: &mut ValueReader<'_>, key: &YamlKey, node: YamlNode) -> Option<EnvValue> {
    match node.value {
        YamlValue::Nothing => {
            reader.report_missing_value(key.at, &key.name);
            None
        }
        YamlValue::Table(_) => {
            let example = "`{file: secrets/NAME}`";
            let keys: EnvFileKeys =
                read_mapping(reader, node, "the environment variable", example)?;
            Some(EnvValue::File(keys.file?.0))
        }
        YamlValue::Text(_) | YamlValue::List(_) => {
            let text = reader.scalar_text(&node, &key.name)?;
            Some(EnvValue::Text(SecretText(text)))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{ClusterSpec, HostSpec};

    const LEVELS: &str = "
vip: 10.0.0.10
k3s:
  version: v1.36.3+k3s1
  config: {kubelet-arg: [max-pods=200], node-label: a=b, debug: true}
k3sArgs: [--kubelet-arg=v=1, --debug=false]
env: {A: all, B: all}
files: [{source: all, path: /etc/a}, {source: all, path: /etc/b}]
roles:
  server:
    k3s: {config: {disable: [traefik], cluster-cidr: 10.52.0.0/16, node-label: []}}
    env: {B: {file: secrets/B}}
    files: [{source: server, path: /etc/a}]
  agent:
    k3s: {config: {kubelet-arg: max-pods=50}}
hosts:
  - {host: a, role: server, k3s: {config: {kubelet-arg+: [v=2], node-name: cp1}}, env: {A: host}}
  - {host: b, role: agent}
  - {host: c, role: witness}
";

    fn hosts(text: &str) -> Vec<HostSpec> {
        ClusterSpec::parse(text, |_| None).unwrap().hosts
    }

    fn with_server(keys: &str) -> String {
        format!("{keys}\nvip: 10.0.0.10\nhosts: [{{host: a, role: server}}]")
    }

    /// Returns the only problem of a config whose first line is `keys`.
    fn problem(keys: &str) -> String {
        let problems = ClusterSpec::parse(&with_server(keys), |_| None).unwrap_err();
        assert_eq!((problems.0.len(), problems.0[0].line), (1, 1), "{keys}");
        problems.to_text("f")
    }

    #[test]
    fn config_levels_merge_in_order() {
        let hosts = hosts(LEVELS);
        assert_eq!(
            hosts[0].k3s_config.to_flags(),
            [
                "--cluster-cidr=10.52.0.0/16",
                "--debug=false",
                "--disable=traefik",
                "--kubelet-arg=max-pods=200",
                "--kubelet-arg=v=1",
                "--kubelet-arg=v=2",
                "--node-name=cp1",
            ]
        );
        assert!(matches!(hosts[0].k3s, K3sSource::Release { .. }));
        assert_eq!(
            hosts[1].k3s_config.to_flags(),
            [
                "--cluster-cidr=10.52.0.0/16",
                "--debug=false",
                "--kubelet-arg=max-pods=50",
                "--node-label=a=b",
            ]
        );
        assert_eq!(hosts[2].k3s_config.values("disable"), ["traefik"]);
    }

    #[test]
    fn variables_merge_by_name_and_files_by_path() {
        let hosts = hosts(LEVELS);
        let text = |value: &str| EnvValue::Text(SecretText(value.into()));
        assert_eq!(hosts[0].env["A"], text("host"));
        assert_eq!(hosts[0].env["B"], EnvValue::File("secrets/B".into()));
        assert_eq!(hosts[1].env["B"], text("all"));
        let files: Vec<_> = hosts[0]
            .files
            .iter()
            .map(|file| format!("{} {}", file.source.display(), file.path.display()))
            .collect();
        assert_eq!(files, ["all /etc/b", "server /etc/a"]);
    }

    #[test]
    fn scalars_keep_their_text() {
        let keys = "k3s: {config: {a: 0644, b: yes, e: 'a: b', f: 5.0, g: ''}}";
        assert_eq!(
            hosts(&with_server(keys))[0].k3s_config.to_yaml(),
            "a: \"0644\"\nb: \"yes\"\ne: \"a: b\"\nf: \"5.0\"\ng: \"\"\n"
        );
    }

    #[test]
    fn a_setting_is_refused_in_every_spelling() {
        let reason = crate::k3s_keys::unsupported("supervisor-port", "9345").unwrap();
        for keys in [
            "k3sArgs: [--supervisor-port=9345]",
            "k3s: {config: {supervisor-port: 9345}}",
            "roles: {server: {k3s: {config: {supervisor-port: [9345]}}}}",
            "env: {K3S_SUPERVISOR_PORT: 9345}",
        ] {
            assert!(problem(keys).contains(reason), "{keys}");
        }
    }

    #[test]
    fn invalid_settings_are_reported_without_secrets() {
        for keys in [
            "k3s: {config: {debug: null}}",
            "k3s: {config: {node-label: {a: b}}}",
            "k3s: {config: {node-label: [[a]]}}",
            "k3s: {config: {--debug: true}}",
            "k3s: {config: {debug+: true}}",
            "k3s: {config: {d: /a, data-dir: /b}}",
            "k3s: {config: {node-name: a}}",
            "k3s: {config: {etcd-s3-secret-key: s3cret}}",
            "k3s: {config: {datastore-endpoint: 'postgres://a:s3cret@db'}}",
            "k3s: {config: {t: s3cret}}",
            "k3sArgs: [-t=s3cret]",
            "k3sArgs: [--etcd-s3-access-key s3cret]",
            "k3sArgs: [--node-ip=10.0.0.11]",
            "env: {K3S_NODE_NAME: a}",
            "env: {K3S_TOKEN: s3cret}",
            "env: {K3S_TOKEN: {file: a}}",
            "env: {AWS_SECRET_ACCESS_KEY: \"s3cret\\n\"}",
            "env: {A: {}}",
            "roles: {witness: {}}",
            "roles: {agent: {k3s: {version: v1.36.3+k3s1}}}",
        ] {
            let text = problem(keys);
            assert!(!text.contains("s3cret"), "{text}");
        }
    }

    #[test]
    fn a_config_that_grows_an_adopted_cluster_needs_no_k3s_settings() {
        let text = "vip: 10.79.0.200
port: 6443
hosts:
  - {host: 10.79.0.11, role: server}   # adopted
  - {host: 10.79.0.12, role: server}   # new
";
        assert!(hosts(text).iter().all(|host| host.k3s_config.is_empty()));
    }

    #[test]
    fn flags_for_another_cni_become_config_keys() {
        let text = "vip: 10.79.0.200
k3sArgs: [--flannel-backend=none, --disable-network-policy]
hosts:
  - {host: 10.79.0.11, role: server}
  - {host: 10.79.0.12, role: agent}
";
        for host in hosts(text) {
            assert_eq!(
                host.k3s_config.to_yaml(),
                "disable-network-policy: \"true\"\nflannel-backend: \"none\"\n"
            );
        }
    }
}
