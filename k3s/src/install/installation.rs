//! The description of k3s on this host: its unit, its binary and its directories.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::{Arc, PoisonError, RwLock};

use cluster::{K3sConfig, NodeName, Role};
use engine::{Context as _, Error, FileStep, Host, HostFacts, HostOption, Result, UnitCommand};
use serde::{Deserialize, Serialize};

use crate::config::{drop_in_directory, read_sources};
use crate::fixed_paths::{self, ENV_FILE};
use crate::{EffectiveSettings, SettingSources};

static CURRENT: RwLock<Option<Arc<Installation>>> = RwLock::new(None);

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
    /// The path of the k3s binary that the unit runs.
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
    /// Returns the k3s installation that this process works with, or `None` if no installation was
    /// loaded or planned.
    pub fn current() -> Option<Arc<Self>> {
        CURRENT
            .read()
            .unwrap_or_else(PoisonError::into_inner)
            .clone()
    }

    /// Makes `self` the k3s installation that this process works with. The paths in
    /// [`crate::paths`] follow the change.
    pub fn make_current(self) -> Arc<Self> {
        let installation = Arc::new(self);
        set_current(Some(Arc::clone(&installation)));
        installation
    }

    /// Returns the current installation if it has this role. Otherwise, returns the installation
    /// that smartup would create with the default settings.
    pub fn of_role(role: Role) -> Arc<Self> {
        Self::current()
            .filter(|current| current.role == role)
            .unwrap_or_else(|| Arc::new(Self::managed(role)))
    }

    /// True if the current installation is [`Origin::Adopted`].
    pub fn is_adopted() -> bool {
        Self::current().is_some_and(|current| current.origin == Origin::Adopted)
    }

    /// Returns this installation as it will be after `config` has replaced [`DropIn::Config`] and
    /// `env` has replaced [`ENV_FILE`]. To keep the present content of either file, include that
    /// content in the argument.
    ///
    /// # Errors
    /// Fails if the settings are unreadable or invalid, or if the node name is invalid.
    pub fn planned(&self, config: &K3sConfig, env: &BTreeMap<String, String>) -> Result<Self> {
        let env_file = PathBuf::from(ENV_FILE);
        let settings = self
            .sources()?
            .without(&env_file)
            .with_env(env)
            .with_file(&self.drop_in(DropIn::Config), &config.to_yaml())
            .evaluate()?;
        let mut planned = self.clone();
        planned.follow(&settings)?;
        if !env.is_empty() && !planned.command.environment_files.contains(&env_file) {
            planned.command.environment_files.push(env_file);
        }
        Ok(planned)
    }

    /// Reads the environment files and the config files of this k3s installation from the root file
    /// system. Nothing is cached.
    ///
    /// # Errors
    /// Fails if an existing file is unreadable.
    pub fn sources(&self) -> Result<SettingSources> {
        read_sources(Path::new("/"), &self.command)
    }

    /// Returns the settings that k3s would use if it started now.
    ///
    /// # Errors
    /// Fails if [`Self::sources`] or [`SettingSources::evaluate`] fails.
    pub fn settings(&self) -> Result<EffectiveSettings> {
        self.sources()?.evaluate()
    }

    /// Returns the path of one of smartup's k3s config drop-ins. The file name prefix `zz-` sorts
    /// after the administrator's drop-ins.
    pub fn drop_in(&self, which: DropIn) -> PathBuf {
        drop_in_directory(&self.config_file).join(match which {
            DropIn::Config => "zz-smartup-config.yaml",
            DropIn::Node => "zz-smartup-node.yaml",
            DropIn::Kept => "zz-smartup-kept.yaml",
        })
    }

    /// True if this server has a SQLite database and is not an etcd member.
    pub fn uses_sqlite(&self) -> bool {
        let database = self.data_dir.join("server/db");
        database.join("state.db").exists() && !database.join("etcd/member").exists()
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

/// Returns the name of this host's Node: the configured `node-name`, or else the hostname.
///
/// # Errors
/// Returns `Invalid` if the hostname is needed and is not a valid node name.
pub fn node_name(facts: &HostFacts) -> Result<NodeName> {
    Installation::current()
        .and_then(|current| current.node_name.clone())
        .map_or_else(|| facts.host_name(), Ok)
}

/// Returns the settings that k3s would use if it started now in this role.
///
/// # Errors
/// Fails if a file is unreadable or invalid.
pub fn effective_settings(role: Role) -> Result<EffectiveSettings> {
    Installation::of_role(role).settings()
}

pub(crate) fn record_path() -> PathBuf {
    Path::new(Host::STATE).join("k3s.json")
}

/// Replaces the installation that [`Installation::current`] returns.
pub(super) fn set_current(installation: Option<Arc<Installation>>) {
    *CURRENT.write().unwrap_or_else(PoisonError::into_inner) = installation;
}

/// Returns the k3s binary on this host. The binary of the k3s unit takes precedence over `PATH`.
///
/// # Errors
/// Fails if k3s is not installed on this host.
pub fn host_binary() -> Result<PathBuf> {
    let default_paths = [fixed_paths::DEFAULT_BINARY, "/usr/bin/k3s"];
    Installation::current()
        .map(|k3s| k3s.binary.clone())
        .filter(|binary| binary.exists())
        .or_else(|| which::which("k3s").ok())
        .or_else(|| {
            default_paths
                .into_iter()
                .map(PathBuf::from)
                .find(|p| p.exists())
        })
        .ok_or_else(|| {
            Error::invalid("k3s is not installed on this host").hint(format!(
                "provide a binary with {}, select a release with {}, or install the k3s package",
                HostOption::K3sPath,
                HostOption::K3sVersion
            ))
        })
}

#[cfg(test)]
mod tests {
    use std::fs;

    use cluster::K3sValue;
    use engine::FileContent;

    use super::*;

    /// Returns an installation whose files are all in `directory`.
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
        let directory = tempfile::tempdir().unwrap();
        let present = installation(directory.path());
        let drop_in = present.drop_in(DropIn::Config);
        fs::create_dir(drop_in.parent().unwrap()).unwrap();
        fs::write(&drop_in, "node-name: old").unwrap();
        fs::write(&present.config_file, "data-dir: /srv/k3s/").unwrap();

        let mut config = K3sConfig::default();
        let planned = present.planned(&config, &BTreeMap::new()).unwrap();
        assert_eq!(planned.node_name, None);
        assert_eq!(planned.data_dir.to_str(), Some("/srv/k3s"));

        let env = BTreeMap::from([("K3S_NODE_NAME".to_owned(), "variable".to_owned())]);
        let planned = present.planned(&config, &env).unwrap();
        assert_eq!(planned.node_name.unwrap().as_str(), "variable");
        assert_eq!(planned.command.environment_files, [Path::new(ENV_FILE)]);

        config.set("node-name", K3sValue::One("CP1".to_owned()));
        let planned = present.planned(&config, &env).unwrap();
        assert_eq!(planned.node_name.unwrap().as_str(), "cp1");

        config.set("node-name", K3sValue::One("a b".to_owned()));
        assert!(present.planned(&config, &env).is_err());
    }

    #[test]
    fn sqlite_is_in_use_until_etcd_has_a_member() {
        let directory = tempfile::tempdir().unwrap();
        let server = installation(directory.path());
        let database = server.data_dir.join("server/db");
        fs::create_dir_all(database.join("etcd")).unwrap();
        assert!(!server.uses_sqlite());
        fs::write(database.join("state.db"), "").unwrap();
        assert!(server.uses_sqlite());
        fs::create_dir(database.join("etcd/member")).unwrap();
        assert!(!server.uses_sqlite());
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
