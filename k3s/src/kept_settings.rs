//! The settings of an adopted host that the data of the cluster depends on.
//!
//! smartup does not edit the files of an adopted k3s. A new token or encryption setting goes into
//! [`DropIn::Kept`], which overrides the environment and the administrator's config files.

use std::path::Path;
use std::sync::Arc;

use async_trait::async_trait;
use config::{JoinToken, K3sConfig, K3sValue, Role};
use serde::{Deserialize, Serialize};
use strum::{Display, IntoStaticStr};
use system::{
    Context as _, Error, FileStep, Host, Machine, Result, StateChange, Step, StepPlan, StepState,
    mark_changed,
};

use crate::{
    DropIn, EffectiveSettings, Installation, K3sHost, Origin, SettingSource, SettingSources,
    read_drop_in,
};

const HEADER: &str = "\
# Written by smartup. These settings override the environment and the other config files of k3s.
# The data of the cluster depends on this file, so `smartup reset` keeps the file.
";

/// A k3s setting that a token rotation or a restore changes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, Display, IntoStaticStr)]
#[serde(rename_all = "kebab-case")]
#[strum(serialize_all = "kebab-case")]
pub enum KeptSetting {
    /// The k3s setting `token`, with which the host joins the cluster.
    Token,
    /// The k3s setting `agent-token`, with which a server admits agent nodes.
    AgentToken,
    /// The k3s setting `secrets-encryption`, which determines whether a server encrypts Secrets.
    SecretsEncryption,
}

impl KeptSetting {
    /// All settings that smartup can override on an adopted host.
    pub const ALL: [Self; 3] = [Self::Token, Self::AgentToken, Self::SecretsEncryption];

    /// Checks that smartup can change this setting on this host. The check always passes on a
    /// managed host.
    ///
    /// # Errors
    /// Returns `Refused` if a drop-in cannot override the setting. Fails if the settings of k3s are
    /// unreadable.
    pub fn require_changeable(self, k3s: &K3sHost, role: Role) -> Result<()> {
        let installation = k3s.of_role(role);
        if installation.origin == Origin::Managed {
            return Ok(());
        }
        let path = installation.drop_in(DropIn::Kept);
        let mut config = K3sConfig::default();
        self.set(&mut config, "true", &installation.sources(k3s)?, &path)
    }

    pub fn hint(self) -> String {
        format!(
            "move the setting to the config.yaml of k3s, and write the key as `{self}`. If you \
             edited the unit, run `systemctl daemon-reload`"
        )
    }

    fn key(self) -> &'static str {
        self.into()
    }

    /// Returns the k3s config key that names a file with the value of this setting, such as
    /// `token-file`, or `None` if the setting has no such key. That key overrides [`Self::key`].
    fn file_key(self) -> Option<&'static str> {
        match self {
            Self::Token => Some("token-file"),
            Self::AgentToken => Some("agent-token-file"),
            Self::SecretsEncryption => None,
        }
    }

    /// Sets this k3s setting to `value` in `config`, the content of the drop-in at `path`. Refuses
    /// if another source of settings would override the drop-in.
    fn set(
        self,
        config: &mut K3sConfig,
        value: &str,
        sources: &SettingSources,
        path: &Path,
    ) -> Result<()> {
        let before = sources.evaluate()?;
        let file_key = self.file_key().filter(|key| before.value(key).is_some());

        config.set(self.key(), K3sValue::One(value.to_owned()));
        if let Some(key) = file_key {
            config.set(key, K3sValue::One(String::new()));
        }

        // The other sources are valid, so only a second spelling of the key can be an error.
        let after = sources
            .clone()
            .with_file(path, &config.to_yaml())
            .evaluate()
            .map_err(|e| {
                Error::refused(format!("cannot change the k3s setting `{self}`"))
                    .because(e)
                    .hint(self.hint())
            })?;
        let own = SettingSource::File(path.to_owned());
        for key in file_key.into_iter().chain([self.key()]) {
            if let Some(source) = after.source(key).filter(|source| **source != own) {
                return Err(Error::refused(format!(
                    "cannot change the k3s setting `{self}`: `{key}` in {source} overrides \
                     smartup's drop-in"
                ))
                .hint(self.hint()));
            }
        }
        Ok(())
    }
}

