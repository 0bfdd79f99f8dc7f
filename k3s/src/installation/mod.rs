//! The description of k3s on this host: its unit, its binary and its directories.

pub(crate) mod discovery;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use config::{K3sConfig, NodeName, Role};
use serde::{Deserialize, Serialize};
use system::{Context as _, Error, FileStep, Host, Machine, Result, UnitCommand};

use crate::config::{drop_in_directory, read_drop_in, read_sources};
use crate::fixed_paths::{self, ENV_FILE};
use crate::{EffectiveSettings, SettingSources};

/// The origin of a k3s installation, which determines whether smartup controls the systemd unit of
/// k3s.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Origin {
    /// smartup controls the k3s unit: the unit is `k3s-ROLE.service` and reads
    /// `/etc/k3s/k3s-ROLE.env`, or no unit exists yet. This includes vendor units and hosts that
    /// were built from Virtuozzo's manual.
    Managed,
    /// Another tool installed k3s. smartup only adds drop-ins.
    Adopted,
}

/// One of smartup's drop-ins in the config directory of k3s.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DropIn {
    /// The k3s config drop-in with the settings from `k3s.config` in cluster.yaml.
    Config,
    /// The k3s config drop-in with the settings that smartup adds to an adopted server, such as the
    /// API address in `tls-san`.
    Node,
    /// The k3s config drop-in with the tokens and the encryption setting of an adopted host. The
    /// data of the cluster depends on this file, so `smartup reset` keeps the file.
    Kept,
    /// The k3s config drop-in with the name under which the node joined. Without this file, k3s
    /// would register a second Node after a change of the hostname.
    Name,
}

/// The k3s installation on one host: its systemd unit, its binary and its directories. All paths
/// are host paths, even in the operator's pod.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Installation {
    /// Whether smartup controls the k3s unit, or another tool installed k3s.
    pub origin: Origin,
    /// The k3s subcommand that the unit runs: `server` or `agent`.
    pub role: Role,
    /// The full name of the systemd unit that runs k3s, for example `k3s.service`.
    pub unit: String,
    pub binary: PathBuf,
    /// The data directory of k3s. The default is `/var/lib/rancher/k3s`.
    pub data_dir: PathBuf,
    /// The main config file, which may not exist. The default is `/etc/rancher/k3s/config.yaml`.
    pub config_file: PathBuf,
    /// The configured node name. If `None`, the node name is the hostname.
    pub node_name: Option<NodeName>,
    /// The command of the k3s unit. The command can contain secrets and is never written to the
    /// installation record.
    #[serde(skip)]
    pub command: UnitCommand,
}

impl Installation {
    /// Returns this installation as it will be after `config` has replaced [`DropIn::Config`] and
    /// `env` has replaced [`ENV_FILE`]. To keep the present content of either file, include that
    /// content in the argument. The name in [`DropIn::Name`] applies only if no other source sets a
    /// name, so that the caller can detect a requested change.
    ///
    /// # Errors
    /// Fails if the settings are unreadable or invalid, or if the node name is invalid.
    pub fn planned(
        &self,
        machine: &Machine,
        config: &K3sConfig,
        env: &BTreeMap<String, String>,
    ) -> Result<Self> {
        let env_file = PathBuf::from(ENV_FILE);
        let settings = self
            .sources(machine)?
            .without(&env_file)
            .without(&self.drop_in(DropIn::Name))
            .with_env(env)
            .with_file(&self.drop_in(DropIn::Config), &config.to_yaml())
            .evaluate()?;

        let mut planned = self.clone();
        planned.follow(&settings)?;

        if planned.node_name.is_none() {
            let pinned = read_drop_in(machine, &self.drop_in(DropIn::Name))?;
            planned.node_name = pinned.value("node-name").map(str::parse).transpose()?;
        }

        if !env.is_empty() && !planned.command.environment_files.contains(&env_file) {
            planned.command.environment_files.push(env_file);
        }
        Ok(planned)
    }

    /// Reads the environment files and the config files of this k3s installation from `machine`.
    /// Nothing is cached.
    ///
    /// # Errors
    /// Fails if an existing file is unreadable.
    pub fn sources(&self, machine: &Machine) -> Result<SettingSources> {
        read_sources(machine, &self.command)
    }

    /// Returns the settings that k3s would use if it started now.
    ///
    /// # Errors
    /// Fails if [`Self::sources`] or [`SettingSources::evaluate`] fails.
    pub fn settings(&self, machine: &Machine) -> Result<EffectiveSettings> {
        self.sources(machine)?.evaluate()
    }

    /// Returns the path of one of smartup's k3s config drop-ins. The file name prefix `zz-` sorts
    /// after the administrator's drop-ins.
    pub fn drop_in(&self, which: DropIn) -> PathBuf {
        drop_in_directory(&self.config_file).join(match which {
            DropIn::Config => "zz-smartup-config.yaml",
            DropIn::Node => "zz-smartup-node.yaml",
            DropIn::Kept => "zz-smartup-kept.yaml",
            DropIn::Name => "zz-smartup-name.yaml",
        })
    }

    /// True if this server has a SQLite database and is not an etcd member.
    ///
    /// # Errors
    /// Fails if the data directory is unreadable.
    pub fn uses_sqlite(&self, machine: &Machine) -> Result<bool> {
        let has = |name| {
            machine
                .fs
                .exists(self.data_dir.join("server/db").join(name))
        };
        Ok(has("state.db")? && !has("etcd/member")?)
    }

