//! Determines whether a server encrypts Secrets at rest, and counts the unencrypted Secrets in etcd.

use config::Role;
use kubernetes::etcd_proto as proto;
use serde::Deserialize;
use serde_json::{Map, Value};
use system::{Error, Result};

use crate::etcd::client::local_etcd_client;
use crate::{K3sHost, effective_settings, paths};

/// The URL of the k3s procedure that enables the encryption of Secrets in an existing cluster.
pub const ENCRYPTION_PROCEDURE: &str =
    "https://docs.k3s.io/cli/secrets-encrypt#enable-secrets-encryption-on-an-existing-cluster";

/// The path of the encryption configuration of kube-apiserver, relative to `server` in the k3s data
/// directory. The file is identical on all servers. After the file has been saved to etcd, k3s
/// loads the file from etcd at startup.
const CONFIG: &str = "cred/encryption-config.json";
/// The file in which k3s records the encryption stage and the hash of [`CONFIG`]. k3s shares this
/// file between the servers in the same way as [`CONFIG`].
const STATE: &str = "cred/encryption-state.json";
/// The paths of the encryption configuration and the encryption state file, relative to `server` in
/// the k3s data directory.
pub(crate) const SECRETS_KEY: [&str; 2] = [CONFIG, STATE];

/// The parsed `EncryptionConfiguration` file of kube-apiserver.
#[derive(Deserialize)]
struct EncryptionFile {
    resources: Vec<ResourceProviders>,
}

/// The encryption providers of a group of resources. Each provider is a map with a single entry,
/// from the name of the provider to its settings.
#[derive(Deserialize)]
struct ResourceProviders {
    providers: Vec<Map<String, Value>>,
}

/// Returns true if k3s on this server is configured to encrypt the Secrets that it writes to etcd.
///
/// # Errors
/// Fails if the k3s settings or the encryption configuration cannot be read or parsed.
pub fn encrypts_secrets(k3s: &K3sHost) -> Result<bool> {
    if !effective_settings(k3s, Role::Server)?.is_true("secrets-encryption") {
        return Ok(false);
    }

    // If the file is missing, k3s loads or generates the key at its next start.
    let path = paths::data(k3s).join("server").join(CONFIG);
    let file = k3s.fs.read_optional(path)?;
    file.map_or(Ok(true), |file| writes_with_key(&file.content))
}

/// Returns true if the first provider in an encryption configuration has a key. kube-apiserver
/// writes with the first provider, and reads with all providers.
fn writes_with_key(config: &[u8]) -> Result<bool> {
    // Discard the serde error, because the message may quote the encryption key.
    let config: EncryptionFile = serde_json::from_slice(config).map_err(|_| {
        Error::failed(format!(
            "cannot parse server/{CONFIG} in the k3s data directory"
        ))
        .hint(
            "replace the file with a copy from another server. Do not delete the file, because \
             it contains the encryption keys for all Secrets (etcd snapshots also contain the keys)",
        )
    })?;

    let first = config.resources.iter().find_map(|r| r.providers.first());
    Ok(first.is_some_and(|provider| !provider.contains_key("identity")))
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct StoredSecrets {
    /// The total number of Secrets in etcd, whether encrypted or not.
    pub count: usize,
    pub plain: usize,
}

const PREFIX: &str = "/registry/secrets/";
/// The exclusive end of the etcd key range that starts with [`PREFIX`].
const RANGE_END: &str = "/registry/secrets0";
/// The number of Secrets to read from etcd in one request.
const PAGE_SIZE: i64 = 32;

impl StoredSecrets {
    /// Reads all Secrets from the etcd member on this server, and counts the unencrypted Secrets.
    ///
    /// # Errors
    /// Fails if etcd does not respond.
    pub async fn read(k3s: &K3sHost) -> Result<Self> {
        let etcd = local_etcd_client(k3s)?;
        let mut found = Self::default();
        let mut key = PREFIX.as_bytes().to_vec();

        loop {
            let range = proto::Range {
                key,
                end: RANGE_END.into(),
                limit: PAGE_SIZE,
            };
            let page = etcd.read_range(range).await?;
            for stored in &page.values {
                found.add(&stored.value);
            }

            match page.values.last() {
                Some(last) if page.more => key = [last.key.as_slice(), &[0]].concat(),
                _ => return Ok(found),
            }
        }
    }

    fn add(&mut self, value: &[u8]) {
        self.count += 1;
        self.plain += usize::from(!value.starts_with(b"k8s:enc:"));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_provider_determines_whether_writes_are_encrypted() {
        let encrypts = |providers: &str| {
            let config = format!(r#"{{"resources":[{{"providers":[{providers}]}}]}}"#);
            writes_with_key(config.as_bytes())
        };
        let key = r#"{"aescbc":{"keys":[{"name":"a","secret":"c2VjcmV0"}]}}"#;
        let identity = r#"{"identity":{}}"#;

        assert!(encrypts(&format!("{key},{identity}")).unwrap());
        assert!(!encrypts(&format!("{identity},{key}")).unwrap());
        assert!(!encrypts(identity).unwrap());

        let error = encrypts(r#""c2VjcmV0""#).unwrap_err().chain();
        assert!(!error.contains("c2VjcmV0"), "{error}");
    }

    #[test]
    fn counts_the_unencrypted_secrets() {
        let mut found = StoredSecrets::default();
        found.add(b"k8s\0\n\x0c");
        found.add(b"k8s:enc:aescbc:v1:aescbckey:..");
        assert_eq!((found.count, found.plain), (2, 1));
    }
}