/// The desired tokens and encryption setting. `None` keeps the current value.
#[derive(Clone, Default)]
pub(crate) struct KeptValues {
    pub(crate) token: Option<JoinToken>,
    pub(crate) agent_token: Option<JoinToken>,
    pub(crate) secrets_encryption: Option<bool>,
}

impl KeptValues {
    /// Returns the plan that writes the values on an adopted host, or that runs `managed` on any
    /// other host. The plan does not restart k3s.
    pub(crate) fn plan(self, k3s: &K3sHost, role: Role, managed: FileStep) -> StepPlan {
        let installation = k3s.of_role(role);
        let mut plan = StepPlan::default();
        match installation.origin {
            Origin::Managed => plan.push(managed),
            Origin::Adopted => plan.push(KeptSettingsStep {
                installation,
                values: self,
            }),
        }
        plan
    }

    /// Returns the settings that differ from `current`, each with the text of its new value.
    fn changes(
        &self,
        machine: &Machine,
        current: &EffectiveSettings,
    ) -> Result<Vec<(KeptSetting, String)>> {
        let joins = current.value("server").is_some();
        let mut changes = Vec::new();
        for (setting, desired, present) in [
            (KeptSetting::Token, &self.token, current.token(machine)?),
            (
                KeptSetting::AgentToken,
                &self.agent_token,
                current.agent_token(machine)?,
            ),
        ] {
            if let Some(desired) = desired
                && !present.is_some_and(|text| is_same_token(&text, desired))
            {
                changes.push((setting, token_text(desired, joins).to_owned()));
            }
        }

        if let Some(on) = self.secrets_encryption
            && current.is_true("secrets-encryption") != on
        {
            changes.push((KeptSetting::SecretsEncryption, on.to_string()));
        }
        Ok(changes)
    }
}

/// Returns the text of a token for the settings of k3s. Only a host that joins gets the CA hash.
pub(crate) fn token_text(token: &JoinToken, joins: bool) -> &str {
    if joins {
        token.expose()
    } else {
        token.password()
    }
}

/// Returns true if `text` has the password of `token` and does not name another CA.
pub(crate) fn is_same_token(text: &str, token: &JoinToken) -> bool {
    JoinToken::parse(text).is_ok_and(|present| {
        let hashes = present.ca_hash().zip(token.ca_hash());
        present.password() == token.password() && hashes.is_none_or(|(a, b)| a == b)
    })
}

/// The step that writes new tokens or the encryption setting to [`DropIn::Kept`] on an adopted
/// host. The file is not journaled, because `smartup reset` must not revert the file.
struct KeptSettingsStep {
    installation: Arc<Installation>,
    values: KeptValues,
}

impl KeptSettingsStep {
    /// Returns the settings that change, and the new content of the drop-in.
    fn edit(&self, machine: &Machine) -> Result<(Vec<KeptSetting>, K3sConfig)> {
        let path = self.installation.drop_in(DropIn::Kept);
        let sources = self.installation.sources(machine)?;
        let mut config = read_drop_in(machine, &path)?;
        let mut changed = Vec::new();
        for (setting, value) in self.values.changes(machine, &sources.evaluate()?)? {
            setting.set(&mut config, &value, &sources, &path)?;
            changed.push(setting);
        }
        Ok((changed, config))
    }
}

#[async_trait(?Send)]
impl Step for KeptSettingsStep {
    fn name(&self) -> String {
        format!("file {}", self.installation.drop_in(DropIn::Kept).display())
    }