    /// Returns the step that records this installation in `/var/lib/smartup/k3s.json`. The record
    /// identifies the unit while k3s is stopped.
    ///
    /// # Errors
    /// Fails if a path is not valid UTF-8.
    pub fn record_step(&self) -> Result<FileStep> {
        let mut text =
            serde_json::to_string_pretty(self).context("cannot serialize the k3s installation")?;
        text.push('\n');
        Ok(FileStep::new(record_path(), text).with_mode(0o600))
    }

    /// Returns the installation that smartup's own unit describes, with the default settings.
    pub(crate) fn managed(role: Role) -> Self {
        let binary = PathBuf::from(fixed_paths::DEFAULT_BINARY);
        Self {
            origin: Origin::Managed,
            role,
            unit: format!("k3s-{role}.service"),
            data_dir: PathBuf::from(fixed_paths::DEFAULT_DATA),
            config_file: PathBuf::from(fixed_paths::DEFAULT_CONFIG),
            node_name: None,
            command: UnitCommand {
                binary: binary.clone(),
                argv: vec![role.to_string(), "$K3S_EXTRA_FLAGS".to_owned()],
                environment: Vec::new(),
                environment_files: vec![fixed_paths::env(role)],
            },
            binary,
        }
    }

    /// Updates the data directory and the node name of this installation from the k3s settings.
    /// Fails and changes nothing if the node name is invalid.
    pub(crate) fn follow(&mut self, settings: &EffectiveSettings) -> Result<()> {
        self.node_name = settings
            .value("node-name")
            .map(|name| {
                name.parse::<NodeName>().map_err(|_| {
                    Error::invalid(format!("invalid k3s setting `node-name`: {name}"))
                        .hint("use a DNS name (letters, digits, '-' and '.') other than localhost")
                })
            })
            .transpose()?;
        self.data_dir = settings.value("data-dir").map_or_else(
            || PathBuf::from(fixed_paths::DEFAULT_DATA),
            |directory| Path::new("/").join(directory).components().collect(),
        );
        Ok(())
    }
}

pub(crate) fn record_path() -> PathBuf {
    Path::new(Host::STATE).join("k3s.json")
}

#[cfg(test)]
mod tests {
    use std::fs;

    use config::K3sValue;
    use system::FileContent;

    use super::*;

    fn installation(directory: &Path) -> Installation {
        let config_file = directory.join("config.yaml");
        Installation {
            command: UnitCommand {
                argv: vec![
                    "server".to_owned(),
                    "--token=hunter2".to_owned(),
                    format!("--config={}", config_file.display()),
                ],
                ..UnitCommand::default()
            },
            config_file,
            data_dir: directory.join("data"),
            ..Installation::managed(Role::Server)
        }
    }

    #[test]
    fn a_plan_replaces_the_drop_in_and_respects_other_files() {
        let machine = &Machine::local();
        let directory = tempfile::tempdir().unwrap();
        let present = installation(directory.path());
        let drop_in = present.drop_in(DropIn::Config);
        fs::create_dir(drop_in.parent().unwrap()).unwrap();
        fs::write(&drop_in, "node-name: old").unwrap();
        fs::write(&present.config_file, "data-dir: /srv/k3s/").unwrap();

        let mut config = K3sConfig::default();
        let planned = present.planned(machine, &config, &BTreeMap::new()).unwrap();
        assert_eq!(planned.node_name, None);
        assert_eq!(planned.data_dir.to_str(), Some("/srv/k3s"));

        let env = BTreeMap::from([("K3S_NODE_NAME".to_owned(), "variable".to_owned())]);
        let planned = present.planned(machine, &config, &env).unwrap();
        assert_eq!(planned.node_name.unwrap().as_str(), "variable");
        assert_eq!(planned.command.environment_files, [Path::new(ENV_FILE)]);

        config.set("node-name", K3sValue::One("CP1".to_owned()));
        let planned = present.planned(machine, &config, &env).unwrap();
        assert_eq!(planned.node_name.unwrap().as_str(), "cp1");

        config.set("node-name", K3sValue::One("a b".to_owned()));
        assert!(present.planned(machine, &config, &env).is_err());
    }

    #[test]
    fn sqlite_is_in_use_until_etcd_has_a_member() {
        let machine = &Machine::local();
        let directory = tempfile::tempdir().unwrap();
        let server = installation(directory.path());
        let database = server.data_dir.join("server/db");
        fs::create_dir_all(database.join("etcd")).unwrap();
        assert!(!server.uses_sqlite(machine).unwrap());
        fs::write(database.join("state.db"), "").unwrap();
        assert!(server.uses_sqlite(machine).unwrap());
        fs::create_dir(database.join("etcd/member")).unwrap();
        assert!(!server.uses_sqlite(machine).unwrap());
    }

    #[test]
    fn the_record_omits_the_command() {
        let step = installation(Path::new("/srv")).record_step().unwrap();
        let FileContent::Exactly(content) = step.content else {
            panic!("the record must have fixed content");
        };
        assert!(!String::from_utf8_lossy(&content).contains("hunter2"));
        let record: Installation = serde_json::from_slice(&content).unwrap();
        assert_eq!(record.data_dir, Path::new("/srv/data"));
    }
}
