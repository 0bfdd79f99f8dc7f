//! The steps on a single server that enable the encryption of Secrets in etcd for a running
//! cluster. `smartup apply` coordinates the steps across the servers.

use std::path::{Path, PathBuf};

use k3s::{K3sHost, SecretsEncryption};
use remote::protocol::WireSecret;
use serde::{Deserialize, Serialize};
use system::{Error, Host, Result, run_plans};

/// The state of Secrets encryption and the prepared key, which a server reports before encryption
/// is enabled.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct EncryptionSurvey {
    /// The state of Secrets encryption on the server.
    pub state: SecretsEncryption,
    /// The encryption key of the server, if the server has a key but has not encrypted any data
    /// with that key yet.
    pub key: Option<WireSecret>,
}

/// Returns the path of the marker file, which exists from the first change on this server until all
/// Secrets are encrypted.
fn marker() -> PathBuf {
    Path::new(Host::STATE).join("secrets-encryption")
}

/// Returns true if this server encrypts Secrets, and the encryption of the existing Secrets has
/// finished.
///
/// # Errors
/// Fails if the encryption state cannot be read.
pub fn is_complete(k3s: &K3sHost) -> Result<bool> {
    Ok(
        SecretsEncryption::of_this_server(k3s)? == SecretsEncryption::On
            && !k3s.fs.exists(marker())?,
    )
}

pub(crate) async fn prepare(k3s: &K3sHost, host: &Host, key: Option<&WireSecret>) -> Result<()> {
    k3s.fs.write_atomically(marker(), b"", 0o600)?;
    if SecretsEncryption::of_this_server(k3s)? == SecretsEncryption::Off {
        k3s::prepare_secrets_encryption(k3s, key.map(|key| key.0.as_str()))?;
    }
    run_plans(host, &[&k3s::secrets_encryption_step(k3s)]).await
}

pub(crate) fn finish(k3s: &K3sHost) -> Result<()> {
    if SecretsEncryption::of_this_server(k3s)? != SecretsEncryption::On {
        return Err(
            Error::failed("Secrets encryption is not enabled on this server")
                .hint("run the same command again to resume"),
        );
    }
    k3s.fs.remove_file(marker())
}
