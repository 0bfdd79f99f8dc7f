//! Finds the unencrypted Secrets in etcd, and enables encryption at rest in a running cluster.
//!
//! The procedure of k3s is `secrets-encrypt enable`, a restart of all servers, `rotate-keys`, and
//! another restart of all servers. That procedure generates a key on one server and uses the key
//! immediately, so the other servers cannot read any Secret until they restart. smartup first
//! distributes the key and restarts each server once, while all servers keep writing unencrypted
//! Secrets. k3s then starts to use the key, which requires no restart.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use config::{K3sSource, K3sVersion, Role, TcpPort};
use k8s_openapi::api::core::v1::Secret;
use kube::api::{Api, DeleteParams, ObjectMeta, PostParams};
use kube::{Client, ResourceExt as _};
use serde::{Deserialize, Serialize};
use serde_json::json;
use sha2::{Digest as _, Sha256};
use system::{Context as _, Error, ErrorKind, Host, ProbeResult, Result, StepPlan, encode_hex};

use crate::etcd::client::proto;
use crate::paths;
use crate::secrets::server_api::ServerApi;
use crate::secrets::shared_files::{STAGE_DISTRIBUTING, is_distributing_key};
use crate::settings::kept_settings::{KeptSetting, KeptValues};
use crate::{
    EnvFile, EtcdClient, K3sHost, api_client, describe_api_error, effective_settings,
    source_version,
};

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

/// The initial encryption stage of k3s.
const STAGE_START: &str = "start";

/// The timeout for the request that enables encryption. k3s rewrites all Secrets before responding.
const ENABLE_TIMEOUT: Duration = Duration::from_secs(600);

/// The first k3s release whose kube-apiserver reloads the encryption keys at runtime.
const MIN_VERSION: &str = "v1.28.0";

/// The encryption state of the Secrets that a server writes to etcd.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum SecretsEncryption {
    /// Secrets are unencrypted, and the server has no key.
    Off,
    /// Secrets are unencrypted, and a user has started to enable encryption with
    /// `k3s secrets-encrypt enable`.
    StartedManually,
    /// Secrets are unencrypted, and the server has a key.
    Prepared,
    /// The server encrypts the Secrets that it writes to etcd.
    On,
}

fn server_path(k3s: &K3sHost, name: &str) -> PathBuf {
    paths::data(k3s).join("server").join(name)
}

fn read_config(k3s: &K3sHost) -> Result<Option<String>> {
    let file = k3s.fs.read_optional(server_path(k3s, CONFIG))?;
    Ok(file.map(|file| String::from_utf8_lossy(&file.content).into_owned()))
}

impl SecretsEncryption {
    /// Reads the encryption state from the encryption configuration on this server's disk.
    ///
    /// # Errors
    /// Fails if the configuration cannot be read or parsed.
    pub fn of_this_server(k3s: &K3sHost) -> Result<Self> {
        read_config(k3s)?.map_or(Ok(Self::Off), |config| Self::parse(&config))
    }

    fn parse(config: &str) -> Result<Self> {
        let config = EncryptionFile::parse(config)?;
        let providers = config.resources.iter().flat_map(|r| &r.providers);
        let has_key: Vec<bool> = providers.map(|p| !p.contains_key("identity")).collect();
        // kube-apiserver writes with the first provider, and reads with all providers.
        Ok(match has_key.as_slice() {
            [true, ..] => Self::On,
            keys if keys.contains(&true) => Self::Prepared,
            _ => Self::StartedManually,
        })
    }
}

/// Generates a random 32-byte encryption key for Secrets, encoded in base64.
///
/// # Errors
/// Fails if the operating system provides no random data.
pub fn generate_secrets_key() -> Result<String> {
    let mut key = [0; 32];
    getrandom::fill(&mut key).context("cannot generate a random encryption key")?;
    Ok(STANDARD.encode(key))
}

