//! Applies `secretsEncryption: true` to a cluster that runs without Secrets encryption. All servers
//! receive a key and restart one at a time. The servers then start to encrypt.

use host::job::secrets::{ChangeEncryption, SurveyEncryption};
use host::restart::RestartK3s;
use host::secrets::encryption::EncryptionSurvey;
use k3s::SecretsEncryption;
use remote::orchestrator::{HostId, HostOutcome, Orchestrator};
use remote::protocol::WireSecret;
use remote::rolling::{self, RollingHost as _, Strategy};
use system::{Error, Result, StateChange, StepOutcome};
use tokio::time::Instant;

use crate::console::HostProgress;
use crate::hosts::prompt_target;
use crate::hosts::remote::RemoteHosts;
use crate::hosts::rollout::{RESUME_HINT, SurveyedHost, require_all_servers};

/// The step name under which the report of a server lists the enabling of Secrets encryption.
const STEP: &str = "Secret encryption";
const CHANGE: &str = "restart k3s and encrypt all Secrets in etcd";
const MISSING_KEY_CONSEQUENCE: &str = "a server without the encryption key cannot read Secrets";

/// Enables Secrets encryption if cluster.yaml requires encryption and a server does not encrypt
/// yet. Adds the change to the results of the servers. `agreed` is `Some(true)` if no prompt is
/// needed, and `None` for a plan.
///
/// # Errors
/// Fails if the user cannot be prompted.
pub async fn encrypt_from_file(
    remote: &RemoteHosts,
    orchestrator: &mut Orchestrator,
    hosts: &mut dyn HostProgress,
    agreed: Option<bool>,
) -> Result<()> {
    let started = Instant::now();
    if remote.cluster.secrets_encryption != Some(true) {
        return Ok(());
    }
    let Some(servers) = servers_to_change(orchestrator) else {
        return Ok(());
    };

    if let Some(agreed) = agreed {
        let question =
            "This encrypts all Secrets in etcd and restarts k3s on all servers, one at a time.\n";
        if !agreed
            && !remote
                .console
                .confirm(&prompt_target::config(&remote.file), question)?
        {
            for host in servers {
                let skipped = HostOutcome::NotStarted("Secret encryption was not confirmed".into());
                orchestrator.set_outcome(host, skipped);
            }
            return Ok(());
        }

        if let Err(error) = encrypt_secrets(remote).await {
            let unknown = false;
            orchestrator.set_outcome(servers[0], HostOutcome::Failed { error, unknown });
            return Ok(());
        }
    }

    let outcome = if agreed.is_some() {
        StepOutcome::Changed
    } else {
        StepOutcome::WouldChange
    };
    let duration = started.elapsed();
    for host in servers {
        let changes = vec![StateChange::new(CHANGE)];
        hosts.add_step(orchestrator, host, STEP, outcome, changes, duration);
    }
    Ok(())
}

/// Returns all API servers if any existing member does not encrypt Secrets. Returns `None` if all
/// members encrypt, or if any API server was not selected or not set up successfully.
fn servers_to_change(orchestrator: &Orchestrator) -> Option<Vec<HostId>> {
    let servers: Vec<_> = orchestrator
        .host_outcomes()
        .filter(|(_, listed, _)| listed.runs_api())
        .collect();
    let ready = servers.iter().all(|(_, listed, outcome)| {
        listed.selected && outcome.is_some_and(HostOutcome::is_success)
    });

    let has_unencrypted = servers.iter().any(|(host, ..)| {
        let state = orchestrator.host_state(*host);
        state
            .and_then(|state| state.member.as_ref())
            .is_some_and(|member| !member.encrypts_secrets)
    });

    (ready && has_unencrypted).then(|| servers.into_iter().map(|(host, ..)| host).collect())
}

