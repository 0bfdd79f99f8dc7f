//! A running cluster that begins to encrypt its Secrets in etcd, as far as one server is concerned.
//! Which one does what when is decided by `smartup apply`.

use std::path::{Path, PathBuf};
use std::time::Duration;

use engine::{
    Context as _, Error, Host, HostLock, Result, StepPlan, remove_file, run_plans, write_atomically,
};
use fleet::protocol::WireSecret;
use fleet::secrets_encryption::EncryptionJob;
use k3s::SecretsEncryption;
use serde::{Deserialize, Serialize};

use crate::snapshot::server_membership;

/// Time that all Secrets may take to be written once more.
const LIMIT: Duration = Duration::from_secs(600);

/// A server's report before anything is changed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct EncryptionSurvey {
    /// State of its encryption of Secrets.
    pub state: SecretsEncryption,
    /// The key that it was given, if nothing is encrypted with it yet.
    pub key: Option<WireSecret>,
}

/// There from the first change on this server until all Secrets are encrypted.
fn marker() -> PathBuf {
    Path::new(Host::STATE).join("secrets-encryption")
}

/// True if this server encrypts Secrets, and none is left from before.
pub fn is_complete() -> bool {
    let state = SecretsEncryption::of_this_server();
    state.is_ok_and(|state| state == SecretsEncryption::On) && !marker().exists()
}

/// Does a job of another host's smartup.
///
/// # Errors
/// Refused on an agent, and where k3s cannot do it; else those of the job.
pub async fn run_job(
    job: EncryptionJob,
    open: impl AsyncFnOnce(Duration) -> Result<Host>,
) -> Result<serde_json::Value> {
    let host = open(LIMIT).await?;
    let membership = server_membership()?;
    let _lock = HostLock::acquire(Path::new(HostLock::PATH))?;
    let answer = match job {
        EncryptionJob::Survey => serde_json::to_value(EncryptionSurvey {
            state: k3s::check_secrets_encryption().await?,
            key: k3s::prepared_key()?.map(WireSecret),
        }),
        EncryptionJob::Prepare { key } => serde_json::to_value(prepare(&host, key.as_ref()).await?),
        EncryptionJob::Enable => serde_json::to_value(
            k3s::enable_secrets_encryption(membership.node_ip, membership.port).await?,
        ),
        EncryptionJob::Rewrite => serde_json::to_value(k3s::encrypt_stored_secrets(&host).await?),
        EncryptionJob::Finish => serde_json::to_value(finish()?),
    };
    answer.context("cannot write JSON")
}

async fn prepare(host: &Host, key: Option<&WireSecret>) -> Result<()> {
    write_atomically(&marker(), b"", 0o600)?;
    if SecretsEncryption::of_this_server()? == SecretsEncryption::Off {
        k3s::prepare_secrets_encryption(key.map(|key| key.0.as_str()))?;
    }
    let mut plan = StepPlan::default();
    plan.push(k3s::secrets_encryption_step());
    run_plans(host, &[&plan]).await
}

fn finish() -> Result<()> {
    if SecretsEncryption::of_this_server()? != SecretsEncryption::On {
        return Err(Error::failed("this server does not encrypt Secrets")
            .hint("run the same command again: it goes on where it was"));
    }
    remove_file(&marker())
}