/// Returns the encryption configuration byte for byte as k3s writes it, because k3s compares
/// hashes. If `encrypts` is true, the provider with the key comes first and encrypts new writes.
fn config_text(provider: &str, key: &str, encrypts: bool) -> String {
    let keys =
        format!(r#"{{"{provider}":{{"keys":[{{"name":"{provider}key","secret":"{key}"}}]}}}}"#);
    let identity = r#"{"identity":{}}"#.to_owned();
    let providers = if encrypts {
        [keys, identity]
    } else {
        [identity, keys]
    };
    format!(
        concat!(
            r#"{{"kind":"EncryptionConfiguration","apiVersion":"apiserver.config.k8s.io/v1","#,
            r#""resources":[{{"resources":["secrets"],"providers":[{}]}}]}}"#
        ),
        providers.join(",")
    )
}

/// Returns the content of the encryption state file: `stage` and the hash of the configuration that
/// will apply after encryption is enabled.
fn state_text(stage: &str, provider: &str, key: &str) -> String {
    let hash = Sha256::digest(config_text(provider, key, true));
    format!("{stage}-{}", encode_hex(&hash))
}

/// Checks that k3s on this server can enable encryption at runtime, and returns the current
/// encryption state.
///
/// # Errors
/// Refuses if k3s is too old, if the encryption was started manually, or if smartup cannot change
/// the setting `secrets-encryption`.
pub async fn check_secrets_encryption(k3s: &K3sHost) -> Result<SecretsEncryption> {
    let version = source_version(k3s, &K3sSource::Host).await;
    let version = version.ok_or_else(|| {
        Error::failed("cannot determine the k3s version of this server")
            .hint("check that `k3s --version` works, and run the command again")
    })?;
    let minimum: K3sVersion = MIN_VERSION.parse()?;
    if version < minimum {
        return Err(Error::refused(
            "this k3s version cannot enable encryption of Secrets in a running cluster",
        )
        .hint(format!("upgrade k3s to {MIN_VERSION} or later first")));
    }

    let settings = effective_settings(k3s, Role::Server)?;
    if !settings.is_true("secrets-encryption") {
        KeptSetting::SecretsEncryption.require_changeable(k3s, Role::Server)?;
    }

    match SecretsEncryption::of_this_server(k3s)? {
        SecretsEncryption::StartedManually => Err(Error::refused(
            "encryption of Secrets was started manually with `k3s secrets-encrypt enable` and is \
             incomplete",
        )
        .hint(format!(
            "finish the procedure manually: (1) add --secrets-encryption on all servers, (2) \
             restart the servers one at a time, (3) run `k3s secrets-encrypt rotate-keys --server \
             https://127.0.0.1:{}` on one server, (4) restart that server, and then the other \
             servers one at a time",
            settings.value("https-listen-port").unwrap_or("6443")
        ))),
        state => Ok(state),
    }
}

/// The parsed `EncryptionConfiguration` file of kube-apiserver.
#[derive(Deserialize)]
struct EncryptionFile {
    resources: Vec<ResourceProviders>,
}

/// The encryption providers of a group of resources. Each provider is a map with a single entry,
/// from the name of the provider to its settings.
#[derive(Deserialize)]
struct ResourceProviders {
    providers: Vec<BTreeMap<String, ProviderSettings>>,
}

/// The settings of an encryption provider. The providers `identity` and `kms` have no keys.
#[derive(Deserialize)]
struct ProviderSettings {
    keys: Option<Vec<ProviderKey>>,
}

/// An entry in the key list of an encryption provider, with the key in base64.
#[derive(Deserialize)]
struct ProviderKey {
    secret: String,
}

impl EncryptionFile {
    fn parse(config: &str) -> Result<Self> {
        // Discard the serde error, because the message may quote the encryption key.
        serde_json::from_str(config).map_err(|_| {
            Error::failed(format!(
                "cannot parse server/{CONFIG} in the k3s data directory"
            ))
            .hint(
                "replace the file with a copy from another server. Do not delete the file, \
                 because it contains the encryption keys for all Secrets (etcd snapshots also \
                 contain the keys)",
            )
        })
    }
}

/// Returns the encryption key that smartup has distributed to this server. Returns `None` if the
/// server has no such key or encryption is already enabled.
///
/// # Errors
/// Fails if the encryption files cannot be read.
pub fn prepared_key(k3s: &K3sHost) -> Result<Option<String>> {
    let state = k3s.fs.read_optional(server_path(k3s, STATE))?;
    if !state.is_some_and(|state| is_distributing_key(&state.content)) {
        return Ok(None);
    }
    let Some(config) = read_config(k3s)? else {
        return Ok(None);
    };

    let resources = EncryptionFile::parse(&config)?.resources.into_iter();
    let mut providers = resources
        .flat_map(|resource| resource.providers)
        .flat_map(BTreeMap::into_values);
    Ok(providers.find_map(|provider| Some(provider.keys?.into_iter().next()?.secret)))
}

/// Writes the encryption key for Secrets, which this server loads at the next start of k3s. Pass
/// `None` if another server already encrypts Secrets. The local encryption files are then deleted,
/// so that k3s loads the key from etcd.
///
/// # Errors
/// Fails if a file cannot be written or deleted.
pub fn prepare_secrets_encryption(k3s: &K3sHost, key: Option<&str>) -> Result<()> {
    let config = server_path(k3s, CONFIG);
    let state = server_path(k3s, STATE);
    let Some(key) = key else {
        k3s.fs.remove_file(&config)?;
        return k3s.fs.remove_file(&state);
    };

    let settings = effective_settings(k3s, Role::Server)?;
    let provider = settings.value("secrets-encryption-provider");
    let provider = provider.unwrap_or("aescbc");
    let state_content = state_text(STAGE_DISTRIBUTING, provider, key);

    k3s.fs
        .write_atomically(&state, state_content.as_bytes(), 0o600)?;
    k3s.fs
        .write_atomically(&config, config_text(provider, key, false).as_bytes(), 0o600)
}

/// Returns the plan that enables the k3s setting `secrets-encryption` on this server. k3s uses the
/// setting after its next restart.
pub fn secrets_encryption_step(k3s: &K3sHost) -> StepPlan {
    let values = KeptValues {
        secrets_encryption: Some(true),
        ..KeptValues::default()
    };
    let managed = EnvFile::edit_step(Role::Server, |existing| {
        let mut env = EnvFile::parse(existing.unwrap_or_default());
        let mut flags = env.flags();
        flags.set_secrets_encryption(true);
        env.set_flags(&flags);
        env.text()
    });
    values.plan(
        k3s,
        Role::Server,
        managed.read_by(paths::unit(k3s, Role::Server)),
    )
}

/// Makes k3s on this server encrypt all Secrets that are written from now on. All servers must
/// already have the key.
///
/// # Errors
/// Fails if k3s does not enable encryption.
pub async fn enable_secrets_encryption(
    k3s: &K3sHost,
    node_ip: IpAddr,
    port: TcpPort,
) -> Result<()> {
    if SecretsEncryption::of_this_server(k3s)? == SecretsEncryption::On {
        return Ok(());
    }
    let path = server_path(k3s, STATE);
    let state = k3s
        .fs
        .read_to_string(&path)
        .context(format!("cannot read {}", path.display()))?;
    if let Some(hash) = state.strip_prefix(STAGE_DISTRIBUTING) {
        // k3s saves this file to etcd for all servers, together with the other bootstrap data.
        k3s.fs
            .write_atomically(&path, format!("{STAGE_START}{hash}").as_bytes(), 0o600)?;
    }

    let result = ServerApi::of_this_server(k3s, node_ip, port)?
        .put(
            k3s,
            "/v1-k3s/encrypt/config",
            &json!({ "enable": true }),
            ENABLE_TIMEOUT,
            "enable encryption of Secrets",
        )
        .await;

    match result {
        // k3s can fail after enabling encryption, if a Secret is deleted during the rewrite.
        Err(e) if e.kind == ErrorKind::Failed => match SecretsEncryption::of_this_server(k3s)? {
            SecretsEncryption::On => Ok(()),
            _ => Err(e),
        },
        result => result,
    }
}

/// A Secret's namespace and name.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SecretName {
    namespace: String,
    name: String,
}

