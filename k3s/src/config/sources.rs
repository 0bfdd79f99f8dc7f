//! The sources of the settings of k3s, and the order in which k3s merges them.

use std::collections::BTreeMap;
use std::fmt;
use std::path::{Path, PathBuf};

use config::Role;
use system::Result;

use super::arguments;
use super::effective::{CONFIG_VARIABLE, EffectiveSettings, Flag, SettingSource};
use super::yaml::{self, Value};
use crate::fixed_paths::{DEFAULT_CONFIG, ENV_FILE};

/// The unmerged sources of the k3s settings on a host: the command line, the environment variables
/// and the config files. The methods do no I/O, so a caller can evaluate a change before writing
/// it.
///
/// `Debug` prints only paths.
#[derive(Clone, Default)]
pub struct SettingSources {
    /// The arguments in `ExecStart` of the k3s unit, without `argv[0]`. Variables are not expanded.
    pub argv: Vec<String>,
    /// The environment variables of the k3s unit, by source. The variables of `Environment` come
    /// first and have no path, followed by those of each environment file. A later source overrides
    /// an earlier source.
    pub env: Vec<(Option<PathBuf>, BTreeMap<String, String>)>,
    /// The path and the text of each config file, in the order in which k3s reads the files.
    pub files: Vec<(PathBuf, String)>,
}

impl SettingSources {
    /// Returns these sources with `text` as the content of the k3s config file `path`. A new file
    /// is inserted at the position where k3s reads it. Nothing is written to disk.
    #[must_use]
    pub fn with_file(mut self, path: &Path, text: &str) -> Self {
        if let Some((_, current)) = self.files.iter_mut().find(|(file, _)| file == path) {
            text.clone_into(current);
            return self;
        }
        let main = self.config_file();
        let rank = |file: &Path| (main.as_deref() != Some(file), file.to_owned());
        let position = self
            .files
            .iter()
            .position(|(file, _)| rank(file) > rank(path))
            .unwrap_or(self.files.len());
        self.files
            .insert(position, (path.to_owned(), text.to_owned()));
        self
    }

    /// Returns these sources without the k3s config file or environment file `path`. Nothing is
    /// deleted from disk.
    #[must_use]
    pub fn without(mut self, path: &Path) -> Self {
        self.files.retain(|(file, _)| file != path);
        self.env.retain(|(file, _)| file.as_deref() != Some(path));
        self
    }

    /// Returns these sources with `variables` added as the last environment file, under the path
    /// [`ENV_FILE`]. Nothing is written to disk.
    #[must_use]
    pub fn with_env(mut self, variables: &BTreeMap<String, String>) -> Self {
        self.env.push((Some(ENV_FILE.into()), variables.clone()));
        self
    }

    /// Merges the command line, the config files and the environment variables as k3s does, and
    /// returns the effective settings.
    ///
    /// # Errors
    /// Returns `Invalid` if a config file is not a YAML map, or if a setting appears in two
    /// spellings (`t` and `token`). k3s does not start in either case. The error names the file.
    pub fn evaluate(&self) -> Result<EffectiveSettings> {
        let words = self.words();
        let (head, tail) = arguments::split(&words);
        let mut flags = file_flags(&self.files)?;
        let mut command_line = head.to_vec();
        command_line.extend(flags.iter().map(Flag::to_argument));
        command_line.extend_from_slice(tail);
        flags.extend(Flag::from_command_line(tail));
        EffectiveSettings::new(command_line, flags, self.variables())
    }

    /// Returns whether the k3s command line starts a server or an agent, or `None` if the command
    /// line has neither subcommand.
    pub(crate) fn role(&self) -> Option<Role> {
        arguments::role(&self.words())
    }

    /// Returns the main config file: `K3S_CONFIG_FILE`, the first `--config`, or the default.
    /// Returns `None` for an empty `--config`, with which k3s reads no file.
    pub(crate) fn config_file(&self) -> Option<PathBuf> {
        let from_flag = || {
            arguments::flags(&self.words())
                .into_iter()
                .find_map(|(name, value)| matches!(name.as_str(), "config" | "c").then_some(value))
        };
        let from_variable = self.variables().remove(CONFIG_VARIABLE);
        match from_variable
            .filter(|path| !path.is_empty())
            .or_else(from_flag)
        {
            None => Some(PathBuf::from(DEFAULT_CONFIG)),
            Some(path) if path.is_empty() => None,
            // By default, a system service runs in the root directory.
            Some(path) => Some(Path::new("/").join(path)),
        }
    }

    fn variables(&self) -> BTreeMap<String, String> {
        let mut merged = BTreeMap::new();
        for (_, variables) in &self.env {
            merged.extend(variables.clone());
        }
        merged
    }

    fn words(&self) -> Vec<String> {
        arguments::expand(&self.argv, &self.variables())
    }
}

impl fmt::Debug for SettingSources {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let env: Vec<_> = self.env.iter().map(|(path, _)| path).collect();
        let files: Vec<_> = self.files.iter().map(|(path, _)| path).collect();
        f.debug_struct("SettingSources")
            .field("env", &env)
            .field("files", &files)
            .finish_non_exhaustive()
    }
}

/// The command-line flags that k3s generates from one key of its config files.
struct KeyFlags {
    key: String,
    flags: Vec<Flag>,
    /// True if the value is a YAML null. A null produces one empty flag, but counts as an empty
    /// list in an append.
    is_null: bool,
}

/// Merges the config files into flags. A key keeps the position of its first occurrence. `key`
/// replaces the earlier value, and `key+` appends to the earlier value.
fn file_flags(files: &[(PathBuf, String)]) -> Result<Vec<Flag>> {
    let mut merged: Vec<KeyFlags> = Vec::new();
    for (path, text) in files {
        for entry in yaml::parse(path, text)? {
            let is_null = matches!(entry.value, Value::Null);
            let values = match entry.value {
                Value::Null => vec![String::new()],
                Value::Text(value) => vec![value],
                Value::List(items) => items,
            };
            let flags = values.into_iter().map(|value| Flag {
                name: entry.key.clone(),
                value,
                source: SettingSource::File(path.clone()),
            });
            let later = KeyFlags {
                flags: flags.collect(),
                key: entry.key,
                is_null,
            };

            match merged.iter_mut().find(|earlier| earlier.key == later.key) {
                None => merged.push(later),
                Some(earlier) if entry.appends => {
                    if std::mem::take(&mut earlier.is_null) {
                        earlier.flags.clear();
                    }
                    if !later.is_null {
                        earlier.flags.extend(later.flags);
                    }
                }
                Some(earlier) => *earlier = later,
            }
        }
    }

    Ok(merged.into_iter().flat_map(|key| key.flags).collect())
}
