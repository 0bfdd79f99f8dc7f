//! Keeps k3s working after `reset` on a host whose data smartup did not create.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;

use config::{JoinToken, NodeName, Role};
use system::{ActiveState, Host, Machine, ProbeResult, Result, Step as _, StepState, UndoneChange};

use crate::etcd::local_member::may_stop_unit;
use crate::kept_settings::is_same_token;
use crate::service::ready::ApiStep;
use crate::service::startup_watch::StartupWatch;
use crate::{AGENT_TOKEN, DropIn, EnvFile, Installation, K3sHost, Origin, SettingSources, paths};

/// The k3s settings whose removal requires no restart. A name from `tls-san` stays in the
/// certificate, k3s uses etcd whenever etcd data exists, and the node must keep its name.
const KEYS_WITHOUT_RESTART: [&str; 3] = ["tls-san", "cluster-init", "node-name"];

/// The state of an existing k3s before `smartup reset` reverts smartup's changes. The state is used
/// to keep k3s working afterwards.
pub struct Handover {
    k3s: K3sHost,
    installation: Arc<Installation>,
    /// The sources of the k3s settings before the reset. `None` if the settings are unreadable.
    sources: Option<SettingSources>,
    /// The environment file of the managed k3s unit before the reset. `None` on an adopted host, or
    /// if the file does not exist.
    env: Option<EnvFile>,
}

impl Handover {
    /// Records the state of k3s. Returns `None` if k3s has not joined a cluster on this host.
    ///
    /// # Errors
    /// Fails if the environment file of a managed unit is unreadable.
    pub fn prepare(k3s: &K3sHost) -> Result<Option<Self>> {
        let Some(installation) = k3s.installation() else {
            return Ok(None);
        };
        if !k3s.fs.exists(paths::ca(k3s, installation.role))? {
            return Ok(None);
        }

        Ok(Some(Self {
            k3s: k3s.clone(),
            sources: installation.sources(k3s).ok(),
            env: managed_env(k3s, &installation)?,
            installation,
        }))
    }

    /// Returns the files that a reset must keep: the k3s binaries, because an older k3s must not
    /// run on newer data, and the pinned node name if k3s could otherwise register a second Node.
    pub fn kept_files(&self) -> Vec<PathBuf> {
        let mut files = vec![paths::binary(&self.k3s), self.installation.binary.clone()];
        if self.name_without_drop_ins() != self.k3s.node_name().ok() {
            files.push(self.installation.drop_in(DropIn::Name));
        }
        files
    }

    /// Returns the node name that k3s would use without smartup's drop-ins, if that name is known.
    fn name_without_drop_ins(&self) -> Option<NodeName> {
        let sources = (self.sources.clone()?)
            .without(&self.installation.drop_in(DropIn::Name))
            .without(&self.installation.drop_in(DropIn::Config));

        match sources.evaluate().ok()?.value("node-name") {
            Some(name) => name.parse().ok(),
            None => self.k3s.hostname().parse().ok(),
        }
    }

    /// Returns the k3s unit of an adopted host, which a reset must not stop or disable. Returns
    /// `None` on a managed host.
    pub fn kept_unit(&self) -> Option<String> {
        (self.installation.origin == Origin::Adopted).then(|| self.installation.unit.clone())
    }

    /// Keeps the current tokens and the encryption setting in effect. Call this method after the
    /// files have been restored, because no server starts with a token from before a rotation.
    ///
    /// # Errors
    /// Fails if the environment file cannot be read or written.
    pub fn keep_settings(&self) -> Result<Option<UndoneChange>> {
        let mut path = self.installation.drop_in(DropIn::Kept);
        if let (Some(current), Some(restored)) =
            (&self.env, managed_env(&self.k3s, &self.installation)?)
        {
            let text = with_current_settings(restored.clone(), current);
            if text == restored.text() {
                return Ok(None);
            }

            path = paths::env(self.installation.role);
            self.k3s
                .fs
                .write_atomically(&path, text.as_bytes(), 0o600)?;
        }

        Ok(self.k3s.fs.exists(&path)?.then(|| {
            UndoneChange::left_in_place(format!(
                "the current tokens and encryption setting in {} (required by k3s)",
                path.display()
            ))
        }))
    }

