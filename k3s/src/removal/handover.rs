//! Keeps k3s working after `reset` on a host whose data smartup did not create.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;

use cluster::{JoinToken, Role};
use engine::{
    Host, ProbeResult, Result, Step as _, StepState, UndoneChange, read_optional, write_atomically,
};

use crate::service::ready::ApiStep;
use crate::service::startup_watch::StartupWatch;
use crate::settings::kept_settings::is_same_token;
use crate::{AGENT_TOKEN, DropIn, EnvFile, Installation, Origin, SettingSources, paths};

/// The k3s settings whose removal requires no restart. A name from `tls-san` stays in the
/// certificate, and k3s uses etcd whenever etcd data exists.
const KEYS_WITHOUT_RESTART: [&str; 2] = ["tls-san", "cluster-init"];

/// The state of an existing k3s before `smartup reset` reverts smartup's changes. The state is used
/// to keep k3s working afterwards.
pub struct Handover {
    k3s: Arc<Installation>,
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
    pub fn prepare() -> Result<Option<Self>> {
        let Some(k3s) = Installation::current().filter(|k3s| paths::ca(k3s.role).exists()) else {
            return Ok(None);
        };
        Ok(Some(Self {
            sources: k3s.sources().ok(),
            env: managed_env(&k3s)?,
            k3s,
        }))
    }

    /// Returns the paths of the k3s binaries that a reset must keep, because an older k3s must not
    /// run on newer data.
    pub fn kept_files(&self) -> Vec<PathBuf> {
        vec![paths::binary(), self.k3s.binary.clone()]
    }

    /// Returns the k3s unit of an adopted host, which a reset must not stop or disable. Returns
    /// `None` on a managed host.
    pub fn kept_unit(&self) -> Option<String> {
        (self.k3s.origin == Origin::Adopted).then(|| self.k3s.unit.clone())
    }

    /// Keeps the current tokens and the encryption setting in effect. Call this method after the
    /// files have been restored, because no server starts with a token from before a rotation.
    ///
    /// # Errors
    /// Fails if the environment file cannot be read or written.
    pub fn keep_settings(&self) -> Result<Option<UndoneChange>> {
        let mut path = self.k3s.drop_in(DropIn::Kept);
        if let (Some(current), Some(restored)) = (&self.env, managed_env(&self.k3s)?) {
            let text = with_current_settings(restored.clone(), current);
            if text == restored.text() {
                return Ok(None);
            }
            path = paths::env(self.k3s.role);
            write_atomically(&path, text.as_bytes(), 0o600)?;
        }
        Ok(path.exists().then(|| {
            UndoneChange::left_in_place(format!(
                "the current tokens and encryption setting in {} (required by k3s)",
                path.display()
            ))
        }))
    }

    /// Restarts a running adopted k3s if its settings have changed, and waits until k3s is healthy.
    /// Skips and reports a restart that would cost etcd its quorum. Call this method after systemd
    /// has loaded the restored unit.
    ///
    /// # Errors
    /// Fails if the restored settings are invalid, or if k3s does not become healthy.
    pub async fn restart_if_changed(&self, host: &Host) -> Result<Option<UndoneChange>> {
        let unit = &self.k3s.unit;
        if self.k3s.origin == Origin::Managed || !host.systemd.is_running(unit).await? {
            return Ok(None);
        }
        let Some(command) = host.systemd.unit_command(unit).await? else {
            return Ok(None);
        };
        let restored = Installation {
            command,
            ..Installation::clone(&self.k3s)
        };
        if !needs_restart(self.sources.as_ref(), &restored.sources()?)? {
            return Ok(None);
        }
        // The reset of a cluster continues after a server has failed.
        if let Ok(members) = crate::etcd::client::etcd_members().await
            && let Err(refusal) = crate::Quorum::of(&members).may_stop(unit, true)
        {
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
        let (systemd, unit) = (&host.systemd, self.k3s.unit.as_str());
        let step = format!("unit {unit}");
        systemd.reset_failed(unit).await?;
        systemd.restart_unit(unit).await?;
        // Until systemd runs the job, the state of the unit describes the old process.
        host.wait_for(&step, "systemd to restart k3s", async || {
            let with_job = systemd.active_states(&[unit]).await?.concat();
            let state = systemd.active_state(unit).await?;
            Ok(match (with_job.as_str(), state.as_str()) {
                ("deactivating", _) | ("activating", "inactive" | "failed") => {
                    ProbeResult::still_missing("the restart is pending")
                }
                _ => ProbeResult::Done(()),
            })
        })
        .await?;
        StartupWatch::new(host, self.k3s.role)
            .wait_for(&step, "k3s to become ready", async || {
                self.health(host).await
            })
            .await
    }

    /// Checks that the k3s unit is active and, on a server, that the local API is ready.
    async fn health(&self, host: &Host) -> Result<ProbeResult<()>> {
        let state = host.systemd.active_state(&self.k3s.unit).await?;
        let own_api = ApiStep {
            through: None,
            after_outage: false,
        };
        Ok(if state != "active" {
            ProbeResult::still_missing(format!("the unit is {state}"))
        } else if self.k3s.role == Role::Server && own_api.check(host).await? != StepState::InSync {
            ProbeResult::still_missing("the API on this host is not ready")
        } else {
            ProbeResult::Done(())
        })
    }
}

/// Reads the environment file of a managed k3s unit. Returns `None` on an adopted host, or if the
/// file does not exist.
fn managed_env(k3s: &Installation) -> Result<Option<EnvFile>> {
    if k3s.origin == Origin::Adopted {
        return Ok(None);
    }
    let file = read_optional(&paths::env(k3s.role))?;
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
    let mut keys = old.differing_keys(&settings).into_iter();
    Ok(variables(before) != variables(after)
        || keys.any(|key| !KEYS_WITHOUT_RESTART.contains(&key.as_str())))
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
