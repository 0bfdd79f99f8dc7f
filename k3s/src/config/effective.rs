//! The settings that k3s uses after it has merged all sources.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::path::{Path, PathBuf};

use config::{K3sConfig, K3sValue, k3s_keys};
use derive_more::Display;
use system::{Context as _, Error, Machine, Result};

use super::arguments;
use crate::K3sFlags;

/// The Node annotation with the merged command line, as a JSON array.
pub(crate) const NODE_ARGS: &str = "k3s.io/node-args";
/// The Node annotation with the `K3S_*` variables, as a JSON object.
pub(crate) const NODE_ENV: &str = "k3s.io/node-env";
pub(super) const CONFIG_VARIABLE: &str = "K3S_CONFIG_FILE";
const DATA_VARIABLE: &str = "K3S_DATA_DIR";

/// The flags whose values k3s hides in [`NODE_ARGS`] (`pkg/nodeconfig`). The S3 session token is
/// not among them.
const REDACTED_FLAGS: [&str; 7] = [
    "-t",
    "--agent-token",
    "--datastore-endpoint",
    "--etcd-s3-access-key",
    "--etcd-s3-secret-key",
    "--token",
    "--vpn-auth",
];
const REDACTED: &str = "********";

/// The place where a k3s setting is defined: an environment variable, a config file or the command
/// line. `Display` yields a noun phrase for messages.
#[derive(Debug, Clone, PartialEq, Eq, Display)]
pub enum SettingSource {
    /// The k3s setting comes from the environment variable with this name.
    #[display("the environment variable {_0}")]
    Variable(String),
    /// The k3s setting comes from the config file or drop-in at this path.
    #[display("{}", _0.display())]
    File(PathBuf),
    /// The k3s setting comes from the command line, which includes the flags that systemd expands
    /// from a variable.
    #[display("the k3s command line")]
    CommandLine,
}

/// One value of a k3s setting, together with the name and the source of the setting.
#[derive(Clone)]
pub(super) struct Flag {
    /// The name of the k3s setting as it was written, without leading dashes. The name can be an
    /// alias, such as `t` for `token`.
    pub(super) name: String,
    pub(super) value: String,
    pub(super) source: SettingSource,
}

impl Flag {
    pub(super) fn from_command_line(words: &[String]) -> Vec<Self> {
        arguments::flags(words)
            .into_iter()
            .map(|(name, value)| Self {
                name,
                value,
                source: SettingSource::CommandLine,
            })
            .collect()
    }

    /// Returns the argument that k3s generates for a value from a config file.
    pub(super) fn to_argument(&self) -> String {
        let dashes = if self.name.len() == 1 { "-" } else { "--" };
        format!("{dashes}{}={}", self.name, self.value)
    }
}

/// The settings of k3s on one node. Keys have no leading dashes. Defaults of k3s are not included.
///
/// The command line overrides the config files, and the config files override the variables. A list
/// has the items from the files, followed by the items from the command line. Keys that k3s does
/// not know are included. `Debug` prints only the keys.
#[derive(Clone, Default)]
pub struct EffectiveSettings {
    /// The command line after k3s has inserted the flags from the config files.
    command_line: Vec<String>,
    variables: BTreeMap<String, String>,
    /// The values of each k3s setting that take effect after the merge, by the canonical name of
    /// the setting.
    settings: BTreeMap<String, Vec<Flag>>,
}

impl EffectiveSettings {
    /// Applies `flags` in their order, and then the variables for the keys that are still unset.
    pub(super) fn new(
        command_line: Vec<String>,
        flags: Vec<Flag>,
        variables: BTreeMap<String, String>,
    ) -> Result<Self> {
        let mut settings: BTreeMap<String, Vec<Flag>> = BTreeMap::new();
        for flag in flags {
            let key = k3s_keys::canonical(&flag.name);
            let values = settings.entry(key.to_owned()).or_default();
            if let Some(other) = values.last().filter(|other| other.name != flag.name) {
                return Err(Error::invalid(format!(
                    "k3s does not accept two spellings of one setting: `{}` in {} and `{}` in {}",
                    other.name, other.source, flag.name, flag.source
                ))
                .hint(format!("write `{key}` in both places")));
            }

            if !k3s_keys::is_list(key) {
                values.clear();
            }
            values.push(flag);
        }

        for (name, value) in &variables {
            // Only the variable for the config file overrides its flag.
            if let Some(key) = k3s_keys::key_of_variable(name)
                && !value.is_empty()
                && (name == CONFIG_VARIABLE || !settings.contains_key(key))
            {
                let flag = Flag {
                    name: key.to_owned(),
                    value: value.clone(),
                    source: SettingSource::Variable(name.clone()),
                };
                settings.insert(key.to_owned(), vec![flag]);
            }
        }

        Ok(Self {
            command_line,
            variables,
            settings,
        })
    }