    /// Restarts a running adopted k3s if its settings have changed, and waits until k3s is healthy.
    /// Skips and reports a restart that could cost etcd its quorum. Call this method after systemd
    /// has loaded the restored unit.
    ///
    /// # Errors
    /// Fails if the restored settings are invalid, or if k3s does not become healthy.
    pub async fn restart_if_changed(&self, host: &Host) -> Result<Option<UndoneChange>> {
        let unit = &self.installation.unit;
        if self.installation.origin == Origin::Managed || !host.systemd.is_running(unit).await? {
            return Ok(None);
        }

        let Some(command) = host.systemd.unit_command(unit).await? else {
            return Ok(None);
        };
        let restored = Installation {
            command,
            ..Installation::clone(&self.installation)
        };
        if !needs_restart(self.sources.as_ref(), &restored.sources(host)?)? {
            return Ok(None);
        }

        // The reset of a cluster continues after a server has failed.
        if let Err(refusal) = self.check_quorum(host).await {
            return Ok(Some(UndoneChange::left_in_place(format!(
                "the settings of the running k3s, until you restart {unit} ({})",
                refusal.chain()
            ))));
        }

        self.restart(host).await?;
        Ok(Some(UndoneChange::reverted(format!(
            "unit {unit} restarted with its original settings"
        ))))
    }

    async fn check_quorum(&self, host: &Host) -> Result<()> {
        if self.installation.role == Role::Server {
            may_stop_unit(&self.k3s, host, &self.installation.unit, None).await?;
        }
        Ok(())
    }

    /// Restarts k3s unless k3s is healthy, and waits until k3s is healthy.
    ///
    /// # Errors
    /// Fails if k3s does not become healthy before the deadline of `host`.
    pub async fn restart_unless_healthy(&self, host: &Host) -> Result<()> {
        match self.health(host).await? {
            ProbeResult::Done(()) => Ok(()),
            ProbeResult::Missing(_) => self.restart(host).await,
        }
    }

    async fn restart(&self, host: &Host) -> Result<()> {
        let systemd = &host.systemd;
        let unit = self.installation.unit.as_str();
        let step = format!("unit {unit}");

        systemd.reset_failed(unit).await?;
        systemd.restart_unit(unit).await?;

        // Until systemd runs the job, the state of the unit describes the old process.
        host.wait_for(&step, "systemd to restart k3s", async || {
            let with_job = systemd.active_states(&[unit]).await?;
            let state = systemd.active_state(unit).await?;
            Ok(match (with_job.as_slice(), state.is_stopped()) {
                ([ActiveState::Deactivating], _) | ([ActiveState::Activating], true) => {
                    ProbeResult::still_missing("the restart is pending")
                }
                _ => ProbeResult::Done(()),
            })
        })
        .await?;

        StartupWatch::new(&self.k3s, host, self.installation.role)
            .wait_for(&step, "k3s to become ready", async || {
                self.health(host).await
            })
            .await
    }

    /// Checks that the k3s unit is active and, on a server, that the local API is ready.
    async fn health(&self, host: &Host) -> Result<ProbeResult<()>> {
        let state = host.systemd.active_state(&self.installation.unit).await?;
        let own_api = ApiStep {
            k3s: self.k3s.clone(),
            through: None,
            after_outage: false,
        };
        Ok(if state != ActiveState::Active {
            ProbeResult::still_missing(format!("the unit is {state}"))
        } else if self.installation.role == Role::Server
            && own_api.check(host).await? != StepState::InSync
        {
            ProbeResult::still_missing("the API on this host is not ready")
        } else {
            ProbeResult::Done(())
        })
    }
}

