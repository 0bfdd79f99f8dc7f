//! Reads the settings of k3s from its environment, its config files and its command line.
//!
//! The rules are those of k3s 1.36 (`pkg/configfilearg`). The tests compare the result with the
//! `k3s.io/node-args` annotations in `testdata/configs`. This module writes nothing.

mod arguments;
pub(crate) mod cluster_network;
pub(crate) mod cluster_settings;
mod effective;
pub(crate) mod env_file;
pub(crate) mod flags;
mod scalar;
mod sources;
#[cfg(test)]
mod tests;
mod yaml;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use config::{K3sConfig, K3sValue};
use system::{Machine, Result, UnitCommand};

pub use self::effective::{EffectiveSettings, SettingSource};
pub(crate) use self::effective::{NODE_ARGS, NODE_ENV, parse_bool};
pub use self::sources::SettingSources;
use self::yaml::Value;
use crate::EnvFile;

/// Reads the k3s settings in a config drop-in file that smartup has written. The result is empty if
/// the file does not exist.
///
/// # Errors
/// Fails if the file is unreadable or is not a YAML map.
pub fn read_drop_in(machine: &Machine, path: &Path) -> Result<K3sConfig> {
    let text = read_text(machine, path)?.unwrap_or_default();
    let mut config = K3sConfig::default();
    for entry in yaml::parse(path, &text)? {
        let value = match entry.value {
            Value::Null => K3sValue::One(String::new()),
            Value::Text(text) => K3sValue::One(text),
            Value::List(items) => K3sValue::List(items),
        };
        config.set(&entry.key, value);
    }
    Ok(config)
}

pub(crate) fn drop_in_directory(config_file: &Path) -> PathBuf {
    let mut directory = config_file.as_os_str().to_owned();
    directory.push(".d");
    directory.into()
}

/// Reads the command line and the environment of a unit, but no config file. A missing environment
/// file is empty.
fn read_unit(machine: &Machine, command: &UnitCommand) -> Result<SettingSources> {
    let inline: BTreeMap<String, String> = command
        .environment
        .iter()
        .filter_map(|entry| entry.split_once('='))
        .map(|(name, value)| (name.to_owned(), value.to_owned()))
        .collect();
    let mut env = vec![(None, inline)];
    for path in &command.environment_files {
        let text = read_text(machine, path)?.unwrap_or_default();
        env.push((Some(path.clone()), EnvFile::parse(&text).variables()));
    }
    Ok(SettingSources {
        argv: command.argv.clone(),
        env,
        files: Vec::new(),
    })
}

/// Reads all sources of the settings of a k3s unit: the command line, the environment and the
/// config files.
pub(crate) fn read_sources(machine: &Machine, command: &UnitCommand) -> Result<SettingSources> {
    let mut sources = read_unit(machine, command)?;
    if let Some(config_file) = sources.config_file() {
        sources.files = read_config_files(machine, &config_file)?;
    }
    Ok(sources)
}

/// Reads a config file, and then its drop-ins in the byte order of their names.
fn read_config_files(machine: &Machine, config_file: &Path) -> Result<Vec<(PathBuf, String)>> {
    let mut paths = Vec::new();
    for path in machine.fs.entries(drop_in_directory(config_file))? {
        if is_yaml(&path.to_string_lossy()) && !machine.fs.is_dir(&path)? {
            paths.push(path);
        }
    }
    paths.sort();
    paths.insert(0, config_file.to_owned());
    let mut files = Vec::new();
    for path in paths {
        if let Some(text) = read_text(machine, &path)? {
            files.push((path, text));
        }
    }
    Ok(files)
}

/// Returns true if k3s reads a drop-in with this file name. Hidden files are included.
fn is_yaml(name: &str) -> bool {
    name.rsplit_once('.').is_some_and(|(_, extension)| {
        extension.eq_ignore_ascii_case("yaml") || extension.eq_ignore_ascii_case("yml")
    })
}

fn read_text(machine: &Machine, path: &Path) -> Result<Option<String>> {
    Ok(machine
        .fs
        .read_optional(path)?
        .map(|file| String::from_utf8_lossy(&file.content).into_owned()))
}