    /// Reads the annotations `k3s.io/node-args` and `k3s.io/node-env` of a Node. Secret values are
    /// `********`. The source of a key from a config file is [`SettingSource::CommandLine`].
    ///
    /// # Errors
    /// Fails if `args` is not a JSON array of strings, or `env` is not a JSON object of strings.
    pub fn from_annotations(args: &str, env: &str) -> Result<Self> {
        let words: Vec<String> =
            serde_json::from_str(args).context(format!("invalid annotation {NODE_ARGS}"))?;
        let mut variables: BTreeMap<String, String> =
            serde_json::from_str(env).context(format!("invalid annotation {NODE_ENV}"))?;
        variables.retain(|name, value| name != DATA_VARIABLE || !is_unpack_directory(value));
        let flags = Flag::from_command_line(arguments::split(&words).1);
        Self::new(words, flags, variables)
    }

    /// Returns the names of all k3s settings that are set, including secret settings and settings
    /// with an empty value.
    pub(crate) fn keys(&self) -> impl Iterator<Item = &str> {
        self.settings.keys().map(String::as_str)
    }

    /// Returns the last value of the k3s setting `key`, or `None` if the setting is unset or empty.
    pub fn value(&self, key: &str) -> Option<&str> {
        let value = self.flags_of(key).last()?.value.as_str();
        (!value.is_empty()).then_some(value)
    }

    /// Returns the non-empty items of the k3s list setting `key`. Items are split at commas if k3s
    /// splits them.
    pub fn values(&self, key: &str) -> Vec<String> {
        let splits = k3s_keys::splits_at_commas(k3s_keys::canonical(key));
        self.flags_of(key)
            .iter()
            .flat_map(|flag| flag.value.split(move |c: char| splits && c == ','))
            .map(str::trim)
            .filter(|item| !item.is_empty())
            .map(str::to_owned)
            .collect()
    }

    /// Returns true if the k3s setting `key` has a value that Go's `strconv.ParseBool` reads as
    /// true.
    pub fn is_true(&self, key: &str) -> bool {
        self.value(key).and_then(parse_bool) == Some(true)
    }

    /// Returns the source of the last value of the k3s setting `key`, even if that value is empty.
    /// Returns `None` if the setting is unset.
    pub fn source(&self, key: &str) -> Option<&SettingSource> {
        self.flags_of(key).last().map(|flag| &flag.source)
    }

    /// Returns a variable from the environment of k3s, even if a flag overrides the variable.
    pub fn variable(&self, name: &str) -> Option<&str> {
        self.variables.get(name).map(String::as_str)
    }

    /// Returns the token that k3s is configured with, or `None` if no token is set. The setting
    /// `token-file` overrides `token`, regardless of their sources.
    ///
    /// # Errors
    /// Fails if the token file is unreadable.
    pub fn token(&self, machine: &Machine) -> Result<Option<String>> {
        self.secret(machine, "token", "token-file")
    }

    /// Returns the agent token that k3s is configured with, or `None` if no agent token is set. The
    /// setting `agent-token-file` overrides `agent-token`.
    ///
    /// # Errors
    /// Fails if the token file is unreadable.
    pub fn agent_token(&self, machine: &Machine) -> Result<Option<String>> {
        self.secret(machine, "agent-token", "agent-token-file")
    }

    /// Returns the settings without secret keys and empty values. The items of an address list are
    /// joined into one comma-separated value.
    pub fn to_config(&self) -> K3sConfig {
        let mut config = K3sConfig::default();
        for key in self.settings.keys() {
            let items = self.values(key);
            if items.is_empty() || k3s_keys::is_secret(key) {
                continue;
            }
            let value = if k3s_keys::is_list(key) && !k3s_keys::is_address_list(key) {
                K3sValue::List(items)
            } else {
                K3sValue::One(items.join(","))
            };
            config.set(key, value);
        }
        config
    }

    /// Returns [`Self::to_config`] as flags. `true` becomes a flag without a value, and a key that
    /// is `false` is omitted.
    pub fn flags(&self) -> K3sFlags {
        let config = self.to_config();
        let mut flags = Vec::new();
        for (key, value) in config.iter() {
            match value {
                K3sValue::One(text) if text == "true" => flags.push(format!("--{key}")),
                K3sValue::One(text) if text == "false" => {}
                _ => flags.extend(value.items().iter().map(|item| format!("--{key}={item}"))),
            }
        }
        flags.into_iter().collect()
    }