/// A summary of the Secrets that are stored in etcd.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct StoredSecrets {
    /// The total number of Secrets in etcd, whether encrypted or not.
    pub count: usize,
    /// The namespaces and names of the Secrets that etcd stores unencrypted.
    pub plain: Vec<SecretName>,
}

const PREFIX: &str = "/registry/secrets/";
/// The exclusive end of the etcd key range that starts with [`PREFIX`].
const RANGE_END: &str = "/registry/secrets0";
/// The number of Secrets to read from etcd in one request.
const PAGE_SIZE: i64 = 32;

impl StoredSecrets {
    /// Reads all Secrets from the etcd member on this server, and records which Secrets are
    /// unencrypted.
    ///
    /// # Errors
    /// Fails if etcd does not respond.
    pub async fn read(k3s: &K3sHost) -> Result<Self> {
        let etcd = EtcdClient::connect_local(k3s)?;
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
                found.add(&stored.key, &stored.value);
            }

            match page.values.last() {
                Some(last) if page.more => key = [last.key.as_slice(), &[0]].concat(),
                _ => return Ok(found),
            }
        }
    }

    fn add(&mut self, key: &[u8], value: &[u8]) {
        self.count += 1;
        if value.starts_with(b"k8s:enc:") {
            return;
        }
        let key = String::from_utf8_lossy(key);
        if let Some((namespace, name)) = key
            .strip_prefix(PREFIX)
            .and_then(|name| name.split_once('/'))
        {
            self.plain.push(SecretName {
                namespace: namespace.to_owned(),
                name: name.to_owned(),
            });
        }
    }
}