/// Enables Secrets encryption on all servers. Each server reports its progress, so an interrupted
/// run is resumed.
async fn encrypt_secrets(remote: &RemoteHosts) -> Result<()> {
    let hosts = remote.survey(remote.cluster.servers()).await?;
    require_all_servers(remote, &hosts, MISSING_KEY_CONSEQUENCE).await?;

    let servers = || remote.cluster.servers();
    let surveys = remote.require_all(servers(), &SurveyEncryption).await?;
    let key = match choose_key(&surveys) {
        KeySource::Etcd => None,
        KeySource::Given(key) => Some(key),
        KeySource::New => Some(WireSecret(k3s::generate_secrets_key()?)),
    };
    let resumable = |e: Error| e.hint(RESUME_HINT);

    let prepare = ChangeEncryption::Prepare(key.clone());
    remote
        .require_all(servers(), &prepare)
        .await
        .map_err(resumable)?;

    let rollout = remote.rollout(Strategy::Restart);
    let restart = async |server: &SurveyedHost<'_>| {
        remote
            .console
            .notice(&format!("{}: restarting k3s", server.name()));
        remote.call(server.spec, &RestartK3s::IfChanged).await
    };
    rolling::require_all(rollout.run(&hosts, restart).await).map_err(resumable)?;

    // A server that has joined in the meantime might not have the key.
    require_all_servers(remote, &hosts, MISSING_KEY_CONSEQUENCE).await?;
    let surveys = remote.require_all(servers(), &SurveyEncryption).await?;
    if surveys.iter().any(|s| s.state == SecretsEncryption::Off) {
        return Err(Error::refused(
            "a server without the encryption key joined the cluster while Secrets encryption was \
             being enabled",
        )
        .hint(RESUME_HINT));
    }
    if choose_key(&surveys) != key.map_or(KeySource::Etcd, KeySource::Given) {
        return Err(Error::refused(
            "a server with a different encryption key joined the cluster while Secrets encryption \
             was being enabled",
        )
        .hint(
            "(1) remove the new server with `smartup remove -f FILE HOST`, and delete its entry \
             from the cluster config, (2) run the same command again, (3) restore the entry, and \
             run `smartup apply`",
        ));
    }

    remote
        .console
        .notice("encrypting all Secrets (this can take a minute)");
    // Each server saves its keys for the whole cluster, so concurrent runs would conflict.
    for job in [ChangeEncryption::Enable, ChangeEncryption::Rewrite] {
        let api_servers = hosts.iter().filter(|server| server.spec.runs_api());
        let change = async |server: &SurveyedHost<'_>| remote.call(server.spec, &job).await;
        rolling::require_all(rollout.run(api_servers, change).await).map_err(resumable)?;
    }

    let finished = remote
        .require_all(servers(), &ChangeEncryption::Finish)
        .await;
    finished.map(drop).map_err(resumable)
}

/// The source of the encryption key that all servers share.
#[derive(Debug, PartialEq, Eq)]
enum KeySource {
    /// k3s has saved the Secrets encryption key in etcd for all servers.
    Etcd,
    /// An interrupted run has distributed this Secrets encryption key to some servers.
    Given(WireSecret),
    /// No Secrets encryption key exists yet, so a new key must be generated.
    New,
}

fn choose_key(surveys: &[EncryptionSurvey]) -> KeySource {
    if surveys.iter().any(has_key_in_etcd) {
        return KeySource::Etcd;
    }
    surveys
        .iter()
        .find_map(|survey| survey.key.clone())
        .map_or(KeySource::New, KeySource::Given)
}

/// Returns true if the server uses the Secrets encryption key that is saved in etcd.
fn has_key_in_etcd(survey: &EncryptionSurvey) -> bool {
    match survey.state {
        SecretsEncryption::On => true,
        SecretsEncryption::Prepared => survey.key.is_none(),
        SecretsEncryption::Off | SecretsEncryption::StartedManually => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn chooses_a_single_key_for_all_servers() {
        let server = |state, key: Option<&str>| EncryptionSurvey {
            state,
            key: key.map(|key| WireSecret(key.into())),
        };
        let off = server(SecretsEncryption::Off, None);
        let given = server(SecretsEncryption::Prepared, Some("k"));
        // `k3s secrets-encrypt disable` leaves a server in this state.
        let disabled = server(SecretsEncryption::Prepared, None);
        let on = server(SecretsEncryption::On, None);
        assert_eq!(choose_key(&[off.clone(), off.clone()]), KeySource::New);
        assert_eq!(
            choose_key(&[off.clone(), given.clone()]),
            KeySource::Given(WireSecret("k".into()))
        );
        assert_eq!(choose_key(&[off, given, on]), KeySource::Etcd);
        assert_eq!(choose_key(&[disabled]), KeySource::Etcd);
    }
}