    fn affected_unit(&self) -> Option<&str> {
        Some(&self.installation.unit)
    }

    async fn check(&self, host: &Host) -> Result<StepState> {
        let (changed, _) = self.edit(host)?;
        let describe = |setting: KeptSetting| StateChange::new(format!("set `{setting}`"));
        let diff = changed.into_iter().map(describe).collect();
        Ok(StepState::from_changes(diff))
    }

    async fn apply(&self, host: &Host) -> Result<()> {
        let (_, config) = self.edit(host)?;
        let path = self.installation.drop_in(DropIn::Kept);
        if let Some(directory) = path.parent() {
            host.fs
                .create_dir_all(directory)
                .context(format!("cannot create directory {}", directory.display()))?;
        }
        mark_changed(host, &self.installation.unit)?;
        let text = format!("{HEADER}{}", config.to_yaml());
        host.fs.write_atomically(&path, text.as_bytes(), 0o600)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use system::ErrorKind;

    use super::*;

    const KEPT: &str = "/etc/rancher/k3s/config.yaml.d/zz-smartup-kept.yaml";

    fn sources(command_line: &str, config: &str) -> SettingSources {
        let env = BTreeMap::from([("K3S_TOKEN".to_owned(), "old".to_owned())]);
        let sources = SettingSources {
            argv: command_line.split(' ').map(str::to_owned).collect(),
            env: vec![(None, env)],
            files: Vec::new(),
        };
        sources.with_file(Path::new(crate::paths::DEFAULT_CONFIG), config)
    }

    fn set_token(sources: &SettingSources) -> Result<String> {
        let mut config = K3sConfig::default();
        KeptSetting::Token.set(&mut config, "new", sources, Path::new(KEPT))?;
        Ok(config.to_yaml())
    }

    #[test]
    fn the_drop_in_overrides_variables_keys_and_token_files() {
        for config in ["", "token: older"] {
            let text = set_token(&sources("server", config)).unwrap();
            assert_eq!(text, "token: \"new\"\n");
        }
        assert_eq!(
            set_token(&sources("server", "token-file: /etc/token")).unwrap(),
            "token: \"new\"\ntoken-file: \"\"\n"
        );
    }

    #[test]
    fn a_setting_that_the_drop_in_cannot_override_is_refused() {
        let later = Path::new("/etc/rancher/k3s/config.yaml.d/zzz.yaml");
        for fixed in [
            sources("server --token hunter2", ""),
            sources("server --token-file=/etc/token", ""),
            sources("server -t hunter2", ""),
            sources("server", "t: hunter2"),
            sources("server", "").with_file(later, "token: hunter2"),
        ] {
            let error = set_token(&fixed).unwrap_err();
            assert_eq!(error.kind, ErrorKind::Refused, "{}", error.chain());
            assert!(!error.chain().contains("hunter2"));
        }
    }

    #[test]
    fn only_differing_values_are_reported_as_changes() {
        let pinned = |ca: &str, password: &str| format!("K10{}::server:{password}", ca.repeat(32));
        let changes = |config: &str, token: &str| {
            let values = KeptValues {
                token: JoinToken::parse(token).ok(),
                agent_token: None,
                secrets_encryption: Some(false),
            };
            let current = sources("server", config).evaluate().unwrap();
            values.changes(&Machine::local(), &current).unwrap()
        };
        assert!(changes("", &pinned("ab", "old")).is_empty());
        assert_eq!(
            changes("secrets-encryption: true", &pinned("ab", "new")),
            [
                (KeptSetting::Token, "new".to_owned()),
                (KeptSetting::SecretsEncryption, "false".to_owned())
            ]
        );
        let joining_config = format!("server: https://h1:6443\ntoken: '{}'", pinned("cd", "old"));
        assert_eq!(
            changes(&joining_config, &pinned("ab", "old")),
            [(KeptSetting::Token, pinned("ab", "old"))]
        );
    }
}