/// Waits until the kube-apiserver on this server encrypts new writes. Each kube-apiserver reloads
/// the keys once a minute, regardless of the status that k3s reports. The check creates and deletes
/// an empty Secret.
async fn wait_until_encrypting(k3s: &K3sHost, host: &Host, client: &Client) -> Result<()> {
    let probe = SecretName {
        namespace: "kube-system".into(),
        name: format!("smartup-encryption-probe-{}", k3s.node_name()?),
    };
    let api: Api<Secret> = Api::namespaced(client.clone(), &probe.namespace);
    let secret = Secret {
        metadata: ObjectMeta {
            name: Some(probe.name.clone()),
            ..ObjectMeta::default()
        },
        ..Secret::default()
    };

    host.wait_for(
        "Secret encryption",
        "kube-apiserver to load the encryption key",
        async || {
            let created = api.create(&PostParams::default(), &secret).await;
            let plain = StoredSecrets::read(k3s).await;
            match api.delete(&probe.name, &DeleteParams::default()).await {
                Err(kube::Error::Api(status)) if status.code == 404 => {}
                deleted => drop(deleted.map_err(|e| probe_error(&e))?),
            }

            match created {
                // An interrupted run left the test Secret behind, and the Secret is now deleted.
                Err(kube::Error::Api(status)) if status.code == 409 => {
                    return Ok(ProbeResult::still_missing(
                        "removed a test Secret that an earlier run left behind, retrying",
                    ));
                }
                created => drop(created.map_err(|e| probe_error(&e))?),
            }

            if !plain?.plain.contains(&probe) {
                return Ok(ProbeResult::Done(()));
            }
            tokio::time::sleep(Duration::from_secs(2)).await;
            Ok(ProbeResult::still_missing(
                "kube-apiserver still writes Secrets unencrypted",
            ))
        },
    )
    .await
}

/// Returns the error for a test Secret that could not be created or deleted.
fn probe_error(e: &kube::Error) -> Error {
    Error::failed(format!(
        "cannot determine whether Secrets are encrypted: {}",
        describe_api_error(e)
    ))
}

