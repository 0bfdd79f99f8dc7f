//! Secrets in etcd: which are in the clear, and how a cluster that runs begins to encrypt them.
//!
//! k3s's own way for that (`secrets-encrypt enable`, all servers restarted, `rotate-keys`, all
//! restarted once more) makes a key and uses it at once, on one server: until the others are
//! restarted, they can read no Secret. Here every server gets to know the key first, while all go
//! on to write in the clear, and is restarted for it once; then k3s begins to use it, which needs
//! no restart.

use std::fs;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use cluster::{K3sSource, Role, TcpPort};
use engine::{
    Context as _, Error, ErrorKind, Host, ProbeResult, Result, StepPlan, encode_hex, read_optional,
    remove_file, write_atomically,
};
use k8s_openapi::api::core::v1::Secret;
use kube::api::{Api, DeleteParams, ObjectMeta, PostParams};
use kube::{Client, ResourceExt as _};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};
use sha2::{Digest as _, Sha256};

use crate::etcd::proto;
use crate::kept_settings::{KeptSetting, KeptValues};
use crate::paths;
use crate::server_api::ServerApi;
use crate::skew::ComparableVersion;
use crate::{
    EnvFile, EtcdClient, api_client, describe_api_error, effective_settings, source_version,
};

/// The configuration that kube-apiserver encrypts with, and k3s's note of it: its stage, and the
/// hash of the former. All servers have the same. k3s takes them from etcd when it starts, once
/// they are there.
const CONFIG: &str = "cred/encryption-config.json";
const STATE: &str = "cred/encryption-state.json";
/// Both, in a server's folder of k3s's data.
pub(crate) const SECRETS_KEY: [&str; 2] = [CONFIG, STATE];

/// The stage of a server that knows the key while others may not. k3s has no such one, and so
/// begins nothing with it; who joins has to wait.
const JOINING: &str = "smartup";
/// The stage that k3s begins with.
const START: &str = "start";

/// k3s has all Secrets written once more before it answers.
const ENABLE_LIMIT: Duration = Duration::from_secs(600);

/// The first release whose kube-apiserver looks at its keys while it runs.
const OLDEST: &str = "v1.28.0";

/// A server's treatment of the Secrets that it writes to etcd.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum SecretsEncryption {
    /// Secrets are in the clear, and the server has no key.
    Off,
    /// Secrets are in the clear, and somebody has begun to change that with `k3s secrets-encrypt
    /// enable`.
    StartedManually,
    /// Secrets are in the clear, and the server has a key.
    Prepared,
    /// Secrets are encrypted.
    On,
}

fn server_path(name: &str) -> PathBuf {
    paths::data().join("server").join(name)
}

fn read_config() -> Result<Option<String>> {
    let file = read_optional(&server_path(CONFIG))?;
    Ok(file.map(|file| String::from_utf8_lossy(&file.content).into_owned()))
}

impl SecretsEncryption {
    /// The state as this server's disk has it.
    ///
    /// # Errors
    /// When it cannot be read or understood.
    pub fn of_this_server() -> Result<Self> {
        read_config()?.map_or(Ok(Self::Off), |config| Self::parse(&config))
    }

    fn parse(config: &str) -> Result<Self> {
        #[derive(Deserialize)]
        struct Config {
            resources: Vec<Resource>,
        }
        #[derive(Deserialize)]
        struct Resource {
            providers: Vec<Map<String, Value>>,
        }
        // serde's own message may quote the key
        let config: Config = serde_json::from_str(config).map_err(|_| {
            Error::failed(format!("cannot parse {}", server_path(CONFIG).display())).hint(
                "replace the file with a copy from another server. Do not delete the file, \
                 because it contains the encryption keys for all Secrets (etcd snapshots also \
                 contain the keys)",
            )
        })?;
        let providers = config.resources.iter().flat_map(|r| &r.providers);
        let has_key: Vec<bool> = providers.map(|p| !p.contains_key("identity")).collect();
        // the first one writes, all of them read
        Ok(match has_key.as_slice() {
            [true, ..] => Self::On,
            keys if keys.contains(&true) => Self::Prepared,
            _ => Self::StartedManually,
        })
    }
}

/// A new key for Secrets, in base64.
///
/// # Errors
/// When the system has no randomness.
pub fn generate_secrets_key() -> Result<String> {
    let mut key = [0; 32];
    getrandom::fill(&mut key).context("cannot generate a random encryption key")?;
    Ok(STANDARD.encode(key))
}