/// Reads the environment file of a managed k3s unit. Returns `None` on an adopted host, or if the
/// file does not exist.
fn managed_env(machine: &Machine, k3s: &Installation) -> Result<Option<EnvFile>> {
    if k3s.origin == Origin::Adopted {
        return Ok(None);
    }
    let file = machine.fs.read_optional(paths::env(k3s.role))?;
    Ok(file.map(|file| EnvFile::parse(&String::from_utf8_lossy(&file.content))))
}

/// Returns the text of the environment file `restored`, with the tokens and the Secrets encryption
/// setting of the environment file `current`.
fn with_current_settings(mut restored: EnvFile, current: &EnvFile) -> String {
    for name in ["K3S_TOKEN", AGENT_TOKEN] {
        let token = current.get(name).map(|text| JoinToken::parse(&text));
        if let Some(Ok(token)) = token
            && !restored
                .get(name)
                .is_some_and(|old| is_same_token(&old, &token))
        {
            restored.set(name, token.expose());
        }
    }
    let mut flags = restored.flags();
    flags.set_secrets_encryption(current.flags().secrets_encryption() == Some(true));
    if flags != restored.flags() {
        restored.set_flags(&flags);
    }
    restored.text()
}

/// Returns true if k3s must restart to change from the settings `before` to the settings `after`.
/// Unreadable or invalid earlier settings count as changed.
fn needs_restart(before: Option<&SettingSources>, after: &SettingSources) -> Result<bool> {
    let settings = after.evaluate()?;
    let Some((before, Ok(old))) = before.map(|sources| (sources, sources.evaluate())) else {
        return Ok(true);
    };
    Ok(variables(before) != variables(after)
        || old
            .differing_keys(&settings)
            .into_iter()
            .any(|key| !KEYS_WITHOUT_RESTART.contains(&key.as_str())))
}

/// Returns the environment of k3s. A later source overrides an earlier source.
fn variables(sources: &SettingSources) -> BTreeMap<&String, &String> {
    sources.env.iter().flat_map(|(_, file)| file).collect()
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;

    #[test]
    fn the_restored_file_gets_only_the_values_that_changed() {
        let original = "K3S_TOKEN='old'\nK3S_EXTRA_FLAGS=\"--disable traefik\"\n";
        let kept = |current: &str| {
            with_current_settings(EnvFile::parse(original), &EnvFile::parse(current))
        };
        let pinned = format!("K3S_TOKEN=K10{}::server:old\n", "ab".repeat(32));
        assert_eq!(kept(&pinned), original);
        assert_eq!(
            kept("K3S_TOKEN=new\nK3S_AGENT_TOKEN=agents\nK3S_EXTRA_FLAGS=--secrets-encryption\n"),
            "K3S_TOKEN=new\nK3S_EXTRA_FLAGS=\"--disable=traefik --secrets-encryption\"\n\
             K3S_AGENT_TOKEN=agents\n"
        );
    }

    #[test]
    fn only_other_keys_and_variables_need_a_restart() {
        let original = SettingSources {
            argv: vec!["server".to_owned()],
            ..SettingSources::default()
        };
        let drop_in = Path::new("/etc/rancher/k3s/config.yaml.d/zz-smartup-node.yaml");
        let with = |text: &str| original.clone().with_file(drop_in, text);
        let restarts = |before: &SettingSources| needs_restart(Some(before), &original).unwrap();
        assert!(!restarts(&with("tls-san+: [v]\ncluster-init: true")));
        assert!(restarts(&with("etcd-arg+: [heartbeat-interval=100]")));
        let proxy = BTreeMap::from([("HTTPS_PROXY".to_owned(), "http://p".to_owned())]);
        assert!(restarts(&original.clone().with_env(&proxy)));
        assert!(needs_restart(None, &original).unwrap());
    }
}