/// Waits until the kube-apiserver on this server encrypts new writes, and then rewrites all
/// unencrypted Secrets.
///
/// # Errors
/// Fails if the API or etcd is unavailable, or if some Secrets remain unencrypted.
pub async fn encrypt_stored_secrets(k3s: &K3sHost, host: &Host) -> Result<()> {
    let client = api_client(k3s, Path::new(paths::KUBECONFIG), None).await?;
    wait_until_encrypting(k3s, host, &client).await?;

    host.wait_for(
        "Secret encryption",
        "all Secrets to be encrypted",
        async || {
            let plain = StoredSecrets::read(k3s).await?.plain;
            let Some((first, others)) = plain.split_first() else {
                return Ok(ProbeResult::Done(()));
            };

            rewrite_secret(&client, first).await?;
            if StoredSecrets::read(k3s).await?.plain.contains(first) {
                tokio::time::sleep(Duration::from_secs(2)).await;
                return Ok(ProbeResult::still_missing(
                    "kube-apiserver still writes Secrets unencrypted",
                ));
            }

            for secret in others {
                rewrite_secret(&client, secret).await?;
            }
            Ok(ProbeResult::still_missing(
                "checking for remaining unencrypted Secrets",
            ))
        },
    )
    .await
}

/// Replaces a Secret with its current content. kube-apiserver stores an unchanged object only if
/// the object would now be encrypted differently.
async fn rewrite_secret(client: &Client, secret: &SecretName) -> Result<()> {
    let api: Api<Secret> = Api::namespaced(client.clone(), &secret.namespace);
    let rewrite = async {
        let present = api.get(&secret.name).await?;
        api.replace(&present.name_any(), &PostParams::default(), &present)
            .await
    };
    match rewrite.await {
        // A concurrent update or deletion has the same effect as the rewrite.
        Err(kube::Error::Api(status)) if [404, 409].contains(&status.code) => Ok(()),
        Err(e) => Err(Error::failed(format!(
            "cannot rewrite the Secret {}/{}: {}",
            secret.namespace,
            secret.name,
            describe_api_error(&e)
        ))),
        Ok(_) => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_provider_determines_the_encryption_state() {
        let state = |config: &str| SecretsEncryption::parse(config).unwrap();
        let key = "c2VjcmV0";
        assert_eq!(
            state(&config_text("aescbc", key, true)),
            SecretsEncryption::On
        );
        assert_eq!(
            state(&config_text("secretbox", key, false)),
            SecretsEncryption::Prepared
        );
        let manual = r#"{"resources":[{"resources":["secrets"],"providers":[{"identity":{}}]}]}"#;
        assert_eq!(state(manual), SecretsEncryption::StartedManually);
        let e = SecretsEncryption::parse(r#"{"resources":"c2VjcmV0"}"#).unwrap_err();
        assert!(!e.chain().contains(key), "{}", e.chain());
        let lost_key = config_text("aescbc", key, false).replace(r#""secret":"#, r#""other":"#);
        assert!(SecretsEncryption::parse(&lost_key).is_err());
    }

    /// The expected text is the JSON that Go produces for the structs of k3s.
    #[test]
    fn the_configuration_matches_k3s_byte_for_byte() {
        assert_eq!(
            config_text("aescbc", "a+/=", true),
            r#"{"kind":"EncryptionConfiguration","apiVersion":"apiserver.config.k8s.io/v1","resources":[{"resources":["secrets"],"providers":[{"aescbc":{"keys":[{"name":"aescbckey","secret":"a+/="}]}},{"identity":{}}]}]}"#
        );
        let state = state_text(STAGE_DISTRIBUTING, "aescbc", "a+/=");
        assert!(is_distributing_key(state.as_bytes()) && state.split('-').count() == 2);
        assert!(!is_distributing_key(
            state_text(STAGE_START, "aescbc", "a+/=").as_bytes()
        ));
    }

    #[test]
    fn lists_the_unencrypted_secrets() {
        let mut found = StoredSecrets::default();
        found.add(b"/registry/secrets/kube-system/a", b"k8s\0\n\x0c");
        found.add(
            b"/registry/secrets/default/b",
            b"k8s:enc:aescbc:v1:aescbckey:..",
        );
        assert_eq!(found.count, 2);
        let plain = SecretName {
            namespace: "kube-system".into(),
            name: "a".into(),
        };
        assert_eq!(found.plain, [plain]);
    }
}