/// The configuration as k3s writes it, to the byte: it compares hashes.
fn config_text(provider: &str, key: &str, writes: bool) -> String {
    let keys =
        format!(r#"{{"{provider}":{{"keys":[{{"name":"{provider}key","secret":"{key}"}}]}}}}"#);
    let identity = r#"{"identity":{}}"#.to_owned();
    let providers = if writes {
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

/// The note beside it, for the configuration that is to come.
fn state_text(stage: &str, provider: &str, key: &str) -> String {
    let hash = Sha256::digest(config_text(provider, key, true));
    format!("{stage}-{}", encode_hex(&hash))
}

/// Checks that this server's k3s can begin to encrypt while it runs.
///
/// # Errors
/// Refuses if k3s is too old, if the encryption was started manually, or if smartup cannot change
/// the setting `secrets-encryption`.
pub async fn check_secrets_encryption() -> Result<SecretsEncryption> {
    let version: Option<ComparableVersion> = source_version(&K3sSource::Host)
        .await
        .and_then(|version| version.parse().ok());
    let oldest: ComparableVersion = OLDEST.parse()?;
    if version.is_some_and(|version| version < oldest) {
        return Err(Error::refused(
            "this k3s version cannot enable encryption of Secrets in a running cluster",
        )
        .hint(format!("upgrade k3s to {OLDEST} or later first")));
    }
    if !effective_settings(Role::Server)?.is_true("secrets-encryption") {
        KeptSetting::SecretsEncryption.require_changeable(Role::Server)?;
    }
    match SecretsEncryption::of_this_server()? {
        SecretsEncryption::StartedManually => Err(Error::refused(
            "encryption of Secrets was started manually with `k3s secrets-encrypt enable` and is \
             incomplete",
        )
        .hint(
            "finish the procedure manually: (1) add --secrets-encryption on all servers, (2) \
             restart the servers one at a time, (3) run `k3s secrets-encrypt rotate-keys` on one \
             server, (4) restart all servers again",
        )),
        state => Ok(state),
    }
}

/// The key that this server has been given, if no Secret is encrypted with it yet.
///
/// # Errors
/// When it cannot be read.
pub fn prepared_key() -> Result<Option<String>> {
    let state = read_optional(&server_path(STATE))?;
    if !state.is_some_and(|state| is_joining(&state.content)) {
        return Ok(None);
    }
    let config: Option<Value> = read_config()?.and_then(|c| serde_json::from_str(&c).ok());
    let providers = config
        .as_ref()
        .and_then(|c| c["resources"][0]["providers"].as_array());
    let mut keys = providers
        .into_iter()
        .flatten()
        .filter_map(|provider| provider.as_object()?.values().next());
    Ok(keys.find_map(|provider| Some(provider["keys"][0]["secret"].as_str()?.to_owned())))
}

/// True if k3s's note says that not all servers know the key yet.
pub(crate) fn is_joining(state: &[u8]) -> bool {
    state.starts_with(JOINING.as_bytes())
}

/// Gives this server the key for Secrets, which it knows from its next start on. None where another
/// one encrypts already: then k3s takes the key from etcd.
///
/// # Errors
/// When a file cannot be written.
pub fn prepare_secrets_encryption(key: Option<&str>) -> Result<()> {
    let (config, state) = (server_path(CONFIG), server_path(STATE));
    let Some(key) = key else {
        remove_file(&config)?;
        return remove_file(&state);
    };
    let settings = effective_settings(Role::Server)?;
    let provider = settings.value("secrets-encryption-provider");
    let provider = provider.unwrap_or("aescbc");
    let note = state_text(JOINING, provider, key);
    write_atomically(&state, note.as_bytes(), 0o600)?;
    write_atomically(&config, config_text(provider, key, false).as_bytes(), 0o600)
}

/// Returns the plan that sets `secrets-encryption`. k3s uses the setting after its next restart.
pub fn secrets_encryption_step() -> StepPlan {
    let values = KeptValues {
        secrets_encryption: Some(true),
        ..KeptValues::default()
    };
    let managed = EnvFile::edit_step(Role::Server, |now| {
        let mut env = EnvFile::parse(now.unwrap_or_default());
        let mut flags = env.flags();
        flags.set_secrets_encryption(true);
        env.set_flags(&flags);
        env.text()
    });
    values.plan(Role::Server, managed.read_by(paths::unit(Role::Server)))
}

/// Has this server's k3s encrypt what it writes from now on. All servers must know the key.
///
/// # Errors
/// When k3s does not do it.
pub async fn enable_secrets_encryption(node_ip: IpAddr, port: TcpPort) -> Result<()> {
    if SecretsEncryption::of_this_server()? == SecretsEncryption::On {
        return Ok(());
    }
    let path = server_path(STATE);
    let state = fs::read_to_string(&path).context(format!("cannot read {}", path.display()))?;
    if let Some(hash) = state.strip_prefix(JOINING) {
        // k3s saves it for all servers with the rest
        write_atomically(&path, format!("{START}{hash}").as_bytes(), 0o600)?;
    }
    let done = ServerApi::of_this_server(node_ip, port)?
        .put(
            "/v1-k3s/encrypt/config",
            &json!({ "enable": true }),
            ENABLE_LIMIT,
            "enable encryption of Secrets",
        )
        .await;
    match done {
        // it has begun, and only failed to write one that was deleted meanwhile
        Err(e) if e.kind == ErrorKind::Failed => match SecretsEncryption::of_this_server()? {
            SecretsEncryption::On => Ok(()),
            _ => Err(e),
        },
        done => done,
    }
}

/// A Secret's namespace and name.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SecretName {
    namespace: String,
    name: String,
}

/// The Secrets in etcd.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct StoredSecrets {
    /// Number of all.
    pub count: usize,
    /// Those in the clear.
    pub plain: Vec<SecretName>,
}

const PREFIX: &str = "/registry/secrets/";
/// The first key after all that begin with it.
const END: &str = "/registry/secrets0";
/// Secrets that are read at once.
const PAGE: i64 = 32;

impl StoredSecrets {
    /// Those in the cluster of this server.
    ///
    /// # Errors
    /// When its etcd does not answer.
    pub async fn read() -> Result<Self> {
        let etcd = EtcdClient::connect_here()?;
        let mut found = Self::default();
        let mut key = PREFIX.as_bytes().to_vec();
        loop {
            let range = proto::Range {
                key,
                end: END.into(),
                limit: PAGE,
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

/// Waits until this server's own kube-apiserver encrypts what it writes: each looks at its keys
/// once a minute, whatever k3s says before. It is tried with a Secret that is empty, and goes
/// again.
async fn wait_until_encrypting(host: &Host, client: &Client) -> Result<()> {
    let probe = SecretName {
        namespace: "kube-system".into(),
        name: format!(
            "smartup-encryption-probe-{}",
            crate::node_name(&host.facts)?
        ),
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
            let plain = StoredSecrets::read().await;
            match api.delete(&probe.name, &DeleteParams::default()).await {
                Err(kube::Error::Api(status)) if status.code == 404 => {}
                gone => drop(gone.map_err(|e| probe_error(&e))?),
            }
            match created {
                // left behind by a run that was cut off, and gone now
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

/// The error for a Secret that could not be written or deleted to try the encryption.
fn probe_error(e: &kube::Error) -> Error {
    Error::failed(format!(
        "cannot determine whether Secrets are encrypted: {}",
        describe_api_error(e)
    ))
}

/// Has the Secrets that are in the clear written once more, as soon as this server's kube-apiserver
/// encrypts.
///
/// # Errors
/// When the API or etcd does not answer, or some stay in the clear.
pub async fn encrypt_stored_secrets(host: &Host) -> Result<()> {
    let client = api_client(Path::new(paths::KUBECONFIG), None).await?;
    wait_until_encrypting(host, &client).await?;
    host.wait_for(
        "Secret encryption",
        "all Secrets to be encrypted",
        async || {
            let plain = StoredSecrets::read().await?.plain;
            let Some((first, others)) = plain.split_first() else {
                return Ok(ProbeResult::Done(()));
            };
            write_again(&client, first).await?;
            if StoredSecrets::read().await?.plain.contains(first) {
                tokio::time::sleep(Duration::from_secs(2)).await;
                return Ok(ProbeResult::still_missing(
                    "kube-apiserver still writes Secrets unencrypted",
                ));
            }
            for secret in others {
                write_again(&client, secret).await?;
            }
            Ok(ProbeResult::still_missing(
                "checking for remaining unencrypted Secrets",
            ))
        },
    )
    .await
}

/// kube-apiserver writes what it is given unchanged only where it would encrypt it otherwise.
async fn write_again(client: &Client, secret: &SecretName) -> Result<()> {
    let api: Api<Secret> = Api::namespaced(client.clone(), &secret.namespace);
    let done = async {
        let present = api.get(&secret.name).await?;
        api.replace(&present.name_any(), &PostParams::default(), &present)
            .await
    };
    match done.await {
        // whoever changed or deleted it did the same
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
    fn the_first_provider_writes() {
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
        let by_hand = r#"{"resources":[{"resources":["secrets"],"providers":[{"identity":{}}]}]}"#;
        assert_eq!(state(by_hand), SecretsEncryption::StartedManually);
        let e = SecretsEncryption::parse(r#"{"resources":"c2VjcmV0"}"#).unwrap_err();
        assert!(!e.chain().contains(key), "{}", e.chain());
    }

    /// As Go writes k3s's own structures.
    #[test]
    fn the_configuration_is_k3ss_to_the_byte() {
        assert_eq!(
            config_text("aescbc", "a+/=", true),
            r#"{"kind":"EncryptionConfiguration","apiVersion":"apiserver.config.k8s.io/v1","resources":[{"resources":["secrets"],"providers":[{"aescbc":{"keys":[{"name":"aescbckey","secret":"a+/="}]}},{"identity":{}}]}]}"#
        );
        let state = state_text(JOINING, "aescbc", "a+/=");
        assert!(is_joining(state.as_bytes()) && state.split('-').count() == 2);
        assert!(!is_joining(state_text(START, "aescbc", "a+/=").as_bytes()));
    }

    #[test]
    fn secrets_in_the_clear_are_named() {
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
