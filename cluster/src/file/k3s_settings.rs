//! Reads `k3s.config`, `k3sArgs`, `env` and `roles`, and merges their levels for each host.

use std::collections::BTreeMap;

use super::files::read_files;
use super::table::{ValueReader, YamlTable};
use super::tree::{YamlKey, YamlNode, YamlValue};
use crate::k3s_keys::{NETWORK, canonical, is_list, key_of_variable};
use crate::{
    EnvValue, FileSpec, InvalidInput, K3sArg, K3sConfig, K3sValue, Role, SecretText, check_setting,
    check_variable,
};

pub(super) const CONFIG_EXAMPLE: &str = "`config: {disable: [traefik]}`";

/// The hosts to which a level of the config applies.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Scope {
    /// The top level, or a role.
    Shared,
    /// A host entry.
    Host,
}

impl Scope {
    /// Refuses a setting that identifies a node, unless the level is a host entry.
    fn check_key(self, key: &str) -> Result<(), InvalidInput> {
        if self == Self::Shared && matches!(key, "node-name" | "node-ip") {
            let why = "the value differs for each node; move the setting to an entry of `hosts`";
            return Err(InvalidInput::new("k3s setting", key, why));
        }
        Ok(())
    }
}

/// An entry of `k3s.config`.
struct ConfigEntry {
    key: String,
    /// True for `key+`.
    appends: bool,
    items: Vec<String>,
}

/// The settings of one level: all hosts, a role, or a host.
#[derive(Default)]
pub(super) struct Level {
    config: Vec<ConfigEntry>,
    args: Vec<K3sArg>,
    env: BTreeMap<String, EnvValue>,
    files: Vec<FileSpec>,
}

impl Level {
    /// Reads the top level or a host entry. `config` is the value of its key `k3s.config`.
    pub fn read(
        reader: &mut ValueReader<'_>,
        table: &mut YamlTable,
        config: Option<YamlTable>,
        scope: Scope,
    ) -> Self {
        let args = table.take_list(reader, "k3sArgs", |text| {
            let arg: K3sArg = text.parse()?;
            scope.check_key(arg.setting().0)?;
            Ok::<_, InvalidInput>(arg)
        });
        Self {
            args: args.unwrap_or_default(),
            ..Self::read_without_args(reader, table, config, scope)
        }
    }

    fn read_without_args(
        reader: &mut ValueReader<'_>,
        table: &mut YamlTable,
        config: Option<YamlTable>,
        scope: Scope,
    ) -> Self {
        Self {
            config: read_config(reader, config, scope),
            args: Vec::new(),
            env: read_env(reader, table, scope),
            files: read_files(reader, table),
        }
    }

    fn read_role(reader: &mut ValueReader<'_>, roles: &mut YamlTable, role: Role) -> Self {
        let example = format!("`{role}: {{k3s: {{config: {{kubelet-arg: [max-pods=200]}}}}}}`");
        let Some(mut table) = roles.take_table(reader, role.as_str(), &example) else {
            return Self::default();
        };
        let mut config = None;
        let example = format!("`k3s: {{{}}}`", CONFIG_EXAMPLE.trim_matches('`'));
        if let Some(mut k3s) = table.take_table(reader, "k3s", &example) {
            config = k3s.take_table(reader, "config", CONFIG_EXAMPLE);
            k3s.report_unknown_keys(reader);
        }
        let level = Self::read_without_args(reader, &mut table, config, Scope::Shared);
        table.report_unknown_keys(reader);
        level
    }
}

/// The levels under `roles`.
#[derive(Default)]
pub(super) struct Roles {
    server: Level,
    agent: Level,
}

impl Roles {
    pub fn read(reader: &mut ValueReader<'_>, file: &mut YamlTable) -> Self {
        let example = "`roles: {server: {k3s: {config: {disable: [traefik]}}}}`";
        let Some(mut table) = file.take_table(reader, "roles", example) else {
            return Self::default();
        };
        let roles = Self {
            server: Level::read_role(reader, &mut table, Role::Server),
            agent: Level::read_role(reader, &mut table, Role::Agent),
        };
        table.report_unknown_keys(reader);
        roles
    }

    /// Merges the levels of a host in the order all hosts, role, host.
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

/// The settings of a host after its levels are merged.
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
    let refuse = |why: &str| Err(InvalidInput::new("k3s setting", key, why));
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
    outer: &mut YamlTable,
    scope: Scope,
) -> BTreeMap<String, EnvValue> {
    let example = "`env: {HTTPS_PROXY: \"http://proxy.example.org:3128\"}`";
    let table = outer.take_table(reader, "env", example);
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
            let mut table = YamlTable::new(reader, node, "the environment variable", example)?;
            let hint = "set `file` to the path of a file that contains the value";
            let file = table.required_path(reader, "file", hint);
            table.report_unknown_keys(reader);
            Some(EnvValue::File(file?.value))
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
    use crate::{ClusterSpec, HostSpec, K3sSource};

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
