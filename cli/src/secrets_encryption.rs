//! `secretsEncryption: true` of cluster.yaml, where the cluster runs without: all servers get to
//! know a key, are restarted one by one, and then begin to encrypt.

use std::time::Instant;

use engine::{Error, Result, StateChange, StepOutcome};
use fleet::orchestrator::{HostEnd, HostId, Orchestrator};
use fleet::protocol::{NodeJob, WireSecret};
use fleet::secrets_encryption::EncryptionJob;
use k3s::SecretsEncryption;
use lifecycle::secrets_encryption::EncryptionSurvey;

use crate::output::{self, MultiHostProgress};
use crate::remote::RemoteHosts;
use crate::server_rounds::{AGAIN, SurveyedServer, ask, restart_servers, survey_servers};

/// Name of this among the steps of a host.
const STEP: &str = "Secrets";
const CHANGE: &str = "encrypt all Secrets in etcd, after a restart of k3s";
const OTHERWISE: &str = "a server without the key could not read Secrets any more";

/// Has the servers encrypt Secrets if the file says so and some of them do not, and adds that to
/// the hosts' results. `agreed`: whether the user need not be asked; None = a plan.
///
/// # Errors
/// When the user cannot be asked.
pub async fn encrypt_from_file(
    remote: &RemoteHosts,
    orchestrator: &mut Orchestrator,
    hosts: &mut MultiHostProgress,
    agreed: Option<bool>,
) -> Result<()> {
    let begun = Instant::now();
    if remote.cluster.secrets_encryption != Some(true) {
        return Ok(());
    }
    let Some(servers) = servers_to_change(orchestrator) else {
        return Ok(());
    };
    if let Some(agreed) = agreed {
        let question = "All Secrets would be encrypted in etcd. For that k3s is restarted on all \
             servers, one at a time.\n";
        if !agreed && !output::suspend_live_lines(|| output::ask_yes_no(question))? {
            return Ok(());
        }
        if let Err(error) = encrypt_secrets(remote).await {
            let unknown = false;
            orchestrator.amend_end(servers[0], HostEnd::Failed { error, unknown });
            return Ok(());
        }
    }
    let outcome = if agreed.is_some() {
        StepOutcome::Changed
    } else {
        StepOutcome::WouldChange
    };
    let took = begun.elapsed();
    for host in servers {
        let changes = vec![StateChange::new(CHANGE)];
        hosts.add_step(orchestrator, host, STEP, outcome, changes, took);
    }
    Ok(())
}

/// All servers, where one of them was a member before, and left Secrets in the clear. None too
/// where one is not as the file has it: that comes first.
fn servers_to_change(orchestrator: &Orchestrator) -> Option<Vec<HostId>> {
    let servers: Vec<_> = orchestrator
        .host_ends()
        .filter(|(_, listed, _)| listed.runs_api())
        .collect();
    let ready = servers
        .iter()
        .all(|(_, listed, end)| listed.selected && end.is_some_and(HostEnd::is_good));
    let plain = servers.iter().any(|(host, ..)| {
        let state = orchestrator.host_state(*host);
        state
            .and_then(|state| state.member.as_ref())
            .is_some_and(|member| !member.encrypts_secrets)
    });
    (ready && plain).then(|| servers.into_iter().map(|(host, ..)| host).collect())
}

/// Whatever was cut off is taken up again: each server says how far it is.
async fn encrypt_secrets(remote: &RemoteHosts) -> Result<()> {
    let servers = survey_servers(remote, OTHERWISE).await?;
    if servers.is_empty() {
        return Err(Error::invalid("the file has no server"));
    }
    let surveys: Vec<EncryptionSurvey> = ask_all(remote, &servers, &EncryptionJob::Survey).await?;
    let key = match choose_key(&surveys) {
        KeySource::Etcd => None,
        KeySource::Given(key) => Some(key),
        KeySource::New => Some(WireSecret(k3s::generate_secrets_key()?)),
    };
    let prepare = EncryptionJob::Prepare { key: key.clone() };
    ask_all::<()>(remote, &servers, &prepare)
        .await
        .map_err(|e| e.hint(AGAIN))?;
    restart_servers(remote, &servers).await?;
    // asked once more: one that has joined meanwhile may not know the key
    let servers = survey_servers(remote, OTHERWISE).await?;
    let surveys: Vec<EncryptionSurvey> = ask_all(remote, &servers, &EncryptionJob::Survey).await?;
    if surveys.iter().any(|s| s.state == SecretsEncryption::Off) {
        return Err(
            Error::refused("a server has joined meanwhile that has no key for Secrets").hint(AGAIN),
        );
    }
    if choose_key(&surveys) != key.map_or(KeySource::Etcd, KeySource::Given) {
        return Err(Error::refused(
            "a server has joined meanwhile that has a key for Secrets of its own",
        )
        .hint("remove it (smartup remove), run the same command again, and then let it join"));
    }
    anstream::eprintln!("encrypting all Secrets: this may take a minute");
    // each saves its keys for all: two at once would be in each other's way
    for job in [EncryptionJob::Enable, EncryptionJob::Rewrite] {
        for server in servers.iter().filter(|server| server.spec.runs_api()) {
            ask::<()>(remote, server.spec, encryption(job.clone()))
                .await
                .map_err(|e| e.hint(AGAIN))?;
        }
    }
    ask_all::<()>(remote, &servers, &EncryptionJob::Finish)
        .await
        .map_err(|e| e.hint(AGAIN))?;
    Ok(())
}

fn encryption(job: EncryptionJob) -> NodeJob {
    NodeJob::SecretsEncryption(job)
}

/// Gives all servers a job at once.
async fn ask_all<T: serde::de::DeserializeOwned>(
    remote: &RemoteHosts,
    servers: &[SurveyedServer<'_>],
    job: &EncryptionJob,
) -> Result<Vec<T>> {
    let answers = servers
        .iter()
        .map(|server| ask(remote, server.spec, encryption(job.clone())));
    futures::future::join_all(answers)
        .await
        .into_iter()
        .collect()
}

/// Source of the servers' key.
#[derive(Debug, PartialEq, Eq)]
enum KeySource {
    /// k3s has saved it for all.
    Etcd,
    /// A run that was cut off has given it to some.
    Given(WireSecret),
    /// There is none yet.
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

/// True if the server's key is the one that is saved in etcd.
fn has_key_in_etcd(survey: &EncryptionSurvey) -> bool {
    match survey.state {
        SecretsEncryption::On => true,
        SecretsEncryption::Prepared => survey.key.is_none(),
        SecretsEncryption::Off | SecretsEncryption::BegunByHand => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn there_is_one_key_for_all() {
        let server = |state, key: Option<&str>| EncryptionSurvey {
            state,
            key: key.map(|key| WireSecret(key.into())),
        };
        let off = server(SecretsEncryption::Off, None);
        let given = server(SecretsEncryption::Prepared, Some("k"));
        // by k3s secrets-encrypt disable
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