    /// Returns the words that k3s writes to the annotation `k3s.io/node-args`: `--key=value` is two
    /// words, and secret values are `********`. As in k3s, `etcd-s3-session-token` is not redacted.
    pub fn node_args(&self) -> Vec<String> {
        let mut words: Vec<String> = Vec::new();
        for argument in &self.command_line {
            let parts = if argument.starts_with('-') { 2 } else { 1 };
            for part in argument.splitn(parts, '=') {
                let is_secret = words
                    .last()
                    .is_some_and(|flag| REDACTED_FLAGS.contains(&flag.as_str()));
                words.push(if is_secret { REDACTED } else { part }.to_owned());
            }
        }
        words
    }

    /// Returns the sorted names of the k3s settings whose values differ between `self` and `other`,
    /// as returned by [`Self::to_config`]. `config` and `data-dir` are ignored.
    pub fn differing_keys(&self, other: &Self) -> Vec<String> {
        let ours = self.to_config();
        let theirs = other.to_config();
        let keys: BTreeSet<&str> = ours
            .iter()
            .chain(theirs.iter())
            .map(|(key, _)| key)
            .collect();
        keys.into_iter()
            .filter(|key| !matches!(*key, "config" | "data-dir"))
            .filter(|key| ours.get(key) != theirs.get(key))
            .map(str::to_owned)
            .collect()
    }

    /// Checks that smartup can work with these settings.
    ///
    /// # Errors
    /// Returns `Refused` for a setting that [`k3s_keys::unsupported`] lists, for an empty
    /// `--config`, and for a `K3S_DATA_DIR` that differs from `data-dir`. The error names the key
    /// and its source, but not the value.
    pub fn check_supported(&self) -> Result<()> {
        for (key, flags) in &self.settings {
            for flag in flags {
                if let Some(reason) = self.unsupported(key, flag) {
                    return Err(Error::refused(format!(
                        "unsupported k3s setting `{key}` in {}: {reason}",
                        flag.source
                    ))
                    .hint(format!("remove `{key}` from {}", flag.source)));
                }
            }
        }
        Ok(())
    }

    fn unsupported(&self, key: &str, flag: &Flag) -> Option<&'static str> {
        let contradicts =
            |variable: &str| !variable.is_empty() && Path::new(variable) != Path::new(&flag.value);
        match key {
            "config" if flag.value.is_empty() && flag.source == SettingSource::CommandLine => {
                Some("with an empty path, k3s reads no config drop-ins")
            }
            // k3s would unpack its binaries into one directory and keep its data in the other.
            "data-dir" if self.variable(DATA_VARIABLE).is_some_and(contradicts) => {
                Some("the environment variable K3S_DATA_DIR names a different directory")
            }
            _ if parse_bool(&flag.value) == Some(false) => None,
            _ => k3s_keys::unsupported(key, &flag.value),
        }
    }

    fn flags_of(&self, key: &str) -> &[Flag] {
        self.settings
            .get(k3s_keys::canonical(key))
            .map_or_default(Vec::as_slice)
    }

    fn secret(&self, machine: &Machine, key: &str, file_key: &str) -> Result<Option<String>> {
        let Some(path) = self.value(file_key) else {
            return Ok(self.value(key).map(str::to_owned));
        };
        let text = machine
            .fs
            .read_to_string(Path::new("/").join(path))
            .context(format!("cannot read {path}, the {file_key} of k3s"))?;
        let secret = text.trim();
        Ok((!secret.is_empty()).then(|| secret.to_owned()))
    }
}

impl fmt::Debug for EffectiveSettings {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("EffectiveSettings")
            .field("keys", &self.settings.keys())
            .finish_non_exhaustive()
    }
}

/// Reads a boolean as Go's `strconv.ParseBool` does.
pub(crate) fn parse_bool(text: &str) -> Option<bool> {
    match text {
        "1" | "t" | "T" | "true" | "True" | "TRUE" => Some(true),
        "0" | "f" | "F" | "false" | "False" | "FALSE" => Some(false),
        _ => None,
    }
}

/// Returns true if `path` has the form `DATA/data/SHA256`, the directory into which k3s unpacks its
/// binaries. Old releases export that directory as `K3S_DATA_DIR`.
fn is_unpack_directory(path: &str) -> bool {
    path.rsplit_once("/data/")
        .is_some_and(|(_, name)| name.len() == 64 && name.bytes().all(|b| b.is_ascii_hexdigit()))
}
