//! Secrets encryption: the `EncryptionConfiguration` that all servers share, and the supervisor
//! endpoint that enables encryption.

use crate::info;
use crate::layout::{Layout, write};
use crate::options::cli::Parsed;
use crate::security::bootstrap;
use crate::security::token::hash;
use crate::server_state::ServerState;
use anyhow::{Context as _, Result, anyhow, bail};
use base64::Engine as _;
use k8s_openapi::api::core::v1::{Node, Secret};
use kube::api::{ListParams, Patch, PatchParams, PostParams};
use kube::{Api, Client};
use serde_json::{Value, json};
use std::time::Duration;

/// The annotation on the Node of a server that holds the encryption stage and the hash of the
/// encryption configuration.
const ANNOTATION: &str = "k3s.io/encryption-config-hash";

/// An encryption configuration with the keys of a single provider. If encryption is enabled, the
/// first key encrypts.
#[derive(Debug, PartialEq, Eq)]
struct Config {
    enabled: bool,
    /// The name of the provider that encrypts Secrets: `aescbc` or `secretbox`.
    provider: String,
    /// The encryption keys for Secrets, as JSON objects with the fields `name` and `secret`.
    keys: Vec<Value>,
}

impl Config {
    fn new_key(&mut self, name: &str) -> Result<()> {
        let mut key = [0; 32];
        getrandom::fill(&mut key).map_err(|e| anyhow!("cannot get randomness: {e}"))?;
        self.keys.insert(
            0,
            json!({"name": name, "secret": base64::engine::general_purpose::STANDARD.encode(key)}),
        );
        Ok(())
    }

    /// Reads the encryption configuration. Returns `None` if the file does not exist.
    fn read(layout: &Layout, provider: &str) -> Result<Option<Self>> {
        let path = layout.cred("encryption-config.json");
        if !path.exists() {
            return Ok(None);
        }
        let file: Value = serde_json::from_slice(&std::fs::read(path)?)?;
        let providers = file["resources"][0]["providers"]
            .as_array()
            .context("no providers in the encryption configuration")?;
        let keys = providers
            .iter()
            .find_map(|entry| entry[provider]["keys"].as_array())
            .cloned()
            .unwrap_or_default();
        Ok(Some(Self {
            enabled: providers
                .first()
                .is_some_and(|first| first["identity"].is_null()),
            provider: provider.to_owned(),
            keys,
        }))
    }

    /// Writes the encryption configuration, and a state file with the key rotation stage and the
    /// hash of the configuration.
    fn write(&self, layout: &Layout, stage: &str) -> Result<()> {
        let identity = json!({"identity": {}});
        let keys = json!({&self.provider: {"keys": self.keys}});
        let providers = match (self.keys.is_empty(), self.enabled) {
            (true, _) => vec![identity],
            (false, true) => vec![keys, identity],
            (false, false) => vec![identity, keys],
        };
        let file = json!({
            "kind": "EncryptionConfiguration",
            "apiVersion": "apiserver.config.k8s.io/v1",
            "resources": [{"resources": ["secrets"], "providers": providers}],
        });
        let text = file.to_string();
        write(
            &layout.cred("encryption-config.json"),
            text.as_bytes(),
            0o600,
        )?;
        write(
            &layout.cred("encryption-state.json"),
            format!("{stage}-{}", hash(text.as_bytes())).as_bytes(),
            0o600,
        )
    }
}

/// Returns the kube-apiserver arguments for `--secrets-encryption`, or no arguments if the flag is
/// not set. Generates a key at the first start.
///
/// # Errors
/// Fails if the provider is unknown or a file cannot be written.
pub fn arguments(layout: &Layout, flags: &Parsed) -> Result<Vec<String>> {
    if !flags.is("secrets-encryption") {
        return Ok(Vec::new());
    }
    let provider = flags.one("secrets-encryption-provider").unwrap_or_default();
    if !["aescbc", "secretbox"].contains(&provider) {
        bail!("unsupported secrets-encryption-provider {provider}");
    }
    if Config::read(layout, provider)?.is_none() {
        let mut config = Config {
            enabled: true,
            provider: provider.to_owned(),
            keys: Vec::new(),
        };
        config.new_key(&format!("{provider}key"))?;
        config.write(layout, "start")?;
    }
    let path = layout.cred("encryption-config.json").display().to_string();
    Ok(vec![
        format!("encryption-provider-config={path}"),
        "encryption-provider-config-automatic-reload=true".to_owned(),
    ])
}

