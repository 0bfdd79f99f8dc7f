//! A running cluster that begins to encrypt its Secrets in etcd, as far as one server is concerned.
//! Which one does what when is decided by `smartup apply`.

use std::path::{Path, PathBuf};

use engine::{Error, Host, Result, remove_file, run_plans, write_atomically};
use fleet::protocol::WireSecret;
use k3s::SecretsEncryption;
use serde::{Deserialize, Serialize};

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

pub(crate) async fn prepare(host: &Host, key: Option<&WireSecret>) -> Result<()> {
    write_atomically(&marker(), b"", 0o600)?;
    if SecretsEncryption::of_this_server()? == SecretsEncryption::Off {
        k3s::prepare_secrets_encryption(key.map(|key| key.0.as_str()))?;
    }
    run_plans(host, &[&k3s::secrets_encryption_step()]).await
}

pub(crate) fn finish() -> Result<()> {
    if SecretsEncryption::of_this_server()? != SecretsEncryption::On {
        return Err(
            Error::failed("Secrets encryption is not enabled on this server")
                .hint("run the same command again to resume"),
        );
    }
    remove_file(&marker())
}