/// Annotates the Node of this server with the state of Secrets encryption, if any. Retries every
/// second until the patch succeeds.
pub async fn announce(layout: Layout, client: Client, node: String) {
    while layout.cred("encryption-state.json").exists()
        && annotate(&layout, &client, &node).await.is_err()
    {
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
}

async fn annotate(layout: &Layout, client: &Client, node: &str) -> Result<()> {
    let state = std::fs::read_to_string(layout.cred("encryption-state.json"))?;
    let patch = json!({"metadata": {"annotations": {ANNOTATION: state}}});
    Api::<Node>::all(client.clone())
        .patch_metadata(node, &PatchParams::default(), &Patch::Merge(patch))
        .await?;
    Ok(())
}

/// Handles `PUT /v1-k3s/encrypt/config`, which enables or disables Secrets encryption. The other
/// servers load the change at their next start.
///
/// # Errors
/// Fails if the request has no `enable` field, if there is no key, or if the API or etcd fails.
pub async fn change(state: &ServerState, request: &Value) -> Result<()> {
    let layout = &state.layout;
    let config = Config::read(layout, &state.encryption)?;
    let enable = request["enable"].as_bool();
    match (enable.context("key rotation is not supported")?, config) {
        (true, None) => {
            info!(
                "Enabling secrets encryption with identity provider, restart with secrets-encryption"
            );
            Config {
                enabled: false,
                provider: state.encryption.clone(),
                keys: Vec::new(),
            }
            .write(layout, "start")?;
            save(state).await
        }
        (enable, Some(config)) if enable == config.enabled => Ok(()),
        (true, Some(config)) if config.keys.is_empty() => {
            bail!(
                "cannot enable secrets encryption with {} key type, no keys found",
                config.provider
            )
        }
        (enable, Some(mut config)) => {
            config.enabled = enable;
            config.write(layout, "start")?;
            save(state).await?;
            // The rewrite does not wait for kube-apiserver to reload the keys.
            reencrypt_secrets(&state.kube).await?;
            annotate(layout, &state.kube, &state.node).await
        }
        (false, None) => bail!("disable: no encryption configuration"),
    }
}

async fn save(state: &ServerState) -> Result<()> {
    match &state.etcd {
        Some(etcd) => {
            bootstrap::replace(&state.layout, etcd.client(), &state.passwords().server).await
        }
        None => Ok(()),
    }
}

/// Rewrites all Secrets, so that the API server stores the Secrets with the current key.
async fn reencrypt_secrets(client: &Client) -> Result<()> {
    for secret in Api::<Secret>::all(client.clone())
        .list(&ListParams::default())
        .await?
    {
        let (name, namespace) = (
            secret.metadata.name.clone(),
            secret.metadata.namespace.clone(),
        );
        let api: Api<Secret> = Api::namespaced(client.clone(), &namespace.unwrap_or_default());
        match api
            .replace(&name.unwrap_or_default(), &PostParams::default(), &secret)
            .await
        {
            // Another client updated or deleted the Secret, so no rewrite is necessary.
            Err(kube::Error::Api(status)) if [404, 409].contains(&status.code) => {}
            written => drop(written?),
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn encryption_configuration_round_trips() {
        let dir = tempfile::tempdir().unwrap();
        let layout = Layout::new(dir.path());
        assert_eq!(Config::read(&layout, "aescbc").unwrap(), None);
        let mut config = Config {
            enabled: false,
            provider: "aescbc".to_owned(),
            keys: Vec::new(),
        };
        for enabled in [false, true, false] {
            config.enabled = enabled && !config.keys.is_empty();
            config.write(&layout, "start").unwrap();
            assert_eq!(Config::read(&layout, "aescbc").unwrap().unwrap(), config);
            config.new_key("k").unwrap();
        }
    }
}
